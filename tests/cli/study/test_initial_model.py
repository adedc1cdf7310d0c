"""A study evaluates each initial model once, and its table has a row for it."""

import json
from pathlib import Path

import pytest
import torch
import yaml
from safetensors.torch import save_file

from rlzoo.cli.study.changes import FINGERPRINT, record_start
from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.output import StudyOutput
from rlzoo.cli.study.variants import Job, read_study
from rlzoo.evaluation.model import find_model
from rlzoo.evaluation.report.comparison.figure_options import FigureOptions
from rlzoo.evaluation.report.comparison.formats import data_frame, parts
from rlzoo.evaluation.report.comparison.results import Benchmark, Design, Result
from rlzoo.evaluation.report.comparison.study_files import read_results, write_results
from rlzoo.evaluation.report.comparison.table import compare_results
from rlzoo.records.digests import file_digests
from rlzoo.records.record import Record
from tests.evaluation.report.generated import write_evaluation, write_run

TRAINED = Evaluation((), (), {})
INITIAL = TRAINED._replace(is_initial=True)


def write_evaluated_run(folder: Path, seed, path="tiny", init_from=None, fork=None, system="A"):
    write_run(folder, seed, [0.1, 0.2])
    settings = {"seed": seed, "model": {"path": path, "init_from": init_from}}
    (folder / "config.yaml").write_text(yaml.safe_dump(settings))
    if fork:
        environment = {"fork": {"checkpoint": fork, "rollout_step": 0}}
        (folder / "environment.json").write_text(json.dumps(environment))
    TRAINED.forget_other_request(folder)
    evaluation = write_evaluation(folder / TRAINED.folder, mine=[4, 4])
    suites = {"mine": {"data": {"template": {"system": system}}}}
    (evaluation / "config.yaml").write_text(yaml.safe_dump({"eval": suites}))


@pytest.mark.slow
@pytest.mark.parametrize("difference", [None, "path", "init_from", "fork", "system"])
def test_each_initial_model_has_one_evaluation_and_row(difference, tmp_path):
    (tmp_path / "variants.yaml").write_text("variants: {A: [], B: []}")
    study = read_study(tmp_path)
    jobs = [Job(variant, seed) for variant in study.variants for seed in (0, 1)]
    for job in jobs:
        settings = {difference: "other"} if difference and job.variant.name == "B" else {}
        write_evaluated_run(tmp_path / job.name, job.seed, **settings)
    output = StudyOutput(study, jobs, tmp_path, tmp_path, TRAINED, FigureOptions())
    owners = [job.name for job in output.find_initial_models()]
    assert owners == (["A_0", "B_0"] if difference else ["A_0"])
    for num_correct, name in enumerate(owners, 1):
        write_evaluation(tmp_path / name / INITIAL.folder, mine=[num_correct] * 2)
    output.jobs = [jobs[1], jobs[0], *jobs[2:]]
    assert output.find_initial_models() == []

    output.read_runs()
    write_results(tmp_path, [*output.results.values()], study.design)
    for results in ([*output.results.values()], read_results(tmp_path, study.axes)):
        comparison = compare_results(results, study.design)
        lines = next(parts(comparison)).rows
        scores = {i: line[3] for i, line in enumerate(lines) if line[0] == "initial model"}
        assert scores == ({1: "25.0", 3: "50.0"} if difference else {1: "25.0"})
        assert [*data_frame(comparison)["mine/avg_at_4_initial"]] == [25, 50 if difference else 25]


@pytest.mark.parametrize(("init_from", "fork"), [(None, None), ("sft", None), ("sft", "trunk")])
def test_settings_of_a_run_name_its_first_weights(init_from, fork, tmp_path):
    write_evaluated_run(tmp_path / "run", 3, init_from=init_from, fork=fork)
    source = find_model(str(INITIAL.model(tmp_path / "run")))
    assert (source.path, source.init_from) == ("tiny", fork or init_from)
    assert source.run.value("seed") == 3


