"""`read_rollouts` returns a part of what pandas reads, and says when that can't fit in memory."""

import random
import shutil
import subprocess
import sys
from pathlib import Path

import numpy as np
import pandas as pd
import pyarrow as pa
import pyarrow.parquet as pq
import pytest

import rlzoo
from rlzoo.api import saved_rollouts
from rlzoo.errors import UserError
from tests.evaluation.report.generated import damage_column

STEPS = (0, 10, 20, 30)
PER_TOKEN = ["response_ids", "scores/mine", "generated"]
FIXTURES = Path(__file__).parents[1] / "fixtures"


@pytest.fixture(scope="module")
def run_dir(tmp_path_factory):
    """A run whose step 10 has more columns than the others, and whose step 20 has no rows."""
    folder = tmp_path_factory.mktemp("run")
    (folder / "config.yaml").write_text("seed: 0\n")
    (folder / "rollouts").mkdir()
    for step in STEPS:
        columns = {
            "rollout_step": [step] * 3,
            "response": ["a", "b", f"{step}"],
            "reward": [0.0, 0.5, step],
            "reward/a": [1.0] * 3,
            "reward/a.b": [2.0] * 3,
            "response_ids": [[step] * 50_000] * 3,
        }
        if step == 10:
            columns |= {"extra/note": ["x", None, "y"], "scores/mine": [[0.5]] * 3}
            columns |= {"generated": [[True]] * 3}
        table = pa.table(columns).slice(0, 0 if step == 20 else 3)
        pq.write_table(table, folder / f"rollouts/step_{step:06d}.parquet", row_group_size=2)
    return folder


@pytest.fixture
def run(run_dir, tmp_path):
    """A copy of that run, which a test may damage."""
    return rlzoo.load(shutil.copytree(run_dir, tmp_path / "run"))


def read_with_pandas(run_dir, steps=None):
    files = sorted(run_dir.glob("rollouts/step_*.parquet"))
    files = [file for file in files if steps is None or int(file.stem[5:]) in steps]
    return pd.concat(map(pd.read_parquet, files), ignore_index=True)


def test_only_per_token_columns_are_left_out_by_default(run):
    everything = read_with_pandas(run.path)
    pd.testing.assert_frame_equal(run.rollouts, everything)
    pd.testing.assert_frame_equal(run.read_rollouts(), everything.drop(columns=PER_TOKEN))


@pytest.mark.slow
def test_selection_equals_that_of_pandas(run):
    rng = random.Random(0)
    for _ in range(20):
        steps = rng.sample(STEPS, rng.randint(1, 4))
        everything = read_with_pandas(run.path, steps)
        columns = rng.sample([*everything], rng.randint(1, 3))
        pd.testing.assert_frame_equal(run.read_rollouts(steps, columns), everything[columns])


def test_steps_that_lack_a_column_keep_their_rows(run):
    notes = run.read_rollouts(columns="extra/note")["extra/note"]
    assert notes.fillna("-").tolist() == [*"---x-y---"]


@pytest.mark.parametrize(
    ("steps", "expected"),
    [
        (0, [0]),
        (-1, [30]),
        (np.array([30, -1, 10]), [10, 30]),
        (range(5, 10**12), [10, 30]),
        (range(-3, 0), [10, 30]),
    ],
)
def test_steps_are_numbered_as_in_the_files(run, steps, expected):
    selected = run.read_rollouts(steps, ["rollout_step"])["rollout_step"]
    assert selected.tolist() == [step for step in expected for _ in range(3)]


@pytest.mark.parametrize(
    ("selection", "message"),
    [
        ({"steps": [0, 5]}, "step 5 was not saved. Choose from the 4 steps .* from 0 to 30"),
        ({"steps": -5}, "step -5 was not saved"),
        ({"steps": range(1, 10)}, "no saved step is selected"),
        ({"steps": slice(0, 10)}, "must be an integer, a list of integers or a range"),
        ({"steps": ["reward"]}, "must be an integer"),
        ({"columns": ["rewards"]}, "the column 'rewards'. Choose from: rollout_step, response,"),
        ({"steps": 0, "columns": "extra/note"}, "no selected step has the column 'extra/note'"),
        ({"columns": []}, "it is empty"),
    ],
)
def test_bad_selection_is_explained(run, selection, message):
    with pytest.raises(UserError, match=message):
        run.read_rollouts(**selection)


def test_damaged_file_is_named_if_it_is_read(run):
    damage_column(run.path / "rollouts/step_000010.parquet", "response_ids")
    assert len(run.read_rollouts()) == 9
    with pytest.raises(UserError, match=r"step_000010\.parquet cannot be read"):
        run.read_rollouts(columns="response_ids")


def test_result_that_cannot_fit_is_rejected_before_it_is_read(run, monkeypatch):
    # The tokens compress to almost nothing, but take 3.6 MB of memory.
    monkeypatch.setattr(saved_rollouts, "free_bytes", lambda limit: 3_000_000)
    damage_column(run.path / "rollouts/step_000000.parquet", "response_ids")
    with pytest.raises(UserError, match=r"4 steps need at least .* run\.read_rollouts\("):
        _ = run.rollouts
    assert len(run.read_rollouts()) == 9


def test_memory_limit_of_a_job_counts(run, monkeypatch):
    monkeypatch.setattr(saved_rollouts, "machine_bytes", lambda: 1_000_000)
    with pytest.raises(UserError, match=r"only 0\.0 GB is free"):
        run.read_rollouts()


@pytest.mark.slow
def test_runs_of_earlier_versions_open():
    runs = [folder.parent for folder in FIXTURES.glob("**/rollouts")]
    assert len(runs) > 10
    for run in map(rlzoo.load, runs):
        everything = read_with_pandas(run.path)
        pd.testing.assert_frame_equal(run.rollouts, everything)
        selected = run.read_rollouts()
        assert "response" in selected and "response_ids" not in selected
        pd.testing.assert_frame_equal(selected, everything[selected.columns])


@pytest.mark.slow
def test_reading_rollouts_does_not_import_torch(run):
    program = "import rlzoo, sys; rlzoo.load('.').read_rollouts(); print('torch' in sys.modules)"
    output = subprocess.check_output([sys.executable, "-c", program], cwd=run.path, text=True)
    assert output.strip() == "False"
