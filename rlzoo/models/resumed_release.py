"""Reads from a checkpoint in which release its run began."""

from contextlib import AbstractContextManager, nullcontext
from pathlib import Path

from rlzoo.compatibility.checkpoints import recorded_first_release
from rlzoo.models.checkpoints import read_state
from rlzoo.utils.first_release import begun_in
from rlzoo.utils.paths import user_path


def release_of(checkpoint: str | Path | None) -> AbstractContextManager[None]:
    """Returns a context in which `first_release` is that of the checkpoint's run."""
    if checkpoint is None:
        return nullcontext()
    try:
        state = read_state(user_path(checkpoint))
    except (ValueError, OSError):
        # The resume itself says what is wrong with the checkpoint.
        return nullcontext()
    # A file of `save_weights_only` has no state of callbacks.
    run = state.get("callbacks", {}).get("Loop")
    return nullcontext() if run is None else begun_in(recorded_first_release(run))
