"""The study that replays samplers on recorded pass rates, with small made-up tables."""

import json
from pathlib import Path

import numpy as np
import pandas as pd
import pytest

from experiments.pass_rates import replay
from experiments.pass_rates.records import Record, read_records
from rlzoo.data.lazy import as_lazy
from rlzoo.errors import UserError
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt

COUNTS = {"question": "a", "correct": 3, "responses": 8}
VERDICTS = {"question": "a", "correct": [True, False], "lengths": [5, 7], "task": "sums"}
RUN = {"question": "a", "correct": [1, 8, 4], "responses": 8}


def write(file, rows):
    if file.suffix == ".csv":
        pd.DataFrame(rows).to_csv(file, index=False)
    else:
        file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def questions(num_questions, prompts_per_step):
    """The policy never solves three of four questions, and the others half of the time."""
    records = [Record(str(i), (500 * (i % 4 == 0),), 1000) for i in range(num_questions)]
    prompts = [Prompt(x.question, x.question, "", token_ids=(1,)) for x in records]
    return replay.Questions(
        records, as_lazy(prompts), load_tokenizer("tiny"), prompts_per_step, group_size=8
    )


@pytest.mark.slow
@pytest.mark.parametrize("suffix", ["csv", "jsonl"])
@pytest.mark.parametrize(
    ("row", "record"),
    [
        (COUNTS, Record("a", (3,), 8)),
        (VERDICTS, Record("a", (1,), 2, (5, 7), "sums")),
        (RUN, Record("a", (1, 8, 4), 8)),
        (RUN | {"responses": "8"}, Record("a", (1, 8, 4), 8)),
    ],
)
def test_each_layout_is_read(row, record, suffix, tmp_path):
    assert read_records(write(tmp_path / f"table.{suffix}", [row])) == [record]


@pytest.mark.slow
@pytest.mark.parametrize(
    ("row", "message"),
    [
        ({"prompt": "a", "correct": 3}, "`question` is missing"),
        ({"question": "a", "correct": 3}, "Add the column `responses`"),
        (COUNTS | {"correct": 0.5}, "`correct` is 0.5. It needs whole numbers"),
        (COUNTS | {"correct": 50}, "`correct` is 50, but `responses` only 8"),
        (COUNTS | {"correct": [True, False]}, "remove the column `responses`"),
        (COUNTS | {"responses": 1}, "`responses` is 1"),
        (COUNTS | {"lengths": [4]}, "some rows have `lengths`"),
        (RUN, "some rows have counts of several passes"),
    ],
)
def test_error_names_line_and_cell(row, message, tmp_path):
    with pytest.raises(UserError, match=f"table.jsonl, line 2: .*{message}"):
        read_records(write(tmp_path / "table.jsonl", [COUNTS, row]))


def test_signal_is_that_of_the_formula():
    table = questions(256, prompts_per_step=32)
    uniform = replay.measure(table, "uniform", seed=0)
    oracle = replay.measure(table, "oracle", seed=0)
    per_response = (8 - 1) * 0.5 * (1 - 0.5) / 8
    assert uniform["signal_later"] == pytest.approx(per_response / 4, rel=0.05)
    assert oracle["signal_later"] == pytest.approx(per_response, rel=0.05)
    assert uniform["trained_first"] == 1
    assert oracle["trained_first"] <= 0.25


@pytest.mark.slow
def test_only_pilots_that_train_bring_signal():
    table = questions(256, prompts_per_step=32)
    equal_budgets = "neyman n_min=8 n_max=8"
    unused = replay.measure(table, equal_budgets, seed=0)["signal_first"]
    reused = replay.measure(table, f"{equal_budgets} reuse=true", seed=0)["signal_first"]
    assert unused / reused == pytest.approx(8 / (8 + 4), rel=0.15)


@pytest.mark.slow
def test_own_sampler_is_replayed_with_varying_steps():
    table = questions(64, prompts_per_step=16)
    own = replay.measure(table, "tests.samplers.from_papers.CERO", seed=0)
    assert own["signal_later"] > 1.5 * replay.measure(table, "uniform", seed=0)["signal_later"]


def test_results_have_every_shipped_sampler():
    results = pd.read_csv(Path(replay.__file__).with_name("results.csv"))
    for _, rows in results.groupby("table"):
        assert {*replay.SHIPPED} - {*rows.sampler} == {*replay.LEFT_OUT}


@pytest.mark.slow
@pytest.mark.sweep("counts")
@pytest.mark.parametrize("layout", ["counts", "verdicts", "run"])
def test_command_replays_every_sampler(layout, tmp_path):
    correct = np.random.default_rng(0).random((12, 3, 8)) < np.tile([0, 0.5], 6)[:, None, None]
    cells = {
        "counts": [{"correct": int(x.sum()), "responses": 24} for x in correct],
        "verdicts": [{"correct": x[0].tolist(), "lengths": [3, 5]} for x in correct],
        "run": [{"correct": x.sum(1).tolist(), "responses": 8} for x in correct],
    }
    rows = [{"question": f"{i} + 1?", **row} for i, row in enumerate(cells[layout])]
    samplers = [*replay.SAMPLERS, *replay.LEFT_OUT, "dynamic oversample=true"]
    options = ["--tokenizer", "tiny", "--prompts-per-step", "4", "--seeds", "3"]
    options += ["--output", str(tmp_path / "results.csv"), "--samplers", *samplers]
    replay.main([write(tmp_path / "table.jsonl", rows), *options])
    signal = pd.read_csv(tmp_path / "results.csv").groupby("sampler").signal_later.mean()
    assert {*signal.index} == {*samplers}
    assert (signal > 0).all()
    assert signal["pods"] < signal["uniform"] == 1 < signal["oracle"]
