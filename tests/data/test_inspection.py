"""One look at the first rows: damaged text is named, once for each kind."""

import json
import logging
from pathlib import Path

import pytest

from rlzoo.data.prompts import FilePrompts

SOUND = {"problem": "Is $\\frac{1}{2} < 1$, or not?\nShow it.\tNo text\nequals 3 & 4.", "answer": 1}
DAMAGED = [  # a row as it stands in the file, and what is said
    (
        r'{"problem": "Half of 3?", "answer": "\frac{3}{2}"}',
        "LaTeX commands with a missing backslash",
    ),
    (r'{"problem": "Let $\theta = 1$.", "answer": 1}', "LaTeX commands with a missing backslash"),
    (r'{"problem": "Find \u001b[31mx\u001b[0m.", "answer": 1}', "control characters"),
    (r'{"problem": "Is 1 &lt; 2?", "answer": 1}', "HTML entities"),
    (r'{"problem": "What is 2 Ã— 3?", "answer": 6}', "UTF-8 text that was decoded as Latin-1"),
    (r'{"problem": "<image>Find x.", "answer": 2}', "refer to an image"),
]


def warnings(path: Path, lines: list[str], caplog: pytest.LogCaptureFixture) -> list[str]:
    path.write_text("\n".join(lines), encoding="utf-8")
    caplog.clear()
    with caplog.at_level(logging.WARNING):
        FilePrompts(str(path), val_fraction=0).load("train")
    return [record.getMessage() for record in caplog.records]


@pytest.mark.slow
@pytest.mark.parametrize(("line", "description"), DAMAGED)
def test_damaged_text_is_named_with_how_often_and_an_example(
    tmp_path: Path, caplog: pytest.LogCaptureFixture, line: str, description: str
) -> None:
    again = line.replace('"problem": "', '"problem": "Or: ')
    found = warnings(tmp_path / "rows.jsonl", [json.dumps(SOUND), line, again], caplog)
    assert len(found) == 1 and "2 of the first 3 rows " in found[0]
    assert description in found[0]


def test_sound_text_is_not_warned_of(tmp_path: Path, caplog: pytest.LogCaptureFixture) -> None:
    assert warnings(tmp_path / "rows.jsonl", [json.dumps(SOUND)], caplog) == []
