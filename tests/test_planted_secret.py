"""A secret from the environment and the password of a URL end up in no file (docs/trust.md).

The Hub is a mock. W&B and MLflow write to local folders if they are installed, and are otherwise
replaced by mocks whose calls are searched.
"""

import json
import shutil
import sys
from importlib.machinery import ModuleSpec
from importlib.util import find_spec
from pathlib import Path
from unittest import mock

import pandas as pd
import pytest
import yaml
from huggingface_hub import HfApi
from lightning import Callback

import rlzoo
from rlzoo.cli.study.__main__ import main as study_main
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.evaluation.report.html import provenance
from rlzoo.evaluation.report.runs import differing_settings, read_run
from rlzoo.samplers import Uniform
from tests.cli.study.test_study import calls as calls
from tests.evaluation import evaluations
from tests.evaluation.report.generated import write_run
from tests.helpers import toy_runs, warm
from tests.rewards.judges.judge_server import server as server

pytestmark = pytest.mark.slow

# All secrets start with this text.
PLANTED = "planted-7f3a91"
LITERAL = "literal-c2e5d804"
REFERENCE = "${oc.env:GRADER_KEY}"
PART = "reward.parts.custom"
SHORT = ("k=1", "max_response_tokens=2")
received: list[tuple[str, str]] = []


def service(completions, key, url, label=""):
    """A reward whose server rejects the first key after a while, and quotes the request."""
    received.append((key, url))
    if key.endswith("expiring") and Path("run/checkpoints/last.ckpt").exists():
        raise ConnectionError(f"{url} rejected {key}")
    return toy_runs.varied(completions)


service.gives_verdicts = False


def url(version: str) -> str:
    return f"https://me:{PLANTED}-{version}@grader.invalid/v1"


def secrets(version: str, key: str = REFERENCE, prefix: str = "+") -> list[str]:
    return [f"{prefix}{PART}.key='{key}'", f"{prefix}{PART}.url='{url(version)}'"]


def training(version: str, key: str = REFERENCE) -> list[str]:
    reward = [f"reward={__name__}.service", *secrets(version, key), f"+{PART}.label={LITERAL}"]
    return [*(x for x in warm.TOY if not x.startswith("reward=")), *reward]


def files_with(text: str, *folders: Path) -> list[str]:
    def content(file: Path) -> bytes:
        is_table = file.suffix == ".parquet"
        return pd.read_parquet(file).to_csv().encode() if is_table else file.read_bytes()

    paths = [path for folder in folders for path in folder.rglob("*")]
    return [str(x) for x in paths if text in x.name or x.is_file() and text.encode() in content(x)]


