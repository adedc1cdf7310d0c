"""What a run prints until its last step, and what only `log.txt` has."""

import logging
import re

import pytest
from matplotlib import font_manager

from rlzoo.logs.loggers import read_rows
from tests.helpers import warm

pytestmark = pytest.mark.slow
MEMORY_LINES = ("Estimated memory use per process", "Measured memory use")
TABLE = """
algorithm   GRPO, learning rate 0.0001
sampler     GVM
model       tiny
data        Arithmetic
device      CPU, precision 32-true
engine      transformers
strategy    single process
each step   16 responses of up to 32 tokens
pilots      16 responses every 2 steps; they set the budgets, and also train
validation  8 responses at the start and at the end
run         about 2 steps (limits.max_responses=32)
"""


def test_first_screen_has_two_tables_and_a_line_of_checks(tmp_path):
    output = warm.passed(tmp_path, "sampler=gvm", "sampler.pilots=2")
    assert TABLE in output
    lines = output.partition(TABLE)[2].strip("\n").partition("\n\n")[0].splitlines()
    assert max(map(len, lines)) < 80
    header, _, checks, *steps = lines
    assert re.fullmatch(r"Engine and trainer agree .* sampled tokens show no bias\.", checks)
    end = header.index("budgets") + len("budgets")
    for line, row in zip(steps, read_rows(tmp_path / "metrics.csv")[1:], strict=True):
        budgets = line[:end].split()[-1].split("-")
        assert [*map(float, budgets)] == sorted(
            {float(row["budget/min"]), float(row["budget/max"])}
        )
    log = (tmp_path / "log.txt").read_text()
    for detail in (
        *MEMORY_LINES,
        "mean difference",
        "log-prob plus entropy",
        "pilots were correct",
    ):
        assert detail in log and detail not in output


def log_from_everywhere(completions, **_):
    """A reward that logs as matplotlib does when it first lists the fonts, and as a user does."""
    library = logging.getLogger("matplotlib.font_manager")
    file = font_manager.__file__
    for level, text in {logging.INFO: "library's note", logging.WARNING: "library's alarm"}.items():
        library.handle(library.makeRecord(library.name, level, file, 1, text, (), None))
    logging.getLogger("mine").info("user's note")
    return [float(len(text) % 2) for text in completions]


@pytest.fixture(scope="module")
def noisy_run(tmp_path_factory):
    """The output and the log of a run whose memory is tight, and whose reward logs."""
    run_dir = tmp_path_factory.mktemp("noisy")
    options = (f"reward={__name__}.log_from_everywhere", "limits.max_responses=16")
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("rlzoo.launch.overview.TIGHT_SHARE", 1e-6)
        output = warm.passed(run_dir, *warm.TOY, *options, small=False)
    return output, (run_dir / "log.txt").read_text()


def test_tight_memory_is_on_the_terminal_too(noisy_run):
    output, log = noisy_run
    for line in MEMORY_LINES:
        assert output.count(line) == log.count(line) == 1


def test_uniform_budgets_are_not_printed(noisy_run):
    output, log = noisy_run
    assert ": budgets " not in log
    assert "length budgets" not in output


def test_notes_of_libraries_are_only_in_the_log(noisy_run):
    output, log = noisy_run
    assert "library's alarm" in output and "user's note" in output
    assert "library's note" not in output
    assert "library's note" in log
