"""Makes rlzoo's `Checkpoint` look like a `ModelCheckpoint` to Trainer, loggers and user code.

Lightning looks for `ckpt_path="last"` only in the folders of callbacks of that class, and takes
`"best"` from their `best_model_path`.
"""

import math
import os
import weakref
from collections.abc import Callable, Iterable
from functools import wraps
from pathlib import Path
from typing import Any, NoReturn

import torch
from lightning import Callback, Trainer
from lightning.pytorch.callbacks import ModelCheckpoint

from rlzoo.errors import UserError
from rlzoo.logs.monitor import Mode, choose_mode
from rlzoo.models.checkpoints import best_weights, last_checkpoint
from rlzoo.utils.introspection import check_argument
from rlzoo.utils.private_names import require_private

ADD_ONE = "Add a ModelCheckpoint for that."
FIXED_NAMES = f"The files are named step_N.ckpt, weights_N.ckpt and last.ckpt. {ADD_ONE}"
BY_STEPS = "Set `every`, which counts rollout steps."
# Maps each argument of ModelCheckpoint, except `monitor` and `mode`, to advice on what to use in
# rlzoo instead.
ADVICE = {
    "dirpath": "Pass `run_dir`. Checkpoints are saved in its checkpoints/ subdirectory.",
    "filename": FIXED_NAMES,
    "auto_insert_metric_name": FIXED_NAMES,
    "enable_version_counter": FIXED_NAMES,
    "verbose": "Read `best_model_path` and `best_model_score`.",
    "save_top_k": "Set `keep_best`, or `keep_every_n_steps` to keep full checkpoints.",
    "save_last": "last.ckpt is always saved.",
    "save_weights_only": (
        "The best checkpoints contain only weights, and the last one contains the full training"
        " state."
    ),
    "save_on_exception": "After an error, the last completed rollout step is always saved.",
    "every_n_train_steps": BY_STEPS,
    "every_n_epochs": BY_STEPS,
    "save_on_train_epoch_end": BY_STEPS,
    "train_time_interval": "Set `every_seconds`.",
}
NAME_PARTS = {"CHECKPOINT_NAME_LAST": "last", "FILE_EXTENSION": ".ckpt"}


def refusing_lightnings_arguments[**Arguments](
    init: Callable[Arguments, None],
) -> Callable[Arguments, None]:
    """Wraps a constructor so that it refuses ModelCheckpoint's arguments, with advice."""

    @wraps(init)
    def construct(*args: Arguments.args, **kwargs: Arguments.kwargs) -> None:
        for name, value in kwargs.items():
            if name in ADVICE:
                raise UserError(f"Checkpoint({name}={value!r}) is not supported. {ADVICE[name]}")
        init(*args, **kwargs)

    return construct


