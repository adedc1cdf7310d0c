"""The example that measures pass rates from Python."""

import ast
import runpy

import pytest

from tests.helpers import warm
from tests.helpers.doc_pages import ROOT

pytestmark = pytest.mark.slow


def test_example_prints_the_pass_rate_of_each_question(tmp_path, monkeypatch, capsys):
    monkeypatch.chdir(tmp_path)
    with warm.process_kept():
        runpy.run_path(str(ROOT / "examples" / "pass_rates.py"))
    rates = ast.literal_eval(capsys.readouterr().out.splitlines()[-1])
    assert len(rates) == 20 and {count for _, count in rates.values()} == {4}
