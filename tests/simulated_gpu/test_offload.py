"""`offload_trainer` on a simulated GPU: what is where in each phase, and that no result changes."""

import json
import os
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import lightning
import numpy as np
import pytest
import torch
from lightning.pytorch.callbacks import OnExceptionCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from transformers import AutoModelForCausalLM, modeling_utils

from rlzoo import PPO, RolloutDataModule
from rlzoo.data.rollout_files import write_rollouts
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.memory import formulas, inputs, offload
from rlzoo.memory.host_state import HostState
from rlzoo.models import logprobs, probe, vocabulary
from rlzoo.models.gpu_specs import GPUS
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.weight_sync import CHECKED_SYNCS, WeightSync
from rlzoo_bench.gpu._gpu_workspace import (
    random_rollouts,
    save_policy,
)
from tests.conftest import make_tiny_model
from tests.helpers import forked
from tests.helpers.torchrun import variables_of_rank
from tests.simulated_gpu import run_on_simulated_gpu
from tests.simulated_gpu.memory import set_capacity, set_total_memory
from tests.simulated_gpu.short_runs import QUICK, assert_same_run, by_parity, learn

pytestmark = pytest.mark.slow


def state_bytes(algo: Any) -> int:
    """Of weights and optimizer states, wherever they are."""
    tensors = [p for model in (algo, *algo.frozen.values()) for p in model.parameters()]
    states = [state for x in algo.trainer.optimizers for state in x.state.values()]
    return sum(x.nbytes for x in [*tensors, *(x for state in states for x in state.values())])


# --- the tensors ----------------------------------------------------------------------------------


def test_state_leaves_the_gpu_and_returns_as_it_was():
    run_on_simulated_gpu(check_round_trip)


def check_round_trip() -> None:
    model = make_tiny_model(tied=True).cuda()
    optimizer = torch.optim.AdamW(model.parameters(), fused=True)
    sum(p.sum() for p in model.parameters()).backward()
    optimizer.step()
    optimizer.zero_grad()
    parameters = list(model.parameters())
    accumulator = torch.autograd.graph.get_gradient_edge(parameters[0]).node  # as DDP holds it

    def values() -> list[torch.Tensor]:
        moments = [x for state in optimizer.state.values() for x in state.values()]
        return [x.detach().cpu().clone() for x in (*model.parameters(), *model.buffers(), *moments)]

    state = HostState()
    for _ in range(2):  # the second time into the same host memory
        parameters[0].data.mul_(2)
        expected = values()
        allocated = torch.cuda.memory_allocated()
        state.move_out([model], [optimizer])
        assert (torch.cuda.memory_allocated(), state.num_bytes) == (0, allocated)
        assert model.lm_head.weight is model.get_input_embeddings().weight
        torch.testing.assert_close(values(), expected, rtol=0, atol=0)
        state.bring_back()
        assert torch.cuda.memory_allocated() == allocated
        torch.testing.assert_close(values(), expected, rtol=0, atol=0)
    assert [*map(id, model.parameters())] == [*map(id, parameters)]
    assert torch.autograd.graph.get_gradient_edge(parameters[0]).node is accumulator


# --- the command line -----------------------------------------------------------------------------


CASES = {
    "critic_reference_gvm": (
        *("algo=ppo", "algo.critic=separate", "algo.kl_coef=0.1"),
        *("sampler=gvm", "sampler.pilots=2", "limits.max_responses=24", *QUICK),
    ),
    "lora_teacher_validation_partial_rollouts": (
        *("+model.lora.r=4", "lr=1e-2", "val_every=1"),
        *("algo.teacher=tiny", "algo.teacher_coef=0.1"),
        *("partial_rollout_tokens=2", "limits.max_responses=16"),
    ),
}


@pytest.mark.sweep("critic_reference_gvm")
@pytest.mark.parametrize("case", CASES)
def test_offloading_changes_no_result(case, tmp_path):
    run_on_simulated_gpu(train_both_ways, tmp_path, *CASES[case])
    assert_same_run(tmp_path / "true", tmp_path / "auto")
    for name, is_counted in (("true", True), ("auto", False)):
        ledger = json.loads((tmp_path / name / "summary.json").read_text())["ledger"]
        assert ("time/offload" in ledger) == is_counted


def train_both_ways(folder: Path, *overrides: str) -> None:
    offload.MAX_HELD = 0
    for value in ("true", "auto"):
        output = learn(folder / value, *overrides, f"offload_trainer={value}")
        assert "Something still references" not in output


def test_asynchronous_sync_loads_the_weights_once(tmp_path):
    run_on_simulated_gpu(count_loads, tmp_path)