class ModelCheckpointInterface(ModelCheckpoint):
    """Provides the attributes of a ModelCheckpoint for rlzoo's files, but saves nothing."""

    # ModelCheckpoint builds the name `last.ckpt` from CHECKPOINT_NAME_LAST and FILE_EXTENSION. Both
    # are pinned here, since a program may change them on ModelCheckpoint itself.
    CHECKPOINT_NAME_LAST = NAME_PARTS["CHECKPOINT_NAME_LAST"]
    FILE_EXTENSION = NAME_PARTS["FILE_EXTENSION"]

    # ModelCheckpoint's saving hooks are disabled. The loop decides when to save, since only it
    # knows where a rollout step ends.
    on_train_batch_end = Callback.on_train_batch_end
    on_train_epoch_end = Callback.on_train_epoch_end
    on_validation_end = Callback.on_validation_end
    on_exception = Callback.on_exception
    on_train_end = Callback.on_train_end

    def __init__(self, folder: Path, monitor: str | None, keep_best: int, mode: Mode) -> None:
        require_private(ModelCheckpoint, "_find_last_checkpoints", "lightning")
        super().__init__(folder.absolute(), save_last="link", every_n_epochs=0)
        self.given_mode = mode
        self.is_attached = False
        self.monitor = monitor
        self.save_top_k = keep_best
        self.folder = folder
        self.keep_best = keep_best
        self.best = []
        attributes = {name: vars(self)[name] for name in ADVICE if name in vars(self)}
        self._fixed_attributes = attributes | NAME_PARTS

    @property
    def state_key(self) -> str:
        """The key in a checkpoint, which is the same for all subclasses.

        Until `setup`, each instance has a key of its own. Otherwise Lightning would refuse two of
        them before `refuse_several` can say what to do.
        """
        return "Checkpoint" if self.is_attached else f"Checkpoint-{id(self)}"

    @property
    def mode(self) -> str:
        return choose_mode(self.monitor, self.given_mode)

    @mode.setter
    def mode(self, mode: str) -> None:
        self.given_mode = check_argument("Checkpoint.mode", Mode, mode)

    @property
    def sign(self) -> int:
        """The factor that makes a better score the larger one."""
        return -1 if self.mode == "min" else 1

    @property
    def best(self) -> list[tuple[float, str]]:
        """The scores and file names of the best weights, the best one first."""
        return self._best

    @best.setter
    def best(self, best: list[tuple[float, str]]) -> None:
        self._best = best
        ranked = [(self.path_of(name), torch.tensor(score)) for score, name in best]
        self.best_k_models = dict(ranked)
        self.best_model_path = ranked[0][0] if ranked else ""
        self.best_model_score = ranked[0][1] if ranked else None
        is_full = 0 < len(ranked) == self.keep_best
        kth = ranked[-1] if is_full else ("", torch.tensor(-self.sign * math.inf))
        self.kth_best_model_path, self.kth_value = kth

    @property
    def best_model_path(self) -> str:
        """The path of the best weights, or "" if there are none.

        They may come from an earlier run in the same folder. Without a monitor, the last checkpoint
        counts as the best.
        """
        if self._best_model_path:
            return self._best_model_path
        if self.monitor is None:
            return self.last_model_path
        link = best_weights(Path(str(self.dirpath)))
        return os.path.realpath(link) if os.path.exists(link) else ""

    @best_model_path.setter
    def best_model_path(self, path: str) -> None:
        self._best_model_path = path

    @property
    def last_model_path(self) -> str:
        """The path of the last checkpoint; "" if there is none."""
        link = str(last_checkpoint(Path(str(self.dirpath))))
        return link if os.path.exists(link) else ""

    @last_model_path.setter
    def last_model_path(self, path: str) -> None:
        """Raises a UserError unless `path` is "", which ModelCheckpoint's constructor assigns."""
        if path:
            raise UserError(f"Checkpoint.last_model_path={path!r} is not supported. {FIXED_NAMES}")

    def _find_last_checkpoints(self, trainer: Trainer) -> set[str]:
        """Returns the candidates for `ckpt_path="last"`, also in a copy that has lost its links."""
        return {self.last_model_path} - {""}

    def path_of(self, name: str) -> str:
        return os.path.join(str(self.dirpath), name)

    def format_checkpoint_name(self, *args: Any, **kwargs: Any) -> NoReturn:
        raise UserError(f"Checkpoint.format_checkpoint_name is not supported. {FIXED_NAMES}")

    def refuse_changed_attributes(self) -> None:
        """Raises a UserError if a program has set an option of ModelCheckpoint as an attribute."""
        for name, initial in self._fixed_attributes.items():
            if (value := getattr(self, name)) != initial:
                advice = ADVICE.get(name, FIXED_NAMES)
                raise UserError(f"Checkpoint.{name}={value!r} is not supported. {advice}")

    def notify_loggers(self, trainer: Trainer) -> None:
        """Notifies the loggers of a save. Some upload files, like `WandbLogger(log_model=)`."""
        if trainer.is_global_zero:
            for logger in trainer.loggers:
                logger.after_save_checkpoint(weakref.proxy(self))


def lightnings_checkpoints(callbacks: Iterable[Callback]) -> list[ModelCheckpoint]:
    """Returns the callbacks that are real ModelCheckpoints, and not rlzoo's `Checkpoint`."""
    candidates = (x for x in callbacks if not isinstance(x, ModelCheckpointInterface))
    return [x for x in candidates if isinstance(x, ModelCheckpoint)]


def refuse_several(callbacks: Iterable[Callback]) -> None:
    """Raises a UserError if more than one of the callbacks is rlzoo's `Checkpoint`."""
    count = sum(isinstance(x, ModelCheckpointInterface) for x in callbacks)
    if count > 1:
        raise UserError(
            f"Only one Checkpoint callback is supported, but found {count}. A single Checkpoint"
            " (callbacks.checkpoint in the config) saves the last checkpoint, the best weights"
            " (keep_best) and every Nth step (keep_every_n_steps). To monitor a second metric, add"
            " a ModelCheckpoint with its own dirpath."
        )
