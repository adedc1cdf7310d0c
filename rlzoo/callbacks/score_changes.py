"""Finds changes in a resumed run that make old and new validation scores incomparable."""

from typing import Any, NamedTuple

from rlzoo.declarations import Effect
from rlzoo.logs.loggers import RESTARTED, REWARD_RESTARTED
from rlzoo.records.comparison import Difference, compare
from rlzoo.records.record import Record

# Two benchmark settings that do not change the expected score: how often the benchmark runs, and
# the number of responses per question.
SUITE_SCHEDULE = (".every", ".k")


class ScoreBasis(NamedTuple):
    """The questions and settings that a validation score depends on, besides the policy."""

    # Digests of the validation questions; see `rlzoo.data.lazy.hash_prompts`. None if unknown.
    questions: dict[str, Any] | None
    record: Record

    @classmethod
    def from_state(cls, data_state: dict[str, Any], record: dict[str, Any] | None) -> ScoreBasis:
        """Builds a `ScoreBasis` from the DataModule's state dict and the run's saved settings.

        `record` is that of `rlzoo.callbacks.state.Run`.
        """
        fingerprint = data_state.get("fingerprint") or {}
        return cls(fingerprint.get("val"), Record.from_dict(record or {}))


def score_changes(before: ScoreBasis, now: ScoreBasis, monitor: str) -> dict[str, list[str]]:
    """Returns the changes that make earlier validation scores incomparable.

    The key is the column of metrics.csv that marks such a restart, and the value lists the changes.
    The result is empty if all scores are still comparable.

    Args:
        monitor: the column that chooses the best checkpoint. If it belongs to a suite, the settings
            of that suite count too.
    """
    differences = compare(before.record, now.record)
    changes = [x.key for x in differences if changes_accuracy(x, monitor)]
    if before.questions and now.questions and before.questions != now.questions:
        changes.insert(0, "the validation questions")
    if changes:
        return {RESTARTED: changes}
    reward_changes = [x.key for x in differences if x.effect is Effect.REWARDS]
    return {REWARD_RESTARTED: reward_changes} if reward_changes else {}


def changes_accuracy(difference: Difference, monitor: str) -> bool:
    suite = monitor.removeprefix("val/").partition("/")[0]
    if f"{difference.key}.".startswith(f"eval.{suite}."):
        return not difference.key.endswith(SUITE_SCHEDULE)
    return difference.effect is Effect.SCORES