def count_loads(folder: Path) -> None:
    # Loads are counted per sync, not per weight version. Thread timing decides which responses are
    # sampled, and a step whose rewards are all equal leaves the version unchanged.
    loads_per_sync = []
    sync = WeightSync.sync
    load = TransformersEngine.load_weights

    def counting_sync(*arguments):
        loads_per_sync.append(0)
        sync(*arguments)

    def counting_load(*arguments):
        loads_per_sync[-1] += 1
        load(*arguments)

    options = ("offload_trainer=true", "max_staleness=1", "callbacks.weight_sync.check=first")
    with (
        mock.patch.object(WeightSync, "sync", counting_sync),
        mock.patch.object(TransformersEngine, "load_weights", counting_load),
    ):
        learn(folder, *QUICK, *options, "limits.max_responses=32")
    assert set(loads_per_sync[CHECKED_SYNCS:]) == {1}, loads_per_sync


@pytest.mark.heavy
def test_two_ranks_resume_with_offloading_as_without(tmp_path):
    run_on_simulated_gpu(train_on_a_rank, forked.free_port(), tmp_path, ranks=2)
    assert_same_run(tmp_path / "resumed", tmp_path / "plain")


def train_on_a_rank(rank: int, port: int, folder: Path) -> None:
    os.environ |= variables_of_rank(rank, port)
    options = (*QUICK, "trainer.devices=2", "limits.max_responses=24")
    learn(folder / "plain", *options)
    learn(folder / "resumed", *options, "limits.max_responses=8")
    learn(folder / "resumed", *options, "offload_trainer=true", "ckpt_path=last")


# --- 7B on 24 GB, to scale ------------------------------------------------------------------------

SCALE = 16  # of all widths and lengths, so that each tensor has a 256th of its bytes
QWEN_7B = {
    "vocab_size": 152_064 // SCALE,
    "hidden_size": 3584 // SCALE,
    "intermediate_size": 18_944 // SCALE,
    "num_hidden_layers": 28,
    "num_attention_heads": 28,
    "num_key_value_heads": 4,
    "tie_word_embeddings": False,
}


