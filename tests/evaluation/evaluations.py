"""Runs `rlzoo evaluate` in the test's process."""

import contextlib
import io
import sys
from functools import partial
from unittest import mock

import rlzoo.cli.evaluate
from rlzoo.evaluation.responses import generate_missing
from tests.helpers import warm

ASKED = (  # 12 questions, 4 responses to each
    "model=tiny",
    "eval=arithmetic",
    "eval.arithmetic.data.num_test=12",
    "k=4",
    "max_response_tokens=48",
    "temperature=1",
    "top_p=1",
    "num_threads=1",
    "reward.parts.accuracy.num_workers=1",
)


def run(*arguments: str) -> warm.Outcome:
    told = io.StringIO()
    with (
        warm.process_kept(),
        contextlib.redirect_stdout(told),
        contextlib.redirect_stderr(told),
        mock.patch(
            "rlzoo.evaluation.runner.generate_missing", partial(generate_missing, per_file=16)
        ),
        mock.patch.object(sys, "argv", ["rlzoo.cli.evaluate", *arguments]),
    ):
        code = 0
        try:
            rlzoo.cli.evaluate.main()
        except SystemExit as ended:
            code = int(ended.code or 0)
    return warm.Outcome(code, told.getvalue())


def passed(*arguments: str) -> str:
    outcome = run(*arguments)
    assert outcome.code == 0, outcome.output
    return outcome.output
