"""A study presents no run that was made with other settings, data or code."""

import json
import sys
from dataclasses import replace
from pathlib import Path
from types import SimpleNamespace

import pytest
import torch

from rlzoo.cli.study import changes
from rlzoo.cli.study import command as study
from rlzoo.cli.study.__main__ import main as study_main
from rlzoo.cli.study.evaluation import plan_evaluation
from rlzoo.cli.study.settings import variant_settings
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.results import Result
from rlzoo.records.effects import Caller
from rlzoo.records.record import make_record
from rlzoo.records.user_code import used_code
from tests.config.assembly.records import noticed
from tests.evaluation.report.generated import write_evaluation

FILES = {
    "run.yaml": "lr: 0.0001\ndata: questions.jsonl\nreward: studied.reward\n",
    "variants.yaml": "common: [--config, run.yaml]\nvariants: {A: [algo=grpo]}\ndrift: false\n",
    "questions.jsonl": '{"question": "1 + 1?", "answer": "2"}\n',
    "studied.py": '''"""Rewards."""
import json, studied_package.whole
from studied_package.parts import length
LIMIT = 5
OTHER = 6
def helper(text):
    from studied_package import late
    return length(text) < LIMIT and studied_package.whole.f() and late.ON
def reward(completions, **_):
    return [helper(text) for text in completions]  # a comment
class Unused:
    x = OTHER
if __name__ == "__main__":
    print(1)
''',
    "studied_package/__init__.py": "",
    "studied_package/parts.py": "from .units import UNIT\nlength = lambda x: UNIT\nfree = 1\n",
    "studied_package/units.py": "UNIT = 1\nTABLE = {}\nTABLE['a'] = 2\n",
    "studied_package/whole.py": "def f():\n    return 3\n",
    "studied_package/late.py": "ON = True\n",
    "shards/a.jsonl": "1\n",
    "rubric.txt": "Be brief.",
    "model/model.safetensors": "weights",
}
SETTINGS = {
    "reward": {"parts": {"x": {"_target_": "studied.reward", "rubric": "rubric.txt"}}},
    "data": {"path": ["questions.jsonl", "shards/*.jsonl"]},
    "model": {"path": "model"},
}


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr(sys, "path", [str(tmp_path), *sys.path])
    for name, text in FILES.items():
        Path(name).parent.mkdir(exist_ok=True)
        Path(name).write_text(text)
    yield
    for name in [name for name in sys.modules if name.startswith("studied")]:
        del sys.modules[name]


def record(settings):
    return make_record(settings, Caller.STORED_RESULT, run_dir="out")


def changes_since(before, settings):
    return noticed(before, record(settings), Caller.STORED_RESULT)


def edit(name, old, new):
    text = FILES.get(name, "")
    assert old in text
    Path(name).write_text(text.replace(old, new))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("name", "old", "new", "counts"),
    [
        ("studied.py", "LIMIT = 5", "LIMIT = 4", True),
        ("studied.py", "< LIMIT", "> LIMIT", True),
        ("studied.py", "import length", "import free as length", True),
        ("studied.py", "LIMIT = 5", "LIMIT = (", True),
        ("studied.py", "class Unused", "@print\nclass Unused", True),
        ("studied.py", "OTHER = 6", "OTHER = 7\nimport os", False),
        ("studied.py", "x = OTHER", "x = 1", False),
        ("studied.py", "  # a comment", "\n\n", False),
        ("studied.py", "Rewards.", "My rewards.", False),
        ("studied.py", "print(1)", "print(2)", False),
        ("studied_package/parts.py", "x: UNIT", "x: 2 * UNIT", True),
        ("studied_package/parts.py", "free = 1", "free = 2", False),
        ("studied_package/units.py", "UNIT = 1", "UNIT = 2", True),
        ("studied_package/units.py", "= 2", "= 3", True),
        ("studied_package/whole.py", "3", "4", True),
        ("studied_package/late.py", "True", "False", True),
        ("questions.jsonl", '"2"', '"3"', True),
        ("shards/a.jsonl", "1", "2", True),
        ("shards/b.jsonl", "", "2", True),
        ("rubric.txt", "brief", "clear", True),
        ("model/model.safetensors", "weights", "Weights", True),
        ("model/LICENSE", "", "A model.", False),
    ],
)
def test_fingerprint_follows_the_files_and_code_in_use(name, old, new, counts):
    before = record(SETTINGS)
    edit(name, old, new)
    changes = changes_since(before, SETTINGS)
    assert changes[:1] == ([f"{name} has changed"] if counts else [])


