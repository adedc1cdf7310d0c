import bdb
import io
import math
import pdb
import re
import sys
import time

import pytest
from rich.console import Console

from rlzoo.logs import progress
from rlzoo.logs.progress import ProgressBars, step_header, step_line

ROW = {
    "rollout_step": 12,
    "total_steps": 40,
    "seconds_left": 143.0,
    "reward": 0.2312,
    "accept_rate": 0.3125,
    "val/avg_at_4": 0.423,
    "val/pass_at_4": 0.9,
    "approx_kl": 0.00012,
    "entropy": 0.4123,
    "length/mean": 187.2,
    "time/seconds": 61.4,
}


def make_bars(terminal: bool, enabled: bool = True) -> tuple[ProgressBars, io.StringIO]:
    out = io.StringIO()
    console = Console(file=out, force_terminal=terminal, width=100, color_system=None)
    return ProgressBars(enabled=enabled, console=console), out


def run_phases(bars: ProgressBars) -> None:
    with bars.phase("sampling", 8, "responses") as sampled:
        sampled(5)
        with bars.phase("verifying", 2, "answers") as verified:
            verified(2)
        bars.print_step({"rollout_step": 0})
        sampled(3)


def test_bars_leave_the_terminal_to_a_debugger():
    bars, out = make_bars(terminal=True)
    stdout, initialize = sys.stdout, bdb.Bdb.__init__
    with bars.phase("training", 8, "microbatches"):
        assert pdb.Pdb(readrc=False).stdout is stdout
        shown = out.getvalue()
    with bars.phase("sampling", 8, "responses") as advance:
        advance(8)
    assert "training" in shown and out.getvalue() == shown
    assert bdb.Bdb.__init__ is initialize


def test_a_step_line_has_each_value_below_its_title():
    header, line = step_header(4), step_line(ROW, 4)
    assert header.split() == "step of reward correct avg@4 KL entropy length seconds left".split()
    assert line.split() == "12 40 0.231 31.2% 42.3% 0.00012 0.412 187 61 2 min".split()
    ends = [[word.end() for word in re.finditer(r"\S+( min)?", text)] for text in (header, line)]
    assert ends[0] == ends[1], "values are right-aligned"


def test_a_missing_or_nan_value_leaves_its_cell_empty():
    complete = step_line(ROW, 4)
    assert step_line({**ROW, "val/avg_at_4": math.nan}, 4) == complete.replace("42.3%", "     ")
    del (row := dict(ROW))["val/avg_at_4"]
    assert step_line(row, 4) == complete.replace("42.3%", "     ")


@pytest.mark.parametrize("k", [1, 3, 16, 1024])
def test_the_table_has_the_k_of_the_run(k: int):
    bars, out = make_bars(terminal=False)
    bars.print_step({"rollout_step": 0, f"val/avg_at_{k}": 0.423, "val/pass_at_8": 0.9})
    header, line = out.getvalue().splitlines()
    end = header.index(f"avg@{k}") + len(f"avg@{k}")
    assert line[:end].endswith("42.3%")


def test_the_header_of_a_run_without_validation_has_its_k():
    bars, out = make_bars(terminal=False)
    bars.k = 4
    bars.print_step({"rollout_step": 7})
    assert "avg@4 " in out.getvalue() and "avg@8" not in out.getvalue()


def test_without_a_terminal_only_lines_are_printed():
    bars, out = make_bars(terminal=False)
    run_phases(bars)
    assert out.getvalue() == f"{step_header(8)}\n{step_line({'rollout_step': 0}, 8)}\n"


def test_without_a_terminal_a_long_phase_prints_its_progress(monkeypatch: pytest.MonkeyPatch):
    monkeypatch.setattr(progress, "HEARTBEAT_SECONDS", 0.01)
    bars, out = make_bars(terminal=False)
    with bars.phase("sampling", 2048, "responses") as advance:
        advance(512)
        deadline = time.monotonic() + 60
        while "sampling: 512 of 2,048 responses, 0 s\n" not in out.getvalue():
            assert time.monotonic() < deadline
            time.sleep(0.01)


def test_responses_of_a_step_are_printed():
    bars, out = make_bars(terminal=False)
    columns = {
        "question": ["1 + 1?"] * 2 + ["2 + 2?"] * 2,
        "response": ["2", "3", "4", "5"],
        "verdict": ["right", "wrong"] * 2,
        "reward": [1.0, 0.0] * 2,
    }
    bars.print_responses(columns, 2)
    text = out.getvalue()
    assert "Question: 1 + 1?\n2\n(correct, reward 1)" in text
    assert "Question: 2 + 2?\n4\n(correct, reward 1)" in text and text.count("Question") == 2


def test_other_ranks_print_nothing_even_on_a_terminal():
    bars, out = make_bars(terminal=True, enabled=False)
    run_phases(bars)
    bars.print_line("done")
    assert out.getvalue() == ""


def test_nested_bars_of_a_terminal_show_count_and_rate():
    bars, out = make_bars(terminal=True)
    run_phases(bars)
    text = out.getvalue()
    assert "sampling" in text and "  verifying" in text and "responses/s" in text
    last_bar = text.rindex("8/8")
    assert "\x1b[2K" in text[last_bar:]  # its line is erased
    assert text.endswith("\x1b[2K")
    assert step_line({"rollout_step": 0}, 8) in text


def test_bars_disappear_after_an_error():
    bars, out = make_bars(terminal=True)
    run_phases(bars)
    with pytest.raises(RuntimeError), bars.phase("scoring", 4, "microbatches"):
        raise RuntimeError
    out.seek(0)
    out.truncate()
    with bars.phase("training", 4, "microbatches") as advance:
        advance(4)
    assert "training" in out.getvalue() and "4/4" in out.getvalue()
    assert "scoring" not in out.getvalue() and "sampling" not in out.getvalue()


def test_text_with_brackets_is_printed_unchanged():
    bars, out = make_bars(terminal=False)
    bars.print_line("took [bold]12[/bold] s " + "x" * 200)
    assert out.getvalue() == "took [bold]12[/bold] s " + "x" * 200 + "\n"


@pytest.mark.parametrize("width", [40, 80, 120])
@pytest.mark.parametrize("terminal", [True, False])
def test_paragraph_breaks_between_words_only_on_a_terminal(terminal, width):
    text = "Everything is in outputs/2026-01-02/03-04-05: 233,068 generated tokens. " * 3 + "End."
    out = io.StringIO()
    console = Console(file=out, force_terminal=terminal, width=width, color_system=None)
    ProgressBars(console=console).print_paragraph(text)
    lines = out.getvalue().splitlines()
    assert " ".join(lines) == text
    if terminal:
        assert max(map(len, lines)) <= width
    else:
        assert lines == [text]


def test_printed_responses_span_the_step_in_any_encoding():
    out = io.TextIOWrapper(io.BytesIO(), encoding="latin-1")
    columns = {"question": range(7), "response": "√" * 7, "verdict": [None] * 7, "reward": [0] * 7}
    ProgressBars(console=Console(file=out)).print_responses(columns, 4)
    out.seek(0)
    assert re.findall(r"Question: (\d)", out.read()) == [*"0135"]
