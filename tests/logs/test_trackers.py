"""Weights & Biases and MLflow: resumes continue a run, and no failure ends training."""

import json
import logging
import os
import sqlite3
import sys
import types
from contextlib import closing
from pathlib import Path
from unittest import mock

import pytest
import yaml

import rlzoo.logs.trackers
from rlzoo.callbacks import Checkpoint, Export
from rlzoo.errors import UserError
from rlzoo.logs.trackers import MLflow, Tracker, WandB
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.own_files import reserve
from tests.helpers import warm
from tests.lightning_table.programs import fit


class FakeTracker(Tracker):
    """Its library is Python's json, and its server a list."""

    library = "json"
    sent: list = []
    is_down = False

    def start_run(self, run_id):
        return self.sent, run_id or "new-id"

    def send_settings(self, run, settings):
        run.append(settings)

    def send_metrics(self, run, row, step):
        if self.is_down:
            raise ConnectionError("no route")
        run.append((self.run_id, step, row))

    def send_table(self, run, table, step):
        run.append((table, step))


@pytest.fixture(autouse=True)
def nothing_sent(monkeypatch):
    monkeypatch.setattr(FakeTracker, "sent", [])


def test_a_resumed_run_keeps_its_id_and_sends_no_step_twice(tmp_path: Path):
    first = FakeTracker(tmp_path)
    for step in range(3):
        row = {"rollout_step": step, "none": None, "nan": float("nan"), "text": "x"}
        first.log_metrics(row, step)
    resumed = FakeTracker(tmp_path)
    for step in range(2, 5):  # step 2 is repeated after the resume
        resumed.log_metrics({"rollout_step": step}, step)
    assert FakeTracker.sent == [("new-id", step, {"rollout_step": step}) for step in range(5)]
    state = json.loads((tmp_path / "json.json").read_text())
    assert state == {
        "id": "new-id",
        "last_step": 4,
        "last_table": -1,
        "last_columns": ["rollout_step"],
    }


@pytest.mark.slow
def test_new_fit_in_a_used_folder_starts_a_new_run(tmp_path: Path):
    reserve(tmp_path, "json.json").write_text(json.dumps({"id": "old-id", "last_step": 9}))
    fit(tmp_path, logger=FakeTracker(tmp_path, rollouts_every=0), max_steps=2, limit_val_batches=0)
    assert {run_id for run_id, *_ in FakeTracker.sent} == {"new-id"}


@pytest.mark.slow
@pytest.mark.heavy
def test_resumed_fit_keeps_its_run_if_it_exports_elsewhere(tmp_path: Path):
    for max_epochs in (1, 2):
        callbacks = Checkpoint(tmp_path), Export(tmp_path / "final", load_tokenizer("tiny"))
        tracker = FakeTracker(tmp_path, rollouts_every=0)
        settings = {"max_epochs": max_epochs, "limit_val_batches": 0, "ckpt_path": "last"}
        fit(tmp_path, *callbacks, logger=tracker, **settings)
        tracker.state_file.write_text(json.dumps(tracker.state | {"id": "old-id"}))
    assert tracker.run_id == "old-id"


@pytest.mark.parametrize("mark", ["val/restarted", "val/reward_restarted"])
def test_validation_of_a_changed_resume_is_sent(tmp_path: Path, mark):
    FakeTracker(tmp_path).log_metrics({"rollout_step": 3}, 3)
    resumed = FakeTracker(tmp_path)
    restart = {"rollout_step": 2, mark: 1}
    for row in (restart, {"rollout_step": 3}, {"rollout_step": 4}):
        resumed.log_metrics(row, row["rollout_step"])
    assert [row for *_, row in FakeTracker.sent[1:]] == [restart, {"rollout_step": 4}]


