"""Rejects the settings that need an rlzoo algorithm, when a user's own code trains the policy."""

from __future__ import annotations

import inspect
import os
from typing import TYPE_CHECKING, NoReturn

import torch
from lightning import Trainer
from lightning.pytorch.loops import fetchers

from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.rollouts.checks import check_data_parts
from rlzoo.utils.ranks import world

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData

# The other precisions make Lightning convert the weights, or need a loss scaler.
PRECISIONS = ("32-true", "bf16-mixed")


def needs_algorithm(setting: str, fix: str) -> NoReturn:
    raise UserError(
        f"{setting} is not supported with your own LightningModule or training loop. {fix}, or"
        " train an rlzoo algorithm such as GRPO."
    )


def check_settings(data: RolloutData) -> None:
    """Runs the checks that need neither the prompts nor the engine."""
    # A launcher's processes may not have formed a process group yet.
    num_processes = max(world()[1], int(os.environ.get("WORLD_SIZE", 1)))
    if num_processes > 1 and (data.trainer is None or data.trainer.world_size == 1):
        raise UserError(
            f"Training in {num_processes} processes is not supported without a Trainer that uses"
            " all of them. Put your loss in a LightningModule, and fit it with"
            " Trainer(devices=..., num_nodes=...)."
        )
    settings = {
        f"max_staleness={data.max_staleness}": data.max_staleness > 0,
        "Prefetching (pipeline=one_step)": data.prefetch,
        f"partial_rollout_tokens={data.partial_rollout_tokens}": data.partial_rollout_tokens,
        f"replay={data.replay}": data.replay is not None,
        "offload_trainer=True": data.offload_trainer is True,
    }
    for setting, is_set in settings.items():
        if is_set:
            needs_algorithm(setting, "Remove the argument from RolloutDataModule")


def check_parts(data: RolloutData) -> None:
    """Checks the engine, the sampler and the prompts, once the data module has built them."""
    engine = capabilities(data.engine)
    if engine.runs_in_own_process:
        needs_algorithm(
            f"The engine {engine.class_name}, which runs in another process,",
            'Set engine="vllm" or engine="transformers"',
        )
    if data.has_images:
        needs_algorithm("Data with images", "Use prompts without images")
    check_callback(data.sampler)
    check_data_parts(data)


def check_trainer(trainer: Trainer) -> None:
    if trainer.precision not in PRECISIONS:
        needs_algorithm(
            f'Trainer(precision="{trainer.precision}")', 'Set precision="bf16-mixed" or "32-true"'
        )
    if trainer.overfit_batches:  # type: ignore[attr-defined]
        raise UserError(
            "Trainer(overfit_batches=...) is not supported, since each step generates new"
            " responses. To overfit, give RolloutDataModule only a few prompts."
        )
    for callback in vars(trainer)["callbacks"]:
        check_callback(callback)


def check_callback(callback: object) -> None:
    """Rejects a callback that only the training loop of rlzoo's algorithms would call."""
    name = type(callback).__name__
    if getattr(callback, "needs_algorithm", False):
        needs_algorithm(f"rlzoo's callback {name}", "Use Lightning's own callbacks instead")
    if hasattr(callback, "on_boundary"):
        needs_algorithm(f"{name}.on_boundary", "Use Lightning's hook on_train_batch_end instead")


def check_device(device: torch.device) -> None:
    if device.type not in ("cpu", "cuda"):
        raise UserError(
            f'The policy is on the device "{device}", but rlzoo supports only "cpu" and "cuda".'
            ' Move it there, or set Trainer(accelerator="cpu").'
        )
    if device.type == "cuda" and device.index not in (None, torch.cuda.current_device()):
        raise UserError(
            f"The policy is on {device}, but the inference engine uses the current GPU,"
            f" cuda:{torch.cuda.current_device()}. Call torch.cuda.set_device({device.index})."
        )


def check_is_model(policy: object) -> None:
    if not isinstance(policy, torch.nn.Module):
        raise UserError(
            f"RolloutDataModule.rollouts needs a loaded model, but got {policy!r}. Load one with"
            " transformers, or with rlzoo.models.policy.load_policy."
        )


def check_has_trainer(data: RolloutData) -> Trainer:
    """Returns the Trainer that asks for a data loader."""
    if data.trainer is None:
        raise UserError(
            "The data loaders of RolloutDataModule need a Trainer. Call"
            " trainer.fit(module, datamodule=data), or iterate over data.rollouts(policy)."
        )
    return data.trainer


def check_not_prefetched() -> None:
    """Raises a UserError if a Trainer is reading `data.rollouts` as its data loader.

    Lightning reads one batch ahead from a loader without a length, so every step but the first
    would be off-policy. The iterator may be wrapped, as in `islice`, so only the stack shows this.
    """
    frame = inspect.currentframe()
    while frame is not None:
        if frame.f_globals.get("__name__") == fetchers.__name__:
            fetcher = frame.f_locals.get("self")
            if getattr(fetcher, "prefetch_batches", 0) and getattr(fetcher, "length", 0) is None:
                raise UserError(
                    "data.rollouts(policy) can't be a Trainer's data loader, because Lightning"
                    " would generate each step before the previous one has trained. Call"
                    " trainer.fit(module, datamodule=data) instead."
                )
        frame = frame.f_back


def check_same_sampler(saved_name: str, sampler: object) -> None:
    name = type(sampler).__name__
    if name != saved_name:
        raise UserError(
            f"The checkpoint was trained with the sampler {saved_name}, but this run has {name}. To"
            f" resume, pass {saved_name} as a callback, or as the data module's sampler."
        )
