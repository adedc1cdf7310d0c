"""Handling of vLLM's errors, and the model families that vLLM runs incorrectly or not at all."""

import logging
import traceback
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from rlzoo.errors import UserError, one_line, shorten

# Error texts are cut to this many characters, since some list all parameters of a model.
MAX_CAUSE = 600
# The model types that fail in vLLM 0.32 on every device, each with the reason. `rlzoo bench
# vllm_families` tries them all.
FAILING_FAMILIES: dict[str, str] = {
    "dbrx": "vLLM cannot load the expert weights from its checkpoint",
    "gemma3n_text": "vLLM omits the per-layer embeddings",
    "hrm_text": (
        "vLLM uses bidirectional attention on the prompt, but the trainer uses causal attention"
    ),
    "laguna": "vLLM does not load the router bias from its checkpoint",
    "phimoe": "vLLM omits the LM head bias",
}


class VLLMError(UserError, RuntimeError):
    """An error that vLLM has raised. It is also a RuntimeError, like most of vLLM's errors."""


def is_from_vllm(error: BaseException) -> bool:
    """Returns whether an error comes from vLLM or from a library that vLLM called.

    It is False for an error in rlzoo code that vLLM called, such as the code that gathers weights.
    """
    modules = (x.f_globals.get("__name__", "") for x, _ in traceback.walk_tb(error.__traceback__))
    packages = [module.partition(".")[0] for module in modules]
    return [x for x in packages if x in ("vllm", "rlzoo")][-1:] == ["vllm"]


def describe_cause(error: BaseException) -> str:
    """Returns the type, message and source location of an error and of its chained causes.

    For an error without a message, as from an `assert`, the line of code is shown instead.
    """
    frames = traceback.extract_tb(error.__traceback__)
    text = one_line(error) or (frames[-1].line if frames else "") or "no message"
    text = shorten(text, MAX_CAUSE)
    place = f" ({Path(frames[-1].filename).name}, line {frames[-1].lineno})" if frames else ""
    cause = "" if error.__cause__ is None else f", from {describe_cause(error.__cause__)}"
    return f"{type(error).__name__}: {text}{place}{cause}"


class LoggedErrors(logging.Handler):
    """Collects the errors that vLLM logs instead of raising them, such as a failed import.

    Attributes:
        causes: the last line of each logged exception's message, which names the cause if the
            message is a stack trace.
    """

    def __init__(self) -> None:
        super().__init__(logging.ERROR)
        self.causes: list[str] = []

    def emit(self, record: logging.LogRecord) -> None:
        if record.exc_info and (lines := str(record.exc_info[1]).strip().splitlines()):
            self.causes.append(lines[-1])


@contextmanager
def logged_errors() -> Iterator[list[str]]:
    """Yields a list that collects the causes of the errors that vLLM logs in this context."""
    handler = LoggedErrors()
    logger = logging.getLogger("vllm")
    logger.addHandler(handler)
    try:
        yield handler.causes
    finally:
        logger.removeHandler(handler)
