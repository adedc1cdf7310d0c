"""docs/code_rewards.md: its examples run, and its formats of tests work."""

import json
import re

import pytest

from rlzoo.rewards.code import CodeReward
from rlzoo.types import Prompt
from tests.helpers.doc_pages import ROOT, rows_of
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
PAGE = "docs/code_rewards.md"
PROGRAM = "```python\ndef add(a, b):\n    return a {} b\n```"
SCRIPT = "```python\na, b = map(int, input().split())\nprint(a {} b)\n```"


def test_reference_program_that_fails_is_printed(tmp_path):
    printed = follow_page(PAGE, tmp_path).output_of("as_reward")
    assert f"```text\n{printed}```" in (ROOT / PAGE).read_text()


def test_each_format_tells_a_correct_program_from_a_wrong_one():
    rows = rows_of(PAGE, "Choose a format for the tests")
    cells = [match[1] for row in rows if (match := re.match(r"\| `(.+?)`", row))]
    assert cells
    reward = CodeReward(num_workers=1)
    try:
        for cell in cells:
            row = {"tests": json.loads(cell)}
            row |= {"metadata": {"func_name": "add"}} if "functional" in cell else {}
            template = SCRIPT if "1 2" in cell else PROGRAM
            prompts = [Prompt("sum", "Add two numbers.", "", row=row)] * 2
            scores = reward(prompts, [template.format(sign) for sign in "+-"], [False] * 2)
            assert scores.rewards.tolist() == [1, 0], cell
    finally:
        reward.close()