@pytest.mark.parametrize("key", ["choices.data", "data"])
@pytest.mark.parametrize("source", ["shards/*.jsonl", ["shards/*.jsonl"]])
def test_fingerprint_follows_the_files_of_a_mixture(key, source):
    settings = {"data": {"sources": {"mine": {key: source}}}}
    before = record(settings)
    edit("shards/a.jsonl", "1", "2")
    changes = changes_since(before, settings)
    assert changes == ["shards/a.jsonl has changed"]


@pytest.mark.slow
def test_mixture_follows_a_folder_but_no_built_in_name():
    Path("gsm8k").mkdir()
    Path("gsm8k/notes.jsonl").touch()
    settings = variant_settings(SimpleNamespace(overrides=["data=[gsm8k,shards]"]))
    before = record(settings)
    edit("shards/a.jsonl", "1", "2")
    edit("gsm8k/notes.jsonl", "", "2")
    (change,) = changes_since(before, settings)
    assert change.endswith("shards/a.jsonl has changed")


def test_package_that_pip_has_put_into_a_folder_is_not_followed():
    Path("packages/studied_library-1.0.dist-info").mkdir(parents=True)
    Path("packages/studied_library.py").write_text("def f(): ...")
    sys.path.append(str(Path("packages").resolve()))
    assert (
        used_code(["studied_library.f", "studied.helper"]).keys()
        == used_code(["studied.helper"]).keys()
    )


def test_setting_that_a_later_version_adds_is_no_change():
    before = record({"algo": {"a": 1}})
    after = {"algo": {"a": 1.0, "b": 2, "log": "out/log"}, "debug": True}
    assert changes_since(before, after) == ["algo.b: null -> 2"]
    assert changes_since(replace(before, version="0.0.1"), after) == []


@pytest.fixture
def start(monkeypatch):
    """Starts a study whose runs end at once and have no results; returns the number of runs."""

    def start(*flags, meanwhile=lambda: None):
        commands = []

        def run(command, **_):
            commands.append(command)
            Path("runs/A_0").mkdir()
            Path("runs/A_0/summary.json").touch()
            meanwhile()
            return SimpleNamespace(returncode=0)

        monkeypatch.setattr(study, "subprocess", SimpleNamespace(run=run))
        study_main([".", "--runs", "runs", "--seeds", "1", *flags])
        return len(commands)

    for name in ("read_runs", "add"):
        monkeypatch.setattr(study.StudyOutput, name, lambda *_: None)
    return start


@pytest.mark.slow
def test_changed_runs_are_refused_kept_or_repeated(start, capsys):
    assert (start(), start()) == (1, 0)
    for name, old, new, message in (
        ("variants.yaml", "grpo", "grpo, +algo.right_reward=2", "algo.right_reward: .* -> 2"),
        ("questions.jsonl", '"2"', '"3"', "A_0: questions.jsonl has changed"),
        ("studied.py", "5", "4", "studied.py has changed"),
        ("run.yaml", "0.0001", "0.001", "lr: 0.0001 -> 0.001"),
    ):
        edit(name, old, new)
        with pytest.raises(UserError, match=message):
            start()
    assert start("--changed", "keep") == 0 and "-> 0.001" in capsys.readouterr().out
    assert (start("--changed", "rerun"), start()) == (1, 0)
    assert Path("runs/replaced/1/A_0/summary.json").exists()
    edit("studied.py", "5", "3")
    with pytest.raises(UserError, match="(?s)while the study ran.*studied.py has changed"):
        start("--changed", "rerun", meanwhile=lambda: edit("studied.py", "5", "2"))
    Path("runs/A_0/summary.json").unlink()  # interrupted
    Path("runs/A_0/checkpoints/last.ckpt").mkdir(parents=True)
    with pytest.raises(UserError, match="A_0: studied.py has changed\n"):
        start()


@pytest.mark.slow
@pytest.mark.parametrize("is_finished", [True, False])
def test_run_with_the_former_default_sampler_is_outdated(is_finished, start):
    edit("variants.yaml", "grpo", "grpo, sampler=auto")
    start()
    if not is_finished:
        Path("runs/A_0/summary.json").unlink()
        Path("runs/A_0/checkpoints/last.ckpt").mkdir(parents=True)
    fingerprint = Path("runs/A_0.fingerprint.json").read_bytes()
    edit("variants.yaml", "", "")
    with pytest.raises(UserError, match="A_0: .*Auto.* -> .*Uniform"):
        start()
    assert Path("runs/A_0.fingerprint.json").read_bytes() == fingerprint


