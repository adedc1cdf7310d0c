"""`offload_trainer` under FSDP and ZeRO on two GPUs: a run that offloads, stops and resumes ends
with the weights of one that does not, and frees the bytes of its forecast.

With `-s`, the tests print the freed and the estimated bytes.
"""

import json
import os
from collections.abc import Callable
from pathlib import Path
from typing import Any, ClassVar, Literal
from unittest import mock

import pytest
import torch
from lightning import Callback, Trainer
from safetensors.torch import load_file

from rlzoo import GRPO, DeepSpeed, RolloutDataModule
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.memory import offload
from rlzoo.memory.host_shards import HostShards
from rlzoo.models.checkpoints import full_weights
from rlzoo.models.gather import full_shape, local_shard
from rlzoo_bench.training import memory as memory_bench
from tests.helpers import forked, warm
from tests.helpers.torchrun import variables_of_rank
from tests.helpers.toy_runs import LAST
from tests.loop.out_of_memory import column, fail, saved_reductions
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.commands import run_forked
from tests.simulated_gpu.replays import TRAINING, save_start
from tests.simulated_gpu.short_runs import (
    SMALL_VLLM,
    by_parity,
    learn,
    scale_to_tiny_policy,
    short_rows,
)

pytestmark = pytest.mark.slow

STRATEGIES = {
    "fsdp": ("strategy=fsdp",),
    "zero2": ("strategy=deepspeed_zero2",),
    "zero3": ("strategy=deepspeed_zero3",),
}
FLOAT32 = "trainer.precision=32-true"
# In float32, ZeRO-2 keeps its gradients in other tensors, and ZeRO-3 does not copy the weights.
VARIANTS = STRATEGIES | {
    "zero1": ("strategy=deepspeed_zero1",),
    "zero2_float32": (*STRATEGIES["zero2"], FLOAT32),
    "zero3_float32": (*STRATEGIES["zero3"], FLOAT32),
    "fsdp_lora": (*STRATEGIES["fsdp"], "+model.lora.r=8"),
}


# --- the tensors ----------------------------------------------------------------------------------


def test_a_view_that_other_code_keeps_stays_valid():
    run_on_simulated_gpu(check_kept_view)


def check_kept_view() -> None:
    model = torch.nn.Linear(8, 8, bias=False).cuda()
    optimizer = torch.optim.AdamW(model.parameters())
    model.weight.sum().backward()
    optimizer.step()
    state = optimizer.state[model.weight]
    kept = state["exp_avg"][1]
    expected = state["exp_avg"].cpu()
    shards = HostShards()
    allocated = torch.cuda.memory_allocated()
    shards.move_out([model], [optimizer])
    assert allocated - torch.cuda.memory_allocated() == state["exp_avg_sq"].nbytes
    assert state["exp_avg"].equal(expected) and kept.cpu().equal(expected[1])
    shards.bring_back()
    optimizer.step()
    assert torch.cuda.memory_allocated() == allocated
    assert kept.equal(state["exp_avg"][1]) and not kept.cpu().equal(expected[1])


# --- whole runs -----------------------------------------------------------------------------------


class WatchesMoves(Callback):
    """Records the GPU bytes that each move frees. Reads weights and states while they are away."""

    def __init__(self, folder: str) -> None:
        self.folder = Path(folder)

    def on_fit_start(self, trainer: Trainer, algo: Any) -> None:
        if isinstance(algo.loop.run.offload, offload.Offload):
            self.watch(algo.loop.run.offload, algo)

    def watch(self, mover: offload.Offload, algo: Any) -> None:
        move_out = mover.move_out

        def counting_move_out() -> None:
            before = torch.cuda.memory_allocated()
            move_out()
            freed = before - torch.cuda.memory_allocated()
            assert freed in (0, mover.state.num_bytes), "a view keeps a storage on the GPU"
            states = [
                x for state in algo.trainer.optimizers[0].state.values() for x in state.values()
            ]
            assert all(local_shard(x).isfinite().all() for x in (*algo.parameters(), *states))
            with (self.folder / f"freed.{algo.global_rank}.txt").open("a") as file:
                print(freed, file=file)

        mover.move_out = counting_move_out


def settings(folder: Path, name: str, *overrides: str) -> tuple[str, ...]:
    """Returns the settings of a run of three updates. It offloads if `name` is "offloaded"."""
    return (
        *(*TRAINING, "trainer=gpu", "trainer.devices=2", f"model.path={folder.parent / 'start'}"),
        *("limits.max_updates=3", "algo.kl_coef=0.01", "val_every=1", "callbacks.export=null"),
        f"+callbacks.moves={{_target_: {__name__}.WatchesMoves, folder: {folder}}}",
        f"offload_trainer={name == 'offloaded'}",
        *overrides,
    )


