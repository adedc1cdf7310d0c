"""Finds what gives validation scores another meaning after a resume."""

from collections.abc import Mapping
from typing import Any, NamedTuple

from rlzoo.compatibility import present_name
from rlzoo.config.changes import change_rule
from rlzoo.config.omitted import fill_omitted
from rlzoo.logs.loggers import RESTARTED, REWARD_RESTARTED
from rlzoo.values import leaves, value_at

SCORE_SETTINGS = (  # prefixes of the settings that a score depends on
    "reward.",
    "reward_by_source.",
    "data.",  # weights; the questions are compared themselves
    "environment.",
    "datamodule.max_response_tokens",
    "datamodule.temperature",
    "datamodule.top_p",
    "datamodule.top_k",
    "datamodule.stop",
)
SUITE_SCHEDULE = (".every", ".k")  # settings of a suite that leave its expected score as it is
AMOUNTS = ("weight", "wrong")  # settings of a part that say what it pays, not what is correct


class ScoreBasis(NamedTuple):
    """What a validation score depends on, besides the policy. Old checkpoints lack either part."""

    questions: dict[str, Any] | None  # see `rlzoo.data.lazy.hash_prompts`
    config: dict[str, Any] | None

    @classmethod
    def from_state(cls, data_state: dict[str, Any], record: dict[str, Any] | None) -> "ScoreBasis":
        """From the state of the data module, and the record of `rlzoo.callbacks.state.Run`."""
        fingerprint = data_state.get("fingerprint") or {}
        return cls(fingerprint.get("val"), (record or {}).get("config"))


def score_changes(before: ScoreBasis, now: ScoreBasis, monitor: str) -> dict[str, list[str]]:
    """Names what makes earlier scores incomparable, by the column of metrics.csv that marks it.

    The accuracy depends on fewer settings than the reward: a part that does not decide correctness
    may come and go, and so may weights. Empty if all scores can be compared.

    Args:
        monitor: the column that chooses the best checkpoint. If it belongs to a suite, the settings
            of that suite count too.
    """
    changes = []
    if before.questions and now.questions and before.questions != now.questions:
        changes.append("the validation questions")
    reward_changes = []
    if before.config and now.config:
        keys = changed_keys(before.config, now.config, only_verdicts=True)
        changes += [key for key in keys if affects_score(key, monitor, now.config)]
        keys = changed_keys(before.config, now.config, only_verdicts=False)
        reward_changes = [key for key in keys if affects_score(key, monitor, now.config)]
    if changes:
        return {RESTARTED: changes}
    return {REWARD_RESTARTED: reward_changes} if reward_changes else {}


def changed_keys(before: dict[str, Any], now: dict[str, Any], only_verdicts: bool) -> list[str]:
    """Keys with different values. A key that one side lacks even after `fill_omitted` counts if it
    names a class; other such keys come from another version of rlzoo."""
    before, now = fill_omitted(before, now)
    before = normalize_rewards(before, only_verdicts)
    now = normalize_rewards(now, only_verdicts)
    old = comparable_values(before)
    new = comparable_values(now)
    changed = {key for key in old.keys() & new.keys() if old[key] != new[key]}
    classes = {key for key in old.keys() ^ new.keys() if key.endswith("._target_")}
    mappings = {key for key in old.keys() - new.keys() if is_plain_mapping(value_at(now, key))}
    mappings |= {key for key in new.keys() - old.keys() if is_plain_mapping(value_at(before, key))}
    return sorted(changed | classes | mappings)


def is_plain_mapping(value: Any) -> bool:
    return isinstance(value, Mapping) and "_target_" not in value


def normalize_rewards(node: Any, only_verdicts: bool) -> Any:
    """Settings in which each weighted reward has a list as `verdict`, and a weight for each part.

    Args:
        only_verdicts: leaves out all of a reward that does not decide correctness.
    """
    if not isinstance(node, Mapping):
        return node
    if not isinstance(node.get("parts"), Mapping):
        return {key: normalize_rewards(child, only_verdicts) for key, child in node.items()}
    verdict = node.get("verdict") or "accuracy"
    deciding = [verdict] if isinstance(verdict, str) else [*verdict]
    parts = {
        name: {"weight": 1.0, **part}
        for name, part in node["parts"].items()
        if isinstance(part, Mapping)
    }
    if only_verdicts:
        parts = {
            name: {key: value for key, value in part.items() if key not in AMOUNTS}
            for name, part in parts.items()
            if name in deciding
        }
    return {**node, "verdict": deciding, "parts": parts}


def comparable_values(config: dict[str, Any]) -> dict[str, Any]:
    """Values by dotted key, with today's names of classes."""
    return {key: present_name(x) if isinstance(x, str) else x for key, x in leaves(config)}


def affects_score(key: str, monitor: str, settings: Mapping[str, Any]) -> bool:
    suite = monitor.removeprefix("val/").partition("/")[0]
    if key.startswith(f"eval.{suite}."):
        return not key.endswith(SUITE_SCHEDULE)
    return key.startswith(SCORE_SETTINGS) and change_rule(key, None, settings) != "free"
