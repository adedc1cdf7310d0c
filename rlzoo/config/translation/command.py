"""Collects the settings of a translated command, and the notes that are printed below it."""

import math
import re
import shlex
from collections.abc import Iterable, Mapping
from typing import Any

from hydra.core.override_parser.types import Quote, QuotedString

from rlzoo.config.translation.arguments import parse_value
from rlzoo.types.truncation import IMPLIED_TOP_K, Truncation

WIDTH = 100
# Hydra reads such a string without quotes.
UNQUOTED = re.compile(r"[\w./@+-]+|\$\{\w+:[\d.]+\}", re.ASCII)
# The settings of a command are printed in this order.
ORDER = ("model", "data", "reward", "algo", "lr", "sampler", "datamodule", "limits", "trainer")
CONSTANT_SCHEDULE = "rlzoo.learning.optimization.get_constant_schedule_with_warmup"


class Command:
    """The result of a translation.

    Attributes:
        settings: the values of rlzoo's settings, by key. A key begins with `+` if it is new.
        needs: what the user has to supply, by config group.
        differences: what affects the result, but has no exact counterpart.
    """

    def __init__(self) -> None:
        self.settings: dict[str, Any] = {}
        self.needs: dict[str, str] = {}
        self.differences: list[str] = []

    def __setitem__(self, key: str, value: Any) -> None:
        self.settings[key] = value

    def differs(self, name: str, value: Any, consequence: str) -> None:
        """Records a setting without an exact counterpart, and what the command does instead."""
        self.differences.append(f"`{override(name, value)}`: {consequence}")

    def set_batch(self, prompts: int, group_size: int, updates: int, passes: int) -> None:
        """Sets the size of a rollout step, and its optimizer steps."""
        self["datamodule.responses_per_prompt"] = group_size
        self["datamodule.responses_per_step"] = prompts * group_size
        # Like TRL and verl, a pass over the data then omits only the last incomplete batch.
        self["datamodule.prompts_per_epoch"] = prompts
        self["algo.updates"] = updates
        self["algo.passes"] = passes

    def set_truncation(self, top_k: int, top_p: float, has_masks: bool) -> None:
        """Sets the top-k and top-p of training. Call it after setting `max_staleness`.

        Args:
            top_k: any value below 1 turns top-k off.
            has_masks: whether the library also normalizes log-probs over the kept tokens.
        """
        top_k = max(0, top_k)
        self["datamodule.top_k"] = top_k
        self["datamodule.top_p"] = top_p
        if Truncation.of(top_k, top_p) is None:
            return
        name, value = ("top_p", top_p) if top_p < 1 else ("top_k", top_k)
        if not has_masks:
            self.differs(
                name,
                value,
                "log-probs are normalized over the tokens that could have been sampled, not over"
                " the full vocabulary. This removes a bias of the gradient.",
            )
        if not top_k:
            self.differs(
                name,
                value,
                f"training also uses `top_k={IMPLIED_TOP_K}`, unless you set a larger `top_k`.",
            )
        if self.settings.get("datamodule.max_staleness"):
            self["datamodule.allow_truncated_sampling"] = True

    def set_schedule(
        self, function: str, warmup: float, length: int | None, **arguments: Any
    ) -> None:
        """Sets the learning-rate schedule.

        Args:
            function: the import path of the schedule.
            warmup: the number of updates or, if it is below 1, their fraction of the run.
            length: the run's number of updates; None if it depends on the size of the dataset.
        """
        self["algo.scheduler._target_"] = function
        if not 0 < warmup < 1:
            self["algo.scheduler.num_warmup_steps"] = int(warmup)
        elif length is None:
            self["algo.scheduler.num_warmup_steps"] = f"${{updates:{warmup:g}}}"
        else:
            self["algo.scheduler.num_warmup_steps"] = math.ceil(warmup * length)
        if function != CONSTANT_SCHEDULE:
            self["+algo.scheduler.num_training_steps"] = length or "${updates:1}"
        for name, value in arguments.items():
            self[f"+algo.scheduler.{name}"] = value

    def overrides(self) -> list[str]:
        """Returns the settings as command-line overrides, grouped by subject."""

        def position(key: str) -> tuple[int, str, bool]:
            group = group_of(key)
            return ORDER.index(group) if group in ORDER else len(ORDER), group, key != group

        return [override(key, self.settings[key]) for key in sorted(self.settings, key=position)]


def group_of(key: str) -> str:
    return key.lstrip("+").partition(".")[0]


def override(key: str, value: Any) -> str:
    return f"{key}={value_text(value)}"


def value_text(value: Any) -> str:
    """Formats a value in Hydra's grammar, with quotes only where they are needed."""
    match value:
        case None:
            return "null"
        case bool():
            return str(value).lower()
        case str() if not (UNQUOTED.fullmatch(value) and parse_value(value) == value):
            return QuotedString(value, Quote.double).with_quotes()
        case list():
            return f"[{','.join(map(value_text, value))}]"
        case Mapping():
            return f"{{{','.join(f'{name}:{value_text(x)}' for name, x in value.items())}}}"
    return str(value)


def shell_command(overrides: Iterable[str]) -> str:
    """Returns `rlzoo run` with these overrides, quoted and wrapped for a shell."""
    lines = ["rlzoo run"]
    for word in map(shlex.quote, overrides):
        if len(f"{lines[-1]} {word} \\") > WIDTH:
            lines.append("   ")
        lines[-1] += f" {word}"
    return " \\\n".join(lines)
