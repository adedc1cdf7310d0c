"""What a run will take of memory: the sizes that follow, and what is refused."""

import contextlib
import itertools
import json
import re
import shlex
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch
from torch.utils.flop_counter import FlopCounterMode
from transformers import (
    AutoModelForCausalLM,
    PreTrainedModel,
    Qwen2Config,
    Qwen3_5TextConfig,
)

from rlzoo import GRPO
from rlzoo.cli.plan import memory_notes
from rlzoo.config.assembly import memory
from rlzoo.config.assembly.build_inputs import Given
from rlzoo.config.assembly.memory import describe_workload, fit_memory
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.memory import fitting, formulas, inputs
from rlzoo.memory import forecast as forecasts
from rlzoo.memory.activations import layers_of, measure_activations
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.formulas import shape_of
from rlzoo.memory.oom_fallbacks import leeway_of
from rlzoo.memory.resumed import forecast_resumed, memory_choice
from rlzoo.memory.speed import GenerationWork, responses_at_once
from rlzoo.memory.workload import Hardware
from rlzoo.models import logprobs
from rlzoo.models.attention import PACKED, SHARED_PROMPTS
from rlzoo.models.gpu_specs import GPUS
from rlzoo.models.policy import load_policy
from rlzoo.models.saving import write_frozen
from rlzoo.run import message_of
from rlzoo.types import BatchRow, collate
from rlzoo_bench.helpers._live import Live
from tests.config.composed import compose
from tests.helpers import warm
from tests.memory.forecasts import GPU, LARGE, foreseen

ROOT = Path(__file__).parents[2]
SIZES = {"1.5B": 1.54e9, "7B": 7.62e9, "70B": 70.6e9}  # parameters, as their makers say


@pytest.fixture(scope="module")
def large() -> dict[str, PreTrainedModel]:
    """Without weights."""
    return {name: empty_model(config) for name, config in LARGE.items()}


# --- sizes ---------------------------------------------------------------------------------------


def test_the_parameters_are_those_of_the_configuration(large):
    for name, model in large.items():
        shape = shape_of(LARGE[name], model)
        assert shape.parameters == pytest.approx(SIZES[name], rel=0.005)
        assert shape.tied == (name == "1.5B")


def test_what_lives_is_counted_once_and_until_it_is_freed():
    with Live() as live:
        a = torch.zeros(1000)
        b = a.view(10, 100)
        assert live.now == 4000
        c = a + 1
        del a
        assert live.now == 8000
        del b, c
    assert live.now == 0 and live.peak == 8000


def refusal(forecast: Forecast) -> str:
    """What a user reads about a run that does not fit."""
    with pytest.raises(forecasts.DoesNotFit) as refused:
        forecasts.check_memory(forecast)
    return message_of(refused.value)


# --- what is settled -----------------------------------------------------------------------------


@pytest.mark.slow
def test_microbatch_is_as_large_as_fits(large):
    gpus = ("trainer=gpu8", "strategy=deepspeed_zero2")
    forecast = foreseen(large["7B"], *gpus)
    room = forecasts.usable_bytes(forecast.inputs)
    assert forecast.tokens % 1024 == 0 and 4096 < forecast.tokens <= 65_536
    assert forecast.phases["training"] <= room
    more = foreseen(large["7B"], *gpus, f"algo.tokens_per_microbatch={forecast.tokens + 1024}")
    assert forecast.tokens == 65_536 or more.phases["training"] > room
    longest = foreseen(large["7B"], "trainer=gpu", total=20e9)  # fits not at all
    assert longest.tokens == 1024 + 3072
    with pytest.raises(UserError):
        forecasts.check_memory(longest)


@pytest.mark.slow
def test_the_sequences_of_an_agent_fill_a_microbatch_whatever_the_data_has(large):
    sizes = ("datamodule.responses_per_step=4", "algo.tokens_per_microbatch=9000")
    limits = ("datamodule.max_prompt_tokens=900", "datamodule.max_response_tokens=100")
    agent = ("environment=agent", "environment.target=tests.environments.agents.scripted.say")
    found = []
    for environment in ((), agent):
        leeway = leeway_of(foreseen(large["1.5B"], *sizes, *limits, *environment)).shortened(120)
        found.append((leeway.longest, leeway.microbatch_sizes(9000)[0]))
    assert found == [(120, 120), (1000, 9000)]


