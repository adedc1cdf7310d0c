"""A project of the last release goes on: its runs, its evaluation, its study and its curation."""

import csv
import importlib
import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo.__main__ import main
from rlzoo.cli.study import command as study
from rlzoo.cli.study.changes import read_fingerprint, variant_record
from rlzoo.cli.study.variants import read_study
from rlzoo.errors import UserError
from rlzoo.export import export
from rlzoo.logs.run_settings import latest_settings
from rlzoo.loop.supervised import SFT
from rlzoo.migration.checkpoints import SCHEMA, SCHEMA_KEY
from rlzoo.migration.defaults import is_changed_default
from rlzoo.records.comparison import compare
from rlzoo.records.record import Record
from tests.evaluation import evaluations
from tests.helpers import warm
from tests.helpers.released import FIXTURES

pytestmark = pytest.mark.slow

PROJECT = FIXTURES / "project_0_11_0"
# The last metrics of each program after the release itself had resumed it to three steps.
RESUMED = json.loads((PROJECT / "resumed.json").read_text())
RUNS = [
    *("file", "objects", "overlong", "replay", "sft", "fsdp"),
    pytest.param("deepspeed", marks=pytest.mark.deepspeed),
]


@pytest.fixture(autouse=True)
def mine(tmp_path, monkeypatch):
    """Makes a copy of the project the working directory, and yields its module."""
    folder = shutil.copytree(PROJECT, tmp_path / "project", symlinks=True)
    monkeypatch.chdir(folder)
    monkeypatch.syspath_prepend(folder)
    with warm.process_kept():
        yield importlib.import_module("mine")
    del sys.modules["mine"]


def command(*arguments):
    with mock.patch.object(sys, "argv", ["rlzoo", *arguments]):
        main()


def contents(folder, pattern="*.parquet"):
    files = {file: file.read_bytes() for file in Path(folder).rglob(pattern) if file.is_file()}
    assert files
    return files


def filled_rows(file):
    with file.open(newline="") as stream:
        return [{name: x for name, x in row.items() if x} for row in csv.DictReader(stream)]


@pytest.mark.parametrize("name", RUNS)
def test_run_opens_and_resumes_twice_as_under_the_release(name, mine):
    stored, run_dir = PROJECT / "runs" / name, Path("runs", name)
    last = run_dir / "checkpoints/last.ckpt"
    assert rlzoo.load(run_dir).report().path.exists()
    export(last, Path("exported"))
    exported = AutoModelForCausalLM.from_pretrained("exported")
    kind = SFT if name == "sft" else rlzoo.GRPO
    loaded = kind.load_from_checkpoint(last, policy="model", optimizer=None, scheduler=None)
    torch.testing.assert_close(loaded.policy.state_dict(), exported.state_dict())

    for num_steps in (2, 3):
        metrics = mine.train(name, num_steps, ckpt_path="last").metrics
    assert metrics.iloc[-1][[*RESUMED[name]]].to_dict() == pytest.approx(RESUMED[name], rel=1e-3)
    assert latest_settings(run_dir)["sampler"] == latest_settings(stored)["sampler"]
    before = filled_rows(stored / "metrics.csv")
    assert filled_rows(run_dir / "metrics.csv")[: len(before)] == before
    for file in (stored / "config.yaml", *stored.rglob("*.parquet")):
        assert (run_dir / file.relative_to(stored)).read_bytes() == file.read_bytes()
    warnings = (run_dir / "warnings.jsonl").read_text()
    assert "has changed" not in warnings and " -> " not in warnings


def test_trainer_resumes_twice_as_under_the_release(mine, caplog):
    for num_steps in (2, 3):
        trainer = mine.fit(num_steps, "trainer.ckpt")
        assert trainer.datamodule.end_of_turn == "eos_token"
    metrics = trainer.callback_metrics
    expected = RESUMED["trainer"]
    assert {name: float(metrics[name]) for name in expected} == pytest.approx(expected, rel=1e-3)
    assert "has changed" not in caplog.text and "_target_" not in caplog.text