def test_settings_that_are_written_after_the_start_are_sent_once(tmp_path: Path):
    tracker = FakeTracker(tmp_path)
    assert tracker.experiment == []
    (tmp_path / "config.yaml").write_text("algo: {kl_coef: 0.1}\n")
    for step in range(2):
        tracker.log_metrics({"rollout_step": step}, step)
    rows = [("new-id", step, {"rollout_step": step}) for step in range(2)]
    assert FakeTracker.sent == [{"algo": {"kl_coef": 0.1}}, *rows]


def test_tables_of_responses_are_sent_every_few_steps_and_once(tmp_path: Path):
    for _ in range(2):  # the second time as a resumed run
        tracker = FakeTracker(tmp_path, rollouts_every=2)
        for step in range(5):
            tracker.log_rollouts(lambda: {"response": ["4"]}, step)
    assert FakeTracker.sent == [({"response": ["4"]}, step) for step in (0, 2, 4)]
    FakeTracker(tmp_path, rollouts_every=0).log_rollouts(lambda: 1 / 0, 6)


def test_a_server_that_is_down_causes_one_warning_and_no_error(tmp_path: Path, caplog, monkeypatch):
    tracker = FakeTracker(tmp_path)
    tracker.log_metrics({"rollout_step": 0}, 0)
    monkeypatch.setattr(FakeTracker, "is_down", True)
    with caplog.at_level(logging.WARNING):
        tracker.log_metrics({"rollout_step": 1}, 1)
        tracker.log_metrics({"rollout_step": 2}, 2)
    assert [record.message.count("no route") for record in caplog.records] == [1]
    monkeypatch.setattr(FakeTracker, "is_down", False)
    tracker.log_metrics({"rollout_step": 3}, 3)
    assert [step for _, step, _ in FakeTracker.sent] == [0, 3]


@pytest.mark.slow
@pytest.mark.parametrize("name", ["wandb", "mlflow"])
def test_a_missing_library_is_named_with_its_install_command(tmp_path: Path, name, monkeypatch):
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: None)
    message = warm.refused(tmp_path / "run", f"logger={name}")
    assert f"logger={name} needs {name}, which is not installed. Install it (pip install" in message


@pytest.fixture
def wandb(monkeypatch):
    """The arguments of wandb.init."""
    arguments = {}
    module = types.SimpleNamespace(init=arguments.update, Settings=dict, run=None)
    monkeypatch.setitem(sys.modules, "wandb", module)
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    for name in ("PROJECT", "ENTITY", "NAME", "MODE", "RUN_ID", "DIR"):
        monkeypatch.delenv(f"WANDB_{name}", raising=False)
    return arguments


def test_variables_of_wandb_count_where_a_setting_is_null(tmp_path, wandb, monkeypatch):
    WandB(tmp_path / "folder").start_run(None)
    keys = ("project", "entity", "name", "mode")
    assert [wandb[key] for key in keys] == ["rlzoo", None, "folder", "offline"]
    for name, value in {"PROJECT": "a", "ENTITY": "b", "NAME": "c", "MODE": "online"}.items():
        monkeypatch.setenv(f"WANDB_{name}", value)
    WandB(tmp_path / "folder").start_run(None)
    assert [wandb[key] for key in keys] == ["a", "b", "c", "online"]
    WandB(tmp_path / "folder", project="d", mode="offline").start_run(None)
    assert [wandb[key] for key in keys] == ["d", "b", "c", "offline"]


class FakeRun:
    """A run of wandb, which drops a row whose step it has passed."""

    id = "of-the-program"

    def __init__(self):
        self.rows = []
        self.axes = {}
        self.settings = {}
        self.config = types.SimpleNamespace(update=lambda new, **_: self.settings.update(new))
        self.is_open = True

    def log(self, row, step=None):
        if step is None or step >= len(self.rows):
            self.rows.append(row)

    def define_metric(self, name, step_metric):
        self.axes[name] = step_metric

    def finish(self, exit_code):
        self.is_open = False