@pytest.mark.slow
def test_the_engine_gets_what_the_trainer_leaves(large):
    one = foreseen(large["1.5B"], "trainer=gpu")
    ppo = foreseen(large["1.5B"], "trainer=gpu", "algo=ppo")
    assert one.share is not None and ppo.share is not None and ppo.share < one.share
    for forecast in (one, ppo):
        forecasts.check_memory(forecast)
        assert sum(forecast.syncing.values()) <= forecasts.usable_bytes(forecast.inputs)
    awake = foreseen(large["1.5B"], "trainer=gpu", "engine.vllm.sleep_level=0")
    assert awake.share is not None and awake.share < one.share
    assert awake.training["engine"] == awake.share * GPU and one.training["engine"] == 0
    forecasts.check_memory(awake)


@pytest.mark.slow
@pytest.mark.parametrize("checkpointing", [False, True])
def test_resumed_run_keeps_its_microbatches_if_they_fit(checkpointing, large):
    options = ("trainer=gpu", f"model.gradient_checkpointing={checkpointing}")
    new = foreseen(large["1.5B"], *options, total=48e9)
    assert 4096 < new.tokens < forecasts.MAX_TOKENS["cuda"]
    for recorded in (4096, new.tokens - 1024, new.tokens, 2 * new.tokens):
        resumed = forecast_resumed(new.inputs, {"algo": {"tokens_per_microbatch": recorded}})
        assert resumed.tokens == min(recorded, new.tokens)
        assert resumed.inputs.tokens is None


@pytest.mark.slow
def test_same_devices_keep_memory_settings_with_any_estimate(large):
    for total in (48e9, 80e9):
        first = foreseen(large["1.5B"], "trainer=gpu", total=total)
        stored = {"memory": memory_choice(first)._asdict()}
        # A later version estimates 12 GB less or more.
        for error in (-12e9, 12e9):
            inputs = first.inputs._replace(
                reward_model=error, setting=first.inputs.setting._replace(recompute=True)
            )
            assert memory_choice(forecasts.forecast_memory(inputs)) != memory_choice(first)
            resumed = forecast_resumed(inputs, stored)
            assert memory_choice(resumed) == memory_choice(first)
            assert leeway_of(resumed) == leeway_of(first)
        on_smaller = forecast_resumed(inputs._replace(reward_model=0, total=0.8 * total), stored)
        assert forecasts.exceeding_phase(on_smaller) is None


@pytest.mark.slow
def test_resumed_run_keeps_gradient_checkpointing(large):
    inputs = foreseen(large["1.5B"], "trainer=gpu").inputs
    assert not inputs.setting.recompute
    fresh = inputs._replace(setting=inputs.setting._replace(recompute=True))
    for recorded in (True, False):
        resumed = forecast_resumed(fresh, {"model": {"gradient_checkpointing": recorded}})
        assert resumed.inputs.setting.recompute == recorded


@pytest.mark.slow
def test_vllm_caches_states_in_place_of_keys_in_recurrent_layers():
    config = Qwen3_5TextConfig()  # 9B: 24 recurrent layers of 32 x 128 x 128, 8 of attention
    shape = shape_of(config, empty_model(config))
    states = formulas.paged_response(shape, tokens=0, element=2)
    assert states == pytest.approx(2 * 24 * 4 * 32 * 128 * 128, rel=0.1)  # and convolutions
    assert formulas.paged_response(shape, 1000, 2) - states == 1000 * 8 * 2 * 4 * 256 * 2
    one_token = GenerationWork(responses=512, prompt=0, mean=1, longest=1)
    assert 70 < responses_at_once(one_token, shape, cache=4e9, rows=512) < 80


@pytest.mark.slow
def test_the_reference_and_the_critic_count(large):
    plain, kl = (foreseen(large["1.5B"], "trainer=gpu", f"algo.kl_coef={c}") for c in (0.0, 0.1))
    assert plain.training["reference"] == 0
    shape = kl.inputs.shape
    halved = shape.linear  # the head is the embedding, which autocast leaves in float32
    assert kl.training["reference"] == 2 * halved + 4 * (shape.parameters - halved)
    dpo = foreseen(large["1.5B"], "trainer=gpu", "algo=iterative_dpo", "algo.reference=initial")
    assert dpo.training["reference"] == kl.training["reference"]
    lora = foreseen(large["1.5B"], "trainer=gpu", "algo.kl_coef=0.1", "model.lora={r: 16}")
    assert lora.training["reference"] == 0 and lora.training["optimizer"] < 0.2e9
    ppo = foreseen(large["1.5B"], "trainer=gpu", "algo=ppo")
    assert ppo.training["optimizer"] == 2 * plain.training["optimizer"]


