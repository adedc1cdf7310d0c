"""A study evaluates each initial model once, and its table has a row for it."""

import json
from pathlib import Path

import pytest
import yaml

from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.cli.study.output import StudyOutput
from rlzoo.cli.study.variants import Job, read_study
from rlzoo.evaluation.model import find_model
from rlzoo.evaluation.report.comparison.figure_options import FigureOptions
from rlzoo.evaluation.report.comparison.formats import data_frame, parts
from rlzoo.evaluation.report.comparison.study_files import read_results, write_results
from rlzoo.evaluation.report.comparison.table import compare_results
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
