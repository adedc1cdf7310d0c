"""The record of the warnings of a run, and which warnings are the same."""

import itertools
import logging

import pytest

from rlzoo.logs.run_folder import set_run_aside
from rlzoo.logs.warning_files import (
    MAX_PER_LINE,
    WARNINGS,
    LoggedWarning,
    read_warnings,
    recording_warnings,
    save_warnings,
    to_lines,
    write_warnings,
)
from rlzoo.utils.own_files import reserve
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger("rlzoo.example")
# The messages of each list are one warning.
SAME = [
    ["1 row dropped.", "1,024 rows dropped.", "12 rows dropped."],
    ["Set lr=1e-05: the KL is 3.5% too high.", "Set lr=0.002: the KL is -12% too high."],
    ["Some fail (such as 'f(1)').", "Some fail (such as 'g')."],
    ["No answer in prompt-00ab00ab00ab00ab.", "No answer in prompt-9f9f9f9f9f9f9f9f."],
    *([f"{name} has 2 long rows."] for name in ("aime24", "aime25", "test-1.csv", "test-2.csv")),
    *([f"The part {name!r} failed."] for name in "ab"),
]


def messages(folder):
    return [warning.message for warning in read_warnings(folder)]


def test_only_numbers_and_examples_are_ignored():
    keys = [(i, LoggedWarning(text).key) for i, texts in enumerate(SAME) for text in texts]
    for (i, first), (j, second) in itertools.combinations(keys, 2):
        assert (first == second) == (i == j), (first, second)


def test_warnings_before_and_after_the_start_are_saved_once(tmp_path):
    with recording_warnings():
        log.warning("Early.")
        with recording_warnings():
            save_warnings(tmp_path, [LoggedWarning("Earlier start.")])
            for reply in ("yes", "no"):
                WarnOnce(log)(f"Unclear: {reply}", kind="unclear")
                log.warning("%d rows\ndropped.", len(reply))
            log.info("No warning.")
            library = {"name": "other", "levelno": 30, "pathname": "site-packages/other.py"}
            logging.getLogger().handle(logging.makeLogRecord(library | {"msg": "Not ours."}))
        log.warning("After the run.")
    with (tmp_path / WARNINGS).open("a") as file:
        file.write('[1]\n{"message": 1}\n{"message": "Cut')
    assert messages(tmp_path) == ["Earlier start.", "Early.", "Unclear: yes", "3 rows dropped."]


def test_one_line_of_code_cannot_fill_the_file(tmp_path):
    with recording_warnings():
        save_warnings(tmp_path)
        for length in range(3 * MAX_PER_LINE):
            log.warning(f"Bad response: {'x' * length}")
    assert len(messages(tmp_path)) == MAX_PER_LINE


def test_warnings_of_all_ranks_are_read(tmp_path, monkeypatch):
    for rank, own in (("1", "Mine."), ("0", "All.")):
        monkeypatch.setenv("RANK", rank)
        with recording_warnings():
            log.warning("All.")
            save_warnings(tmp_path)
            log.warning(own)
    assert messages(tmp_path) == ["All.", "Mine."]


@pytest.mark.parametrize("has_record", [False, True])
def test_log_is_read_only_without_a_record(has_record, tmp_path):
    entries = ("WARNING rlzoo.data: Two\nlines.", "INFO rlzoo.run: No.", "WARNING py.warnings: No.")
    (tmp_path / "log.txt").write_text("".join(f"2026-01-02 10:00:00,123 {x}\n" for x in entries))
    if has_record:
        (tmp_path / WARNINGS).touch()
    assert messages(tmp_path) == ([] if has_record else ["Two lines."])


def test_warnings_of_all_ranks_move_aside_with_their_run(tmp_path):
    reserve(tmp_path, "metrics.csv").touch()
    write_warnings(tmp_path, [])
    (tmp_path / "warnings.rank1.jsonl").write_text(to_lines([LoggedWarning("Old.")]))
    set_run_aside(tmp_path)
    write_warnings(tmp_path, [])
    assert messages(tmp_path) == []
    assert messages(tmp_path / "earlier_1") == ["Old."]
