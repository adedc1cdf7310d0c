"""Settings that shorten the runs of a page, on the command line and in `rlzoo.train`."""

from collections.abc import Sequence

QUIET = ("report=false", "logger=csv", "num_threads=1")
ONE_STEP = (*QUIET, "responses_per_step=32", "val_responses=1")
SHORT_RESPONSES = "max_response_tokens=32"
NO_VALIDATION = "callbacks.validation=null"
NO_CHECKPOINT = "callbacks.checkpoint=null"
NO_EXPORT = "callbacks.export=null"
TRAINING_ONLY = (NO_VALIDATION, NO_CHECKPOINT, NO_EXPORT)


def in_python(settings: Sequence[str]) -> dict[str, str]:
    """The replacement that passes the settings to every call of `rlzoo.train`."""
    return {"rlzoo.train(": f"rlzoo.train(*{tuple(settings)!r}, "}


def in_runs(names: Sequence[str], *settings: str) -> dict[str, str]:
    """The replacements that add the settings to the commands of these runs in outputs/."""
    run_dirs = [f"run_dir=outputs/{name}" for name in names]
    return {run_dir: " ".join([*settings, run_dir]) for run_dir in run_dirs}
