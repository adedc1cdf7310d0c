"""Finds the hooks of Lightning that a subclass overrides, and refuses those that break a run."""

import logging
from typing import Any

from lightning import LightningDataModule, LightningModule, Trainer

from rlzoo.callbacks.state import DataPosition
from rlzoo.loop.checks.trainer_checks import refuse, zero_stage
from rlzoo.loop.trainer_state import get_callbacks
from rlzoo.memory.layout_limits import REFUSED_UNDER_DEEPSPEED
from rlzoo.utils.overriding import default_hook, overrides

log = logging.getLogger(__name__)

REFUSED_HOOKS = {
    "optimizer_zero_grad": (
        "Lightning calls it between microbatches, which would discard the accumulated gradients."
        " Remove the override. rlzoo already sets the gradients to None after each update."
    ),
    "configure_gradient_clipping": (
        "rlzoo uses this hook to count updates and to skip updates with non-finite gradients. Set"
        " Trainer(gradient_clip_val=...), or change the gradients in `on_before_optimizer_step`."
    ),
    "configure_sharded_model": "Build models in `build_models`.",
}
ONE_OPTIMIZER = (
    "rlzoo uses a single optimizer and steps it once per update. Change the loss in `total_loss`,"
    " and give parts of the model their own learning rates in `parameter_groups`."
)
DATA_LOADERS = ("train_dataloader", "val_dataloader", "test_dataloader")
VALIDATION_BATCH_HOOKS = ("validation_step", "on_validation_batch_start", "on_validation_batch_end")
LOGGING_VALIDATION_HOOKS = (
    "on_validation_start",
    "on_validation_epoch_start",
    "on_validation_epoch_end",
)


def call_if_overridden(instance: object, hook: str, *args: Any) -> None:
    """If a subclass overrides a Lightning hook, calls rlzoo's implementation of that hook.

    In Lightning the hook is empty, so users are not used to calling `super()`. The override may
    still have called it, so the hook must be safe to call twice.
    """
    if overrides(instance, hook):
        default_hook(instance, hook)(instance, *args)


def refuse_overrides(instance: object, advice_by_hook: dict[str, str], where: str = "") -> None:
    for hook, advice in advice_by_hook.items():
        if overrides(instance, hook):
            refuse(f"Overriding {type(instance).__name__}.{hook}{where}", advice)


def refuse_missing_super(instance: object, hook: str) -> None:
    refuse(f"Replacing {type(instance).__name__}.{hook}", f"Call super().{hook}(...) in it.")


def check_hooks(trainer: Trainer, algo: LightningModule, data: object) -> None:
    """Raises a UserError for unsupported overrides in the algorithm or the data module."""
    if not algo.automatic_optimization:
        refuse(
            "automatic_optimization=False",
            ONE_OPTIMIZER,
        )
    refuse_overrides(algo, REFUSED_HOOKS)
    if zero_stage(trainer.strategy):
        refuse_overrides(algo, REFUSED_UNDER_DEEPSPEED, " under DeepSpeed")
    advice = (
        "rlzoo builds the batches itself. Pass prompts as `data`, and select them with a sampler."
    )
    refuse_overrides(data, dict.fromkeys(DATA_LOADERS, advice))


def explain_several_optimizers(error: BaseException) -> None:
    """Adds advice to the error that Lightning raises for several optimizers.

    Lightning raises it before any hook of rlzoo sees the optimizers, and suggests manual
    optimization, which rlzoo does not support.
    """
    if isinstance(error, RuntimeError) and "with multiple optimizers" in str(error):
        error.add_note(f"rlzoo does not support manual optimization. {ONE_OPTIMIZER}")


def check_no_validation_batches(trainer: Trainer, algo: LightningModule) -> None:
    """Refuses per-batch validation hooks, since rlzoo's own validation never calls them."""
    advice = "Use `on_validation_epoch_start` and `on_validation_epoch_end`."
    where = " in a run that validates between rollout steps"
    refuse_overrides(algo, dict.fromkeys(VALIDATION_BATCH_HOOKS, advice), where)
    # Callbacks only get a warning, since one from a library may be useful without these hooks.
    for callback in get_callbacks(trainer):
        for hook in VALIDATION_BATCH_HOOKS:
            if overrides(callback, hook):
                log.warning(f"{type(callback).__name__}.{hook} is never called{where}. {advice}")


def has_validation_hooks(trainer: Trainer) -> bool:
    """Returns whether a hook of the user's can add metrics to those of a validation."""
    hooks = [getattr(callback, "on_boundary", None) for callback in get_callbacks(trainer)]
    if any(hook and not hook.__module__.startswith("rlzoo.") for hook in hooks):
        return True
    owners = [trainer.lightning_module, *get_callbacks(trainer)]
    return any(overrides(owner, hook) for owner in owners for hook in LOGGING_VALIDATION_HOOKS)


def check_data_is_set_up(data: LightningDataModule) -> None:
    """Checks that a data module's overrides of `setup` and `state_dict` called `super()`."""
    if overrides(data, "setup") and not getattr(data, "is_set_up", True):
        refuse_missing_super(data, "setup")
    if overrides(data, "state_dict") and "rollout_step" not in data.state_dict():
        refuse_missing_super(data, "state_dict")


def check_data_is_restored(data: DataPosition, checkpoint: dict[str, Any]) -> None:
    """Checks that a subclass's `load_state_dict` has restored the position in the data."""
    state = checkpoint.get(type(data).__qualname__)
    if state and overrides(data, "load_state_dict") and data.rollout_step != state["rollout_step"]:
        refuse_missing_super(data, "load_state_dict")
