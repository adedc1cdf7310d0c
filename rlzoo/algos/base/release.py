"""Undoes at the end of a Trainer's run what would keep its models and their memory."""

from contextlib import ExitStack

from lightning import Trainer

from rlzoo.models.malloc import restored_malloc
from rlzoo.utils.private_names import require_private


def release_at_end(trainer: Trainer) -> None:
    """Restores malloc and detaches the callbacks when the running `fit`, `validate` or `test` ends.

    A LightningModule has no hook for errors, so this wraps the Trainer's own teardown.
    """
    require_private(trainer, "_teardown", "Lightning")
    if "_teardown" in vars(trainer):
        return
    cleanup = ExitStack()
    cleanup.enter_context(restored_malloc())
    cleanup.callback(unbind_logging, trainer)

    def teardown() -> None:
        del vars(trainer)["_teardown"]
        with cleanup:
            trainer._teardown()

    vars(trainer)["_teardown"] = teardown


def unbind_logging(trainer: Trainer) -> None:
    """Removes the algorithm's `log` and `log_dict` from the callbacks and the sampler, which a
    program may keep for their results. Each run binds them anew."""
    sampler = getattr(vars(trainer).get("datamodule"), "sampler", None)
    for callback in (*vars(trainer)["callbacks"], sampler):
        attributes = getattr(callback, "__dict__", {})
        attributes.pop("log", None)
        attributes.pop("log_dict", None)