@pytest.mark.heavy
def test_lora_on_7b_fits_24_gb_as_forecast(tmp_path):
    """It trains on recorded responses of full length. Those of its validation end early, since half
    of all tokens end them. With `-s` it prints the GB of experiments/memory/README.md."""
    model = tmp_path / "model"
    save_policy(QWEN_7B, model, "cpu")
    end_tokens = [*range(QWEN_7B["vocab_size"] // 2, QWEN_7B["vocab_size"])]
    (model / "generation_config.json").write_text(json.dumps({"eos_token_id": end_tokens}))
    rollouts = random_rollouts(np.full(2, 2048 // SCALE), group=2, prompt_tokens=1024 // SCALE)
    write_rollouts(tmp_path / "step_000000.parquet", rollouts, load_tokenizer(str(model)))
    run_on_simulated_gpu(train_7b_to_scale, tmp_path)
    forecast = json.loads((tmp_path / "run/forecast.json").read_text())
    assert forecast["offloaded_bytes"] > 0
    gb = SCALE**2 / 1e9
    phases = forecast["on_paper"].items()
    estimated = {name: gb * (sum(parts.values()) - parts["process"]) for name, parts in phases}
    counted = {name: gb * forecast["measured"][name] for name in estimated}
    print(f"GB: counted {counted}, estimated {estimated}")
    assert counted == pytest.approx(estimated, rel=0.1)


def train_7b_to_scale(folder: Path) -> None:
    area = SCALE**2
    inputs.CONTEXT["cuda"] /= area
    formulas.TILE["cuda"] //= area
    vocabulary.TILE_ELEMENTS["cuda"] //= area
    logprobs.MAX_STORED_LOGITS //= area
    probe.LONG_ROW["cuda"] //= SCALE
    modeling_utils.caching_allocator_warmup = lambda *_: None  # which keeps 1.2 GiB free
    total = int(GPUS["rtx4090"].memory / area)
    set_total_memory(total)
    set_capacity((1 - inputs.SLACK["cuda"]) * total - inputs.CONTEXT["cuda"])  # for tensors
    learn(
        folder / "run",
        *("model=hf", f"model.path={folder / 'model'}", "model.dtype=bfloat16", "lr=1e-6"),
        f"model.lora={{r: {16 // SCALE}}}",
        f"datamodule.max_prompt_tokens={1024 // SCALE}",
        f"datamodule.max_response_tokens={2048 // SCALE}",
        f"algo.tokens_per_microbatch={3072 // SCALE}",
        *("datamodule.prompts_per_epoch=1", "datamodule.responses_per_step=2"),
        *(f"replay={folder / 'step_000000.parquet'}", "limits.max_responses=null"),
        *("algo=reinforce", "algo.updates=1", "algo.passes=2", "engine.max_rows=1"),
        *("data.num_val=1", "callbacks.logprob_check=null", "callbacks.export=null"),
    )


# --- a program's Trainer --------------------------------------------------------------------------


class MyPPO(PPO):
    """A subclass with a further frozen model."""

    def build_models(self) -> None:
        super().build_models()
        self.frozen["old"] = self.policy_source.build()


class Unreadable(TransformersEngine):
    """As vLLM, it has no checksum, so that each checked weight sync needs passes of the trainer.

    Attributes:
        other_bytes: the most bytes on the GPU beside its weights, whenever it has loaded them.
    """

    other_bytes = 0

    def checksum(self) -> None:
        return None

    def load_weights(self, *arguments: Any) -> None:
        super().load_weights(*arguments)
        weights = sum(weight.nbytes for weight in self.weights.values())
        self.other_bytes = max(self.other_bytes, torch.cuda.memory_allocated() - weights)


class FindsTrainerOnGpu(lightning.Callback):
    """Fails in any of these hooks if the engine is awake or the trainer is not on the GPU."""

    def check(self, trainer: lightning.Trainer, algo: Any, *_: Any, **__: Any) -> None:
        assert trainer.datamodule.engine.asleep
        assert all(p.is_cuda and p.numel() for p in algo.parameters())
        if trainer.state.fn == "fit":
            assert torch.cuda.memory_allocated() >= state_bytes(algo)

    on_train_start = on_train_epoch_start = on_train_batch_start = check
    on_validation_end = on_train_epoch_end = on_train_end = on_test_end = check

    def on_boundary(self, run: Any, algo: Any) -> None:
        self.check(algo.trainer, algo)
        algo.loop.stream.sync_weights()  # as a callback does that generates responses


def program(folder: Path, **settings: Any) -> tuple[lightning.Trainer, MyPPO, RolloutDataModule]:
    """With a model that the program has loaded, and an engine that it has built."""
    engine = Unreadable(partial(load_policy, "tiny"), [0], 1, precision="bf16-mixed")
    data = RolloutDataModule(
        reward=by_parity,
        engine=engine,
        offload_trainer=True,
        prompts_per_epoch=2,
        responses_per_prompt=2,
        responses_per_step=4,
        max_response_tokens=2,
        val_responses=1,
        num_val=2,
        num_test=2,
    )
    defaults = {"callbacks": [FindsTrainerOnGpu()], "max_epochs": 1}
    trainer = lightning.Trainer(
        accelerator="gpu",
        devices=1,
        precision="bf16-mixed",
        logger=False,
        enable_checkpointing="callbacks" in settings,
        enable_progress_bar=False,
        enable_model_summary=False,
        default_root_dir=folder,
        **defaults | settings,
    )
    model = AutoModelForCausalLM.from_pretrained(TINY)
    return trainer, MyPPO(model, updates=1, critic="separate"), data


@pytest.mark.heavy
def test_callbacks_find_the_trainer_and_the_engine_never(tmp_path):
    run_on_simulated_gpu(fit_and_test, tmp_path)


def fit_and_test(folder: Path) -> None:
    trainer, algo, data = program(folder)
    trainer.fit(algo, datamodule=data)
    assert algo.ledger.updates == 1
    assert all(p.is_cpu for model in algo.frozen.values() for p in model.parameters())
    trainer.test(algo, datamodule=data, verbose=False)
    assert 0 < data.engine.other_bytes < 0.01 * state_bytes(algo)


@pytest.mark.sweep("KeyboardInterrupt")
@pytest.mark.parametrize("error", [KeyboardInterrupt, torch.OutOfMemoryError])
def test_error_during_generation_loses_no_weight(error, tmp_path):
    run_on_simulated_gpu(fail_in_generation, error, tmp_path)


def fail_in_generation(error: type[BaseException], folder: Path) -> None:
    callbacks = [OnExceptionCheckpoint(folder)]
    trainer, algo, data = program(folder, callbacks=callbacks, num_sanity_val_steps=0)
    model = algo.policy_source.model
    parameters = list(model.parameters())
    expected = {name: weight.clone() for name, weight in model.state_dict().items()}
    with (
        mock.patch.object(Unreadable, "generate", side_effect=error),
        pytest.raises(SystemExit if error is KeyboardInterrupt else error),
    ):
        trainer.fit(algo, datamodule=data)
    assert [*map(id, model.parameters())] == [*map(id, parameters)]
    torch.testing.assert_close(model.state_dict(), expected, rtol=0, atol=0)
    saved = torch.load(folder / "on_exception.ckpt", weights_only=True)["state_dict"]
    assert all(saved[f"policy.{name}"].equal(weight) for name, weight in expected.items())


class KeepsWeights(lightning.Callback):
    def on_fit_start(self, trainer: lightning.Trainer, algo: Any) -> None:
        self.weights = algo.state_dict()


@pytest.mark.heavy
def test_what_keeps_the_gpu_full_is_reported(tmp_path):
    run_on_simulated_gpu(check_reports, tmp_path)


def check_reports(folder: Path) -> None:
    trainer, algo, data = program(folder, plugins=[AsyncCheckpointIO()])
    with pytest.raises(UserError, match="asynchronous checkpoint keeps a copy"):
        trainer.fit(algo, datamodule=data)
    offload.MAX_HELD = 0
    trainer, algo, data = program(folder, callbacks=[KeepsWeights()])
    with (
        mock.patch.object(Unreadable, "sleep"),
        mock.patch.object(offload.log, "warning") as warning,
        pytest.raises(UserError, match="Unreadable.sleep frees no GPU memory"),
    ):
        trainer.fit(algo, datamodule=data)
    assert "Something still references the weights" in warning.call_args.args[0]
