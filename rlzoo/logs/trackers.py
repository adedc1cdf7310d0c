"""Loggers for Weights & Biases, MLflow and TensorBoard.

A resumed run continues the same run in W&B or MLflow: `run_dir/NAME.json` stores its id and the
last step that was sent. Lightning's WandbLogger and MLFlowLogger remember neither, so after a
resume they start a new run or send repeated steps again.
"""

import json
import math
import os
import re
import sys
import time
import uuid
from collections.abc import Callable, Iterator, Mapping
from contextlib import contextmanager
from importlib.util import find_spec
from pathlib import Path
from typing import Any, Literal

from lightning.fabric.loggers.logger import rank_zero_experiment
from lightning.pytorch.loggers import TensorBoardLogger
from lightning.pytorch.utilities import rank_zero_only

from rlzoo.errors import UserError
from rlzoo.logs.logger_outages import OutageGuard
from rlzoo.logs.loggers import RESTARTED, REWARD_RESTARTED, Rows, RunLogger
from rlzoo.logs.mlflow_store import artifact_location, relocate_artifacts
from rlzoo.logs.panels import tensorboard_layout
from rlzoo.logs.run_settings import escaped, latest_settings
from rlzoo.logs.shared_settings import shared_settings
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.introspection import checked
from rlzoo.utils.optional_packages import install_command
from rlzoo.utils.own_files import require_own, reserve
from rlzoo.utils.paths import expand_home
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.values import AtLeast0, PathText, Text

# A table, as a list of values for each column.
Table = Mapping[str, list[Any]]


def finite_numbers(metrics: Mapping[str, Any]) -> dict[str, float]:
    numbers = {name: float(x) for name, x in metrics.items() if not isinstance(x, str | None)}
    return {name: x for name, x in numbers.items() if math.isfinite(x)}


class TensorBoard(TensorBoardLogger):
    """A TensorBoard logger that also shows the charts of rlzoo's report under "Custom scalars"."""

    def __init__(self, *args: Any, **settings: Any) -> None:
        super().__init__(*args, **settings)
        self.rows = Rows()

    @rank_zero_only
    def log_metrics(self, metrics: Mapping[str, Any], step: int | None = None) -> None:
        if row := self.rows.complete(metrics):
            super().log_metrics(row, step)

    @rank_zero_only
    def add_to_row(self, metrics: Mapping[str, Any], step: int) -> None:
        super().log_metrics(metrics, step)

    @rank_zero_only
    def save(self) -> None:
        # Lightning writes hparams.yaml with OmegaConf, which takes `${` for a reference.
        self.hparams = escaped(self.hparams)
        super().save()

    @property
    @rank_zero_experiment
    def experiment(self) -> Any:
        is_new = self._experiment is None
        writer = super().experiment
        if is_new:
            writer.add_custom_scalars(tensorboard_layout())
        return writer


