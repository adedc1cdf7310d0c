"""What `strategy=auto`, `engine.tensor_parallel=auto` and sharded checkpointing choose."""

import itertools
import math
import random
from types import SimpleNamespace

import pytest

from rlzoo import GRPO
from rlzoo.cli import plan
from rlzoo.config.assembly.build_inputs import Assumptions, Given
from rlzoo.config.assembly.memory import (
    describe_workload,
    read_inputs,
    resolve_layout,
)
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.loop.checks import layout as loop_layout
from rlzoo.loop.out_of_memory import MemoryGuard
from rlzoo.memory.forecast import exceeding_phase, forecast_memory, step_generation_seconds
from rlzoo.memory.layouts import Candidate, Layout, choose, layout_of
from rlzoo.memory.oom_fallbacks import Reductions
from rlzoo.memory.resumed import forecast_resumed
from rlzoo.memory.workload import configured_hardware
from rlzoo.models.gpu_specs import GPUS
from rlzoo.models.loading import load_config
from tests.config.composed import compose
from tests.memory.forecasts import LARGE

# Few long responses, which several GPUs decode much faster than one
FEW = ("datamodule.responses_per_step=64", "datamodule.max_response_tokens=8192")
NODES = "trainer.num_nodes=8"
TWO_NODES = "trainer.num_nodes=2"
TIMEOUT = 7200
ZERO3 = {"_target_": "os.system", "stage": 3}


def random_candidates(generator):
    layouts = [*itertools.product(("zero2", "zero3", "fsdp"), (1, 2, 4))]
    candidates = []
    for sharding, size in generator.sample(layouts, generator.randint(1, len(layouts))):
        candidates.append(Candidate(Layout(sharding, size), generator.uniform(4, 8)))
    return candidates


def test_choice_follows_the_rules():
    generator = random.Random(0)
    outcomes = set()
    for _ in range(500):
        candidates = random_candidates(generator)
        has_nvlink = generator.random() < 0.7
        chosen = choose(candidates, has_nvlink)
        sharding, size, _ = chosen.layout
        single = {x.layout.sharding: x for x in candidates if x.layout.tensor_parallel == 1}
        assert chosen == choose(candidates[::-1], has_nvlink)
        assert all(chosen.step <= 1.1 * x.step for x in single.values())
        if single:
            without = min(x.step for x in single.values())
            pays = has_nvlink and any(without >= 1.25 * x.step for x in candidates)
            assert (size > 1) == pays
            assert size == 1 or without >= 1.25 * chosen.step
        if sharding == "fsdp" and not has_nvlink and single:
            assert all(x == chosen or x.step > 1.1 * chosen.step for x in single.values())
        outcomes.add((sharding, size, has_nvlink and bool(single)))
    assert len(outcomes) == 18


def test_engine_without_room_on_one_gpu_is_split_without_nvlink():
    split = Candidate(Layout("fsdp", 2), 4.0)
    offloaded = Candidate(Layout("zero3", 1), 5.0, needs_offload=True)
    resident = Candidate(Layout("fsdp", 1), 6.0)
    assert choose([split, offloaded], has_nvlink=False) == split
    assert choose([split, offloaded, resident], has_nvlink=False) == offloaded
    assert choose([split._replace(step=4.1), offloaded], has_nvlink=False) == offloaded


@pytest.fixture(scope="module")
def large():
    return {name: empty_model(config) for name, config in LARGE.items()}


def start(model, *overrides, gpu="h100", resumed=None, **machine):
    """Returns the forecast of a run on eight GPUs, and the line about its layout."""
    timeout = f"strategy.timeout={TIMEOUT}"
    cfg = compose("model=hf", "model.path=somewhere", "trainer=gpu8", timeout, *overrides)
    assumed = Assumptions(GPUS[gpu].memory, True, load_config, None, GPUS[gpu], 2e12)
    assumed = assumed._replace(**machine)
    workload = describe_workload(cfg)
    workload, line = resolve_layout(cfg, Given(), workload, model, assumed, resumed)
    assert workload.hardware == configured_hardware(cfg)
    assert cfg.strategy.timeout == TIMEOUT  # It stays, whichever strategy `auto` takes.
    inputs = read_inputs(workload, model, assumed)
    return forecast_memory(inputs) if resumed is None else forecast_resumed(inputs, resumed), line


class OwnStep(GRPO):
    def training_step(self, update, batch_idx):
        return super().training_step(update, batch_idx)


class OwnSetup(GRPO):
    def setup(self, stage):
        super().setup(stage)


