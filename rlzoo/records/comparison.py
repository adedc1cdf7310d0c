"""Compares the saved settings of two runs, and decides which differences matter.

Resumes, studies, evaluations and curations all use this comparison.
"""

import json
import os
import re
from collections.abc import Iterable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

from rlzoo.declarations import Effect
from rlzoo.models.weight_digests import are_same_weights
from rlzoo.records.descriptions import as_sum, numbers_or_digest
from rlzoo.records.digests import MODEL_CONFIG, MODEL_WEIGHTS, WEIGHTS_KEY, weights_key
from rlzoo.records.effects import (
    ACTIONS,
    REFUSE,
    RESUMES,
    WARN,
    Action,
    Caller,
    effect_of,
    is_reward_key,
    is_sum,
    key_prefixes,
)
from rlzoo.records.record import Record
from rlzoo.redaction import is_reference, is_withheld, without_passwords
from rlzoo.utils.plain_values import leaves, value_at
from rlzoo.utils.targets import IMPORT_PATH, is_known, is_node

# Stands in for the value of a setting that one of the two compared runs lacks.
MISSING = object()
# A one-line summary lists at most this many differences.
NUM_NAMED = 8
# Values in messages are cut to this many characters.
MAX_CHARS = 80
# Normally, a resume refuses a changed setting only if both runs have the value in their config (see
# `Difference.num_stated`). For the kinds of change listed here, it refuses even if only one run has
# the value there.
GUARDED = (Effect.OPTIMIZER, Effect.REWARDS, Effect.SCORES)


class Difference(NamedTuple):
    """A setting, user module or file that differs between two runs."""

    key: str
    old: Any
    new: Any
    effect: Effect
    # How many of the two runs state the value in their settings. A default from conf/ counts as
    # stated, but an omitted constructor argument or a Python object does not. See `Record.implied`.
    num_stated: int = 2
    is_digest: bool = False

    def action(self, caller: Caller) -> Action:
        """Returns whether to allow this change, warn about it or refuse it.

        The answer depends on `caller`, the operation that compares the runs, such as a resume.

        A value that no setting states, such as a constructor's default or an object's argument, may
        differ for harmless reasons. So it can give a warning instead of an error (see `GUARDED`).
        """
        action = ACTIONS[self.effect][caller]
        min_stated = 2 if caller in RESUMES and self.effect not in GUARDED else 1
        return WARN if action is REFUSE and self.num_stated < min_stated else action

    def __str__(self) -> str:
        if self.key == MODEL_WEIGHTS:
            return "model.path has different weights (use NAME@REVISION to pin a Hub revision)"
        if self.key == MODEL_CONFIG:
            return "model.path has a different config.json"
        if self.is_digest and WEIGHTS_KEY.fullmatch(self.key):
            setting = self.key.removesuffix(".weights")
            return (
                f"{setting} has different weights (point it to a copy of the run's original "
                "weights)"
            )
        if self.is_digest:
            return f"{self.key} has changed"
        old, new = (value_text(value) for value in (self.old, self.new))
        if self.key.endswith("_target_") and self.effect is not Effect.CODE:
            old, new = last_name(old), last_name(new)
        return f"{self.key}: {old:.{MAX_CHARS}} -> {new:.{MAX_CHARS}}"


def compare(old: Record, new: Record) -> list[Difference]:
    """Returns the differences between two runs: files first, then settings by nesting depth."""
    settings = sorted(SettingComparison(old, new).differences(), key=lambda x: x.key.count("."))
    return [*digest_differences(old, new), *settings]


