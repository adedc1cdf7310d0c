"""All methods that rlzoo replaces in a Trainer and its parts, each with the reason.

A method is replaced only where Lightning has no hook for the job. It is replaced in the one
object, never in its class, and the replacement calls Lightning's own method. Replacements are
partials of functions, since spawned ranks get the Trainer as a pickle.
"""

from collections.abc import Callable
from contextlib import ExitStack
from functools import partial
from typing import Any

from lightning import Trainer

from rlzoo.algos.base.checkpointing import dump_checkpoint, read_checkpoint
from rlzoo.models.malloc import restored_malloc
from rlzoo.models.serialization.saving import CheckpointPreparer
from rlzoo.utils.private_names import require_private
from rlzoo.utils.ranks import raise_errors_of_others

Method = Callable[..., Any]


def wrap_method(owner: object, name: str, wrapper: Callable[..., Any], *arguments: Any) -> None:
    """Replaces a method by `wrapper`, which gets the original, `arguments` and those of a call."""
    require_private(owner, name, "Lightning")
    original = partial(getattr(type(owner), name), owner)
    vars(owner)[name] = partial(wrapper, original, *arguments)


def unwrap_method(owner: object, name: str) -> None:
    vars(owner).pop(name, None)


# --- checkpoints ----------------------------------------------------------------------------------


def wrap_checkpointing(trainer: Trainer, preparer: CheckpointPreparer) -> None:
    """Lets the next run of a Trainer read what it saves, whichever callback or strategy writes it.

    `Trainer._run` is wrapped for its argument `weights_only`. Lightning does not store it, and
    does not pass it on under DeepSpeed and FSDP, which would then run code from a checkpoint.
    """
    wrap_method(trainer, "_run", run_with_checkpointing, trainer, preparer)


def run_with_checkpointing(
    run: Method, trainer: Trainer, preparer: CheckpointPreparer, *args: Any, **kwargs: Any
) -> Any:
    unwrap_method(trainer, "_run")
    connector = trainer._checkpoint_connector
    # No hook follows the last `on_save_checkpoint`, and sharded strategies use no CheckpointIO.
    wrap_method(connector, "dump_checkpoint", dump_checkpoint, trainer, preparer)
    # No hook precedes the reading of a checkpoint, on which the ranks must agree first.
    wrap_method(connector, "resume_start", read_checkpoint, trainer, kwargs.get("weights_only"))
    return run(*args, **kwargs)


# --- errors ---------------------------------------------------------------------------------------


def wrap_fit_loop(trainer: Trainer, wrapper: Callable[[Method, Trainer], None]) -> None:
    """Puts a wrapper around the `run` of the fit loop, to save after an error.

    `on_exception` cannot save: it follows the hooks of other callbacks, cannot turn the error into
    `Preempted`, and is not called in spawned ranks.
    """
    wrap_method(trainer.fit_loop, "run", wrapper, trainer)


def unwrap_fit_loop(trainer: Trainer) -> None:
    unwrap_method(trainer.fit_loop, "run")


def meet_before_collectives(trainer: Trainer) -> None:
    """Lets the ranks tell each other of errors before the collectives that Lightning begins.

    A rank that waits in a collective of tensors cannot learn that another has failed, and these
    collectives come after the last hook of the loop.
    """
    epoch_loop = trainer.fit_loop.epoch_loop
    # It broadcasts whether SIGTERM was received.
    wrap_method(epoch_loop, "advance", call_unless_others_failed)
    # It sets up the data loader of the validation.
    wrap_method(epoch_loop.val_loop, "run", call_unless_others_failed)
    # It broadcasts buffers, or gathers weights.
    wrap_method(trainer.strategy, "validation_step", call_unless_others_failed)
    # It averages the logged scores.
    wrap_method(epoch_loop.val_loop, "_store_dataloader_outputs", call_unless_others_failed)


def call_unless_others_failed(method: Method, *args: Any, **kwargs: Any) -> Any:
    raise_errors_of_others()
    return method(*args, **kwargs)


# --- the end of a run -----------------------------------------------------------------------------


def release_at_end(trainer: Trainer) -> None:
    """Restores malloc and detaches the callbacks when the running `fit`, `validate` or `test` ends.

    `Trainer._teardown` is wrapped, since a LightningModule has no hook that runs after an error.
    """
    if "_teardown" in vars(trainer):
        return
    cleanup = ExitStack()
    cleanup.enter_context(restored_malloc())
    cleanup.callback(unbind_logging, trainer)
    wrap_method(trainer, "_teardown", tear_down, trainer, cleanup)


def tear_down(teardown: Method, trainer: Trainer, cleanup: ExitStack) -> None:
    unwrap_method(trainer, "_teardown")
    with cleanup:
        teardown()


def unbind_logging(trainer: Trainer) -> None:
    """Removes the algorithm's `log` and `log_dict` from the callbacks and the sampler, which a
    program may keep for their results. Each run binds them anew."""
    sampler = getattr(vars(trainer).get("datamodule"), "sampler", None)
    for callback in (*vars(trainer)["callbacks"], sampler):
        attributes = getattr(callback, "__dict__", {})
        attributes.pop("log", None)
        attributes.pop("log_dict", None)
