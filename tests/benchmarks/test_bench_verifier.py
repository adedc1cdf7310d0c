"""`rlzoo bench verifier` at its smallest size."""

import json

import pytest

from rlzoo_bench.rewards import verifier

pytestmark = pytest.mark.slow


def test_poisoned_answer_changes_no_other_verdict(capsys):
    verifier.main(["--answers", "8", "--poisoned", "1", "--workers", "1"])
    result = json.loads(capsys.readouterr().out.splitlines()[-1])
    assert result["verdicts_unchanged"]
    assert result["poisoned_limit_seconds"] == 7
