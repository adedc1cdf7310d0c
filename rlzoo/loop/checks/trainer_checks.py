"""Refuses the settings, strategies and callbacks of a Trainer that the loop cannot honor.

Every option of Lightning either works as Lightning documents it, or raises a UserError before the
first response is generated. `rlzoo.loop.checks.hook_checks` does the same for overridden hooks.
docs/python.md lists the common refusals.
"""

import json
import logging
import warnings
from typing import Any, NoReturn

import torch
from lightning import Callback, Trainer
from lightning.pytorch import callbacks, plugins, strategies
from lightning.pytorch.accelerators import CPUAccelerator, CUDAAccelerator
from lightning.pytorch.core.optimizer import _MockOptimizer
from lightning.pytorch.strategies.single_xla import SingleDeviceXLAStrategy
from lightning.pytorch.strategies.xla import XLAStrategy

from rlzoo.callbacks.model_checkpoint import lightnings_checkpoints
from rlzoo.engines.auto import has_bfloat16
from rlzoo.errors import UserError
from rlzoo.loop.checks.trainer_arguments import ACCUMULATION, FIXED
from rlzoo.loop.epochs import limited_length
from rlzoo.loop.trainer_state import get_callbacks
from rlzoo.strategies import FSDP
from rlzoo.utils.plain_values import described

log = logging.getLogger(__name__)

# Setting `check_val_every_n_epoch` to this turns off Lightning's validation, for a loop that
# validates itself.
NEVER = 10**9
PRECISIONS = ("32-true", "bf16-mixed", "bf16-true", "64-true")
FREEZING = (
    "It changes the optimizer's parameter groups during the run. Use `lora=`, or freeze parameters"
    " in the algorithm's `build_models`."
)
REFUSED_CALLBACKS: dict[type[Callback], str] = {
    callbacks.GradientAccumulationScheduler: f"{ACCUMULATION}.",
    callbacks.BaseFinetuning: FREEZING,
    callbacks.BatchSizeFinder: (
        "There is no batch size to tune, so Tuner.scale_batch_size does not apply either. Use"
        ' `tokens_per_microbatch="auto"` to fit microbatches into memory.'
    ),
    callbacks.LearningRateFinder: (
        "Like Tuner.lr_find, it looks for a decreasing loss, but the policy gradient loss does not"
        " measure progress. Compare the rewards of short runs with different `lr` values."
    ),
    callbacks.ModelPruning: (
        "It renames weights, so the inference engine cannot load them. Prune the model that"
        " `save_pretrained` writes."
    ),
    callbacks.StochasticWeightAveraging: (
        "It copies the algorithm before its models are built. Use Lightning's WeightAveraging."
    ),
}


def refuse(what: str, advice: str) -> NoReturn:
    raise UserError(f"{what} is not supported. {advice}")


def check_trainer(trainer: Trainer) -> None:
    """Runs the checks that need neither the data nor the models."""
    check_arguments(trainer)
    check_strategy(trainer.strategy)
    check_accelerator(trainer)
    check_precision(trainer.precision_plugin)
    check_callbacks(trainer)


def hide_advice_to_sync(trainer: Trainer) -> None:
    """Hides Lightning's advice to log with `sync_dist=True` if there is only one process.

    Lightning gives it whenever a process group exists, and vLLM creates one for itself.
    """
    if trainer.world_size == 1:
        warnings.filterwarnings("ignore", "It is recommended to use .*sync_dist")


# --- arguments ------------------------------------------------------------------------------------


def check_arguments(trainer: Trainer) -> None:
    # Lightning sets some of these attributes without declaring them on the Trainer.
    settings = vars(trainer)
    for name, fixed in FIXED.items():
        value = settings.get(name, settings.get(f"_{name}"))
        if fixed.in_programs and value not in fixed.values:
            refuse(f"Trainer({name}={json.dumps(described(value))})", f"{fixed.advice}.")
    for name in ("limit_val_batches", "limit_test_batches"):
        if 0 < settings[name] < 1:
            refuse(
                f"Trainer({name}={settings[name]})",
                "The engine generates responses for all prompts in one batch. Give the data module"
                " fewer prompts, or lower its `val_responses`.",
            )


def check_train_limit(trainer: Trainer, length: int, updates: int) -> None:
    """Refuses a `limit_train_batches` that ends each epoch in the middle of a rollout step.

    Some generated responses would then never be trained on.

    Args:
        length: the number of updates in an epoch.
        updates: the number of updates in a rollout step.
    """
    limit = vars(trainer)["limit_train_batches"]
    if limited_length(trainer, length) % updates and not vars(trainer)["fast_dev_run"]:
        refuse(
            f"Trainer(limit_train_batches={limit})",
            f"Each batch is one update, and a rollout step has {updates} updates, so each epoch"
            f" would generate responses that are never trained on. Use a multiple of {updates}.",
        )


