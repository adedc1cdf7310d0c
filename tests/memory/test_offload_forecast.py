"""Where the forecast moves the trainer to host memory, and where that is refused."""

from types import SimpleNamespace

import pytest
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.cli import plan
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.memory import forecast as forecasts
from rlzoo.models.flops import GPUS
from tests.config.composed import compose
from tests.memory.forecasts import LARGE, foreseen

CARD = GPUS["rtx4090"].memory
LORA = (
    *("trainer=gpu", "model.lora={r: 16}", "model.dtype=bfloat16"),
    "datamodule.max_response_tokens=2048",
)
FORCED = "datamodule.offload_trainer=true"


@pytest.fixture(scope="module")
def model():
    return empty_model(LARGE["7B"])


@pytest.mark.quick("2048")
@pytest.mark.parametrize("tokens", [2048, 3072])
def test_plan_fits_lora_of_7b_on_24_gb(tokens):
    options = (*LORA, f"datamodule.max_response_tokens={tokens}", "plan=rtx4090")
    text = "\n".join(plan.plan_lines(compose("model=qwen25_math_7b", *options)))
    assert "It fits.\nWhile the engine generates, 15.7 GB of the trainer move" in text


@pytest.mark.parametrize("engine", ["vllm", "transformers"])
def test_auto_offloads_only_a_run_that_needs_it(engine, model):
    options = (*LORA, f"engine={engine}")
    small = foreseen(model, *options, total=CARD)
    forecasts.check_memory(small)
    assert small.offloaded > 0 and small.sampling["trainer"] == 0
    assert not foreseen(model, *options).offloaded
    assert foreseen(model, *options, FORCED).offloaded == small.offloaded
    never = foreseen(model, *options, "datamodule.offload_trainer=false", total=CARD)
    assert forecasts.exceeding_phase(never) is not None and not never.offloaded


def test_buckets_of_ddp_stay_on_the_gpu(model):
    forecast = foreseen(model, *LORA, "trainer.devices=2", FORCED)
    assert forecast.sampling["trainer"] == 4 * forecast.inputs.setting.adapters


@pytest.mark.parametrize(
    ("options", "reason"),
    [
        (["trainer.accelerator=cpu"], "trains on the CPU"),
        (["trainer.devices=2", "strategy=fsdp"], "FSDP and DeepSpeed"),
        (["trainer.devices=2", "strategy=deepspeed_zero2"], "FSDP and DeepSpeed"),
        (["engine=vllm_server", "pipeline=one_step"], "pipeline=one_step"),
        (["engine=vllm_server"], "does not generate on the trainer's GPU"),
        (["engine=transformers", "engine.device=cpu"], "does not generate on the trainer's GPU"),
        (["engine=vllm", "engine.sleep_level=0"], "engine.sleep_level=0"),
    ],
)
def test_unsupported_offloading_is_refused_with_the_reason(options, reason, model):
    assert not foreseen(model, *LORA, *options, total=CARD).offloaded
    with pytest.raises(UserError, match=f"offload_trainer=true: .*{reason}"):
        foreseen(model, *LORA, *options, FORCED)


def test_program_on_a_cpu_cannot_offload(tmp_path):
    trainer = Trainer(accelerator="cpu", max_epochs=1, default_root_dir=tmp_path)
    data = RolloutDataModule(offload_trainer=True, num_train=128, num_val=2)
    with pytest.raises(UserError, match="offload_trainer=true: the policy trains on the CPU"):
        trainer.fit(GRPO("tiny"), datamodule=data)


def test_machine_needs_room_for_the_trainers_of_all_ranks(model, monkeypatch):
    monkeypatch.setattr(forecasts, "machine_bytes", lambda: 24e9)
    forecast = foreseen(model, *LORA, total=CARD)
    forecasts.check_host_memory(forecast, SimpleNamespace(devices=1))
    with pytest.raises(UserError, match="moves 31.4 GB to host memory.*has 24.0"):
        forecasts.check_host_memory(forecast, SimpleNamespace(devices=2))
