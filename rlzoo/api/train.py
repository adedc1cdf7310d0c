"""The Python interface: `rlzoo.train(...)` trains, `rlzoo.load(run_dir)` opens a finished run."""

from __future__ import annotations

import logging
import os
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack, overload

from omegaconf import DictConfig, OmegaConf

from rlzoo.api.devices import (
    choose_gpu,
    default_trainers,
    flatten_trainer,
    follow_launcher,
    require_launcher,
)
from rlzoo.api.given_callbacks import callback_choices, callback_list, check_checkpoint_callback
from rlzoo.api.given_components import check_questions, component_choices, split_object_arguments
from rlzoo.api.given_inputs import add_inputs
from rlzoo.config.choices import choose_reward, tool_choice
from rlzoo.config.composition import UnknownKeys, search_path_of
from rlzoo.config.group_choices import override_key
from rlzoo.config.other_libraries import explain
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.repeated import TRUST, repeated_by_training
from rlzoo.config.schema import check_run_paths
from rlzoo.config.split_rows import take_split_rows
from rlzoo.errors import UserError, refuse_remote_run_dir
from rlzoo.launch.inputs import check_folder, check_start, resumed_run
from rlzoo.launch.run_dir import unchanged_if_refused
from rlzoo.models.freeing import free_large_algorithms
from rlzoo.records import local
from rlzoo.utils.cluster import is_first
from rlzoo.utils.launch_checks import check_processes
from rlzoo.utils.plain_values import leaves

if TYPE_CHECKING:
    from lightning import Callback
    from transformers import PreTrainedModel, PreTrainedTokenizerBase

    from rlzoo.algos import PolicyAlgorithm
    from rlzoo.api.trained_run import TrainedRun
    from rlzoo.samplers import Sampler
    from rlzoo.types.kwargs import TrainKwargs

_in_use = threading.Lock()

log = logging.getLogger(__name__)