AVERAGING = "+callbacks.average._target_=lightning.pytorch.callbacks.WeightAveraging"
CASES = {  # A model, its settings, its machine, the layout, and a part of the reason
    "small": (
        "1.5B",
        (),
        {},
        ("ddp", 1),
        "DDP fits, and tensor parallelism would gain too little under DDP",
    ),
    "large": ("7B", (), {}, ("zero3", 1), "DDP does not fit"),
    "few_responses": ("7B", FEW, {}, ("zero2", 4), "a step an estimated"),
    "two_nodes": (
        "7B",
        ("trainer.num_nodes=2", "strategy=deepspeed_zero3"),
        {},
        ("zero3", 1),
        "too little",
    ),
    "no_nvlink": ("7B", FEW, {"gpu": "h100_pcie"}, ("zero2", 1), "NVLink"),
    "tools": ("7B", (*FEW, "environment=calculator"), {}, ("zero2", 1), "tools"),
    "staleness": ("7B", (*FEW, "datamodule.max_staleness=1"), {}, ("zero2", 1), "max_staleness"),
    "set_engine": ("7B", (*FEW, "engine.vllm.tensor_parallel=1"), {}, ("zero2", 1), "DDP does"),
    "set_strategy": ("7B", (*FEW, "strategy=fsdp"), {}, ("fsdp", 4), "a step an estimated"),
    "zero1": ("7B", (*FEW, "strategy=deepspeed_zero1"), {}, ("zero1", 1), "ZeRO-1"),
    "seven_gpus": ("7B", (*FEW, "trainer.devices=7"), {}, ("zero2", 1), "no power of two"),
    # Loading takes 30 GB, and FSDP's checkpoint 46 GB on each machine.
    "small_host": ("7B", (*FEW, TWO_NODES), {"host_bytes": 44e9}, ("zero2", 4), "DDP does not"),
    "no_host_fits": ("7B", (*FEW, "strategy=fsdp"), {"host_bytes": 44e9}, ("fsdp", 4), "a step"),
    "no_deepspeed": ("7B", (), {"has_deepspeed": False}, ("fsdp", 1), "not installed"),
    "own_step": ("7B", (f"algo._target_={__name__}.OwnStep",), {}, ("fsdp", 1), "training_step"),
    "optimizer": (
        "7B",
        ("algo.optimizer._target_=torch.optim.RAdam",),
        {},
        ("fsdp", 1),
        "flattens",
    ),
    "70B": ("70B", (NODES,), {}, ("fsdp", 8), "does not fit on one GPU"),
    "own_setup": ("70B", (NODES, f"algo._target_={__name__}.OwnSetup"), {}, ("fsdp", 8), "setup"),
}
REFUSED = {
    "asynchronous": ("7B", ("callbacks.checkpoint.asynchronous=true",), "ddp", "asynchronous"),
    "averaging": ("70B", (NODES, AVERAGING), "zero2", "no layout fits"),
    "norms": ("70B", (NODES, "sampler=gvm", "sampler.norm_of=full"), "zero2", "no layout fits"),
    "one_node": ("70B", (), "fsdp", "no layout fits"),
}


@pytest.mark.slow
@pytest.mark.sweep("small", "few_responses", "tools", "own_step", "small_host")
@pytest.mark.parametrize("case", CASES)
def test_auto_takes_a_layout_that_fits(case, large):
    name, settings, machine, expected, reason = CASES[case]
    forecast, line = start(large[name], *settings, **machine)
    assert layout_of(forecast.inputs) == Layout(*expected), line
    assert exceeding_phase(forecast) is None
    assert line.startswith(f"The layout is {Layout(*expected)}, because") and reason in line


@pytest.mark.slow
@pytest.mark.sweep("asynchronous")
@pytest.mark.parametrize("case", REFUSED)
def test_auto_takes_no_layout_that_a_check_refuses(case, large):
    name, settings, sharding, reason = REFUSED[case]
    forecast, line = start(large[name], *settings)
    assert forecast.inputs.setting.sharding == sharding and exceeding_phase(forecast)
    assert reason in line


@pytest.mark.slow
@pytest.mark.sweep("released")
@pytest.mark.parametrize(
    ("settings", "stored", "expected"),
    [
        pytest.param((), {"strategy": ZERO3}, ("zero3", 1), id="released"),
        ((), {"strategy": ZERO3, "engine": {"tensor_parallel": 2}}, ("zero3", 2)),
        (("strategy=fsdp",), {"engine": {"vllm": {"tensor_parallel": 2}}}, ("fsdp", 2)),
        ((), {"strategy": {"_target_": "rlzoo.strategies.auto"}}, ("ddp", 1)),
        (("resume=weights",), {"strategy": ZERO3, "trainer": {"devices": 4}}, ("zero2", 4)),
    ],
)
def test_resumed_run_keeps_its_layout(settings, stored, expected, large):
    forecast, _ = start(large["7B"], *FEW, *settings, resumed=stored)
    assert layout_of(forecast.inputs) == Layout(*expected)