@checked
class Tracker(RunLogger):
    """A base class for experiment trackers. A resumed run keeps logging to the same tracker run.

    It stores the id of the tracker's run, and sends each step only once.

    Args:
        run_dir: directory of the run.
        title: the name of the run in the tracker; None uses the last part of `run_dir`.
        rollouts_every: a table of responses is sent every this many rollout steps; 0 sends none.

    Raises:
        UserError: the library is not installed.
    """

    # The tracker's Python module. The pip extra that installs it has the same name.
    library: str

    def __init__(
        self, run_dir: PathText | Path, title: Text | None = None, rollouts_every: AtLeast0 = 10
    ) -> None:
        super().__init__(run_dir)
        if find_spec(self.library) is None:
            raise UserError(
                f"logger={self.library} needs {self.library}, which is not installed. Install it"
                f" ({install_command(self.library)}), or set logger=default, which writes"
                " metrics.csv and files for TensorBoard."
            )
        self.title = title or self.run_dir.resolve().name
        self.rollouts_every = rollouts_every
        self.state_file = self.run_dir / f"{self.library}.json"
        self.state: dict[str, Any] = {"last_step": -1, "last_table": -1}
        self._run: Any = None
        # Whether config.yaml has been sent to the tracker. The file does not exist yet when
        # `start_run` is called.
        self._has_settings = False
        self._has_tried_start = False
        self.guard = OutageGuard(f"logger={self.library}")

    def start_run(self, run_id: str | None) -> tuple[Any, str]:
        """Starts a tracker run, or continues the one with `run_id`. Returns its handle and id."""
        raise NotImplementedError

    def send_settings(self, run: Any, settings: dict[str, Any]) -> None:
        raise NotImplementedError

    def send_metrics(self, run: Any, row: dict[str, float], step: int) -> None:
        raise NotImplementedError

    def send_table(self, run: Any, table: Table, step: int) -> None:
        raise NotImplementedError

    def end_run(self, run: Any, succeeded: bool) -> None:
        """Tells the tracker that training has ended."""

    @property
    def name(self) -> str:
        return self.library

    @property
    @rank_zero_experiment
    def experiment(self) -> Any:
        """The handle of the tracker's run, which is started on first access.

        Lightning reads this property before training, so wrong settings are reported early. It is
        None while the server is unreachable.
        """
        if self._run is None:
            require_own(self.run_dir, [self.state_file.name], "run_dir")
            if self.state_file.exists():
                self.state |= json.loads(self.state_file.read_text())
            # Once the run is under way, no error of the tracker may end it.
            is_new = "id" not in self.state and not self._has_tried_start
            self.guard.attempt(self._start, only_outages=is_new)
            self._has_tried_start = True
        return self._run

    def _start(self) -> None:
        self._run, self.run_id = self.start_run(self.state.get("id"))
        self._save_state(id=self.run_id)

    def start_anew(self) -> None:
        """Leaves a tracker run whose rows the training does not continue, for a new one."""
        if self.state["last_step"] < 0:
            return
        self.finalize("success")
        self.state = {"last_step": -1, "last_table": -1}
        self._has_settings = False
        self._save_state()

    def _save_state(self, **changes: Any) -> None:
        self.state |= changes
        write_json(reserve(self.run_dir, self.state_file.name), self.state)

    @rank_zero_only
    def log_metrics(self, metrics: dict[str, Any], step: int | None = None) -> None:
        """Sends a metrics row's finite values. After a resume, steps already sent are skipped.

        A row that marks a restart of the validation scores is sent anyway, although it has the
        checkpoint's step. It holds the extra validation after a resume.
        """
        run = self.experiment
        step = step or 0
        config = self.run_dir / "config.yaml"
        metrics = self.rows.complete(metrics)
        is_restart = RESTARTED in metrics or REWARD_RESTARTED in metrics
        is_new = step > self.state["last_step"] or is_restart
        if not metrics or not is_new:
            return

        def send() -> None:
            if not self._has_settings and config.exists():
                settings = shared_settings(latest_settings(self.run_dir), keep_numbers=True)
                self.send_settings(run, settings)
                self._has_settings = True
            self.send_metrics(run, finite_numbers(metrics), step)

        self._try(send, last_step=max(step, self.state["last_step"]), last_columns=[*metrics])

    @rank_zero_only
    def add_to_row(self, metrics: Mapping[str, Any], step: int) -> None:
        """Sends more values for the last row, except those that were already sent."""
        run = self.experiment
        sent = self.state.get("last_columns", [])
        new = {name: x for name, x in finite_numbers(metrics).items() if name not in sent}
        if new and step == self.state["last_step"]:
            self._try(lambda: self.send_metrics(run, new, step), last_columns=[*sent, *new])

    @rank_zero_only
    def log_rollouts(self, make_table: Callable[[], Table], step: int) -> None:
        """Sends a table of responses every `rollouts_every` steps."""
        run = self.experiment
        is_due = self.rollouts_every > 0 and step % self.rollouts_every == 0
        if is_due and step > self.state["last_table"]:
            self._try(lambda: self.send_table(run, make_table(), step), last_table=step)

    def _try(self, send: Callable[[], None], **sent: Any) -> None:
        """Calls `send`, and records what it has sent. A failure causes only a warning."""
        if self._run is not None and self.guard.attempt(send):
            self._save_state(**sent)

    @rank_zero_only
    def finalize(self, status: str) -> None:
        if self._run is not None:
            succeeded = status in ("success", "finished")
            self.guard.end_pause()
            self.guard.attempt(lambda: self.end_run(self._run, succeeded))
        self._run = None


@contextmanager
def hidden_command_line() -> Iterator[None]:
    """Hides the program's arguments, which may have secrets, from a library that uploads them."""
    command = sys.argv
    sys.argv = command[:1]
    try:
        yield
    finally:
        sys.argv = command


