"""Validation and evaluation have their own lengths and sampling, within the model's context."""

import json
import random
from contextlib import closing

import lightning
import pytest
import torch
from transformers import GPT2Config, GPT2LMHeadModel, LlamaConfig

import rlzoo
from rlzoo import as_reward
from rlzoo.callbacks import Validation
from rlzoo.cli.study.evaluation import plan_evaluation
from rlzoo.config.assembly.memory import fit_memory
from rlzoo.data.sizes import DataSize
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import SamplingParams
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.transformers import TransformersEngine
from rlzoo.engines.transformers.decoding import CachedDecoder
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.environments.agents.agent import Agent
from rlzoo.evaluation.responses import read_responses
from rlzoo.evaluation.scores import suite_folder
from rlzoo.evaluation.suites import Suite
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from tests.config.composed import compose
from tests.environments.agents.scripted import ScriptedEngine, say
from tests.evaluation import evaluations
from tests.helpers import toy_runs
from tests.helpers.other_model import save_random_model


def tokenizer_with(context):
    tokenizer = load_tokenizer("tiny")
    tokenizer.token_limits = tokenizer.token_limits._replace(longest=context)
    return tokenizer


def repeating_model(folder, context):
    """A random model with tied embeddings: greedily, it repeats the last token without end."""
    tokenizer = load_tokenizer("tiny")
    config = LlamaConfig(
        vocab_size=len(tokenizer),
        hidden_size=64,
        intermediate_size=64,
        num_hidden_layers=1,
        num_attention_heads=2,
        max_position_embeddings=context,
        tie_word_embeddings=True,
        initializer_range=0.002,
        eos_token_id=tokenizer.eos_token_id,
    )
    return save_random_model(config, tokenizer, folder / "model")


def write_questions(folder, digits):
    rows = [{"question": f"What is {'7' * count} + 0?", "answer": "7"} for count in digits]
    (folder / "suite.jsonl").write_text("\n".join(map(json.dumps, rows)))
    return str(folder / "suite.jsonl")


def with_table_of_positions(context):
    torch.manual_seed(0)
    config = GPT2Config(vocab_size=50, n_positions=context, n_embd=16, n_layer=1, n_head=2)
    return GPT2LMHeadModel(config).eval()


def generate(engine, tokenizer, prompts, limit, environment=None, stream="val"):
    params = SamplingParams(1.0, limit)
    bars = ProgressBars(enabled=False)
    reward = toy_runs.varied
    generator = RolloutGenerator(
        engine, as_reward(reward), tokenizer, params, Ledger(), bars, 0, environment
    )
    with closing(generator.reward):
        return generator.generate(prompts, [1] * len(prompts), stream, 0)


def built_data(**settings):
    source = ArithmeticPrompts(num_train=4, num_val=2)
    sizes = {"prompts_per_epoch": 2, "responses_per_step": 16, "max_prompt_tokens": 32}
    sampler = rlzoo.samplers.Uniform()
    data = rlzoo.RolloutDataModule(source, load_tokenizer("tiny"), sampler, **sizes | settings)
    data.load_prompts()
    return data


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_response_ends_at_its_limit_or_the_context(seed):
    rng = random.Random(seed)
    context = rng.randint(40, 48)
    limit = rng.randint(8, 50)
    sizes = [1, context - 1, *rng.sample(range(2, context - 1), 4)]
    prompts = [Prompt(str(size), "", "", token_ids=(5,) * size) for size in sizes]
    engine = TransformersEngine(lambda: with_table_of_positions(context), [50], 0, 4, "cpu")
    engine.load_weights(engine.weights.items(), 0)
    rollouts = generate(engine, tokenizer_with(context), prompts, limit)
    assert rollouts.lengths.tolist() == [min(limit, context - size) for size in sizes]


