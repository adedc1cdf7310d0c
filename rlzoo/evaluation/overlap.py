"""Warns of a suite whose questions are in the training data (`rlzoo.data.question_keys`)."""

import logging
from collections.abc import Mapping, Sequence
from pathlib import Path

from rlzoo.data.lazy import Array
from rlzoo.data.question_keys import is_trained_on, keys_of_rollouts, read_keys
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.rewards.incentives.files import step_files
from rlzoo.types import Prompt
from rlzoo.utils.cluster import is_first

log = logging.getLogger(__name__)

EXAMPLE_LENGTH = 70  # characters


def overlap_warning(
    suite: str, questions: Sequence[Prompt], keys: Array, is_lower_bound: bool = False
) -> LoggedWarning | None:
    """Returns the warning about a suite; None if none of its questions has one of the keys.

    Args:
        is_lower_bound: whether the keys are only of a part of the training data.
    """
    shared = is_trained_on(questions, keys)
    if not shared.any():
        return None
    first = questions[int(shared.argmax())]
    example = " ".join(first.question.split())
    if len(example) > EXAMPLE_LENGTH:
        example = f"{example[:EXAMPLE_LENGTH]}..."
    message = (
        f"eval.{suite}: {'at least ' * is_lower_bound}{shared.sum():,} of {len(questions):,}"
        f" questions are also training prompts (such as {example!r}), so the suite overestimates"
        " the accuracy. Remove them from one of the two."
    )
    if first.grader is not None:
        message += (
            f" For generated questions, give eval.{suite}.data the settings of the run's data, also"
            " its num_test."
        )
    # The whole message is the kind, so that variants with different counts each show their own.
    return LoggedWarning(message, log.name, kind=message)


def is_overlap_warning(warning: LoggedWarning) -> bool:
    return warning.logger == log.name


def warn_of_overlap(
    suite: str, questions: Sequence[Prompt], keys: Array, is_lower_bound: bool = False
) -> None:
    """Logs the `overlap_warning`, if there is one."""
    if is_first() and (warning := overlap_warning(suite, questions, keys, is_lower_bound)):
        log.warning(warning.message, extra={"kind": warning.kind})


def warn_of_trained_questions(suites: Mapping[str, Sequence[Prompt]], run_dir: Path | None) -> None:
    """Warns of the suites that a run has trained on. If it has stored no keys, as those of a
    Trainer or of an earlier version have not, its rollout files give a lower bound."""
    if run_dir is None or not is_first():
        return
    stored = read_keys(run_dir)
    keys = keys_of_rollouts(step_files(run_dir).values()) if stored is None else stored
    for name, questions in suites.items():
        warn_of_overlap(name, questions, keys, is_lower_bound=stored is None)