def test_rows_arrive_when_the_program_logs_to_wandb_too(tmp_path, wandb):
    run = FakeRun()
    sys.modules["wandb"].init = lambda **arguments: run
    tracker = WandB(tmp_path)
    for step in range(3):
        run.log({"characters": 5})
        tracker.log_metrics({"rollout_step": step}, step)
    tracker.finalize("success")
    assert [row["rollout_step"] for row in run.rows if "rollout_step" in row] == [0, 1, 2]
    assert not run.is_open


def test_wandb_run_of_the_program_stays_its_own(tmp_path, wandb):
    run = FakeRun()
    sys.modules["wandb"].run = run
    sys.modules["wandb"].init = lambda **arguments: run
    run.settings["model"] = "small"
    (tmp_path / "config.yaml").write_text("model: {path: tiny}\n")
    tracker = WandB(tmp_path)
    tracker.log_metrics({"rollout_step": 0, "responses": 0, "reward": 0.5}, 0)
    tracker.finalize("success")
    assert run.is_open
    assert json.loads((tmp_path / "wandb.json").read_text())["id"] == run.id
    assert run.settings == {"model": "small", "rlzoo": {"model": {"path": "tiny"}}}
    assert run.axes == {"rollout_step": "responses", "reward": "responses"}


class FakeClient:
    """MLflow's client, as far as it starts a run."""

    def __init__(self, tracking_uri):
        self.tracking_uri = tracking_uri

    def get_experiment_by_name(self, name):
        return None

    def create_experiment(self, name, artifact_location):
        self.experiment = name, artifact_location
        return "1"

    def create_run(self, experiment, run_name):
        return types.SimpleNamespace(info=types.SimpleNamespace(run_id="new-id"))


def test_mlflow_joins_an_experiment_that_another_run_has_just_created(tmp_path, monkeypatch):
    client = mock.Mock()
    client.get_experiment_by_name.side_effect = [None, mock.Mock(experiment_id="7"), None, None]
    client.create_experiment.side_effect = KeyError("refused")
    monkeypatch.setitem(sys.modules, "mlflow", types.SimpleNamespace(MlflowClient=lambda _: client))
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    MLflow(tmp_path).start_run(None)
    assert client.create_run.call_args.args == ("7",)
    with pytest.raises(KeyError, match="refused"):
        MLflow(tmp_path).start_run(None)


@pytest.fixture
def local_mlflow(monkeypatch):
    monkeypatch.setitem(sys.modules, "mlflow", types.SimpleNamespace(MlflowClient=FakeClient))
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    monkeypatch.setattr(os, "environ", {})


# The paths that MLflow 3 stores, by table and column. The last is its default experiment's.
STORED_PATHS = [
    ("runs", "artifact_uri", "file:///old/mlartifacts/run/mlartifacts/abc/artifacts"),
    ("experiments", "artifact_location", "file:///old/mlartifacts/run/mlartifacts"),
    ("experiments", "artifact_location", "/old/mlruns/0"),
]


def moved_paths(run_dir):
    location = (run_dir / "mlartifacts").as_uri()
    return [f"{location}/abc/artifacts", location, "/old/mlruns/0"]


def test_mlflows_database_follows_a_moved_run(tmp_path, local_mlflow):
    with closing(sqlite3.connect(tmp_path / "mlflow.db", isolation_level=None)) as database:
        for table, column, path in STORED_PATHS:
            database.execute(f"CREATE TABLE IF NOT EXISTS {table} ({column})")
            database.execute(f"INSERT INTO {table} VALUES (?)", [path])
        MLflow(tmp_path).start_run(None)
        rows = database.execute("SELECT * FROM runs UNION ALL SELECT * FROM experiments")
        assert [path for (path,) in rows] == moved_paths(tmp_path)