@torch.no_grad()
def test_tool_result_is_read_beside_a_nearly_full_row():
    model = with_table_of_positions(16)
    decoder = CachedDecoder(model, 0)
    decoder.prefill([[5] * 14, [5]])
    decoder.join((decoder, torch.arange(2)), spare=8)
    expected = model.transformer(torch.tensor([[5] * 14 + [6]])).last_hidden_state[0, -1]
    torch.testing.assert_close(decoder.read([[6], [6] * 8])[0], expected)


@pytest.mark.slow
@pytest.mark.parametrize(
    "name, trained, validated, own",
    [
        ("temperature", 0.7, 0.0, 0.5),
        ("top_p", 0.9, 1.0, 0.5),
        ("top_k", 5, 0, 3),
        ("max_response_tokens", 64, 256, 300),
    ],
)
def test_suite_overrides_validation_overrides_training(name, trained, validated, own):
    source = ArithmeticPrompts(num_test=2)
    for value, expected in ((None, trained), (validated, validated)):
        data = built_data(allow_truncated_sampling=True, **{name: trained, f"val_{name}": value})
        suites = [Suite(source, **{name: x}).prepare("suite", data).params for x in (None, own)]
        values = [getattr(params, name) for params in (data.params, data.val_params, *suites)]
        assert values == [trained, expected, expected, own]


def test_command_for_servers_has_the_length_of_validation(tmp_path):
    lengths = {"max_prompt_tokens": 32, "max_response_tokens": 64}
    addresses = ["http://127.0.0.1:8000"]  # nothing connects before `wake`
    engine = VLLMServerEngine("tiny", [0], addresses=addresses, folder=str(tmp_path), **lengths)
    built_data(engine=engine, val_max_response_tokens=256, **lengths)
    assert "max_prompt_tokens=32 max_response_tokens=256" in engine.replicas.start_command


def test_vllm_gets_the_length_of_the_longest_validation():
    lengths = {"max_prompt_tokens": 32, "max_response_tokens": 64}
    engine = VLLMEngine("tiny", [0], **lengths)
    data = built_data(engine=engine, val_max_response_tokens=256, **lengths)
    assert engine._arguments()["max_model_len"] == 32 + 256
    suite = Suite(ArithmeticPrompts(num_test=2), max_response_tokens=300).prepare("suite", data)
    assert engine._arguments()["max_model_len"] == suite.longest_prompt + 300


@pytest.mark.slow
@pytest.mark.parametrize("stream, tokens", [("train", 100 + 8), ("val", 100 + 64)])
def test_agent_has_more_context_only_in_validation(stream, tokens):
    """Its own prompt is a little longer than `max_prompt_tokens`."""

    def agent(client, **row):
        return say(client, "7" * (103 - overhead))

    tokenizer = load_tokenizer("tiny")
    template = PromptTemplate()
    engine = ScriptedEngine(lambda text, seed: "7" * 200, tokenizer)
    with closing(Agent(agent)) as environment:
        environment.prepare(template, tokenizer, [tokenizer.eos_token_id])
        prompts = template.encode([Prompt("p", "7", "7")], tokenizer, 100)
        overhead = len(prompts[0].token_ids) - 1
        limits = {"max_prompt_tokens": 100, "max_response_tokens": 8, "val_max_response_tokens": 64}
        built_data(environment=environment, **limits)
        generate(engine, tokenizer, prompts, tokens - 100, environment, stream)
    ((read, sampled, _),) = engine.calls
    assert len(read) + len(sampled) == tokens


def forecast(*overrides, resumed=None):
    cfg = compose("datamodule.max_response_tokens=64", *overrides)
    return fit_memory(cfg, size=DataSize(100, 10, longest=20), resumed=resumed)


@pytest.mark.parametrize(
    "overrides, tokens",
    [
        (["datamodule.val_max_response_tokens=256"], 20 + 256),
        (["eval=arithmetic", "eval.arithmetic.max_response_tokens=256"], 128 + 256),
        (["eval=open_rs"], 1024),  # the model's context
    ],
)
@pytest.mark.slow
def test_validation_sizes_the_engine_and_not_the_trainer(overrides, tokens):
    plain = forecast()
    longer = forecast(*overrides)
    assert (longer.tokens, longer.training) == (plain.tokens, plain.training)
    assert longer.inputs.engine.row / plain.inputs.engine.row == pytest.approx(tokens / (20 + 64))