class SettingComparison:
    """Compares the saved settings of two runs.

    A key that only one record has is a difference if its node has the same class in both, and the
    records are comparable: the same rlzoo version wrote them, and both come from settings or both
    from a user's Trainer. Otherwise, such a key counts only if it is a component that was added to
    or removed from a collection, such as the parts of a reward. An argument that users add to their
    own reward cannot come from a version change either, so it gives a warning.
    """

    def __init__(self, old: Record, new: Record) -> None:
        self.old = old
        self.new = new
        has_same_source = (old.config is None) == (new.config is None)
        has_same_format = (old.version, old.schema) == (new.version, new.schema)
        self.are_alike = bool(new.version) and has_same_format and has_same_source
        self.old_effects = old.declared_effects()
        self.new_effects = new.declared_effects()

    def differences(self) -> Iterator[Difference]:
        yield from self.of_mappings("", self.old.settings, self.new.settings)

    def of_mappings(
        self, key: str, old: Mapping[str, Any], new: Mapping[str, Any]
    ) -> Iterator[Difference]:
        is_collection = bool(key) and "_target_" not in old and "_target_" not in new
        has_same_target = are_equal(old.get("_target_"), new.get("_target_"))
        for name in dict.fromkeys([*old, *new]):
            child = f"{key}.{name}" if key else name
            pair = old.get(name, MISSING), new.get(name, MISSING)
            # Ignore a missing top-level `lr`, because the `algo` settings record the actual
            # learning rate.
            if child == "lr" and MISSING in pair:
                continue
            if "auto" in pair and self.is_same_choice(child, *pair):
                continue
            is_member = is_collection and any(map(is_node, pair))
            if (name in old and name in new) or is_member or (self.are_alike and has_same_target):
                yield from self.of_values(child, *pair)
            elif (
                has_same_target
                and is_users_reward(key, new)
                and is_stated(self.new, child, pair[1])
            ):
                yield from (x._replace(num_stated=0) for x in self.of_values(child, *pair))

    def is_same_choice(self, key: str, old: Any, new: Any) -> bool:
        """Returns whether one run was given the value that `auto` chose in the other.

        That happens with `--config RUN/config.yaml`, since that file has the chosen values.
        """
        record, given = (self.old, new) if old == "auto" else (self.new, old)
        chosen = value_at(record.config, key, MISSING)
        return chosen is not MISSING and bool(chosen == given)

    def name_same_file(self, old: Any, new: Any) -> bool:
        """Returns whether two values are one path, as typed in the directories of the two runs."""
        start = self.new.working_directory
        if start is None or not (isinstance(old, str) and isinstance(new, str) and old and new):
            return False
        before = os.path.join(self.old.working_directory or start, os.path.expanduser(old))
        now = os.path.join(start, os.path.expanduser(new))
        return os.path.exists(before) and os.path.exists(now) and os.path.samefile(before, now)

    def of_values(self, key: str, old: Any, new: Any) -> Iterator[Difference]:
        if self.name_same_file(old, new):
            return
        is_supplied = is_stated(self.old, key, old) and is_stated(self.new, key, new)
        if is_supplied and may_be_same_secret(old, new):
            return
        are_other_classes = is_node(old) and is_node(new) and old["_target_"] != new["_target_"]
        if are_other_classes and is_sum(key, old) != is_sum(key, new):
            old, new = as_sum(old, like=new), as_sum(new, like=old)
        if isinstance(old, Mapping) and isinstance(new, Mapping):
            yield from self.of_mappings(key, old, new)
        elif not are_equal(old, new):
            yield self.difference(key, old, new)
        elif self.are_alike and is_node(old) != is_node(new):
            yield from self.of_bound_arguments(key, old, new)

    def of_bound_arguments(self, key: str, old: Any, new: Any) -> Iterator[Difference]:
        """Yields the arguments that a node, such as a `partial`'s, adds to a bare import path."""
        node, record = (old, self.old) if is_node(old) else (new, self.new)
        for name in node:
            if name != "_target_" and f"{key}.{name}" not in record.implied:
                before, now = (value_at(x, name, MISSING) for x in (old, new))
                yield self.difference(f"{key}.{name}", before, now)._replace(num_stated=0)

    def difference(self, key: str, old: Any, new: Any) -> Difference:
        effect = effect_of(key, self.old_effects if new in (MISSING, None) else self.new_effects)
        num_stated = is_stated(self.old, key, old) + is_stated(self.new, key, new)
        is_moved = key.endswith("_target_") and last_name(str(old)) == last_name(str(new))
        if is_moved and effect not in (Effect.NOTHING, Effect.EXECUTION):
            effect = Effect.CODE
        has_weights = all(record.digests.get(weights_key(key)) for record in (self.old, self.new))
        # Both runs saved hashes of their weights. The hashes are compared, so the model's path does
        # not matter.
        if has_weights:
            effect = Effect.CONTENT
        elif key == "model.path" and old and new:
            # Without hashes of the weights, a changed path may point to a different model. Treat it
            # like a change of code.
            effect = Effect.CODE
        return Difference(key, none_if_missing(old), none_if_missing(new), effect, num_stated)


def may_be_same_secret(old: Any, new: Any) -> bool:
    """Returns whether two values differ at most in secrets, which are not recorded."""
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        pairs = [*zip(old, new, strict=True)]
    elif isinstance(old, Mapping) and isinstance(new, Mapping):
        if old.keys() != new.keys():
            return False
        pairs = [(old[name], new[name]) for name in old]
    elif None in (old, new):
        return False
    else:
        has_reference = any(isinstance(x, str) and is_reference(x) for x in (old, new))
        return has_reference or (is_withheld(new) and without_passwords(old) == new)
    return is_withheld([old, new]) and all(x == y or may_be_same_secret(x, y) for x, y in pairs)


def uncompared_keys(old: Record, new: Record) -> list[str]:
    """Returns the settings that `compare` cannot check, because one of the values is secret."""
    return [
        key
        for key, value in leaves(new.settings)
        if is_withheld([value, value_at(old.settings, key)])
    ]