def check_no_validation_schedule(trainer: Trainer) -> None:
    """Refuses the Trainer's validation schedule, since the loop schedules validations itself."""
    settings = vars(trainer)
    interval = settings.get("val_check_interval", 1.0)
    is_default = isinstance(interval, float) and interval == 1.0
    advice = (
        "This run validates between rollout steps. Set `val_every` or Validation(every=...)"
        " instead. In supervised training, set the number of updates per step."
    )
    if not is_default or settings.get("_val_check_time_interval") is not None:
        refuse("Trainer(val_check_interval=...)", advice)
    if trainer.check_val_every_n_epoch not in (1, NEVER):
        refuse("Trainer(check_val_every_n_epoch=...)", advice)
    for callback in get_callbacks(trainer):
        if isinstance(callback, callbacks.ThroughputMonitor):
            refuse(
                "The callback ThroughputMonitor",
                "It needs Lightning's validation loop, but this run validates between rollout"
                " steps. Use the `time/` metrics for throughput.",
            )


# --- devices, strategy and precision --------------------------------------------------------------


def check_accelerator(trainer: Trainer) -> None:
    if not isinstance(trainer.accelerator, CPUAccelerator | CUDAAccelerator):
        refuse(type(trainer.accelerator).__name__, 'Use Trainer(accelerator="cpu") or "cuda".')


def zero_stage(strategy: strategies.Strategy) -> int | None:
    """Returns the ZeRO stage of `rlzoo.DeepSpeed`, or None for any other strategy.

    Lightning's `DeepSpeedStrategy` also gives None.
    """
    return getattr(strategy, "stage", None)


def check_strategy(strategy: strategies.Strategy) -> None:
    """Refuses all strategies but a single device, DDP, and rlzoo's FSDP and DeepSpeed.

    The weight sync must be able to gather the strategy's weights.
    """
    if isinstance(strategy, FSDP) or zero_stage(strategy):
        return
    name = type(strategy).__name__
    unreadable = "The inference engine cannot read its shards."
    if isinstance(strategy, strategies.DeepSpeedStrategy):
        refuse(name, f"{unreadable} Use Trainer(strategy={deepspeed_equivalent(strategy)}).")
    if isinstance(strategy, strategies.FSDPStrategy | strategies.ModelParallelStrategy):
        refuse(name, f"{unreadable} Use Trainer(strategy=rlzoo.FSDP()).")
    is_replicated = isinstance(strategy, strategies.SingleDeviceStrategy | strategies.DDPStrategy)
    is_xla = isinstance(strategy, XLAStrategy | SingleDeviceXLAStrategy)
    if is_xla or not is_replicated:
        refuse(name, 'Use strategy="auto", "ddp", rlzoo.FSDP() or rlzoo.DeepSpeed().')
    if isinstance(strategy, strategies.DDPStrategy) and strategy._ddp_kwargs.get("static_graph"):
        refuse(
            "DDPStrategy(static_graph=True)",
            'The number of backward passes varies between updates. Use strategy="ddp".',
        )


def check_lora_strategy(strategy: strategies.Strategy, lora: dict[str, Any] | None) -> None:
    check_lora_stage(zero_stage(strategy), lora)


def check_lora_stage(stage: int | None, lora: dict[str, Any] | None) -> None:
    if lora and lora.get("experts") and stage == 3:
        refuse(
            "model.lora.experts=true under ZeRO-3",
            "peft reads the expert weights before ZeRO-3 gathers them. Set strategy=fsdp.",
        )


def deepspeed_equivalent(strategy: strategies.DeepSpeedStrategy) -> str:
    """Returns Python code that builds an `rlzoo.DeepSpeed` strategy to replace Lightning's.

    The ZeRO stage and the offloading are taken from `strategy`.
    """
    config: dict[str, Any] = strategy.config or {}
    zero = config.get("zero_optimization", {})
    offload = ", offload=True" if "offload_optimizer" in zero else ""
    return f"rlzoo.DeepSpeed(stage={zero.get('stage') or 2}{offload})"


def check_precision(plugin: plugins.Precision) -> None:
    quantizing = plugins.BitsandbytesPrecision | plugins.TransformerEnginePrecision
    if isinstance(plugin, quantizing):
        refuse(
            type(plugin).__name__,
            'The inference engine cannot load its layers. Use precision="bf16-mixed", and `lora=`'
            " to save memory.",
        )
    if isinstance(plugin, plugins.FSDPPrecision | plugins.XLAPrecision):
        refuse(type(plugin).__name__, 'Use precision="bf16-mixed" or "32-true".')
    if plugin.precision not in PRECISIONS:
        refuse(
            f'Trainer(precision="{plugin.precision}")',
            'In float16, updates overflow or underflow. Use precision="bf16-mixed", or "32-true"'
            " on a GPU without bfloat16.",
        )