def assert_equal_weights_and_forecast_bytes(folder: Path) -> None:
    resident = full_weights(folder / "resident" / LAST)
    torch.testing.assert_close(full_weights(folder / "offloaded" / LAST), resident, rtol=0, atol=0)
    start = load_file(folder.parent / "start/model.safetensors")
    trained = [x.any() for name, x in resident.items() if "lora_B" in name]
    assert any(trained or (not resident[f"policy.{name}"].equal(x) for name, x in start.items()))
    estimated = json.loads((folder / "offloaded/forecast.json").read_text())["offloaded_bytes"]
    # ZeRO-2 holds both gradients and moments only in the first step after a resume.
    freed = [max(map(int, (folder / f"freed.{rank}.txt").read_text().split())) for rank in (0, 1)]
    print(f"{folder.name}: the ranks freed {freed} bytes, and the forecast has {estimated:.0f}.")
    # In float32, it holds the whole gradient of a weight that is split between the ranks.
    split = max(x.nbytes for x in start.values()) if folder.name == "zero2_float32" else 0
    assert all(estimated <= size <= 1.001 * estimated + split for size in freed)


@pytest.mark.heavy
@pytest.mark.deepspeed
@pytest.mark.parametrize("variant", VARIANTS)
def test_run_that_fails_while_offloaded_resumes_exactly(variant, tmp_path):
    save_start(tmp_path / "start", num_layers=1)
    folder = tmp_path / variant
    folder.mkdir()
    run_on_simulated_gpu(train_on_a_rank, forked.free_port(), folder, variant, ranks=2)
    assert_equal_weights_and_forecast_bytes(folder)


def train_on_a_rank(rank: int, port: int, folder: Path, variant: str) -> None:
    os.environ |= variables_of_rank(rank, port)
    scale_to_tiny_policy()
    options = ("engine=transformers", "algo.tokens_per_microbatch=512", *VARIANTS[variant])
    warm.passed(folder / "resident", *settings(folder, "resident", *options), small=False)
    offloaded = (folder / "offloaded", *settings(folder, "offloaded", *options))
    with (
        mock.patch.object(TransformersEngine, "generate", failing(TransformersEngine.generate)),
        mock.patch.object(Trainer, "save_checkpoint", while_offloaded(Trainer.save_checkpoint)),
    ):
        assert warm.run(*offloaded, small=False).code
    assert (folder / "offloaded" / LAST).exists()
    warm.passed(*offloaded, "ckpt_path=last", small=False)


def failing(generate: Callable[..., Any]) -> Callable[..., Any]:
    """Makes the validation after the second update fail."""

    def generate_or_fail(engine: TransformersEngine, *args: Any, **kwargs: Any) -> Any:
        if engine.version == 2:
            raise UserError("The engine has failed.")
        return generate(engine, *args, **kwargs)

    return generate_or_fail


def while_offloaded(save: Callable[..., None]) -> Callable[..., None]:
    """Makes each checkpoint find the states in host memory, as one that a hook saves may."""

    def move_and_save(trainer: Trainer, *args: Any, **kwargs: Any) -> None:
        trainer.lightning_module.loop.run.offload.move_out()
        save(trainer, *args, **kwargs)

    return move_and_save


class CountsHostBuffers(Callback):
    """Records whether the offload buffers exist after each validation, and during each save."""

    events: ClassVar[list[tuple[str, bool]]] = []

    def on_validation_end(self, trainer: Trainer, algo: Any) -> None:
        self.record("validation", algo)

    def on_save_checkpoint(self, trainer: Trainer, algo: Any, checkpoint: dict[str, Any]) -> None:
        self.record("checkpoint" if "optimizer_states" in checkpoint else "best weights", algo)

    def record(self, event: str, algo: Any) -> None:
        self.events.append((event, bool(algo.loop.run.offload.state.host_buffers)))


def by_position(completion_ids: list[list[int]], **_: Any) -> list[float]:
    """Returns rewards that differ in every group, so that no update is skipped."""
    return [float(i % 2) for i in range(len(completion_ids))]


def test_fsdp_frees_the_offload_buffers_before_each_save(tmp_path):
    run_on_simulated_gpu(save_after_offloading, tmp_path)


def save_after_offloading(folder: Path) -> None:
    scale_to_tiny_policy()
    learn(
        folder,
        *("strategy=fsdp", "offload_trainer=true", "callbacks.export=null", "val_every=1"),
        # Only the first step has the smallest step number, so the second saves no best weights.
        *("callbacks.checkpoint.monitor=rollout_step", "callbacks.checkpoint.mode=min"),
        *("callbacks.checkpoint.every=1", f"reward={__name__}.by_position"),
        f"+callbacks.buffers._target_={__name__}.CountsHostBuffers",
    )
    events = CountsHostBuffers.events
    # The validation of each step offloads the trainer, and the step's saves follow it.
    assert events[-5:] == [
        *(("validation", True), ("best weights", False), ("checkpoint", False)),
        *(("validation", True), ("checkpoint", False)),
    ], events


@pytest.mark.heavy
@pytest.mark.linux
def test_host_memory_of_fsdp_saves_matches_the_estimate(capsys):
    memory_bench.main(["--saves", "full", "--width", "384", "--layers", "4"])
    ratios = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert ratios == pytest.approx(dict.fromkeys(ratios, 1), rel=0.15) and len(ratios) == 3


