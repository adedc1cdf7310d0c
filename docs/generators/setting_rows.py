"""The rows of a table of settings: default, meaning, and what a resume does with a change."""

import json
import re
from collections.abc import Mapping
from typing import Any, NamedTuple

from rlzoo.declarations import Effect
from rlzoo.records.effects import ACTIONS, ALLOW, WARN, Caller

from .markdown import code, table

HEADER = ("setting", "default", "meaning", "change on resume")
RESOLVERS = {  # defaults that a run computes
    r"\$\{(?:at_most|num_validated):(\d+)\}": r"at most `\1`",
    r"\$\{passes:(\d+)\}": r"\1 passes over the data",
    r"\$\{auto_precision:(.+)\}": r"usually `\1`",
    r"\$\{default_lr:null\}": "by the model",
    r"\$\{default_lr:(.+)\}": r"`\1`, or `auto` with LoRA",
    r"\$\{unless_trained:(.+)\}": r"the policy's, else `\1`",
    r"\$\{oc\.decode:\$\{oc\.env:(\w+),\d+\}\}": r"`$\1`",
    r"outputs/\$\{run_name:\}": "`outputs/DATE/TIME`",
    r"\?\?\?": "required",
    r"\$\{([\w.]+)\}": r"that of `\1`",
}
EFFECTS = {  # a short name for each, and what has it
    Effect.NOTHING: ("no effect", "the setting doesn't affect results"),
    Effect.EXECUTION: (
        "execution",
        "changes the run's length, its reporting, or how it uses the hardware",
    ),
    Effect.CONTENT: (
        "content",
        "selects the prompts or weights. A resume compares their contents, not their paths, and"
        " raises an error if the training prompts or the model differ",
    ),
    Effect.ROUNDING: ("rounding", "results are equal up to rounding"),
    Effect.CODE: ("code", "your own code, such as the body of a reward"),
    Effect.TRAINING: ("training", "changes training from this point on"),
    Effect.REWARDS: ("rewards", "changes training; earlier rewards aren't comparable"),
    Effect.SCORES: ("scores", "changes training; earlier rewards and accuracies aren't comparable"),
    Effect.OPTIMIZER: ("optimizer", "the optimizer's state holds the old value"),
    Effect.RUN: ("run", "makes it a different run"),
}
CALLERS = {
    Caller.EXACT: "`resume=exact`",
    Caller.WEIGHTS: "`resume=weights`",
    Caller.TRAINER: "your own Trainer",
    Caller.EVALUATION: "stored evaluation",
    Caller.STORED_RESULT: "study, curation",
}
ACTION_NAMES = {ALLOW: "allowed", WARN: "warning"}


class Row(NamedTuple):
    """The cells of a setting."""

    default: str
    meaning: str
    change: str


def value_text(value: Any) -> str:
    """A value as the command line takes it."""
    if isinstance(value, list | tuple):
        return f"[{', '.join(map(value_text, value))}]"
    if isinstance(value, Mapping):
        return "{" + ", ".join(f"{key}: {value_text(x)}" for key, x in value.items()) + "}"
    is_plain = isinstance(value, str) and re.fullmatch(r"\S+", value)
    return value if is_plain else json.dumps(value, ensure_ascii=False).replace("\\\\", "\\")


def default_text(value: Any) -> str:
    for pattern, text in RESOLVERS.items():
        if isinstance(value, str) and (match := re.fullmatch(pattern, value)):
            return match.expand(text)
    return code(value_text(value))


def change_text(effect: Effect) -> str:
    """What `rlzoo run` does if a resume changes a setting with this effect."""
    actions = ACTIONS[effect]
    name = EFFECTS[effect][0]
    if effect is Effect.CONTENT:
        return "allowed if the content is unchanged"
    if actions[Caller.EXACT] in ACTION_NAMES:
        return f"{ACTION_NAMES[actions[Caller.EXACT]]} ({name})"
    return f"`resume=weights` ({name})" if actions[Caller.WEIGHTS] is ALLOW else f"error ({name})"


def changes_table() -> str:
    rows = [
        (*EFFECTS[effect], *(ACTION_NAMES.get(actions[x], "not allowed") for x in CALLERS))
        for effect, actions in ACTIONS.items()
    ]
    return table(("kind of change", "meaning", *CALLERS.values()), rows)


def settings_table(rows: Mapping[str, Row], with_changes: bool = True) -> str:
    """The table of rows by their keys; empty if there are none."""
    width = len(HEADER) if with_changes else len(HEADER) - 1
    cells = [(code(key), *row)[:width] for key, row in rows.items()]
    return table(HEADER[:width], cells) if rows else ""