# The first overload lets editors complete the names of settings. The second accepts dotted names,
# and the arguments of a user's classes.
@overload
def train(*overrides: str, **settings: Unpack[TrainKwargs]) -> TrainedRun: ...
@overload
def train(*overrides: str, **settings: Any) -> TrainedRun: ...
def train(
    *overrides: str,
    algo: str | type[PolicyAlgorithm] | None = None,
    sampler: str | type[Sampler] | Sampler | None = None,
    model: str | os.PathLike[str] | PreTrainedModel | TrainedRun | None = None,
    tokenizer: PreTrainedTokenizerBase | None = None,
    data: Any = None,
    reward: Any = None,
    tools: Sequence[Callable[..., Any]] = (),
    environment: str | type | Callable[[], Any] | None = None,
    agent: str | Callable[..., Any] | None = None,
    callbacks: Sequence[Callback] | Callback | None = (),
    **settings: Any,
) -> TrainedRun:
    """Trains a model with reinforcement learning, like `rlzoo run`.

    The defaults are GRPO, the sampler "uniform", the model "tiny", the data "arithmetic" and the
    reward "math". Unlike `rlzoo run`, it uses a GPU by default if there is one.

    Args:
        overrides: settings as on the command line, such as "experiment=open_rs/exp3".
        algo: the name of a config in conf/algo, or a class.
        sampler: the name of a config in conf/sampler, a class or an instance.
        model: the name of a config in conf/model, the directory or hub name of a model or of a
            peft adapter, an earlier run, or a loaded model, which is saved to the run directory. A
            loaded peft model is saved with its adapter merged, and trains a new adapter of the same
            shape.
        tokenizer: the model's tokenizer; None loads the one that comes with the model.
        data: the name of a config in conf/data, a file, a name on the hub, a `datasets.Dataset`, a
            DataFrame, a list of dicts, or a list of prompts as text. In-memory rows are saved to
            the run directory. Columns are detected by their names; set `question_column` and
            `answer_column` if that fails. Answers may be missing if the reward is a function
            without a parameter `answer` or `ground_truth`. A list or dict of datasets, or of
            `rlzoo.Source`, is a dataset mixture.
        reward: the name of a config in conf/reward, a function, the name of a classifier or reward
            model, or a list of these, whose rewards are added up. A function may have the signature
            of rlzoo, TRL or verl. If the environment has a `get_reward` method, that is the
            default.
        tools: functions that the model can call while it answers.
        environment: the name of a config in conf/environment; a class whose public methods are
            tools, as in TRL's trainers; or a text environment class with Gymnasium's `reset` and
            `step`.
        agent: a function `agent(client, **row)` that calls the model with a client of the `openai`
            package, and returns the final answer as text or the reward as a number.
        callbacks: further Lightning callbacks. `on_boundary(run, algo)` is called after each
            rollout step. A `rlzoo.callbacks.Checkpoint` replaces the default one.
        settings: any setting of the command line: `lr=1e-6`, `max_responses=20_000`,
            `engine="vllm"`. A name that is unique needs no group prefix.

    Returns:
        The run, with its metrics, model and report.

    Raises:
        UserError: a setting is invalid, or the run cannot continue.
        KeyboardInterrupt: the run was interrupted. It resumes with `run_dir=..., ckpt_path="last"`.
        SystemExit: the run received SIGTERM, SIGHUP or SLURM's SIGUSR1. It has saved a checkpoint,
            and resumes in the same way.
    """
    if not _in_use.acquire(blocking=False):
        raise UserError(
            "Another thread is already training in this process. Concurrent runs would interfere"
            " with each other, because they share the global random state. Start the second run"
            " after the first one ends, or in a separate process."
        )
    try:
        with local.owned_by({}) as objects:
            # If `model` is an earlier `TrainedRun`, use the directory of its trained policy.
            model = getattr(model, "policy_path", model)
            callbacks = callback_list(callbacks, sampler)
            names = [override_key(text) for text in (*overrides, *settings)]
            reward = choose_reward(reward, environment, names)
            chosen = tool_choice(tools, environment, agent)
            with search_path_of(overrides):
                chosen |= component_choices(algo, sampler, model, data, reward)
                trainers = default_trainers(overrides, settings)
            overrides = (*trainers.overrides, *overrides)
            chosen |= {"trainer": trainers.without_gpu}
            chosen |= callback_choices(callbacks, overrides, settings)
            overrides, arguments = split_object_arguments(overrides, chosen)
            settings, split_rows = take_split_rows(arguments | flatten_trainer(settings))
            with configured_by(overrides, chosen | settings) as cfg:
                follow_launcher(cfg)
                if data is None and not any(text.startswith("data=") for text in overrides):
                    check_questions(cfg)
                check_run_paths(cfg)
                refuse_remote_run_dir(cfg.run_dir)
                check_checkpoint_callback(cfg, callbacks)
                check_folder(cfg)
                with unchanged_if_refused(Path(cfg.run_dir)):
                    with resumed_run(cfg):
                        add_inputs(cfg, model, tokenizer, data, split_rows)
                    check_start(cfg)
                    choose_gpu(cfg, overrides, chosen | {"trainer": trainers.with_gpu}, settings)
                    fit(cfg)
                wait_for_results()
                return trained_run(cfg, objects)
    except UserError as error:
        if settings.get("debug", "debug=true" in overrides):
            raise
        # Drop the chained exception: its stack frames hold the models, and a notebook keeps the
        # last error alive.
        error.__context__ = None
        if isinstance(error, UnknownKeys):
            error = UserError(explain(error))
        # Raise without the stack frames of rlzoo and Lightning, so that the message is easy to
        # find.
        raise error.with_traceback(None) from None
    finally:
        _in_use.release()
        free_large_algorithms()


def wait_for_results() -> None:
    """Waits until rank 0 has written all results."""
    from torch import distributed

    if distributed.is_initialized():
        distributed.barrier()


def load(
    run_dir: str | os.PathLike[str],
    *,
    untrusted: bool = False,
    trust_remote_code: bool | None = None,
    stored: Mapping[str, Any] | None = None,
) -> TrainedRun:
    """Opens the directory of a run that `rlzoo.train` or `rlzoo run` started.

    Args:
        untrusted: set this for a run from someone you do not trust. No class or function outside
            rlzoo that its settings name is called, and no custom code of its model runs
            (docs/trust.md).
        trust_remote_code: whether to run the code that comes with the model. It is required if the
            run was trained with `model.trust_remote_code=true`.
        stored: the run's settings that apply only if you repeat them, by dotted key, as in
            `{"environment.isolation": "limits"}`. These are its secrets, its judge's `address` and
            `api_key_variable`, and `isolation=limits`.
    """
    from rlzoo.api.trained_run import TrainedRun

    trust = {} if trust_remote_code is None else {TRUST: trust_remote_code}
    return TrainedRun(run_dir, untrusted=untrusted, stored={**(stored or {}), **trust})


