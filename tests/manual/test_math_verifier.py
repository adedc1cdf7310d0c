"""docs/reference/math_verifier.md: its examples get the verdicts that the page says."""

import re

import pytest

from rlzoo.rewards.math import grade
from tests.helpers.doc_pages import rows_of
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
PAGE = "docs/reference/math_verifier.md"


def test_grade_prints_the_verdict(tmp_path):
    reader = follow_page(PAGE, tmp_path)
    assert "correct" in reader.output_of(r"\boxed{B}")
    assert "wrong" in reader.output_of(r"\boxed{3 + 9}")


def test_table_of_equal_answers_has_the_verifiers_verdicts():
    rows = rows_of(PAGE, "Equal answers")
    assert rows
    for row in rows:
        (reference,), correct, wrong = (re.findall("`(.+?)`", x) for x in row.split("|")[2:5])
        results = {x: grade(reference, rf"\boxed{{{x}}}").result for x in correct + wrong}
        assert results == dict.fromkeys(correct, "correct") | dict.fromkeys(wrong, "wrong")