@pytest.mark.slow
def test_sharded_run_leaves_a_fifth_free_without_checkpointing(large):
    forecast, _ = start(large["1.5B"], "strategy=deepspeed_zero3")
    inputs = forecast.inputs
    outcomes = set()
    for total in range(20, 90, 4):
        fresh = inputs._replace(setting=inputs.setting._replace(recompute=True), free_share=0)
        fresh = fresh._replace(total=total * 1e9)
        smallest = fresh._replace(setting=inputs.setting, tokens=8192)
        has_room = forecast_memory(smallest).phases["training"] <= 0.8 * fresh.total
        chosen = forecast_memory(fresh)
        assert chosen.inputs.setting.recompute != has_room
        assert chosen.phases["training"] <= 0.8 * fresh.total or not has_room
        outcomes.add(has_room)
    assert outcomes == {False, True}
    for recorded in (True, False):
        resumed = forecast_resumed(fresh, {"model": {"gradient_checkpointing": recorded}})
        assert resumed.inputs.setting.recompute == recorded
    policy = SimpleNamespace(supports_gradient_checkpointing=True, is_gradient_checkpointing=False)
    algo = SimpleNamespace(policy=policy, tokens_per_microbatch=forecast.tokens)
    guard = MemoryGuard(algo, SimpleNamespace(engine_name=None, record={}), None, forecast)
    assert guard.next_reduction() == Reductions(gradient_checkpointing=True)
    policy.is_gradient_checkpointing = True
    assert guard.next_reduction() == Reductions(tokens_per_microbatch=forecast.tokens // 2)


@pytest.mark.slow
def test_slow_link_keeps_large_microbatches(large):
    machine = {"gpu": "h100_pcie", "device_bytes": 64e9}
    forecast, _ = start(large["1.5B"], "strategy=deepspeed_zero3", **machine)
    assert forecast.inputs.setting.recompute
    assert not forecast_memory(forecast.inputs._replace(gpu=GPUS["h100"])).inputs.setting.recompute
    resumed = forecast_resumed(forecast.inputs, {"model": {"gradient_checkpointing": False}})
    assert not resumed.inputs.setting.recompute


@pytest.mark.slow
@pytest.mark.parametrize(("strategy", "total"), [("ddp", 48e9), ("deepspeed_zero3", 22e9)])
def test_resumed_run_keeps_small_microbatches_that_fit(strategy, total, large):
    sizes = ("responses_per_step=32", "max_response_tokens=512", "max_prompt_tokens=256")
    settings = ["algo=treerl", f"strategy={strategy}", *(f"datamodule.{x}" for x in sizes)]
    inputs = start(large["1.5B"], *settings, device_bytes=total)[0].inputs
    assert inputs.setting.recompute
    # 0.8.0 chose these values, since it did not count the added responses.
    stored = {"algo": {"tokens_per_microbatch": 2048}, "model": {"gradient_checkpointing": False}}
    resumed = forecast_resumed(inputs, stored)
    assert (resumed.tokens, resumed.inputs.setting.recompute) == (2048, False)
    assert forecast_resumed(inputs._replace(total=0.6 * total), stored).inputs.setting.recompute


@pytest.mark.slow
def test_forecast_counts_added_responses(large):
    algos = ("algo=grpo", "algo=treerl", "algo=vineppo", "algo._target_=examples.hints.Hinted")
    forecasts = [start(large["1.5B"], "trainer.devices=1", algo)[0] for algo in algos]
    grpo, treerl, vineppo, unknown = (x.inputs.update_tokens for x in forecasts)
    assert (treerl, vineppo, unknown) == (5 * grpo, grpo, math.inf)
    grpo, treerl, vineppo, _ = (step_generation_seconds(x, GPUS["h100"]) for x in forecasts)
    assert 2 * grpo < treerl < vineppo


@pytest.mark.slow
def test_machines_with_different_layouts_are_refused(large, monkeypatch):
    forecast, _ = start(large["1.5B"], "trainer.num_nodes=2")
    loop_layout.check_same_layout(forecast)
    offloading = loop_layout.describe_layout(forecast._replace(offloaded=1e9))
    for other in ("strategy=fsdp", offloading):
        monkeypatch.setattr(loop_layout, "all_gather", lambda text, other=other: [text, other])
        own = "strategy=ddp engine.tensor_parallel=1 offload_trainer=false"
        with pytest.raises(UserError, match=f"{own}; {other}"):
            loop_layout.check_same_layout(forecast)


@pytest.mark.slow
def test_plan_names_a_much_faster_layout():
    run = ("model=qwen25_math_7b", "trainer=gpu8", "plan=h100", FEW[0], "val_every=0")
    own = ("strategy=deepspeed_zero2", "engine.vllm.tensor_parallel=1")
    text = "\n".join(plan.plan_lines(compose(*run, *own)))
    assert "strategy=deepspeed_zero2 engine.tensor_parallel=1  (this run)" in text
    settings = text.partition("times as long as with ")[2].partition(".\n")[0]
    assert text.count(settings) == 2  # It is in the table too.
    copied = plan.plan_run(compose(*run, *settings.replace("engine.", "engine.vllm.").split()))
    assert not copied.refusals and copied.middle_hours == copied.layouts[0].hours
    assert {x.layout.sharding for x in copied.layouts} >= {"zero2", "zero3", "fsdp"}
