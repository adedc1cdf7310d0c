"""Supervised training, RL from it, export, evaluation and resume with a model that a user brings.

`make test` uses a random Llama with a tokenizer of its own; the slow cases download their models.
"""

import datetime
import shutil
from types import SimpleNamespace

import pandas as pd
import pytest
import torch
from lightning import Callback, Trainer
from transformers import AutoModelForCausalLM, AutoTokenizer

import rlzoo
from rlzoo.export import export
from tests.api.users_data import COMMON, LENGTH, ROWS, SIZES, checksum, reinforce, train, write_rows
from tests.helpers import warm
from tests.helpers.other_model import GPT2, SMOLLM, make_other_model, on_date

pytestmark = pytest.mark.slow

DATE = datetime.date(2024, 7, 26)
SFT = {
    "algo": "sft",
    "batch_size": 2,
    "updates_per_step": 1,
    "max_updates": 1,
    "algo.scheduler.num_warmup_steps": 0,
    "system": "Be brief.",
    "user_suffix": "",
}


def chat(row):
    return [
        {"role": "system", "content": SFT["system"]},
        {"role": "user", "content": row["question"]},
    ]


def render(tokenizer, turns, **options):
    """The tokens of a chat as transformers renders them, on rlzoo's default date."""
    with on_date(DATE):
        return tokenizer.apply_chat_template(turns, **options)["input_ids"]


@torch.no_grad()
def logprobs(model, ids):
    """Of each token but the first, by the model's own forward pass."""
    ids = torch.tensor(ids)
    return model(ids[None]).logits[0, :-1].log_softmax(-1).gather(1, ids[1:, None])[:, 0]


def load(path):
    return AutoModelForCausalLM.from_pretrained(path, dtype=torch.float32)


class FinalLogprobs(Callback):
    """Scores a text with the policy in memory when training ends."""

    def __init__(self, ids):
        self.ids = ids
        self.logprobs = None

    def on_train_end(self, trainer, algo):
        self.logprobs = logprobs(algo.policy, self.ids)


over_models = pytest.mark.sweep("llama")


@pytest.fixture(
    scope="module",
    params=[pytest.param(name, marks=pytest.mark.slow) for name in ("llama", "smollm")],
)
def runs(request, tmp_path_factory):
    """One supervised update, and two rollout steps of GRPO from its result."""
    folder = tmp_path_factory.mktemp(request.param)
    model = SMOLLM if request.param == "smollm" else make_other_model(folder / "model")
    file = write_rows(folder)
    tokenizer = AutoTokenizer.from_pretrained(model)
    answer = {"role": "assistant", "content": ROWS[0]["solution"]}
    final = FinalLogprobs(render(tokenizer, [*chat(ROWS[0]), answer]))
    sft = train(folder / "sft", file, model=model, **SFT)
    rl = reinforce(folder / "rl", file, sft, steps=2, callbacks=[final])
    yield SimpleNamespace(
        folder=folder, file=file, model=model, tokenizer=tokenizer, sft=sft, rl=rl, final=final
    )
    shutil.rmtree(folder)  # a checkpoint of SmolLM2 has 1.6 GB


@over_models
def test_supervised_training_makes_the_solution_more_likely(runs):
    start = len(render(runs.tokenizer, chat(ROWS[0]), add_generation_prompt=True)) - 1
    before = logprobs(load(runs.model), runs.final.ids)[start:].sum()
    after = logprobs(runs.sft.model, runs.final.ids)[start:].sum()
    assert after > before + 1e-3


@over_models
def test_rl_asks_as_supervised_training_did_and_updates_its_weights(runs):
    prompts = [render(runs.tokenizer, chat(row), add_generation_prompt=True) for row in ROWS]
    rollouts = pd.read_parquet(runs.rl.path / "rollouts")
    assert {tuple(ids) for ids in rollouts.prompt_ids} == {tuple(ids) for ids in prompts}
    assert (runs.rl.metrics.grad_norm > 0).sum() == 2
    initial = runs.sft.model.state_dict()
    for name, weight in runs.rl.model.state_dict().items():
        assert not torch.equal(weight, initial[name]), name
        assert (weight - initial[name]).abs().max() < 3 * COMMON["lr"], name  # two steps of Adam


@over_models
def test_saved_and_exported_models_have_the_logprobs_of_the_policy(runs):
    export(runs.rl.path / "checkpoints" / "last.ckpt", runs.folder / "exported")
    moved = (logprobs(runs.sft.model, runs.final.ids) - runs.final.logprobs).abs().max()
    for model in (runs.rl.model, load(runs.folder / "exported")):
        gap = logprobs(model, runs.final.ids) - runs.final.logprobs
        assert gap.abs().max() < min(1e-4, moved / 10)


@over_models
def test_evaluation_has_the_greedy_responses_of_transformers(runs):
    settings = {"k": 1, "temperature": 0, "max_response_tokens": LENGTH, "num_threads": 1}
    with warm.process_kept():
        table = runs.rl.evaluate(str(runs.file), engine="transformers", **settings)
    assert table.questions["file"] == len(ROWS)
    (part,) = (runs.rl.path / "evaluation").rglob("part_*.parquet")
    responses = pd.read_parquet(part).set_index("question").response_ids
    for row in ROWS:
        prompt = render(runs.tokenizer, chat(row), add_generation_prompt=True)
        ids = runs.rl.model.generate(torch.tensor([prompt]), do_sample=False, max_new_tokens=LENGTH)
        assert responses[row["question"]].tolist() == ids[0, len(prompt) :].tolist()


@over_models
def test_resumed_run_ends_with_the_same_weights(runs):
    run_dir = runs.folder / "resumed"
    reinforce(run_dir, runs.file, runs.sft, steps=1)
    resumed = reinforce(run_dir, runs.file, runs.sft, steps=2, ckpt_path="last")
    torch.testing.assert_close(
        resumed.model.state_dict(), runs.rl.model.state_dict(), rtol=0, atol=0
    )


def test_gpt2_makes_a_step_in_lightnings_trainer(tmp_path):
    """GPT-2 has dropout, learned positions, and neither a chat template nor a padding token.

    Its first block is enough for that.
    """
    file = str(write_rows(tmp_path))
    model = tmp_path / "gpt2"
    AutoModelForCausalLM.from_pretrained(GPT2, n_layer=1).save_pretrained(model)
    AutoTokenizer.from_pretrained(GPT2).save_pretrained(model)
    algo = rlzoo.GRPO(model, updates=1, lr=1e-4)
    data = rlzoo.RolloutDataModule(file, reward=checksum, val_path=file, on_overlap="warn", **SIZES)
    trainer = Trainer(max_epochs=1, logger=False, enable_checkpointing=False, limit_val_batches=0)
    with warm.process_kept():
        trainer.fit(algo, datamodule=data)
    assert trainer.global_step == 1 and trainer.callback_metrics["grad_norm"] > 0
    algo.save_pretrained(tmp_path / "saved")
    ids = data.tokenizer("What is 12 + 30? It is 42.")["input_ids"]
    trained = logprobs(algo.policy.eval(), ids)
    assert (logprobs(load(tmp_path / "saved"), ids) - trained).abs().max() < 1e-4
    assert (logprobs(load(model), ids) - trained).abs().max() > 1e-2
    shutil.rmtree(tmp_path)