def test_weights_that_replaced_the_initial_ones_do_not_stand_for_them(tmp_path):
    (tmp_path / "variants.yaml").write_text("variants: {A: [], B: []}")
    study = read_study(tmp_path)
    jobs = [Job(variant, 0) for variant in study.variants]
    model = tmp_path / "sft"
    model.mkdir()
    for size, job in enumerate(jobs, 1):
        save_file({"weight": torch.ones(size)}, model / "model.safetensors")
        write_evaluated_run(tmp_path / job.name, 0, path=str(model))
        fingerprint = {"digests": file_digests([("model.path", str(model))])}
        (tmp_path / f"{job.name}{FINGERPRINT}").write_text(json.dumps(fingerprint))
    output = StudyOutput(study, jobs, tmp_path, tmp_path, TRAINED, FigureOptions())
    assert output.find_initial_models() == jobs[1:]
    assert output.initial_owners == {job: job for job in jobs}


def write_branch(project: Path, name: str, size: int = 1) -> Path:
    """Writes a trunk's checkpoint with `size` weights, and a run that branched from it."""
    checkpoint = project / "trunk/checkpoints/step_000001.ckpt"
    checkpoint.parent.mkdir(parents=True, exist_ok=True)
    torch.save({"state_dict": {"policy.weight": torch.ones(size)}}, checkpoint)
    write_evaluated_run(project / name, 0)
    settings = {"seed": 0, "model": {"path": "tiny"}, "run_dir": name, "ckpt_path": "trunk"}
    (project / name / "config.yaml").write_text(yaml.safe_dump(settings))
    environment = {"working_directory": str(project), "follow_run_dir": []}
    environment["fork"] = {"checkpoint": str(checkpoint), "rollout_step": 1}
    (project / name / "environment.json").write_text(json.dumps(environment))
    return checkpoint


def test_checkpoint_of_a_branch_moves_with_its_project(tmp_path):
    checkpoint = write_branch(tmp_path / "old", "run").relative_to(tmp_path / "old")
    project = (tmp_path / "old").rename(tmp_path / "new")
    assert find_model(str(INITIAL.model(project / "run"))).init_from == str(project / checkpoint)


def test_checkpoint_that_replaced_that_of_a_branch_does_not_stand_for_it(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    record = Record({"ckpt_path": "trunk"})
    monkeypatch.setattr("rlzoo.cli.study.changes.variant_record", lambda variant: record)
    (tmp_path / "variants.yaml").write_text("variants: {A: [], B: []}")
    study = read_study(tmp_path)
    jobs = [Job(variant, 0) for variant in study.variants]
    for size, job in enumerate(jobs, 1):
        write_branch(tmp_path, job.name, size)
        record_start(job, tmp_path / job.name)
    output = StudyOutput(study, jobs, tmp_path, tmp_path, TRAINED, FigureOptions())
    assert output.find_initial_models() == jobs[1:]
    assert output.initial_owners == {job: job for job in jobs}


@pytest.mark.parametrize("weights", ["policy", "checkpoints/last.ckpt"])
def test_initial_model_has_the_run_that_trained_it(weights, tmp_path):
    write_evaluated_run(tmp_path / "sft", 0)
    write_evaluated_run(tmp_path / "run", 0, init_from=str(tmp_path / "sft" / weights))
    assert find_model(str(INITIAL.model(tmp_path / "run"))).run_dir == tmp_path / "sft"


def test_table_counts_the_runs_without_initial_scores():
    scores = {"mine": Benchmark(1, {"avg": 0.5}, {})}
    results = [Result(("A",), seed, benchmarks=scores) for seed in range(3)]
    results[0].initial = scores
    (row,) = compare_results(results, Design(["variant"])).rows
    assert row.notes == ["The initial model has not been evaluated for 2 of 3 runs."]