@checked
class WandB(Tracker):
    """Logs to Weights & Biases.

    For an argument that is None, wandb's environment variable applies.

    If the program has already called `wandb.init`, as in a sweep, rows go to that run, and this
    logger does not finish it. rlzoo's settings are then stored under the key `rlzoo` of the run's
    configuration.

    Args:
        run_dir: wandb's files are written to `run_dir/wandb`, or to WANDB_DIR if that is set.
        project, entity: the wandb project and entity of the run; None uses the project `rlzoo` and
            the default entity.
        title, rollouts_every: see `Tracker`.
        mode: "offline" writes files that `wandb sync` uploads later; "online" needs `wandb login`.
            None is "offline".
    """

    library = "wandb"

    def __init__(
        self,
        run_dir: PathText | Path,
        project: Text | None = None,
        entity: Text | None = None,
        title: Text | None = None,
        rollouts_every: AtLeast0 = 10,
        mode: Literal["offline", "online"] | None = None,
    ) -> None:
        super().__init__(run_dir, title or os.environ.get("WANDB_NAME") or None, rollouts_every)
        self.project = project or os.environ.get("WANDB_PROJECT") or "rlzoo"
        self.entity = entity or os.environ.get("WANDB_ENTITY")
        self.mode = mode or os.environ.get("WANDB_MODE") or "offline"
        self.owns_run = True  # False if the user's program called `wandb.init`
        self.columns = set[str]()  # the metrics whose x-axis has been defined in wandb
        self.axis = "responses"

    def start_run(self, run_id: str | None) -> tuple[Any, str]:
        import wandb

        self.columns.clear()
        self.axis = "responses"
        self.owns_run = wandb.run is None
        if not self.owns_run:
            return wandb.run, wandb.run.id
        run_id = run_id or os.environ.get("WANDB_RUN_ID") or uuid.uuid4().hex[:12]
        with hidden_command_line():
            run = wandb.init(
                project=self.project,
                entity=self.entity,
                name=self.title,
                id=run_id,
                resume="allow",  # continues the run with this id if it exists
                dir=os.environ.get("WANDB_DIR") or str(self.run_dir),
                mode=self.mode,
                settings=wandb.Settings(silent=True, console="off"),
            )
        return run, run_id

    def send_settings(self, run: Any, settings: dict[str, Any]) -> None:
        run.config.update(settings if self.owns_run else {"rlzoo": settings}, allow_val_change=True)

    def send_metrics(self, run: Any, row: dict[str, float], step: int) -> None:
        """Sends a row, with the number of responses as its x-axis.

        wandb's own step counter is not set. The user's program may log too, and wandb drops a row
        whose step it has already passed.
        """
        if row.get("rollout_step") and row.get("responses") == 0 and self.axis == "responses":
            # Supervised and replayed runs generate no responses for training.
            self.axis = "rollout_step"
            self.columns.clear()
        for name in sorted(row.keys() - self.columns - {"responses", self.axis}):
            run.define_metric(name, step_metric=self.axis)
        self.columns |= row.keys()
        run.log(row)

    def send_table(self, run: Any, table: Table, step: int) -> None:
        import wandb

        rows = [*map(list, zip(*table.values(), strict=True))]
        run.log({"rollouts": wandb.Table(columns=[*table], data=rows)})

    def end_run(self, run: Any, succeeded: bool) -> None:
        if self.owns_run:
            run.finish(exit_code=0 if succeeded else 1)


def turn_off_mlflow_telemetry() -> None:
    """Turns off MLflow's usage statistics, unless the user has set MLFLOW_DISABLE_TELEMETRY.

    MLflow reads the variable when it is imported, and again for each event.
    """
    if not os.environ.get("MLFLOW_DISABLE_TELEMETRY"):
        os.environ["MLFLOW_DISABLE_TELEMETRY"] = "true"


def mlflow_name(name: str) -> str:
    """Replaces the characters that MLflow refuses in the name of a metric or tag."""
    # Replace slashes with dots, because MLflow names files after metrics. Otherwise the metrics
    # `responses` and `responses/train` would need a file and a folder of the same name.
    return re.sub(r"[^\w. :-]", "_", name.replace("/", "."))


