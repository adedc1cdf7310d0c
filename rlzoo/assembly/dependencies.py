"""What a run depends on besides settings and data: the initial weights and the reward's code."""

import ast
import inspect
import textwrap
from collections.abc import Mapping, Sequence
from typing import Any, TypedDict

from rlzoo.assembly.reward_record import reward_definitions
from rlzoo.config.changes import changed_settings, describe_changes
from rlzoo.config.fingerprint import short_digest
from rlzoo.config.omitted import INSTANCE
from rlzoo.config.user_code import used_code
from rlzoo.models.origin import ORIGIN
from rlzoo.models.weight_digests import are_same_weights
from rlzoo.values import value_at

DEPENDENCIES = "dependencies"  # key of the record in a checkpoint; released versions have none


class Dependencies(TypedDict, total=False):
    """A key is missing or None where its value is unknown."""

    model: str | None  # directory or hub name
    weights: list[str] | None  # see `rlzoo.models.weight_digests`
    code: dict[str, str]  # see `code_digests`
    rewards: dict[str, Any]  # of `rlzoo.train`; see `rlzoo.assembly.reward_record.with_instances`
    sampler: dict[str, Any] | None  # likewise


def saved_dependencies(record: Mapping[str, Any], checkpoint: Mapping[str, Any]) -> Dependencies:
    """Those in a checkpoint's record of `rlzoo run` or of a Trainer."""
    model = value_at(record, "config.model.path") or value_at(checkpoint, f"{ORIGIN}.model")
    dependencies: Dependencies = record.get(DEPENDENCIES) or Dependencies(model=model)
    return dependencies


def code_digests(reward: Any) -> dict[str, str]:
    """A digest of the user's code behind each function and class of a reward, by its name.

    Args:
        reward: a built one, or settings with the nodes of rewards.
    """
    texts: dict[str, set[str]] = {}
    for definition in reward_definitions(reward):
        if code := code_of(definition):
            texts.setdefault(definition.__qualname__, set()).update(code)
    return {name: short_digest("\n".join(sorted(code)).encode()) for name, code in texts.items()}


def code_of(definition: Any) -> list[str]:
    """The code that a function or class uses. Of the script that runs, which also has settings that
    may change, only the definition itself counts."""
    if definition.__module__ != "__main__":
        return [*used_code([f"{definition.__module__}.{definition.__qualname__}"]).values()]
    if definition.__name__ == "<lambda>":  # its source is the whole statement around it
        return []
    try:
        return [ast.unparse(ast.parse(textwrap.dedent(inspect.getsource(definition))))]
    except (OSError, TypeError, SyntaxError):  # an interactive session may have no source
        return []


def has_other_weights(before: Dependencies, now: Dependencies) -> bool:
    old = before.get("weights")
    new = now.get("weights")
    return old is not None and new is not None and not are_same_weights(old, new)


def describe_other_weights(before: Dependencies, now: Dependencies) -> str:
    old = before.get("model")
    new = now.get("model")
    if old == new:
        return f"other weights at model.path={new} (NAME@REVISION chooses a revision on the hub)"
    return f"model.path: {old} -> {new}, which has other weights"


def model_warnings(before: Dependencies, now: Dependencies) -> list[str]:
    """The warning for a model of another name whose weights cannot be compared, if it is one."""
    old = before.get("model")
    new = now.get("model")
    is_compared = before.get("weights") and now.get("weights")
    if is_compared or old == new or None in (old, new):
        return []
    return [
        f"Resumed with the model {new} in place of {old}. Their weights cannot be compared. If they"
        " differ, so does the reference policy."
    ]


def object_warnings(before: Dependencies, now: Dependencies) -> list[str]:
    """The warning for changed rewards and samplers that `rlzoo.train` got as objects."""
    new = object_settings(now)
    changed = changed_settings(object_settings(before), new)
    of_objects = {key: pair for key, pair in changed.items() if INSTANCE in key.split(".")}
    texts = describe_changes(of_objects, None, new)
    return difference_warnings(texts["weights"] + texts["fixed"])


def object_settings(dependencies: Dependencies) -> dict[str, Any]:
    """The nodes of the rewards and of the sampler, under the keys of the configuration."""
    return dependencies.get("rewards", {}) | {"sampler": dependencies.get("sampler") or {}}


def difference_warnings(changes: Sequence[str]) -> list[str]:
    """The warning for changes that take effect, if there are any."""
    if not changes:
        return []
    return [f"Resumed with {', '.join(changes)}: the run differs from an uninterrupted one."]


def code_warnings(before: Dependencies, now: Dependencies) -> list[str]:
    """The warning for edited rewards, if there are any."""
    old = before.get("code", {})
    names = [
        name for name, digest in now.get("code", {}).items() if old.get(name, digest) != digest
    ]
    if not names:
        return []
    return [
        f"The code of the reward {', '.join(names)} has changed since the checkpoint. The run goes"
        " on with the new code, so earlier scores may not be comparable."
    ]