@pytest.mark.slow
def test_a_teacher_has_its_own_size(large, tmp_path):
    opd = ("trainer=gpu", "algo=opd", "trainer.precision=bf16-true", "model.dtype=bfloat16")
    known = foreseen(large["1.5B"], *opd, "algo.teacher=tiny")
    assert known.training["teacher"] == 2 * sum(p.numel() for p in load_policy("tiny").parameters())
    assert known.training["reference"] == 0 and "unknown" not in forecasts.forecast_line(known)
    unknown = foreseen(large["1.5B"], *opd, f"algo.teacher={tmp_path}")  # it has no config.json
    assert unknown.training["teacher"] == pytest.approx(2 * SIZES["1.5B"], rel=0.01)
    more = unknown.sampling["trainer"] - known.sampling["trainer"]
    assert more == unknown.training["teacher"] - known.training["teacher"]
    assert "algo.teacher is as large as the policy" in forecasts.forecast_line(unknown)
    served = foreseen(large["1.5B"], *opd, "algo.teacher=http://localhost:8000")
    assert served.training["teacher"] == 0


@pytest.mark.slow
def test_averaged_teacher_counts_beside_the_reference(large):
    options = ("trainer=gpu", "algo.kl_coef=0.1", "algo.tokens_per_microbatch=4096")
    sampled = foreseen(large["1.5B"], *options, "algo=sdpo")
    averaged = foreseen(large["1.5B"], *options, "algo=sdpo_paper")
    assert sampled.training["teacher"] == 0 and "averaged" not in forecasts.forecast_line(sampled)
    assert averaged.training["teacher"] == averaged.training["reference"] > 3e9
    assert averaged.training["logits"] > sampled.training["logits"] + 1e9
    assert "teacher also uses up to 6.2 GB of CPU memory" in forecasts.forecast_line(averaged)


@pytest.mark.slow
def test_lora_of_7b_on_a_gpu_of_48_gb(large):
    lora = ("trainer=gpu", "model.lora={r: 16}")
    full = foreseen(large["7B"], *lora, "datamodule.offload_trainer=false", total=51e9)
    assert "model.dtype=bfloat16" in refusal(full)
    half = foreseen(large["7B"], *lora, "model.dtype=bfloat16", total=51e9)
    forecasts.check_memory(half)
    assert half.training["casts"] == 0  # autocast has nothing to cast
    assert full.training["casts"] == 2 * full.inputs.shape.linear / 28  # one layer at a time


@pytest.mark.slow
@pytest.mark.sweep("float32")
@pytest.mark.parametrize("compute_dtype", ["float32", "autocast", "half"])
def test_update_needs_more_than_a_pass_with_a_hint(compute_dtype, large):
    """A hint as long as the response: `opsd`, `sdpo` and `hdpo` need no more than other runs."""
    for name, adapters in zip(large, itertools.cycle((None, 1000))):
        setting = formulas.Setting(compute_dtype=compute_dtype, recompute=True, adapters=adapters)
        shape = shape_of(LARGE[name], large[name])
        layers = layers_of(large[name], shape, {}, 4096)
        update = formulas.training(shape, setting, measure_activations(layers, setting), 4096)
        needed = update["activations"] + update["logits"] + update["casts"]
        forward = measure_activations(layers, setting, gradient=False)
        assert formulas.planning(shape, setting, forward, 2 * 4096) < needed


# --- what is refused -----------------------------------------------------------------------------

