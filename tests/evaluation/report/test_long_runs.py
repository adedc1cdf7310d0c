"""A report reads only what it shows, and names a file if that part of it is damaged."""

import math
import shutil
import weakref
from argparse import Namespace
from pathlib import Path

import pyarrow.parquet as pq
import pytest

from rlzoo.data.rollout_files import write_rollouts
from rlzoo.evaluation.report import html, responses, stored_files
from rlzoo.evaluation.report.comparison.plotted_metric import sampled_entropy
from rlzoo.evaluation.report.incentives import explain
from rlzoo.evaluation.report.runs import read_run
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.incentives.runs import why
from rlzoo_bench.runs.long_runs import random_step, write_run
from tests.evaluation.report.generated import damage_column

pytestmark = pytest.mark.slow

NUM_STEPS = 24
# A step has more rows than one batch of the reader.
SHAPE = Namespace(seed=0, prompts=24, responses=4, tokens=5, shaped=True)


@pytest.fixture(scope="module")
def steps(tmp_path_factory):
    folder = tmp_path_factory.mktemp("steps")
    tokenizer = load_tokenizer("tiny")
    for step in range(NUM_STEPS + 3):
        write_rollouts(folder / f"{step:02d}", random_step(step, SHAPE, len(tokenizer)), tokenizer)
    return sorted(folder.iterdir())


@pytest.fixture
def run_dir(steps, tmp_path, monkeypatch):
    """A run of which a page shows about 12 groups."""
    monkeypatch.setattr(responses, "MAX_RESPONSES", 48)
    write_run(tmp_path / "linked", steps, NUM_STEPS, SHAPE)
    return shutil.copytree(tmp_path / "linked", tmp_path / "run")


def step_file(run_dir: Path, step: int) -> Path:
    """The file of a step that is numbered from 1, as on the page."""
    return run_dir / "rollouts" / f"step_{step - 1:06d}.parquet"


def page(run_dir: Path) -> dict:
    return html.run_data(read_run(run_dir), 1.0) | {"name": "", "status": ""}


def damage_evidence(data: dict) -> str:
    return "".join(x["evidence"] for x in data["findings"] if "corrupted" in x["title"])


def test_data_that_is_not_shown_is_not_read(run_dir):
    before = page(run_dir)
    shown = {row["step"] for row in before["rollouts"]["rows"]}
    assert 3 < len(shown) < NUM_STEPS - 3
    for step in range(1, NUM_STEPS + 1):
        per_token = ["response_ids", "sampler_logprobs", "logprob_gap"]
        for column in ["row", "prompt_ids", *([] if step in shown else per_token)]:
            damage_column(step_file(run_dir, step), column)
    assert page(run_dir) == before


def test_shown_rows_are_those_of_the_file(run_dir):
    rows = page(run_dir)["rollouts"]["rows"]
    assert len(rows) > 20
    for step, prompt_id in {(row["step"], row["prompt_id"]) for row in rows}:
        stored = pq.read_table(step_file(run_dir, step), filters=[("prompt_id", "=", prompt_id)])
        tokens = [row["response_ids"] for row in rows if row["prompt_id"] == prompt_id]
        assert tokens == stored["response_ids"].to_pylist()


@pytest.mark.parametrize(
    ("column", "is_shown", "is_charted"),
    [("response_ids", True, True), ("response", False, True), ("verdict", False, False)],
)
def test_damage_in_a_column_that_is_read_is_named(run_dir, column, is_shown, is_charted):
    shown = {row["step"] for row in page(run_dir)["rollouts"]["rows"]}
    step = min(shown if is_shown else {*range(1, NUM_STEPS)} - shown)
    damage_column(step_file(run_dir, step), column)
    data = page(run_dir)
    assert f"of rollouts/{step_file(run_dir, step).name}. First" in damage_evidence(data)
    assert (step in data["budgets"]["steps"]) == is_charted
    assert step not in {row["step"] for row in data["rollouts"]["rows"]}
    assert page(run_dir) == data


def test_entropy_skips_and_names_damaged_logprobs(run_dir, caplog):
    damage_column(step_file(run_dir, 1), "sampler_logprobs")
    files = stored_files.numbered_files(run_dir / "rollouts")
    first, second = (sampled_entropy(file) for _, file in files[:2])
    assert math.isnan(first) and second == pytest.approx(0.5, abs=0.05)
    assert "step_000000.parquet, which is corrupted" in caplog.text


def test_refresh_opens_only_the_new_step(run_dir, steps, tmp_path, monkeypatch):
    page(run_dir)
    opened = set()
    open_file = pq.ParquetFile

    def record(path, **options):
        opened.add(path)
        return open_file(path, **options)

    monkeypatch.setattr(pq, "ParquetFile", record)
    for step in (NUM_STEPS + 1, NUM_STEPS + 2):
        opened.clear()
        shutil.copy(steps[step - 1], step_file(run_dir, step))
        refreshed = page(run_dir)
        assert opened == {step_file(run_dir, step)}
    fresh = page(shutil.copytree(run_dir, tmp_path / "copy"))
    for name in ("rollouts", "budgets", "objective"):
        assert refreshed[name] == fresh[name]


@pytest.mark.parametrize("change", ["grown", "ended", "resumed"])
def test_analysis_of_the_reward_follows_the_run(run_dir, steps, change):
    before = explain(read_run(run_dir))
    numbers = {"grown": range(NUM_STEPS + 1, NUM_STEPS + 4), "ended": [NUM_STEPS + 1]}
    for step in numbers.get(change, []):
        shutil.copy(steps[step - 1], step_file(run_dir, step))
    if change == "ended":
        (run_dir / "summary.json").write_text('{"updates": 1}')
    if change == "resumed":
        step_file(run_dir, NUM_STEPS).unlink()
    assert str(explain(read_run(run_dir))) == str(why(run_dir)) != str(before)


def test_step_that_a_resume_rewrites_is_read_again(run_dir, steps, tmp_path):
    before = page(run_dir)
    shutil.copy(steps[-1], step_file(run_dir, before["rollouts"]["rows"][0]["step"]))
    assert before != page(run_dir) == page(shutil.copytree(run_dir, tmp_path / "copy"))


def test_step_that_a_resume_removes_during_a_refresh_is_left_out(run_dir, monkeypatch):
    read_summary = stored_files.read_summary

    def read_during_resume(file):
        step_file(run_dir, NUM_STEPS).unlink(missing_ok=True)
        return read_summary(file)

    monkeypatch.setattr(stored_files, "read_summary", read_during_resume)
    data = page(run_dir)
    assert data["budgets"]["steps"] == [*range(1, NUM_STEPS)]
    assert not damage_evidence(data)


@pytest.mark.parametrize("is_watched", [False, True])
def test_only_a_watched_page_keeps_several_runs_in_memory(steps, tmp_path, is_watched):
    folders = [tmp_path / name for name in ("first", "second")]
    for folder in folders:
        write_run(folder, steps, 2, SHAPE)
    file = weakref.ref(stored_files.stored_file(step_file(folders[0], 1)))
    html.write(folders, tmp_path / "report.html", version="1" if is_watched else None)
    assert (file() is not None) == is_watched
