"""By default, a few unusable training rows are skipped, and any others stop the run."""

import json
import random
import re
from pathlib import Path

import pytest

from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.evaluation.suites import Suite


def sums(count, num_bad=0):
    return [{"question": f"{i} + 1?", "answer": "" if i < num_bad else i + 1} for i in range(count)]


def write(path, rows):
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return str(path)


def load(folder, rows, **options):
    return FilePrompts(write(folder / "rows.jsonl", rows), val_fraction=0, **options).load("train")


def test_rows_under_one_percent_are_skipped_and_named(tmp_path, caplog):
    assert len(load(tmp_path, sums(201, 2))) == 199
    assert re.search("skipped 2 of 201 rows.*line 1: .*empty.*line 2: .*empty", caplog.text)


def test_one_percent_of_bad_rows_stops(tmp_path):
    with pytest.raises(UserError, match="line 1: .*on_bad_row=skip.*2 of 200 rows.*under 1%"):
        load(tmp_path, sums(200, 2))


def test_explicit_values_ignore_the_fraction(tmp_path, caplog):
    with pytest.raises(UserError, match="line 1: "):
        load(tmp_path, sums(101, 1), on_bad_row="error")
    assert len(load(tmp_path, sums(20, 12), on_bad_row="skip")) == 8
    listed = Path(re.search(r"listed in (\S+\.txt)", caplog.text)[1]).read_text()
    assert re.findall(r"line (\d+):", listed) == [str(i + 1) for i in range(12)]


def test_rows_with_optional_answers_stay(tmp_path):
    assert len(load(tmp_path, sums(101, 1), answer_column="optional")) == 101


@pytest.mark.quick("0")
@pytest.mark.parametrize("seed", range(3))
def test_every_copy_of_a_disputed_question_is_dropped(tmp_path, seed, caplog):
    rows = [*sums(150), *sums(150), {"question": "7 + 1?", "answer": 1}]
    random.Random(seed).shuffle(rows)
    assert sorted(int(x.answer) for x in load(tmp_path, rows)) == [*range(1, 8), *range(9, 151)]
    assert "skipped 3 of 301 rows" in caplog.text


@pytest.mark.parametrize("split", ["val", "test"])
def test_evaluation_file_stops_even_if_training_read_it(tmp_path, split):
    path = write(tmp_path / "rows.jsonl", sums(101, 1))
    source = FilePrompts(path, **{f"{split}_path": path})
    source.load("train")
    with pytest.raises(UserError, match="line 1: .*on_bad_row=skip"):
        source.load(split)


def test_held_out_split_shares_the_rule_of_training(tmp_path):
    source = FilePrompts(write(tmp_path / "rows.jsonl", sums(101, 1)))
    assert len(source.load("val")) + len(source.load("train")) == 100


def test_benchmark_on_a_training_split_stops(tmp_path):
    source = FilePrompts(write(tmp_path / "rows.jsonl", sums(101, 1)))
    with pytest.raises(UserError, match="line 1: .*eval.mine.data.on_bad_row=skip"):
        Suite(source, split="train").questions("mine")