REFUSED = {
    ("7B", "trainer=gpu"): [
        "An update does not fit",
        "weights 30.5",
        "model.lora={r: 16, alpha: 32}",
    ],
    ("7B", "trainer=gpu8"): ["An update does not fit", "strategy=deepspeed_zero2"],
    (
        "1.5B",
        "trainer=gpu",
        "model.gradient_checkpointing=false",
        "algo.tokens_per_microbatch=32768",
    ): ["An update does not fit", "algo.tokens_per_microbatch=auto", "gradient_checkpointing=true"],
    (
        "1.5B",
        "trainer=gpu",
        "engine=vllm",
        "engine.gpu_memory_share=0.8",
        "datamodule.offload_trainer=false",
    ): ["Sampling does not fit", "engine.gpu_memory_share=auto", "offload_trainer=auto"],
    (
        "7B",
        "trainer=gpu8",
        "strategy=deepspeed_zero3",
        "engine=vllm",
        "engine.gpu_memory_share=0.1",
    ): [
        "engine.gpu_memory_share=0.1 is 8.5 GB, but the engine needs",
        "engine.gpu_memory_share=auto",
    ],
    (
        "70B",
        "trainer=gpu8",
        "trainer.num_nodes=8",
        "strategy=deepspeed_zero3",
    ): ["Sampling does not fit in memory: the engine needs 145.", "engine.vllm.tensor_parallel=8"],
    (
        "1.5B",
        "trainer=gpu",
        "model.gradient_checkpointing=false",
        "algo.tokens_per_microbatch=1024",
        "datamodule.max_response_tokens=24576",
    ): ["An update does not fit", "gradient_checkpointing=true"],
}


@pytest.mark.slow
@pytest.mark.parametrize("case", REFUSED, ids="_".join)
def test_run_that_does_not_fit_is_refused_with_a_fix(case, large):
    name, *overrides = case
    message = refusal(foreseen(large[name], *overrides))
    for words in REFUSED[case]:
        assert words in message


@pytest.mark.slow
@pytest.mark.parametrize("card", ["a10g", "l4"])
@pytest.mark.parametrize(
    ("options", "advice"),
    [
        ([], '"model.lora={r: 16, alpha: 32}" model.dtype=bfloat16 model.quantization=nf4'),
        (["model.lora={r: 16}", "model.dtype=bfloat16"], "model.quantization=nf4"),
    ],
)
def test_7b_on_a_small_card_is_offered_qlora(card, options, advice, large):
    total = GPUS[card].memory
    message = refusal(foreseen(large["7B"], "trainer=gpu", *options, total=total))
    advice += " engine=transformers"
    advised = foreseen(large["7B"], "trainer=gpu", *options, *shlex.split(advice), total=total)
    assert forecasts.exceeding_phase(advised) is None
    assert f"It should fit with {advice} (" in message


@pytest.mark.slow
@pytest.mark.sweep("8")
@pytest.mark.parametrize("devices", [7, 8])
def test_advised_layouts_fit_and_split_the_model(devices, large):
    run = ("trainer=gpu", f"trainer.devices={devices}", "datamodule.offload_trainer=false")
    message = refusal(foreseen(large["7B"], *run, total=36e9))
    layouts = re.findall(r"(?:with|or) (strategy=[^(]*) \(", message)
    assert bool(layouts) == (devices == 8) and "tensor_parallel=7" not in message
    for layout in layouts:
        advised = foreseen(large["7B"], *run, *layout.split(), total=36e9)
        assert forecasts.exceeding_phase(advised) is None, layout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("size", "total", "run"),
    [
        ("1.5B", 28e9, "datamodule.max_response_tokens=4096"),
        ("7B", 48e9, "trainer=gpu algo.tokens_per_microbatch=65536"),
        ("7B", 24e9, "trainer=gpu engine=transformers engine.max_rows=512"),
        ("7B", 24e9, "trainer=gpu8 strategy=deepspeed_zero3_offload"),
    ],
)
def test_following_any_advice_makes_the_run_fit(size, total, run, large):
    message = refusal(foreseen(large[size], *run.split(), total=total))
    fixes = re.findall(r"(?:fit with|, or) ([^(]*) \(", message)
    assert fixes
    for fix in fixes:
        settings = {word.partition("=")[0]: word for word in shlex.split(f"{run} {fix}")}
        advised = foreseen(large[size], *settings.values(), total=total)
        assert forecasts.exceeding_phase(advised) is None, fix


@pytest.mark.slow
@pytest.mark.parametrize(
    ("feature", "refused"),
    [
        ("callbacks.checkpoint.asynchronous=true", "strategy="),
        ("datamodule.max_staleness=1", "tensor_parallel"),
        (
            "environment=agent environment.target=tests.environments.agents.scripted.say",
            "tensor_parallel",
        ),
    ],
)
def test_advice_names_no_layout_that_the_run_refuses(feature, refused, large):
    run = foreseen(large["7B"], "trainer=gpu8", *feature.split()).inputs
    assert refused not in " ".join(dict(fitting.smaller_settings(run)))


