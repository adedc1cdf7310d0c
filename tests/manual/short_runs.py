"""Settings that shorten the runs of a page, on the command line and in `rlzoo.train`."""

from collections.abc import Sequence

QUIET = ("report=false", "logger=csv", "num_threads=1")
ONE_STEP = (*QUIET, "responses_per_step=32", "val_responses=1")
SHORT_RESPONSES = "max_response_tokens=32"


def in_python(settings: Sequence[str]) -> dict[str, str]:
    """The replacement that passes the settings to every call of `rlzoo.train`."""
    return {"rlzoo.train(": f"rlzoo.train(*{tuple(settings)!r}, "}
