"""The page of the settings of TRL and verl."""

from typing import Any

from rlzoo.config.other_libraries import equivalents
from rlzoo.utils.other_libraries import KEY, settings

from .markdown import code, contents, document, table

INTRODUCTION = """\
The names are those of `GRPOConfig` in TRL 1.21, and of verl 0.10 without `actor_rollout_ref.`. To
translate a whole recipe, [pass it to `rlzoo run`](../coming_from.md#translate-a-run)."""


def cells(row: dict[str, Any]) -> list[str]:
    """The names of a setting in each library, and a note with the values that differ."""
    names = row.get("trl", "").split(), row.get("verl", "").split(), KEY.findall(row.get("to", ""))
    note = "; ".join(filter(None, (equivalents(row), row.get("note"))))
    return [*(code(*column) for column in names), note]


def page() -> str:
    parts = [INTRODUCTION, contents(settings())]
    for heading, rows in settings().items():
        parts += [f"## {heading}", table(["TRL", "verl", "rlzoo", "note"], map(cells, rows))]
    return document("Settings of TRL and verl", "`rlzoo/utils/other_libraries.yaml`", parts)