def test_mlflows_file_store_follows_a_moved_run(tmp_path, local_mlflow):
    files = [tmp_path / "mlruns" / folder / "meta.yaml" for folder in ("1/abc", "1", "0")]
    columns = [column for _, column, _ in STORED_PATHS]
    for file, (_, column, path) in zip(files, STORED_PATHS, strict=True):
        file.parent.mkdir(parents=True, exist_ok=True)
        file.write_text(yaml.safe_dump({column: path, "name": "007"}))
    MLflow(tmp_path).start_run(None)
    for file, column, path in zip(files, columns, moved_paths(tmp_path), strict=True):
        assert yaml.safe_load(file.read_text()) == {column: path, "name": "007"}


def test_mlflow_logs_to_the_run_of_its_variable(tmp_path, monkeypatch):
    class Client(FakeClient):
        get_run = {"named": None}.__getitem__

        def update_run(self, run_id, status):
            pass

    mlflow = types.SimpleNamespace(MlflowClient=Client, MlflowException=KeyError)
    for name in ("mlflow", "mlflow.exceptions"):
        monkeypatch.setitem(sys.modules, name, mlflow)
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    monkeypatch.setenv("MLFLOW_RUN_ID", "named")
    assert MLflow(tmp_path).start_run(None)[1] == "named"
    assert MLflow(tmp_path).start_run("resumed")[1] == "resumed"
    monkeypatch.setenv("MLFLOW_RUN_ID", "other")
    with pytest.raises(UserError, match="MLFLOW_RUN_ID=other cannot be opened"):
        MLflow(tmp_path).start_run(None)


@pytest.mark.parametrize(("value", "expected"), [(None, "true"), ("", "true"), ("false", "false")])
def test_mlflow_telemetry_is_off_unless_wanted(value, expected, tmp_path, monkeypatch):
    """MLflow reads the variable when it is imported, and again for each event."""
    at_import = []

    class Module(types.ModuleType):
        @property
        def MlflowClient(self):  # noqa: N802
            at_import.append(os.environ.get("MLFLOW_DISABLE_TELEMETRY"))
            return FakeClient

    monkeypatch.setitem(sys.modules, "mlflow", Module("mlflow"))
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    variables = {} if value is None else {"MLFLOW_DISABLE_TELEMETRY": value}
    with mock.patch.dict(os.environ, variables, clear=True):
        MLflow(tmp_path).start_run(None)
    assert at_import == [expected]


def test_mlflow_uses_a_database_by_default(tmp_path, monkeypatch):
    monkeypatch.setitem(sys.modules, "mlflow", types.SimpleNamespace(MlflowClient=FakeClient))
    monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    for name in ("TRACKING_URI", "EXPERIMENT_NAME", "ALLOW_FILE_STORE"):
        monkeypatch.delenv(f"MLFLOW_{name}", raising=False)
    client, _ = MLflow(tmp_path).start_run(None)
    assert client.tracking_uri == f"sqlite:///{tmp_path}/mlflow.db"
    assert client.experiment == ("rlzoo", f"file://{tmp_path}/mlartifacts")
    (tmp_path / "mlruns").mkdir()  # of a run that started without SQLAlchemy
    assert MLflow(tmp_path).start_run(None)[0].tracking_uri == f"file://{tmp_path}/mlruns"
    monkeypatch.setenv("MLFLOW_TRACKING_URI", "http://localhost:5000")
    monkeypatch.setenv("MLFLOW_EXPERIMENT_NAME", "name")
    client, _ = MLflow(tmp_path).start_run(None)
    assert (client.tracking_uri, client.experiment) == ("http://localhost:5000", ("name", None))


def test_each_wandb_run_gets_an_axis_that_grows(tmp_path, wandb):
    sys.modules["wandb"].init = lambda **arguments: FakeRun()
    tracker = WandB(tmp_path)
    for responses, axis in [(0, "rollout_step"), (8, "responses")]:
        for step in range(2):
            row = {"rollout_step": step, "responses": step * responses, "loss": 1}
            tracker.log_metrics(row, step)
        assert tracker.experiment.axes["loss"] == axis
        tracker.start_anew()