def test_auto_microbatches_leave_room_for_an_engine_that_stays_awake(large):
    run = foreseen(large["1.5B"], "trainer=gpu", "engine.vllm.sleep_level=0").inputs
    for total in range(44, 60, 2):
        for tokens in (run.unsplit, None):
            forecast = forecasts.forecast_memory(run._replace(total=total * 1e9, tokens=tokens))
            assert forecasts.exceeding_phase(forecast) is None, (total, tokens)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("changes", "part", "bytes_per_parameter"),
    [
        ({"sharding": "zero1", "adapters": 1000}, "gradients", 0),
        ({"sharding": "zero2", "offload": True}, "gradients", 0),
        ({"sharding": "zero3", "offload": True}, "gradients", 0),
        ({"bytes_per_weight": 2}, "exchange", 2),
    ],
)
def test_only_gradients_on_the_gpu_count(changes, part, bytes_per_parameter, large):
    shape = foreseen(large["7B"], "trainer=gpu").inputs.shape
    setting = formulas.Setting(ranks=2, compute_dtype="half", **changes)
    parts = formulas.training(shape, setting, formulas.Activations(0, 0), 1)
    assert parts[part] / shape.parameters == pytest.approx(bytes_per_parameter, abs=1e-3)


def test_memory_is_that_of_the_chosen_gpus(monkeypatch):
    gpus = [SimpleNamespace(total_memory=size) for size in (4e9, GPU)]
    monkeypatch.setattr(torch.cuda, "device_count", lambda: len(gpus))
    monkeypatch.setattr(torch.cuda, "get_device_properties", gpus.__getitem__)
    assert forecasts.device_bytes(Hardware(True, 1, 1, "32-true", device_ids=(1,))) == GPU


@pytest.mark.slow
def test_qlora_is_offered_to_a_sharded_run_only_with_ddp(large):
    sharded = ("trainer=gpu", "trainer.devices=2", "strategy=deepspeed_zero2")
    message = refusal(foreseen(large["7B"], *sharded, total=GPUS["a10g"].memory))
    (fix,) = (x for x in message.partition("fit with ")[2].split(", or ") if "nf4" in x)
    assert fix.startswith("strategy=ddp ")


@pytest.mark.slow
def test_rows_are_as_many_as_fit_at_their_longest(large):
    forecast = foreseen(large["1.5B"], total=100e9)
    engine = forecast.inputs.engine
    assert forecast.rows is not None and 1 < forecast.rows < forecasts.MAX_ROWS
    room = forecasts.tensor_bytes(forecast.inputs) - sum(forecast.sampling.values()) + 0.7e9
    assert 0 <= room < engine.row + 4 * forecast.inputs.shape.largest
    many = "engine.transformers.max_rows=4096"
    forecast = foreseen(large["1.5B"], many, total=100e9)
    assert "engine.transformers.max_rows=auto" in refusal(forecast)


@pytest.mark.slow
def test_an_engine_larger_than_a_gpu_is_offered_several_gpus(large):
    nodes = ("trainer=gpu8", "trainer.num_nodes=8", "strategy=deepspeed_zero3")
    overrides = ("engine=vllm", "engine.gpu_memory_share=0.5")
    message = refusal(foreseen(large["70B"], *nodes, *overrides))
    assert "engine.tensor_parallel=8 engine.gpu_memory_share=auto" in message


@pytest.mark.slow
def test_microbatch_has_room_for_the_longest_sequence(large):
    small = ("trainer=gpu", "algo.tokens_per_microbatch=1024")
    longer, as_long = (
        foreseen(large["1.5B"], "trainer=gpu", f"algo.tokens_per_microbatch={n}")
        for n in (1024, 4096)
    )
    assert longer.training == as_long.training and longer.tokens == 1024
    assert "1,024 tokens, up to 4,096" in forecasts.forecast_line(longer)
    pairs = foreseen(large["1.5B"], *small, "algo=iterative_dpo")
    assert pairs.largest == 2 * 4096


@pytest.mark.slow
def test_on_a_cpu_a_quarter_of_the_memory_is_left_free(large):
    forecast = foreseen(large["1.5B"], total=100e9)
    assert 0.7 * 100e9 < max(forecast.phases.values()) <= 0.75 * 100e9