def trained_run(cfg: DictConfig, objects: local.Entries) -> TrainedRun:
    """Builds the `TrainedRun` that `train` returns, with the caller's in-memory objects.

    These are the objects without an import path, such as lambdas, that generation and evaluation
    may need as tools or rewards.
    """
    run = load(Path(cfg.run_dir) / ("trial" if cfg.trial else ""), stored=repeated_by_training(cfg))
    nodes = [cfg.algo, cfg.get("sampler"), *cfg.callbacks.values()]
    for_training = {node.get("_target_") for node in nodes if node}
    run._local_objects = {path: x for path, x in objects.items() if path not in for_training}
    local.remember_run(run.path, run._local_objects)
    return run


def fit(cfg: DictConfig) -> None:
    """Trains, and raises an exception with advice if the run is interrupted or fails."""
    from rlzoo import run
    from rlzoo.callbacks.preemption import Preempted, received
    from rlzoo.cli.trial import try_run
    from rlzoo.cli.trial_advice import Syntax
    from rlzoo.launch.training import train_checked

    if cfg.plan:
        raise UserError(
            f"plan={cfg.plan}: rlzoo.train() doesn't support dry runs. Use `rlzoo run plan=true`,"
            " or trial=True."
        )
    with messages_shown():
        require_launcher(cfg.trainer.devices, cfg.trainer.num_nodes)
        check_processes(cfg.trainer, sweep=False, run_dir=str(cfg.run_dir))
        # Forget the signals that an earlier run in this process received.
        received.clear()
        try:
            try_run(cfg, Syntax.PYTHON) if cfg.trial else train_checked(cfg)
            # A signal during the last step lets the run complete, but the program must still stop.
            stopped_by = next((signal.Signals(number).name for number in received), None)
        except (KeyboardInterrupt, SystemExit) as error:
            if not run.is_interrupt(error):
                raise
            stopped_by = "SIGINT"
        except Preempted as signal_:
            stopped_by = str(signal_)
        except Exception as error:
            if message := run.explain(error, cfg):
                raise UserError(message) from error
            raise
        # Raised outside the `except` block, since a chained exception would keep the run's memory
        # alive.
        if stopped_by:
            hint = f'rlzoo.train(..., run_dir="{cfg.run_dir}", ckpt_path="last")'
            is_saved = run.last_checkpoint(cfg).exists()
            if stopped_by == "SIGINT":
                can_resume = OmegaConf.select(cfg, "callbacks.checkpoint") and not cfg.trial
                advice = f"{hint} continues it." if can_resume else "No checkpoint was saved."
                raise KeyboardInterrupt(f"The run was interrupted. {advice}")
            state = f"saved. {hint} continues the run." if is_saved else "no checkpoint was saved."
            print(f"rlzoo: {stopped_by}: {state}", file=sys.stderr)
            sys.exit(run.PREEMPTED)
        report_local_objects(cfg)


@contextmanager
def messages_shown() -> Iterator[None]:
    """Prints rlzoo's log messages to stdout, unless the program has set up logging itself."""
    if logging.getLogger().handlers or not is_first():
        yield
        return
    logger = logging.getLogger("rlzoo")
    handler = logging.StreamHandler(sys.stdout)
    level = logger.level
    logger.addHandler(handler)
    logger.setLevel(logging.INFO)
    try:
        yield
    finally:
        logger.removeHandler(handler)
        logger.setLevel(level)


def report_local_objects(cfg: DictConfig) -> None:
    """Logs the names of the config's `_target_` objects that the calling script defines.

    They must move to a module before `rlzoo run --config` can repeat the run.
    """
    targets = {str(value) for key, value in leaves(cfg) if key.endswith("_target_")}
    if names := sorted(filter(None, map(local.name_in_program, targets))):
        log.info(
            f"To repeat this run with `rlzoo run --config {cfg.run_dir}/config.yaml`, move"
            f" {' and '.join(names)} from this program to a module."
        )