def test_trainer_resumes_with_the_end_of_turn_that_the_program_gives(mine, monkeypatch):
    monkeypatch.setitem(mine.SIZES, "end_of_turn", "template")
    assert mine.fit(2, "trainer.ckpt").datamodule.end_of_turn == "template"


def test_own_loop_resumes_twice_as_under_the_release(mine):
    assert [mine.own_step(resume=True) for _ in range(2)] == RESUMED["own_loop"]


@pytest.mark.parametrize("file", ["trainer.ckpt", "data.pt"])
def test_state_of_a_later_version_is_refused(file, mine):
    torch.save(torch.load(file, weights_only=False) | {SCHEMA_KEY: SCHEMA + 1}, file)
    with pytest.raises(UserError, match="Upgrade rlzoo"):
        mine.own_step(resume=True) if file == "data.pt" else mine.fit(2, file)


def test_evaluation_is_continued(mine):
    before = contents("evaluation")
    evaluations.passed("model=model", *mine.EVALUATION, "k=3", "run_dir=evaluation")
    after = contents("evaluation")
    assert after.items() > before.items()
    assert sum(pq.read_metadata(file).num_rows for file in after) == 2 * 3


def test_evaluation_with_an_incomparable_record_is_reported_and_kept(mine):
    (about,) = Path("evaluation").rglob("_about.json")
    about.write_text(json.dumps({"weights": "da117b5eeecb3a90", "truncated": "score"}))
    before = contents("evaluation", "*.json") | contents("evaluation")
    assert rlzoo.compare("evaluation") is not None
    outcome = evaluations.run("model=model", *mine.EVALUATION, "k=3", "run_dir=evaluation")
    assert outcome.code == 2 and "different run_dir" in outcome.output
    assert {file: file.read_bytes() for file in before} == before
    assert contents("evaluation").keys() <= before.keys()


@pytest.fixture
def rerun_study(monkeypatch):
    """Repeats the study's command, which may neither start a job nor change a stored file."""

    def rerun(*options):
        before = contents("study/grpo_0", "*") | contents("study", "*.fingerprint.json")
        try:
            command("study", ".", "--seeds", "1", "--runs", "study", *options)
        finally:
            assert {file: file.read_bytes() for file in before} == before

    monkeypatch.setattr(study, "run_module", mock.Mock(side_effect=AssertionError("A job ran.")))
    return rerun


def test_study_keeps_its_runs_and_evaluations(rerun_study):
    stored = Record.from_dict(read_fingerprint(Path("study/grpo_0")))
    assert {"mine.py", "questions.jsonl", "model/model.safetensors"} <= stored.digests.keys()
    differences = compare(stored, variant_record(read_study(Path()).variants[0]))
    assert [str(x) for x in differences if not is_changed_default(x.key)] == []
    folders = {*Path("study").glob("*/*evaluation/*")}
    rerun_study("--changed", "keep")
    assert {*Path("study").glob("*/*evaluation/*")} == folders
    assert "test" in Path("results.csv").read_text()


def test_study_with_an_incomparable_record_is_reported_and_kept(rerun_study):
    Path("study/grpo_0.fingerprint.json").write_text(json.dumps({"algo.updates": 1}))
    with pytest.raises(SystemExit, match="can't be compared"):
        rerun_study()
    rerun_study("--changed", "keep")
    assert "test" in Path("results.csv").read_text()


def test_stage_of_a_curation_is_compared_and_kept(mine, capsys):
    (stage,) = Path("curation").glob("stages/*duplicates.parquet")
    before = stage.read_bytes()
    command("curate", *mine.CURATION, "run_dir=curation")
    assert stage.read_bytes() == before

    table = pq.read_table(stage)
    ((key, text),) = [(k, x) for k, x in table.schema.metadata.items() if b'"record"' in x]
    metadata = {name: x for name, x in json.loads(text).items() if name != "record"}
    pq.write_table(table.replace_schema_metadata({key: json.dumps(metadata)}), stage)
    before = stage.read_bytes()
    with pytest.raises(SystemExit):
        command("curate", *mine.CURATION, "run_dir=curation")
    assert "can't be compared" in capsys.readouterr().err and stage.read_bytes() == before