@checked
class MLflow(Tracker):
    """Logs to MLflow.

    If MLFLOW_RUN_ID is set and the run directory has no MLflow run yet, rows go to the run with
    that id.

    Args:
        run_dir: the directory of the local database `mlflow.db`, which is used if there is no
            server.
        tracking_uri: the address of a server, such as http://localhost:5000. None uses
            MLFLOW_TRACKING_URI, or else the local database.
        experiment_name: the MLflow experiment of the run. None uses MLFLOW_EXPERIMENT_NAME, or else
            `rlzoo`.
        title, rollouts_every: see `Tracker`.
    """

    library = "mlflow"

    def __init__(
        self,
        run_dir: PathText | Path,
        tracking_uri: Text | None = None,
        experiment_name: Text | None = None,
        title: Text | None = None,
        rollouts_every: AtLeast0 = 10,
    ) -> None:
        super().__init__(run_dir, title, rollouts_every)
        self.server = expand_home(tracking_uri) or os.environ.get("MLFLOW_TRACKING_URI")
        variable = os.environ.get("MLFLOW_EXPERIMENT_NAME")
        self.experiment_name = experiment_name or variable or "rlzoo"

    def start_run(self, run_id: str | None) -> tuple[Any, str]:
        turn_off_mlflow_telemetry()
        from mlflow import MlflowClient

        client = MlflowClient(self.server or self._local_uri())
        if not self.server:
            relocate_artifacts(self.run_dir)
        if run_id is None and (run_id := os.environ.get("MLFLOW_RUN_ID") or None):
            self._check_exists(client, run_id)
        if run_id is not None:
            client.update_run(run_id, status="RUNNING")
            return client, run_id
        experiment_id = self._open_experiment(client)
        return client, client.create_run(experiment_id, run_name=self.title).info.run_id

    def _open_experiment(self, client: Any) -> str:
        """Returns the id of the experiment, which is created if it does not exist."""
        if experiment := client.get_experiment_by_name(self.experiment_name):
            return str(experiment.experiment_id)
        # MLflow stores the tables of responses as artifacts. Without an MLflow server, the
        # artifacts go into the run directory, as MLflow's database does.
        location = None if self.server else artifact_location(self.run_dir)
        try:
            return str(client.create_experiment(self.experiment_name, location))
        except Exception:
            # A run that starts at the same time may have created it meanwhile.
            if experiment := client.get_experiment_by_name(self.experiment_name):
                return str(experiment.experiment_id)
            raise

    def _check_exists(self, client: Any, run_id: str) -> None:
        from mlflow.exceptions import MlflowException

        try:
            client.get_run(run_id)
        except MlflowException as error:
            raise UserError(
                f"MLFLOW_RUN_ID={run_id} cannot be opened ({error}). Set MLFLOW_TRACKING_URI to the"
                " server that has this run, or unset MLFLOW_RUN_ID."
            ) from error

    def _local_uri(self) -> str:
        """Returns the URI of a local SQLite database in the run directory.

        If the run began with MLflow's file store, or if SQLAlchemy is not installed, the file store
        is used instead. MLflow opens it only with MLFLOW_ALLOW_FILE_STORE=true.
        """
        folder = (self.run_dir / "mlruns").resolve()
        if folder.exists() or not (find_spec("sqlalchemy") and find_spec("alembic")):
            os.environ.setdefault("MLFLOW_ALLOW_FILE_STORE", "true")
            return folder.as_uri()
        self.run_dir.mkdir(parents=True, exist_ok=True)
        return f"sqlite:///{self.run_dir.resolve()}/mlflow.db"

    def send_settings(self, run: Any, settings: dict[str, Any]) -> None:
        # The settings are sent as tags and not as parameters, since a resume may change them.
        for key, value in leaves(settings):
            run.set_tag(self.run_id, mlflow_name(key), str(value)[:5000])

    def send_metrics(self, run: Any, row: dict[str, float], step: int) -> None:
        from mlflow.entities import Metric

        now = int(1000 * time.time())
        values = zip(map(mlflow_name, row), row.values(), strict=True)
        run.log_batch(self.run_id, metrics=[Metric(n, value, now, step) for n, value in values])

    def send_table(self, run: Any, table: Table, step: int) -> None:
        run.log_table(self.run_id, dict(table), f"rollouts/step_{step:06d}.json")

    def end_run(self, run: Any, succeeded: bool) -> None:
        run.set_terminated(self.run_id, "FINISHED" if succeeded else "FAILED")