def warn_of_float32(trainer: Trainer, policy: torch.nn.Module) -> None:
    """Warns if a GPU that supports bfloat16 trains in float32, which is Lightning's default."""
    if trainer.strategy.root_device.type != "cuda" or trainer.precision != "32-true":
        return
    is_float32 = all(weight.dtype == torch.float32 for weight in policy.parameters())
    if is_float32 and has_bfloat16() and trainer.is_global_zero:
        log.warning(
            "Training in float32 (precision 32-true) is slow, because it cannot use flash attention"
            ' or the GPU\'s fastest matmul kernels. Set Trainer(precision="bf16-mixed"), or'
            " trainer.precision=bf16-mixed on the command line."
        )


# --- callbacks ------------------------------------------------------------------------------------


def check_callbacks(trainer: Trainer) -> None:
    strategy = trainer.strategy
    shards_weights = zero_stage(strategy) == 3 or isinstance(strategy, FSDP)
    for callback in get_callbacks(trainer):
        name = f"The callback {type(callback).__name__}"
        for kind, advice in REFUSED_CALLBACKS.items():
            if isinstance(callback, kind):
                refuse(name, advice)
        if shards_weights and isinstance(callback, callbacks.WeightAveraging):
            refuse(
                f"{name} with sharded weights",
                'It needs a full copy of the weights on each rank. Use strategy="ddp".',
            )


def check_monitors(trainer: Trainer) -> None:
    """Raises a UserError if a monitored `val/` metric is not in the first validation.

    Lightning would notice that only after some training.
    """
    columns = [name for name in trainer.callback_metrics if name.startswith("val/")]
    stoppers = [x for x in get_callbacks(trainer) if isinstance(x, callbacks.EarlyStopping)]
    stoppers = [stopper for stopper in stoppers if stopper.strict]
    monitoring: list[callbacks.EarlyStopping | callbacks.ModelCheckpoint]
    monitoring = [*stoppers, *lightnings_checkpoints(get_callbacks(trainer))]
    for callback in monitoring:
        monitor = callback.monitor or ""
        if columns and monitor.startswith("val/") and monitor not in columns:
            raise UserError(
                f"{type(callback).__name__}(monitor={monitor!r}): validation does not log this"
                f" metric. Use one of {', '.join(columns)}."
            )


def check_saves(callback: Callback, updates: int) -> None:
    """Raises a UserError if a ModelCheckpoint would save in the middle of a rollout step.

    A resume from that file would skip the step's remaining updates. `save_on_exception`, which does
    so only after an error, gets a warning instead.
    """
    if not isinstance(callback, callbacks.ModelCheckpoint):
        return
    if callback.save_on_exception:
        log.warning(
            "ModelCheckpoint(save_on_exception=True) may save in the middle of a rollout step, and"
            " resuming from that file would skip the rest of the step. rlzoo.callbacks.Checkpoint"
            " saves the last completed step after an error."
        )
    every = callback._every_n_train_steps
    if callback._train_time_interval is not None and updates > 1:
        setting = "train_time_interval"
        fix = "rlzoo.callbacks.Checkpoint(run_dir, every=None, every_seconds=...)"
    elif every % updates:
        setting = f"every_n_train_steps={every}"
        fix = f"a multiple of {updates}"
    else:
        return
    raise UserError(
        f"ModelCheckpoint({setting}) would save in the middle of a rollout step ({updates}"
        f" updates), and a resumed run would skip the remaining updates. Use {fix}."
    )


def warn_of_unfinished_step(trainer: Trainer, updates: int) -> None:
    """Warns if a run resumes in the middle of a rollout step, whose responses were not saved."""
    done = trainer.global_step % updates
    if done:
        log.warning(
            f"This run resumes after {done} of the {updates} updates in a rollout step. It will"
            " generate new responses, so results will differ from an uninterrupted run. For an"
            f" exact resume, make max_steps and val_check_interval multiples of {updates}."
        )


# --- optimizers -----------------------------------------------------------------------------------


def check_optimizers(trainer: Trainer) -> None:
    for optimizer in trainer.optimizers:
        if isinstance(optimizer, _MockOptimizer):
            refuse("Training without an optimizer", "Return one from `configure_optimizers`.")
        if isinstance(optimizer, torch.optim.LBFGS):
            refuse("LBFGS", "rlzoo computes the gradient only once per update. Use AdamW or SGD.")
