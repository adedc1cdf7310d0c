"""Stages in order: remaining rows, continuing after a kill, and errors."""

import numpy as np
import pandas as pd
import pytest
from datasets import Dataset

from rlzoo.cli.curate.pipeline import report, run_stages
from rlzoo.cli.curate.stage import Sifted
from rlzoo.errors import UserError
from rlzoo.records.record import Record

ROWS = Dataset.from_dict(
    {
        "prompt_id": [f"q{i}" for i in range(40)],
        "question": [f"What is {i} + 1?" for i in range(40)],
    }
)


def even(rows):
    return [None if int(i[1:]) % 2 == 0 else f"odd: {i}" for i in rows["prompt_id"]]


def measured(rows):
    return Sifted([None] * len(rows), {"size": [int(i[1:]) for i in rows["prompt_id"]]})


def small(rows):
    return [None if size < 20 else "large" for size in rows["size"]]


STAGES = {"even": even, "measured": measured, "small": small}


def measured_in(unit):
    return {"measured": Record({"curate": {"measured": {"unit": unit}}})}


def test_each_stage_gets_the_rows_and_columns_of_earlier_ones(tmp_path):
    rows, results = run_stages(ROWS, STAGES, tmp_path)
    assert rows["prompt_id"][:] == [f"q{i}" for i in range(0, 20, 2)]
    assert rows["size"][:] == list(range(0, 20, 2))
    assert [(len(result.table), dict(result.reasons)) for result in results] == [
        *((40, {"odd": 20}), (20, {}), (20, {"large": 10})),
    ]


def test_a_killed_pipeline_continues_and_returns_the_same_rows(tmp_path):
    expected, _ = run_stages(ROWS, STAGES, tmp_path / "full")

    def killed(rows):
        raise KeyboardInterrupt

    def never(rows):
        raise AssertionError("the stage ran twice")

    with pytest.raises(KeyboardInterrupt):
        run_stages(ROWS, STAGES | {"small": killed}, tmp_path / "killed")
    resumed, _ = run_stages(ROWS, STAGES | {"even": never, "measured": never}, tmp_path / "killed")
    assert resumed.to_dict() == expected.to_dict()


@pytest.mark.parametrize(
    "stages, settings, message",
    [
        ({"even": even, "small": small}, {}, "stage 'measured' at position 2"),
        (STAGES, measured_in("cm"), "curate.measured.unit: m -> cm"),
    ],
)
def test_results_of_another_pipeline_are_an_error(tmp_path, stages, settings, message):
    run_stages(ROWS, STAGES, tmp_path, measured_in("m"))
    with pytest.raises(UserError, match=message):
        run_stages(ROWS, stages, tmp_path, settings)


def test_stage_that_removes_all_rows_is_an_error(tmp_path):
    with pytest.raises(UserError, match="The stage 'small' removed all 20 rows: 20 'no'"):
        run_stages(ROWS, STAGES | {"small": lambda rows: ["no: never"] * len(rows)}, tmp_path)
    assert len(run_stages(ROWS, STAGES, tmp_path)[0]) == 10


def test_stage_that_adds_an_existing_column_is_an_error(tmp_path):
    with pytest.raises(UserError, match="The stage 'again' adds the column 'size'"):
        run_stages(ROWS, {"measured": measured, "again": measured}, tmp_path)
    assert len(run_stages(ROWS, {"measured": measured}, tmp_path)[0]) == 40
    with pytest.raises(UserError, match="The stage 'measured' adds the column 'size'"):  # saved
        run_stages(ROWS, {"measured": measured}, tmp_path, reserved=["size"])


@pytest.mark.parametrize(
    "returned",
    [[None], Sifted([None] * 40, {"size": [1]}), Sifted([None] * 40, {"prompt_id": [1] * 40})],
)
def test_an_invalid_result_of_a_stage_is_an_error(tmp_path, returned):
    with pytest.raises(ValueError):
        run_stages(ROWS, {"custom": lambda rows: returned}, tmp_path)


def test_the_report_counts_reasons_and_gives_examples(tmp_path):
    _, results = run_stages(ROWS, STAGES, tmp_path)
    page = report(ROWS, results, {"data": "mine.jsonl"})
    assert "| even | 40 | 20 | 20 |" in " ".join(page.split())
    assert "- 20 odd\n" in page and "| odd: q" in page
    assert "## measured\n\nRemoved nothing." in page


@pytest.mark.slow
@pytest.mark.parametrize("changed", ["source", "even", "measured"])
def test_later_stages_run_again_on_other_input(changed, tmp_path):
    """The number of rows stays the same in each case."""
    run_stages(ROWS, STAGES, tmp_path / "used")
    others = {
        "even": lambda rows: [None] * 20 + ["late"] * 20,
        "measured": lambda rows: Sifted([None] * 20, {"size": [*range(5, 25)]}),
    }
    stages = {name: others[name] if name == changed else x for name, x in STAGES.items()}
    rows, source = (ROWS.shuffle(seed=0), "other") if changed == "source" else (ROWS, "")
    for file in (tmp_path / "used").glob(f"*_{changed}.parquet"):
        file.unlink()
    used, fresh = (
        run_stages(rows, stages, tmp_path / x, source=source)[0] for x in ("used", "new")
    )
    assert used.to_dict() == fresh.to_dict()


@pytest.mark.parametrize("container", [pd.Series, np.array, iter])
def test_reasons_may_come_in_any_container(container, tmp_path):
    rows, _ = run_stages(ROWS, {"even": lambda rows: container(even(rows))}, tmp_path)
    assert rows["prompt_id"][:] == ROWS["prompt_id"][::2]


@pytest.mark.parametrize("returned", [None, [None], [True] * len(ROWS), ROWS])
def test_stage_must_return_a_reason_or_none_for_each_row(returned, tmp_path):
    with pytest.raises(UserError, match="'mine' must return"):
        run_stages(ROWS, {"mine": lambda _: returned}, tmp_path)
