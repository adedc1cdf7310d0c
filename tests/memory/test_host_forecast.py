"""The host memory check, `auto` and the plan count what saves and weight syncs copy."""

import random

import pytest
from lightning import Trainer
from lightning.pytorch.callbacks import ModelCheckpoint
from transformers import Qwen3MoeConfig

from rlzoo.callbacks import Checkpoint
from rlzoo.cli import plan
from rlzoo.config.assembly import memory
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.memory.forecast import forecast_phases
from rlzoo.memory.host import check_host_memory, host_memory, host_note
from rlzoo.memory.workload import Saves, configured_saves, trainer_hardware
from rlzoo.records import local
from tests.config.composed import compose
from tests.memory.forecasts import LARGE, foreseen

pytestmark = pytest.mark.slow

FSDP = ("trainer=gpu8", "strategy=fsdp")


@pytest.fixture(scope="module")
def forecast():
    return foreseen(empty_model(LARGE["7B"]), *FSDP)


def test_host_memory_is_the_largest_copy(forecast):
    generator = random.Random(0)
    inputs = forecast.inputs
    for _ in range(40):
        nodes = generator.choice([1, 2, 8])
        is_tied, has_lora, offloads = (generator.random() < 0.5 for _ in range(3))
        saves = generator.choice([Saves(), Saves(True), Saves(True, True), Saves(True, True, True)])
        shape = inputs.shape._replace(tied=is_tied)
        setting = inputs.setting._replace(ranks=8 * nodes, nodes=nodes)
        trained = shape.parameters
        weights = 4 * trained
        if has_lora:
            trained = 10**7
            weights = 2 * shape.parameters + 4 * trained
            setting = setting._replace(adapters=trained, bytes_per_weight=2)
        changed = inputs._replace(shape=shape, setting=setting, saves=saves, tokens=4096)
        changed = changed._replace(auto_recompute=False)
        estimate = host_memory(forecast_phases(changed, offloads))
        tied_head = is_tied * shape.head * setting.bytes_per_weight
        copied = saves.weights * (weights + tied_head) + saves.optimizer * 8 * trained
        required = max(copied, offloads * 8 * trained) / nodes
        assert estimate.required == pytest.approx(required)
        assert estimate.peak == pytest.approx(max(required, saves.best_weights * weights))


def changed_forecast(forecast, offloaded=0, **change):
    inputs = forecast.inputs._replace(setting=forecast.inputs.setting._replace(**change))
    return forecast._replace(inputs=inputs, offloaded=offloaded)


def test_saves_on_a_cpu_copy_nothing(forecast):
    assert host_note(changed_forecast(forecast, device="cpu")) == ""


@pytest.mark.parametrize(
    ("change", "checkpoint", "best_weights"),  # in bytes per parameter
    [
        ({"sharding": "ddp"}, 0, 4),
        ({"sharding": "zero2"}, 2 + 7 * 4 / 8, 2),
        ({"sharding": "zero2", "offload": True}, 2, 2),
        ({"sharding": "zero2", "adapters": 1}, 8 * 2, 2),
        ({"sharding": "zero1", "adapters": 1}, 0, 2),
        ({"sharding": "zero3"}, 4, 2),
        ({"sharding": "zero3", "ranks": 16, "nodes": 2}, 2, 2),
        ({"sharding": "zero3", "ranks": 2}, 2 * 4e9 / 7_615_616_512, 2),
        ({"sharding": "zero3", "adapters": 1}, 2, 2),
        ({"sharding": "zero3", "offload": True}, 0, 2),
    ],
)
def test_other_saves_add_to_the_offload_buffers(change, checkpoint, best_weights, forecast, caplog):
    changed = changed_forecast(forecast, offloaded=1e9, **change)
    estimate = host_memory(changed)
    parameters = forecast.inputs.shape.parameters
    assert estimate.checkpoint == pytest.approx(checkpoint * parameters, abs=100)
    copy = max(checkpoint, best_weights) * parameters
    assert estimate.peak == pytest.approx(estimate.offloaded + copy + estimate.persistent)
    assert (estimate.persistent > 0) == change.get("offload", False)
    check_host_memory(changed, estimate.offloaded)
    assert f"for the offloaded trainer, plus {copy / 1e9:.1f} GB for saving" in caplog.text


@pytest.mark.parametrize("dtype, weight_bytes", [("half", 2), ("float32", 4)])
def test_states_that_zero_offloads_are_counted(forecast, dtype, weight_bytes):
    changes = {"sharding": "zero3", "offload": True, "compute_dtype": dtype}
    changed = changed_forecast(forecast, offloaded=0, **changes)
    # Each parameter has its weight, and a copy, a gradient and two moments in float32.
    expected = (weight_bytes + 16) * forecast.inputs.shape.parameters
    assert host_memory(changed).persistent == pytest.approx(expected)