@pytest.mark.slow
def test_resumed_run_keeps_microbatches_sized_for_suites():
    overrides = ("eval=arithmetic", "datamodule.max_prompt_tokens=17000")
    assert forecast(*overrides).tokens < 17064
    assert forecast(*overrides, resumed={"algo": {"tokens_per_microbatch": 17064}}).tokens == 17064


@pytest.mark.slow
@pytest.mark.sweep("transformers")
@pytest.mark.parametrize(
    "engine",
    [
        "transformers",
        "transformers_process",
        pytest.param("vllm", marks=pytest.mark.vllm),
        pytest.param("vllm_server", marks=pytest.mark.vllm),
    ],
)
def test_trains_with_64_tokens_and_validates_with_256(engine, tmp_path):
    """The suite's question is longer than all sequences of training."""
    settings = {
        "model": repeating_model(tmp_path, 1024),
        "engine": engine,
        "eval": write_questions(tmp_path, [200]),
        "datamodule.max_response_tokens": 64,
        "val_max_response_tokens": 256,
        "val_temperature": 0,
        "lr": 1e-7,
    }
    servers = {"engine.servers": 1} if engine == "vllm_server" else {}
    run = toy_runs.train(tmp_path / "run", 1, **settings | servers)
    assert run.metrics["val/length"].tolist() == [256, 256]
    assert run.metrics["val/file/length"].tolist() == [256, 256]
    assert run.rollouts["length"].max() == 64


@pytest.mark.slow
def test_trainer_validates_and_tests_with_its_own_length(tmp_path):
    sizes = {"num_train": 8, "num_val": 2, "num_test": 2, "val_responses": 1}
    sampling = {"max_response_tokens": 4, "val_max_response_tokens": 12, "val_temperature": 0}
    data = rlzoo.RolloutDataModule(reward=toy_runs.varied, **sizes | sampling)
    suite = Suite(ArithmeticPrompts(num_test=2), max_response_tokens=20)
    callbacks = [Validation(suites={"long": suite})]
    trainer = lightning.Trainer(
        accelerator="cpu", logger=False, callbacks=callbacks, default_root_dir=tmp_path
    )
    algo = rlzoo.GRPO(repeating_model(tmp_path, 1024))
    (row,) = trainer.validate(algo, datamodule=data)
    assert (row["val/length"], row["val/long/length"]) == (12, 20)
    assert trainer.test(algo, datamodule=data)[0]["test/length"] == 12


@pytest.mark.slow
def test_stored_evaluation_and_its_study_keep_their_limit(tmp_path):
    model = repeating_model(tmp_path, 160)
    suite = write_questions(tmp_path, [1, 31])
    study = plan_evaluation([suite, "temperature=0", "reward=tests.helpers.toy_runs.varied"])

    def lengths(run_dir, *overrides):
        folder = run_dir / study.folder
        evaluations.passed(*study.overrides, *overrides, f"model={model}", f"run_dir={folder}")
        return read_responses(suite_folder(folder, "file")).lengths.flatten().tolist()

    after_short, after_long = lengths(tmp_path / "new/a")
    assert after_short == after_long + 30
    assert not study.continued_in(tmp_path / "new").inherited

    lengths(tmp_path / "old/a", "shared_limit=true")
    config = tmp_path / "old/a" / study.folder / "config.yaml"
    config.write_text(config.read_text().replace("shared_limit: true\n", ""))  # as released
    assert lengths(tmp_path / "old/a") == [after_long, after_long]
    assert "shared_limit=true" in study.continued_in(tmp_path / "old").arguments(tmp_path / "old/b")