@pytest.mark.slow
@pytest.mark.parametrize(
    "engine",
    [
        ("engine=transformers_process", "pipeline=one_step", "algo.tis_cap=2.0"),
        ("engine=transformers", "engine.device=cpu"),
    ],
)
def test_an_engine_on_the_cpu_takes_the_machine_s_memory_alone(engine, large, monkeypatch):
    monkeypatch.setattr(inputs, "machine_bytes", lambda: 64 * 10**9)
    forecast = foreseen(large["1.5B"], "trainer=gpu", *engine)
    one = forecast.inputs.engine
    assert not forecast.sampling and forecast.training["engine"] == 0
    assert forecast.rows is not None and one.host is not None
    assert 1 < forecast.rows < forecasts.MAX_ROWS
    assert 0 <= one.host - one.fixed - forecast.rows * one.row < one.row
    assert one.host < 0.75 * 64e9


class AdamW8bit(torch.optim.AdamW):
    """Has the name of bitsandbytes' optimizer, which needs a GPU."""


class Unknown(torch.optim.AdamW):
    pass


@pytest.mark.slow
@pytest.mark.parametrize(
    ("optimizer", "moments"),
    [
        ("torch.optim.SGD", 0),
        (f"{__name__}.AdamW8bit", 2),
        ("torch.optim.AdamW", 8),
    ],
)
def test_an_optimizer_has_its_own_moments(optimizer, moments, large):
    gpu = ("trainer=gpu", f"algo.optimizer._target_={optimizer}")
    forecast = foreseen(large["1.5B"], *gpu)
    assert forecast.training["optimizer"] == moments * forecast.inputs.shape.parameters


def test_optimizer_in_8_bits_has_no_temporaries(large):
    gpu = ("trainer=gpu", "~algo.optimizer.fused")
    assert "step" in foreseen(large["1.5B"], *gpu).training
    optimizer = f"algo.optimizer._target_={__name__}.AdamW8bit"
    assert "step" not in foreseen(large["1.5B"], *gpu, optimizer).training


@pytest.mark.slow
def test_frozen_weights_have_no_gradients_or_optimizer_states(tmp_path):
    model = load_policy("tiny")
    model.model.layers[0].requires_grad_(False)
    model.config.save_pretrained(tmp_path)
    write_frozen(tmp_path, model)
    total = model.num_parameters()
    trained = model.num_parameters(only_trainable=True)
    empty = empty_model(model.config)
    for policy in (model, tmp_path):
        workload = describe_workload(compose("model=tiny"), Given(algo=GRPO(policy)))
        setting = inputs.training_setting(workload, empty)
        states = formulas.module_states(shape_of(empty.config, empty), setting)
        assert states == {"weights": 4 * total, "gradients": 4 * trained, "optimizer": 8 * trained}


@pytest.mark.slow
def test_nothing_is_refused_for_an_optimizer_that_is_unknown(large):
    forecast = foreseen(large["7B"], "trainer=gpu", f"algo.optimizer._target_={__name__}.Unknown")
    forecasts.check_memory(forecast)
    assert "assuming AdamW's" in forecasts.forecast_line(forecast)
    assert "assuming AdamW's" in " ".join(memory_notes(forecast))


def test_rows_are_settled_for_the_engine_that_stands_in_for_vllm(large, monkeypatch):
    monkeypatch.setattr(memory, "empty_model", lambda *_: large["1.5B"])
    monkeypatch.setattr(memory, "load_config", lambda *_: None)
    monkeypatch.setattr(memory, "why_not_vllm", lambda accelerator: None)
    monkeypatch.setattr(memory, "device_bytes", lambda cfg: GPU)
    cfg = compose("model=hf", "model.path=somewhere", "trainer=gpu")
    forecast = fit_memory(cfg)
    assert cfg.engine.vllm.gpu_memory_share == forecast.share and forecast.rows is None
    own = foreseen(large["1.5B"], "trainer=gpu", "engine=transformers")
    assert cfg.engine.transformers.max_rows == own.rows and 1 < own.rows < 512


def matrix_products(attention: str, recompute: bool) -> int:
    """FLOPs of the linear layers in an update on a group of eight responses. The model is 1.5B at
    a 32nd of its widths; prompt and responses have a tenth of 120 and 600 tokens."""
    config = Qwen2Config(
        vocab_size=151936 // 32,
        hidden_size=1536 // 32,
        intermediate_size=8960 // 32,
        num_hidden_layers=28,
        num_attention_heads=12,
        num_key_value_heads=2,
    )
    model = AutoModelForCausalLM.from_config(config, attn_implementation=attention).train()
    if recompute:
        model.gradient_checkpointing_enable()
    batch = collate([BatchRow(tuple(range(12)), ids) for ids in torch.arange(480).view(8, 60)])
    in_place = {torch.ops.aten.addmm_: lambda _, a, b, **__: 2 * a[0] * a[1] * b[1]}
    with FlopCounterMode(display=False, custom_mapping=in_place) as counter:
        logprobs.response_scores(model, batch, 1.0).logprobs.sum().backward()
    counts = counter.get_flop_counts()["Global"]
    return sum(
        flops for operation, flops in counts.items() if str(operation).endswith(("mm", "mm_"))
    )