def test_resume_is_counted_if_it_needs_the_most(forecast):
    inputs = forecast.inputs._replace(saves=Saves(weights=True, optimizer=True))
    without_best = forecast._replace(inputs=inputs)
    lora = changed_forecast(without_best, sharding="ddp", adapters=1, bytes_per_weight=2)
    # Each of 8 ranks copies the embedding in bfloat16 for its checksum.
    assert f"{8 * 2 * 152_064 * 3584 / 1e9:.1f} GB for resuming" in host_note(lora)
    assert "joining a checkpoint's shards uses up to 32.6 GB" in " ".join(
        plan.memory_notes(forecast)
    )


def test_saves_follow_the_settings():
    def saves(*overrides):
        return configured_saves(compose(*overrides))

    assert saves() == Saves(True, True, True)
    assert saves("callbacks.checkpoint.keep_best=0") == saves("algo=sft") == Saves(True, True)
    assert saves("callbacks.checkpoint=null") == Saves()
    node = local.node(Checkpoint("run"), "checkpoint")
    assert configured_saves({"callbacks": {"checkpoint": node}}) == Saves(True, True, True)


def test_saves_follow_the_trainers_callbacks(tmp_path):
    def saves(*callbacks, **options):
        trainer = Trainer(accelerator="cpu", callbacks=[*callbacks], logger=False, **options)
        return trainer_hardware(trainer).saves

    assert saves() == saves(Checkpoint(tmp_path, keep_best=0)) == Saves(True, True)
    assert saves(Checkpoint(tmp_path)) == Saves(True, True, True)
    assert saves(ModelCheckpoint(save_weights_only=True)) == Saves(weights=True)
    assert saves(enable_checkpointing=False) == saves(ModelCheckpoint(save_top_k=0)) == Saves()


def test_new_run_is_rejected_and_resumed_run_warned(tmp_path, monkeypatch, caplog):
    LARGE["1.5B"].save_pretrained(tmp_path)
    monkeypatch.setattr(memory, "device_bytes", lambda _: 85e9)
    monkeypatch.setattr(memory, "machine_bytes", lambda: 15e9)
    settings = ("model=hf", f"model.path={tmp_path}", *FSDP, "engine=transformers")
    message = "strategy=fsdp copies 19.5 GB to CPU memory when it saves a checkpoint"
    with pytest.raises(UserError, match=f"{message}.*has 15.0 GB.*trainer.num_nodes=1"):
        memory.fit_memory(compose(*settings))
    memory.fit_memory(compose(*settings, "callbacks.checkpoint=null"))
    assert "CPU memory" not in caplog.text
    memory.fit_memory(compose(*settings), resumed={"seed": 0})
    assert message in caplog.text


def test_uncertain_needs_only_warn(forecast, caplog):
    required = host_memory(forecast).required
    check_host_memory(forecast, required)
    assert not caplog.text
    check_host_memory(forecast._replace(inputs=forecast.inputs._replace(is_estimate=True)), 1e9)
    assert "may be killed" in caplog.text
    moe = empty_model(Qwen3MoeConfig(num_hidden_layers=2))
    replayed = foreseen(moe, *FSDP, "algo.routing_replay=true")
    check_host_memory(replayed, host_memory(replayed).required)
    assert f"plus {8 * replayed.inputs.routes / 1e9:.1f} GB for routes" in caplog.text


def test_sampling_masks_are_counted(forecast):
    sizes = ("responses_per_step=1024", "max_response_tokens=16000", "top_k=50")
    masked = foreseen(empty_model(LARGE["7B"]), *FSDP, *(f"datamodule.{x}" for x in sizes))
    assert forecast.inputs.masks == 0
    # Each of 8 ranks has 51 integers per token, and two copies of an eighth of them.
    expected = 10 * 1024 * 16_000 * 51 * 4
    assert f"{expected / 1e9:.1f} GB for sampling masks" in host_note(masked)
    assert masked.inputs.setting.mask_size == 50


def test_plan_counts_the_checkpoint(monkeypatch):
    monkeypatch.setattr(plan, "HOST_BYTES", 80e9)
    text = "\n".join(plan.plan_lines(compose("model=qwen25_math_7b", *FSDP, "plan=h100")))
    assert "would fail at startup: strategy=fsdp copies 91.4 GB" in text
    assert "There would be enough GPU memory." in text
    assert "needs up to 91.4 GB of CPU memory: 91.4 GB for saving a checkpoint." in text


@pytest.mark.parametrize(
    ("setting", "sync", "memory_use"),
    [
        ("folder=/dev/shm", "through a reused file, in about 5 s", "plus 15.2 GB for the servers'"),
        ("folder=/proc", "through a new file, in about 34 s", "15.2 GB for a weight sync."),
        ("transfer=nccl", "by NCCL, in about 12 s", "15.2 GB for a weight sync."),
    ],
)
def test_plan_counts_the_sync_to_servers(setting, sync, memory_use):
    run = ("model=qwen25_math_7b", "trainer=gpu", "+model.lora.r=16", "callbacks.checkpoint=null")
    servers = ("engine=vllm_server", "engine.servers=4", f"engine.{setting}")
    text = "\n".join(plan.plan_lines(compose(*run, *servers, "plan=h100")))
    assert f"sends 15.2 GB {sync}" in text and memory_use in text
    assert "hours of weight syncs" in text and "verifier, checkpointing" in text
