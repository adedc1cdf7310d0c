"""Finds what gives validation scores another meaning after a resume."""

from typing import Any, NamedTuple

from rlzoo.compatibility import present_name
from rlzoo.config.changes import change_rule
from rlzoo.values import leaves

SCORE_SETTINGS = (  # prefixes of the settings that a score depends on
    "reward.",
    "reward_by_source.",
    "data.",  # weights; the questions are compared themselves
    "environment.",
    "datamodule.max_response_tokens",
    "datamodule.temperature",
    "datamodule.top_p",
    "datamodule.top_k",
)
SUITE_SCHEDULE = (".every", ".k")  # settings of a suite that leave its expected score as it is


class ScoreBasis(NamedTuple):
    """What a validation score depends on, besides the policy. Old checkpoints lack either part."""

    questions: dict[str, Any] | None  # see `rlzoo.data.lazy.hash_prompts`
    config: dict[str, Any] | None

    @classmethod
    def from_state(cls, data_state: dict[str, Any], record: dict[str, Any] | None) -> "ScoreBasis":
        """From the state of the data module, and the record of `rlzoo.callbacks.state.Run`."""
        fingerprint = data_state.get("fingerprint") or {}
        return cls(fingerprint.get("val"), (record or {}).get("config"))


def score_changes(before: ScoreBasis, now: ScoreBasis, monitor: str) -> list[str]:
    """Names what makes earlier scores incomparable; empty if they can be compared.

    Args:
        monitor: the column that chooses the best checkpoint. If it belongs to a suite, the settings
            of that suite count too.
    """
    changes = []
    if before.questions and now.questions and before.questions != now.questions:
        changes.append("the validation questions")
    if before.config and now.config:
        keys = changed_keys(before.config, now.config)
        changes += [key for key in keys if affects_score(key, monitor)]
    return changes


def changed_keys(before: dict[str, Any], now: dict[str, Any]) -> list[str]:
    """Keys with different values. A key that only one side has counts if it names a class; other
    such keys come from another version of rlzoo."""
    old = comparable_values(before)
    new = comparable_values(now)
    changed = {key for key in old.keys() & new.keys() if old[key] != new[key]}
    classes = {key for key in old.keys() ^ new.keys() if key.endswith("._target_")}
    return sorted(changed | classes)


def comparable_values(config: dict[str, Any]) -> dict[str, Any]:
    """Values by dotted key, with today's names of classes."""
    return {key: present_name(x) if isinstance(x, str) else x for key, x in leaves(config)}


def affects_score(key: str, monitor: str) -> bool:
    suite = monitor.removeprefix("val/").partition("/")[0]
    if key.startswith(f"eval.{suite}."):
        return not key.endswith(SUITE_SCHEDULE)
    return key.startswith(SCORE_SETTINGS) and change_rule(key, None) != "free"