@pytest.fixture(autouse=True)
def project(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    monkeypatch.setattr("rlzoo.redaction._variables", {})
    monkeypatch.setenv("GRADER_KEY", f"{PLANTED}-valid")
    rows = [{"question": f"Name a number above {n}."} for n in range(3)]
    Path("open.jsonl").write_text("\n".join(map(json.dumps, rows)))
    received.clear()


@pytest.fixture
def trackers(tmp_path, monkeypatch):
    """The calls of the trackers that are not installed."""
    libraries = mock.MagicMock()
    libraries.wandb.run = None
    libraries.mlflow.MlflowClient().create_run().info.run_id = "new-id"
    for name in ("wandb", "mlflow"):
        if find_spec(name) is None:
            getattr(libraries, name).__spec__ = ModuleSpec(name, None)
            monkeypatch.setitem(sys.modules, name, getattr(libraries, name))
    for name in ("WANDB_CACHE_DIR", "WANDB_CONFIG_DIR", "WANDB_DATA_DIR"):
        monkeypatch.setenv(name, str(tmp_path / "wandb"))
    monkeypatch.setenv("WANDB_MODE", "offline")
    monkeypatch.setenv("WANDB_ERROR_REPORTING", "false")
    monkeypatch.delenv("MLFLOW_TRACKING_URI", raising=False)
    return libraries.mock_calls


def test_report_masks_the_passwords_that_a_run_stored(tmp_path):
    run_dir = write_run(tmp_path / "run", 0, [0.2, 0.4])
    other = write_run(tmp_path / "other", 0, [0.2, 0.4])
    (run_dir / "config.yaml").write_text(yaml.safe_dump({"algo": {"teacher": url("old")}}))
    command = ["rlzoo run", f"algo.teacher={url('old')}"]
    (run_dir / "environment.json").write_text(json.dumps({"command": command}))
    run = read_run(run_dir)
    shown = [*provenance([run]), str(differing_settings([run, read_run(other)]))]
    assert str(shown).count("me:***@") == 2 and PLANTED not in str(shown)


def test_secret_is_in_no_file(tmp_path, trackers, monkeypatch):
    run_dir = tmp_path / "run"
    options = ["logger=[wandb,mlflow]", "callbacks.checkpoint.every=1", "limits.max_responses=160"]
    monkeypatch.setenv("GRADER_KEY", f"{PLANTED}-expiring")
    crash = warm.run(run_dir, *training("old"), *options, "debug=true", small=False)
    assert crash.code and "rejected <GRADER_KEY>" in crash.output and PLANTED not in crash.output
    assert received[-1] == (f"{PLANTED}-expiring", url("old"))
    assert not files_with(PLANTED, tmp_path)

    monkeypatch.setenv("GRADER_KEY", f"{PLANTED}-valid")
    again = [*training("new"), *options, "ckpt_path=last"]
    resumed = warm.run(run_dir, *again, small=False)
    assert resumed.code == 0, resumed.output
    assert f"compared with the checkpoint: {PART}.key, {PART}.url" in resumed.output
    assert received[-1] == (f"{PLANTED}-valid", url("new"))

    # These questions have no reference answers, so the evaluation needs the run's reward.
    evaluate = [f"model={run_dir}", "eval=open.jsonl", *SHORT]
    asked = evaluations.run(*evaluate)
    assert asked.code and f"stored.{PART}.key={REFERENCE}" in asked.output
    evaluations.passed(*evaluate, *secrets("other", prefix="stored."))
    assert received[-1] == (f"{PLANTED}-valid", url("other"))

    run = rlzoo.load(run_dir)
    run.report()
    monkeypatch.setattr(HfApi, "create_repo", mock.Mock())
    monkeypatch.setattr(
        HfApi,
        "upload_folder",
        lambda self, repo_id, folder_path: shutil.copytree(folder_path, tmp_path / "hub"),
    )
    run.push_to_hub("someone/model")
    assert not files_with(PLANTED, tmp_path) and PLANTED not in str(trackers)

    # A literal value stays in the run directory, but is not uploaded.
    uploads = [tmp_path / "hub", run_dir / "wandb", run_dir / "mlartifacts"]
    local = files_with(LITERAL, run_dir)
    assert str(run_dir / "config.yaml") in local and str(run_dir / "mlflow.db") not in local
    assert not files_with(LITERAL, *uploads) and LITERAL not in str(trackers)
    target = f"{__name__}.service"
    assert files_with(target, tmp_path / "hub")
    assert files_with(target, run_dir / "wandb") or target in str(trackers)


@pytest.mark.heavy
def test_study_opens_its_own_runs_and_stores_no_secret(tmp_path, calls, monkeypatch):
    monkeypatch.setattr(warm, "SMALL", ())
    file = tmp_path / "study" / "variants.yaml"
    file.parent.mkdir()
    study = {"variants": {"mine": training("old")}, "eval": ["open.jsonl", *SHORT], "drift": True}
    file.write_text(yaml.safe_dump(study))
    study_main([str(file.parent), "--runs", str(tmp_path / "runs"), "--seeds", "1", "--jobs", "1"])
    assert {*received} == {(f"{PLANTED}-valid", url("old"))}
    assert files_with(PLANTED, tmp_path) == [str(file)]


@pytest.mark.heavy
def test_result_of_train_counts_as_the_users_command(tmp_path):
    run = rlzoo.train(*training("old"), run_dir="run", report=False)
    received.clear()
    run.evaluate("open.jsonl", k=1, max_response_tokens=2)
    assert {*received} == {(f"{PLANTED}-valid", url("old"))}

    # `--config` resolves the stored reference, and asks for the password.
    config = ["--config", "run/config.yaml"]
    with mock.patch.object(warm, "SMALL", config):
        assert f"Set {PART}.url to the complete URL" in warm.refused(tmp_path / "copy")
    warm.passed(tmp_path / "copy", f"{PART}.url='{url('new')}'", *config, small=False)
    assert received[-1] == (f"{PLANTED}-valid", url("new"))
    assert not files_with(PLANTED, tmp_path)


@pytest.mark.heavy
def test_run_that_stored_its_secrets_resumes_without_them(tmp_path):
    run_dir = tmp_path / "run"
    # Up to 0.11.0, runs stored the value of a reference, and whole URLs.
    with mock.patch("rlzoo.redaction.mask_password", lambda match: match[0]):
        warm.passed(run_dir, *training("old", f"{PLANTED}-stored"), small=False)
    stored = files_with(f"{PLANTED}-old", run_dir / "checkpoints")
    assert stored and stored == files_with(f"{PLANTED}-stored", run_dir / "checkpoints")
    warm.passed(run_dir, *training("new"), "limits.max_responses=48", "ckpt_path=last", small=False)
    assert received[-1] == (f"{PLANTED}-valid", url("new"))
    assert PLANTED.encode() not in (run_dir / "checkpoints" / "last.ckpt").read_bytes()
    assert not files_with(PLANTED, run_dir / "policy")


class Keyed:
    """A component of the user's that keeps its key as an attribute."""

    def remember(self, key):
        self.key = key
        received.append((type(self).__name__, key))


class Grader(Keyed):
    gives_verdicts = False

    def __init__(self, key):
        self.remember(key)

    def __call__(self, completions):
        return toy_runs.varied(completions)


class Notifier(Keyed, Callback):
    def __init__(self, key):
        self.remember(key)


class Algorithm(Keyed, rlzoo.GRPO):
    def __init__(self, policy, key="", **settings):
        super().__init__(policy, **settings)
        self.remember(key)


class Sampler(Keyed, Uniform):
    def __init__(self, key="", **settings):
        super().__init__(**settings)
        self.remember(key)


class Template(Keyed, PromptTemplate):
    def __init__(self, key="", **settings):
        super().__init__(**settings)
        self.remember(key)


@pytest.mark.heavy
@pytest.mark.parametrize("mode", ["train", "trial", "plan", "sweep"])
def test_no_kind_of_component_stores_its_secret(mode, tmp_path, server):
    key = f"'{REFERENCE}'"
    address = f"http://me:{PLANTED}-judge@127.0.0.1:{server.server_port}/v1"
    settings = [x for x in warm.TOY if not x.startswith(("reward=", "sampler=", "logger="))]
    settings += [f"algo={__name__}.Algorithm", f"+algo.key={key}"]
    settings += [f"sampler={__name__}.Sampler", f"+sampler.key={key}"]
    settings += [f"data.template._target_={__name__}.Template", f"+data.template.key={key}"]
    settings += [f"+callbacks.mine={{_target_: {__name__}.Notifier, key: {key}}}"]
    settings += [f"+reward.parts.mine={{_target_: {__name__}.Grader, key: {key}}}"]
    settings += ["reward=judge", "reward.parts.judge.model=any"]
    settings += [f"reward.parts.judge.address='{address}'"]
    settings += ["eval=arithmetic", "eval.arithmetic.data.num_test=2", "eval.arithmetic.k=1"]
    settings += {"train": [], "sweep": ["seed=0,1", "--multirun"]}.get(mode, [f"{mode}=true"])
    outcome = warm.run(tmp_path / "run", *settings, small=False)
    assert outcome.code == 0 and PLANTED not in outcome.output, outcome.output
    assert not files_with(PLANTED, tmp_path)
    if mode == "train":
        assert set(received) == {(x.__name__, f"{PLANTED}-valid") for x in Keyed.__subclasses__()}
        with pytest.raises(UserError, match="stored.data.template.key="):
            rlzoo.load("run").generate("What is 1 + 2?")
        received.clear()
        rlzoo.load("run", stored={"data.template.key": REFERENCE}).generate("What is 1 + 2?")
        evaluate = ["model=run", "eval=arithmetic", "eval.arithmetic.data.num_test=2", *SHORT]
        evaluations.passed(*evaluate, f"stored.data.template.key={key}")
        assert len(received) > 1 and {*received} == {("Template", f"{PLANTED}-valid")}
        again = ["limits.max_responses=48", "ckpt_path=last"]
        warm.passed(tmp_path / "run", *settings, *again, small=False)
        assert not files_with(PLANTED, tmp_path)


@pytest.mark.heavy
def test_mixture_does_not_copy_the_secret_of_its_first_template(tmp_path):
    template = {"_target_": f"{__name__}.Template", "key": REFERENCE}
    sources = {"one": {"data": "arithmetic", "template": template}, "two": {"path": "open.jsonl"}}
    Path("mixed.yaml").write_text(yaml.safe_dump({"data": sources}))
    settings = [x for x in warm.TOY if not x.startswith("data.")]
    warm.passed(tmp_path / "run", "--config", "mixed.yaml", *settings, small=False)
    assert {*received} == {("Template", f"{PLANTED}-valid")} and not files_with(PLANTED, tmp_path)