def test_run_without_a_fingerprint_is_used_with_a_notice(start, capsys):
    Path("runs/A_0").mkdir(parents=True)
    Path("runs/A_0/summary.json").touch()
    assert start() == 0 and "have no fingerprint" in capsys.readouterr().out


@pytest.mark.slow
def test_evaluation_is_repeated_for_other_code_and_ungraded_responses():
    assert plan_evaluation(["questions.jsonl"]).folder == "evaluation/study-d14aafc2"  # of 0.3.0
    evaluation = plan_evaluation(["questions.jsonl", "reward=studied.reward"])
    write_evaluation(Path(evaluation.folder), file=[1])
    for figures, is_done in (({}, True), ({"ungraded": 0.0}, True), ({"ungraded": 0.1}, False)):
        Path(evaluation.folder, "figures.json").write_text(json.dumps({"file": figures}))
        assert evaluation.is_done(Path()) == is_done
    edit("studied_package/units.py", "UNIT = 1", "UNIT = 2")
    assert plan_evaluation(["questions.jsonl", "reward=studied.reward"]).folder != evaluation.folder


def only_job(*overrides):
    Path("variants.yaml").write_text(json.dumps({"variants": {"A": overrides}}))
    return study.Job(study.read_study(Path()).variants[0], 0)


@pytest.mark.parametrize("override", ["seed=3", "++run_dir=here"])
def test_variant_may_not_set_what_the_study_sets(override):
    with pytest.raises(UserError, match="the study sets this"):
        only_job(override)


@pytest.mark.slow
def test_branch_begins_at_its_checkpoint_and_resumes_its_own(monkeypatch):
    def settings_of_start():
        study.run(job, Path("runs/A_0"), (0, 1), (), None)
        settings = dict(text.split("=") for text in commands[-1])
        return settings["ckpt_path"], settings["resume"], settings["num_threads"]

    commands = []
    monkeypatch.setattr(study, "run_module", lambda *arguments: commands.append(arguments[5:]))
    job = only_job("ckpt_path=trunk", "resume=weights", "num_threads=2")
    assert settings_of_start() == ("trunk", "weights", "2")
    Path("runs/A_0/checkpoints/last.ckpt").mkdir(parents=True)
    assert settings_of_start() == ("last", "exact", "2")
    assert not changes.changed_jobs([job], Path("runs"))


@pytest.mark.slow
def test_run_that_was_continued_by_hand_is_outdated(start):
    start()
    Path("runs/A_0/config.yaml").write_text("ckpt_path: auto\nlimits: {max_responses: 8}\n")
    resume = "runs/A_0/config.resume-1.yaml"
    Path(resume).write_text("ckpt_path: last\nlimits: {max_responses: 8}\n")
    assert start() == 0
    Path(resume).write_text("ckpt_path: last\nlimits: {max_responses: 16}\n")
    with pytest.raises(UserError, match="outside the study with limits.max_responses: 8 -> 16"):
        start()


@pytest.mark.slow
def test_row_of_a_deleted_run_says_that_its_variant_changed():
    job = only_job("algo.updates=2")
    changes.record_start(job, Path("runs/A_0"))
    result = Result(*job.key)
    for updates in (3, 2):
        variant = only_job(f"algo.updates={updates}").variant
        changes.label_outdated_rows({job.key: result}, [variant], Path("runs"))
        assert ("algo.updates: 2 -> 3" in str(result.warnings)) == (updates == 3)


@pytest.mark.slow
def test_run_is_outdated_if_an_input_of_its_seed_changes():
    def write_inputs(size):
        torch.save({"state_dict": {"policy.weight": torch.ones(size)}}, "trunk_1.ckpt")
        Path("fold_1.jsonl").write_text(size * FILES["questions.jsonl"])

    job = only_job("ckpt_path=trunk_${seed}.ckpt", "data=file", "data.path=fold_${seed}.jsonl")
    job = job._replace(seed=1)
    write_inputs(1)
    changes.record_start(job, Path("runs/A_1"))
    Path("runs/A_1/checkpoints/last.ckpt").mkdir(parents=True)
    assert not changes.changed_jobs([job], Path("runs"))
    write_inputs(99)
    expected = ["fold_1.jsonl has changed", "trunk_1.ckpt has changed"]
    assert changes.changed_jobs([job], Path("runs")) == {job: expected}