def is_users_reward(key: str, node: Mapping[str, Any]) -> bool:
    return is_reward_key(key) and is_node(node) and not is_known(str(node["_target_"]))


def none_if_missing(value: Any) -> Any:
    return None if value is MISSING else value


def is_stated(record: Record, key: str, value: Any) -> bool:
    return value is not MISSING and {*record.implied}.isdisjoint(key_prefixes(key))


def are_equal(old: Any, new: Any) -> bool:
    """Returns whether two values mean the same, even if they are written differently."""
    old, new = none_if_missing(old), none_if_missing(new)
    if old == new or old == numbers_or_digest(new) or new == numbers_or_digest(old):
        return True
    # Some arguments accept either a node with `_target_` or just its import path.
    if is_node(old) != is_node(new):
        old, new = (value["_target_"] if is_node(value) else value for value in (old, new))
    old, new = only_item(old), only_item(new)
    if isinstance(old, str) and isinstance(new, str):
        return is_same_definition(old, new)
    if isinstance(old, list) and isinstance(new, list) and len(old) == len(new):
        if all(isinstance(item, str) for item in (*old, *new)):
            return all(map(is_same_definition, old, new, strict=True))
    # Comparing the JSON texts also makes NaN equal to NaN.
    return old == new or json.dumps(old, default=str) == json.dumps(new, default=str)


def only_item(value: Any) -> Any:
    """Unwraps a list with a single item, and returns any other value unchanged."""
    return value[0] if isinstance(value, list) and len(value) == 1 else value


def is_same_definition(old: str, new: str) -> bool:
    """Returns whether two import paths refer to the same class or function.

    It may be exported from several modules of its library.
    """
    if old == new:
        return True
    is_same_library = is_known(old) and old.partition(".")[0] == new.partition(".")[0]
    return is_same_library and last_name(old) == last_name(new)


def last_name(text: str) -> str:
    """Returns the last component of an import path, and any other text unchanged."""
    return text.rpartition(".")[2] if re.fullmatch(IMPORT_PATH, text) else text


def value_text(value: Any) -> str:
    if isinstance(value, Mapping):
        return last_name(str(value.get("_target_", "{...}")))
    return "null" if value is None else str(value)


def digest_differences(old: Record, new: Record) -> Iterator[Difference]:
    """Yields the files and weights whose hashes differ between two runs.

    A file that only one record has counts if both records share another file with the same folder
    and extension. It does not count if a setting names it, because the run itself may write that
    file.
    """
    common = old.digests.keys() & new.digests.keys()
    named = {str(value) for record in (old, new) for _, value in leaves(record.settings)}
    for key in sorted(old.digests.keys() | new.digests.keys()):
        before = old.digests.get(key)
        after = new.digests.get(key)
        if are_same_digests(before, after):
            continue
        if key == MODEL_CONFIG or WEIGHTS_KEY.fullmatch(key):
            if key in common:
                num_stated = is_stated(old, key, before) + is_stated(new, key, after)
                yield Difference(key, before, after, effect_of(key, {}), num_stated, True)
        elif key in common or (key not in named and has_sibling(key, common)):
            yield Difference(key, before, after, Effect.CODE, is_digest=True)


def are_same_digests(old: Any, new: Any) -> bool:
    if isinstance(old, dict) and isinstance(new, dict):
        return are_same_weights(old, new)
    return bool(old == new)


def has_sibling(name: str, others: Iterable[str]) -> bool:
    """Returns whether any of `others` has the same folder and extension as the file `name`."""
    file = Path(name)
    return any((x.parent, x.suffix) == (file.parent, file.suffix) for x in map(Path, others))


def with_action(
    differences: Iterable[Difference], caller: Caller, action: Action
) -> list[Difference]:
    return [x for x in differences if x.action(caller) is action]


def summary(differences: Sequence[Difference]) -> str:
    """Returns the first few differences as one line of text."""
    texts = [*map(str, differences[:NUM_NAMED])]
    return "; ".join(texts if len(differences) <= NUM_NAMED else [*texts, "and more"])


def without_followers(
    differences: Sequence[Difference], written: Mapping[str, Any]
) -> list[Difference]:
    """Drops each difference that only mirrors another changed setting through `${...}`.

    Args:
        written: the unresolved settings, which still have their `${...}` references.
    """
    changes = {x.key: (x.old, x.new) for x in differences}
    return [x for x in differences if changes.get(source_of(x.key, written)) != (x.old, x.new)]


def source_of(key: str, written: Mapping[str, Any]) -> str:
    """Returns the key from which `key` gets its value through `${...}`, or "" if there is none.

    The reference may be on `key` itself or on one of its parent nodes.
    """
    for prefix in key_prefixes(key):
        value = value_at(written, prefix)
        if reference := isinstance(value, str) and re.fullmatch(r"\$\{([\w.]+)\}", value):
            return f"{reference[1]}{key.removeprefix(prefix)}"
    return ""