def test_activations_are_kept_where_they_fit(large):
    plan = foreseen(large["1.5B"], "trainer=gpu")
    assert plan.tokens >= forecasts.ENOUGH_TOKENS and not plan.inputs.setting.recompute


@pytest.mark.slow
def test_only_one_gpu_drops_checkpointing_at_4096_tokens(large):
    settings = ("trainer=gpu", "+model.lora.r=16", "model.dtype=bfloat16")
    one, two = (
        foreseen(large["7B"], *settings, f"trainer.devices={count}", total=48e9) for count in (1, 2)
    )
    assert not one.inputs.setting.recompute and 4096 <= one.tokens < 8192
    assert two.inputs.setting.recompute
    fresh = one.inputs._replace(setting=one.inputs.setting._replace(recompute=True))
    recorded = {"memory": {"tokens": 32768, "recompute": True}}
    resumed = forecast_resumed(fresh, recorded)
    assert resumed.inputs.setting.recompute and resumed.tokens == 32768


@pytest.mark.slow
@pytest.mark.heavy
def test_update_on_an_h100_has_a_quarter_fewer_products(large, monkeypatch):
    """Than with gradient checkpointing, and with the prompt computed for each response."""
    monkeypatch.setattr(logprobs, "MAX_STORED_LOGITS", 0)  # as in a microbatch of real size
    recompute = foreseen(large["1.5B"], "trainer=gpu").inputs.setting.recompute
    baseline = matrix_products(PACKED, recompute=True)
    for attention, share in ((SHARED_PROMPTS, 0.734), (PACKED, 0.836)):
        assert matrix_products(attention, recompute) / baseline == pytest.approx(share, abs=0.005)


@pytest.mark.slow
@pytest.mark.parametrize(
    "size, overrides",
    [
        ("7B", ["+model.lora.r=16", "datamodule.max_response_tokens=7000"]),
        ("1.5B", ["datamodule.max_response_tokens=32000"]),
        ("7B", ["trainer.devices=8", "strategy=deepspeed_zero2"]),
        ("1.5B", ["engine=vllm", "engine.sleep_level=0"]),
    ],
)
def test_activations_are_recomputed_where_they_do_not_fit(large, size, overrides):
    assert foreseen(large[size], "trainer=gpu", *overrides).inputs.setting.recompute


@pytest.mark.slow
def test_evaluation_leaves_memory_to_the_reward_model(large, monkeypatch):
    """vLLM starts after it, and wants its whole share to be free."""
    monkeypatch.setattr(fitting, "empty_model", lambda *_: large["7B"])
    monkeypatch.setattr(fitting, "load_config", lambda *_: None)
    monkeypatch.setattr(fitting, "device_bytes", lambda cfg: GPU)
    shares = []
    for size in (0, 17e9):
        monkeypatch.setattr(fitting, "reward_model_bytes", lambda *_, size=size: size)
        cfg = compose("model=hf", "model.path=somewhere", "trainer=gpu", "engine=vllm")
        fitting.resolve_engine_auto(cfg)
        shares.append(cfg.engine.gpu_memory_share)
    assert shares[0] == inputs.MAX_ENGINE_SHARE and 0.75 * GPU < shares[1] * GPU <= GPU - 17e9


@pytest.mark.slow
def test_vllm_cache_is_no_larger_than_all_responses():
    """vLLM keeps an object for each block of 16 tokens, and visits all of them at every sync."""
    cfg = compose("model=tiny", "trainer=gpu", "engine=vllm")
    forecast = forecasts.forecast_memory(
        inputs.memory_inputs(describe_workload(cfg), load_policy("tiny"), GPU, vllm=True)
    )
    engine, longest = forecast.inputs.engine, forecast.inputs.longest
    tokens = (forecast.share * GPU - engine.fixed) / (engine.row / longest)
    assert 512 * longest < tokens < 16 * 200_000


