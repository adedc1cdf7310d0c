"""Finds the questions of a benchmark that are also in the training data.

Questions are matched by the keys of `rlzoo.data.question_keys`.
"""

import logging
from collections.abc import Mapping, Sequence
from itertools import compress
from pathlib import Path

from rlzoo.data.lazy import Array
from rlzoo.data.question_keys import is_trained_on, keys_of_rollouts, read_keys
from rlzoo.errors import shorten
from rlzoo.logs.warning_files import LoggedWarning
from rlzoo.rewards.incentives.files import step_files
from rlzoo.types import Prompt
from rlzoo.utils.cluster import is_first

log = logging.getLogger(__name__)

EXAMPLE_LENGTH = 70  # characters


def overlap_warning(
    suite: str,
    questions: Sequence[Prompt],
    keys: Array,
    is_lower_bound: bool = False,
    is_evaluation: bool = False,
) -> LoggedWarning | None:
    """Returns a warning if any question of a benchmark is in the training data.

    `keys` holds the hashes of the training questions.

    Args:
        is_lower_bound: whether `keys` covers only a part of the training data.
        is_evaluation: whether `rlzoo evaluate` scores the benchmark, rather than a validation.
    """
    shared = is_trained_on(questions, keys)
    if not shared.any():
        return None
    first = questions[int(shared.argmax())]
    example = shorten(" ".join(first.question.split()), EXAMPLE_LENGTH)
    effect = "so its score includes memorized answers"
    if is_evaluation and not shared.all():
        effect = "so the evaluation scores only the others"
    message = (
        f"eval.{suite}: {'at least ' * is_lower_bound}{shared.sum():,} of {len(questions):,}"
        f" questions are also training prompts (such as {example!r}), {effect}."
    )
    if first.grader is not None:
        message += (
            f" For generated questions, give eval.{suite}.data the same settings as the run's "
            "data, including num_test."
        )
    # Reports merge warnings that have the same `kind`. The whole message is used as the kind, so
    # that warnings with different numbers of overlapping questions stay separate.
    return LoggedWarning(message, log.name, kind=message)


def is_overlap_warning(warning: LoggedWarning) -> bool:
    return warning.logger == log.name


def warn_of_overlap(suite: str, questions: Sequence[Prompt], keys: Array, **options: bool) -> None:
    """Logs the `overlap_warning`, if there is one."""
    if is_first() and (warning := overlap_warning(suite, questions, keys, **options)):
        log.warning(warning.message, extra={"kind": warning.kind})


def find_trained_questions(
    suites: Mapping[str, Sequence[Prompt]], run_dir: Path | None
) -> dict[str, list[str]]:
    """Returns, on rank 0, the ids of each benchmark's questions that a run trained on, and warns.

    If a run has no keys of its training questions, as with a custom data module, its rollout files
    give a lower bound on the overlap.
    """
    if run_dir is None or not is_first():
        return {}
    stored = read_keys(run_dir)
    keys = keys_of_rollouts(step_files(run_dir).values()) if stored is None else stored
    for name, questions in suites.items():
        warn_of_overlap(name, questions, keys, is_lower_bound=stored is None, is_evaluation=True)
    return {
        name: [prompt.id for prompt in compress(questions, is_trained_on(questions, keys))]
        for name, questions in suites.items()
    }