@pytest.mark.heavy
@pytest.mark.linux
def test_host_memory_of_resumes_fits_the_estimate(capsys):
    cases = ("ddp", "zero3", "zero2_weights")
    memory_bench.main(["--resumes", *cases, "--width", "384", "--layers", "2"])
    sizes = json.loads(capsys.readouterr().out.splitlines()[-1])
    # The sizes are bytes per parameter. A rank that read its files would add at least 6.
    for case in cases:
        assert sizes[f"{case}_measured"] < sizes[f"{case}_estimated"] + 1, sizes


# --- running out of memory, and a program's Trainer -----------------------------------------------


@pytest.mark.heavy
def test_full_gpu_leads_to_offloading_only_if_that_frees_memory(tmp_path):
    save_start(tmp_path / "start", num_layers=1)
    run_on_simulated_gpu(fail_to_wake, tmp_path / "fsdp")


def fail_to_wake(folder: Path) -> None:
    scale_to_tiny_policy()
    folder.mkdir()
    options = ("engine=transformers", "strategy=fsdp", "trainer.devices=1", "offload_trainer=auto")
    command = (folder / "run", *settings(folder, "auto", *options))
    load = TransformersEngine.load_weights

    def advice_if_full_at(update: int) -> str:
        def load_or_fail(engine: TransformersEngine, weights: Any, version: int) -> None:
            (fail if version == update else load)(engine, weights, version)

        with mock.patch.object(TransformersEngine, "load_weights", load_or_fail):
            return warm.refused(*command, small=False)

    # Before the first update, FSDP's optimizer has no states.
    assert "offload_trainer" not in advice_if_full_at(update=0)
    assert "from the last checkpoint with offload_trainer=true" in advice_if_full_at(update=1)
    warm.passed(*command, "ckpt_path=auto", small=False)
    assert saved_reductions(folder / "run") == {"offload_trainer": True}
    assert column(folder / "run", "time/offload")[-1] > 0


@pytest.mark.heavy
@pytest.mark.deepspeed
@pytest.mark.parametrize("stage", [2, 3])
def test_validation_after_fit_finds_no_states_on_the_gpu(stage, tmp_path):
    run_on_simulated_gpu(fit_and_validate, stage, tmp_path)


def fit_and_validate(stage: Literal[2, 3], folder: Path) -> None:
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 2, "responses_per_step": 4}
    sizes |= {"max_response_tokens": 2, "val_responses": 1, "num_val": 2}
    data = RolloutDataModule(
        reward=by_parity, engine="transformers", offload_trainer=True, temperature=4, **sizes
    )
    trainer = Trainer(
        accelerator="gpu",
        devices=1,
        strategy=DeepSpeed(stage, options={"reduce_bucket_size": 10_000}),
        precision="bf16-mixed",
        max_epochs=1,
        logger=False,
        enable_checkpointing=False,
        default_root_dir=folder,
    )
    algo = GRPO("tiny", updates=1)
    with short_rows():
        trainer.fit(algo, datamodule=data)
        assert algo.ledger.updates > 0
        # Only the weights may be left, with 2 bytes each. Any state would add 4.
        num_parameters = sum(full_shape(x).numel() for x in algo.parameters())
        assert torch.cuda.memory_allocated() < 4 * num_parameters
        trainer.save_checkpoint(folder / "fitted.ckpt")
        assert trainer.validate(algo, datamodule=data, verbose=False)[0]


# --- with vLLM on both GPUs -----------------------------------------------------------------------


@pytest.fixture(scope="module")
def vllm_runs(request, tmp_path_factory):
    """Makes the runs of the selected strategies, which share their imports."""
    root = tmp_path_factory.mktemp("sharded_offload")
    save_start(root / "start", num_layers=1)
    items = [x for x in request.session.items if "vllm_runs" in x.fixturenames]
    strategies = [item.callspec.params["strategy"] for item in items]
    with mock.patch.dict(os.environ, SIMULATED_GPU_QUICK="1"):
        run_forked(*(command for x in strategies for command in vllm_commands(root / x, x)))
    return root


def vllm_commands(folder: Path, strategy: str) -> list[tuple[str, ...]]:
    folder.mkdir()
    options = (*SMALL_VLLM, "engine.tensor_parallel=2", *STRATEGIES[strategy])
    options += ("limits.max_updates=2", "val_every=0", "callbacks.validation=null")
    resident, offloaded = (
        ("rlzoo.run", f"run_dir={folder / name}", *settings(folder, name, *options))
        for name in ("resident", "offloaded")
    )
    return [resident, (*offloaded, "limits.max_updates=1"), (*offloaded, "ckpt_path=last")]


@pytest.mark.heavy
@pytest.mark.vllm
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_offloading_beside_a_split_engine_changes_no_weight(strategy, vllm_runs):
    assert_equal_weights_and_forecast_bytes(vllm_runs / strategy)