def test_a_cpu_tells_its_largest_phase_alone(large):
    forecast = foreseen(large["1.5B"], total=100e9)
    content = forecasts.measured_line(
        forecast, {"sampling": 5e9, "training": 60e9, "planning": 60.1e9}
    )
    assert "sampling 5.0 (" in content and "training" not in content
    assert "allocation" not in content


@pytest.mark.slow
def test_a_cpu_refuses_what_is_far_over_alone(large):
    rows = "engine.transformers.max_rows=1"
    near = foreseen(large["1.5B"], rows, total=40e9)
    assert max(near.phases.values()) > near.inputs.total
    forecasts.check_memory(near)
    assert "each process has" in refusal(foreseen(large["1.5B"], rows, total=10e9))


# --- the pages' commands -------------------------------------------------------------------------


def commands(page: str) -> list[str]:
    """Those that start a run on GPUs."""
    blocks = re.findall(r"```bash\n(.*?)```", (ROOT / page).read_text(), re.DOTALL)
    lines = "\n".join(blocks).replace("\\\n", " ").splitlines()
    return [line for line in lines if "rlzoo.run" in line and "trainer=gpu" in line]


def overrides_of(command: str) -> list[str]:
    words = shlex.split(command.partition(" #")[0])
    words = words[words.index("rlzoo.run") + 1 :]
    return [word for word in words if word not in ("...", "data=...") and "=" in word]


ON_GPUS = [line for line in commands("docs/multi_node.md") if " model=" in line]
assert ON_GPUS, "the page has no command with a model"


@pytest.mark.slow
@pytest.mark.parametrize("line", ON_GPUS, ids=range(len(ON_GPUS)))
def test_every_command_of_the_pages_fits_gpus_of_80_gb(line, large):
    overrides = overrides_of(line)
    nodes = [word for word in overrides if "num_nodes=8" in word]
    name = "70B" if nodes else "7B" if "gpu8" in line else "1.5B"
    overrides = [word for word in overrides if not word.startswith(("model=", "data.path="))]
    forecast = foreseen(large[name], *overrides)
    forecasts.check_memory(forecast)


# --- a run ---------------------------------------------------------------------------------------


@pytest.mark.slow
def test_run_logs_forecast_and_measured_memory(tmp_path: Path):
    warm.passed(tmp_path)
    log = (tmp_path / "log.txt").read_text()
    assert "Estimated memory use per process" in log and "Measured memory use" in log
    content = json.loads((tmp_path / "forecast.json").read_text())
    assert content["tokens_per_microbatch"] == 16_384 and content["max_rows"] == 1024
    config = (tmp_path / "config.yaml").read_text()
    assert "tokens_per_microbatch: 16384" in config and "max_rows: 1024" in config
    assert content["measured"].keys() == {"training", "sampling", "syncing", "planning"}
    assert all(size > 0.1e9 for size in content["measured"].values())
    assert content["on_paper"].keys() == {"training", "sampling", "syncing"}


@pytest.mark.slow
def test_only_what_says_auto_is_settled():
    cfg = compose("algo.tokens_per_microbatch=2048", "engine.transformers.max_rows=64")
    with contextlib.suppress(UserError):
        fit_memory(cfg)
    assert cfg.algo.tokens_per_microbatch == 2048
    assert cfg.engine.transformers.max_rows == 64
    assert cfg.engine.vllm.gpu_memory_share == "auto"  # there is no GPU to take a share of


def test_sharded_states_are_a_rank_s_part():
    whole, part = (formulas.states("zero3", 8000, ranks, half=True) for ranks in (1, 8))
    assert all(part[name] * 8 == whole[name] for name in formulas.PARTS)


def test_only_zero3_in_float32_updates_weights_in_place():
    def optimizer_bytes(sharding, half, offload=False):
        return formulas.states(sharding, 1, 1, half, offload=offload)["optimizer"]

    assert optimizer_bytes("zero3", half=False) == optimizer_bytes("fsdp", half=False) == 8
    assert optimizer_bytes("zero3", half=True) == optimizer_bytes("zero2", half=False) == 12
    assert optimizer_bytes("zero3", half=False, offload=True) == 12


def test_amsgrad_has_a_third_moment(large):
    forecast = foreseen(large["1.5B"], "trainer=gpu", "+algo.optimizer.amsgrad=true")
    assert forecast.training["optimizer"] == 12 * forecast.inputs.shape.parameters
