"""The Python interface: `rlzoo.train(...)` trains, `rlzoo.load(run_dir)` opens a finished run."""

from __future__ import annotations

import logging
import os
import re
import signal
import sys
import threading
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any, Unpack, cast, overload

from hydra.core.override_parser.overrides_parser import OverridesParser
from hydra.errors import HydraException
from omegaconf import DictConfig, OmegaConf

from rlzoo.api.devices import (
    choose_gpu,
    default_trainers,
    flatten_trainer,
    follow_launcher,
    require_launcher,
)
from rlzoo.api.given_callbacks import callback_choices, callback_list, check_checkpoint_callback
from rlzoo.config.algorithm_nodes import nearest_class
from rlzoo.config.choices import (
    algorithm_choice,
    choose_reward,
    data_choice,
    model_choice,
    reward_choice,
    sampler_choice,
    tool_choice,
)
from rlzoo.config.class_source import source_arguments
from rlzoo.config.composition import (
    UnknownKeys,
    search_path_of,
    setting_groups,
    syntax_message,
)
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.group_choices import override_key
from rlzoo.config.other_libraries import explain
from rlzoo.config.python_overrides import configured_by, split_settings
from rlzoo.config.repeated import TRUST, repeated_by_training
from rlzoo.config.schema import check_run_paths
from rlzoo.config.signatures import signature_of
from rlzoo.config.sources import add_data
from rlzoo.config.split_rows import take_split_rows
from rlzoo.errors import UserError, refuse_remote_run_dir
from rlzoo.launch.inputs import check_folder, check_start, resumed_run
from rlzoo.launch.run_dir import unchanged_if_refused
from rlzoo.logs.run_folder import INPUTS, Content, folder_content
from rlzoo.models.freeing import free_large_algorithms
from rlzoo.records import local
from rlzoo.utils.cluster import is_first, srun_ranks, under_torchrun
from rlzoo.utils.launch_checks import check_processes
from rlzoo.utils.own_files import reserve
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


def split_object_arguments(
    overrides: Sequence[str], chosen: Mapping[str, Any]
) -> tuple[tuple[str, ...], dict[str, Any]]:
    """Turns the overrides for a component that was passed as an object into keywords.

    Its node is set after Hydra has applied the overrides, and would replace their values.

    Returns:
        The remaining overrides, and the keywords.
    """
    _, values = split_settings(chosen)
    nodes = tuple(f"{key}." for key in values if key.startswith(("reward", "sampler")))
    remaining = []
    keywords = {}
    for text in overrides:
        key = override_key(text)
        is_choice = "." not in key
        # The math verifier's settings are dropped with the verifier that the object replaces.
        is_for_verifier = re.match(r"reward\.parts\.accuracy\b(?!\.weight$)", key)
        is_for_node = not is_choice and not is_for_verifier and f"{key}.".startswith(nodes)
        if not is_for_node and not is_class_argument(key, values):
            remaining.append(text)
            continue
        try:
            keywords[key] = OverridesParser.create().parse_override(text).value()
        except HydraException as error:
            raise UserError(syntax_message(text)) from error
    return tuple(remaining), keywords


def is_class_argument(key: str, values: Mapping[str, Any]) -> bool:
    """Returns whether a short or full key is an argument of a given algorithm or sampler class."""
    if key in setting_groups():
        return False
    if "sampler" in values and key in signature_of(values["sampler"]).arguments:
        return True
    if "algo._target_" not in values:
        return False
    path = values["algo._target_"]
    inherited = source_arguments(nearest_class(path))
    name = key.removeprefix("algo.")
    return name in signature_of({"_target_": path}).arguments and name not in inherited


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


def component_choices(
    algo: Any, sampler: Any, model: Any, data: Any, reward: Any
) -> dict[str, Any]:
    """Converts `train`'s component arguments, such as `algo`, to config settings.

    Arguments that are None are skipped.
    """
    arguments = {
        algorithm_choice: algo,
        sampler_choice: sampler,
        model_choice: model,
        data_choice: data,
        reward_choice: reward,
    }
    chosen: dict[str, Any] = {}
    for choice, value in arguments.items():
        if value is not None:
            chosen |= choice(value)
    return chosen


def check_questions(cfg: DictConfig) -> None:
    """Raises a UserError if a custom environment class is used without `data=`.

    The environment would otherwise run on the default arithmetic data.
    """
    target = OmegaConf.select(cfg, "environment.target")
    if is_agent_node(cfg.get("environment")):
        return
    if target and isinstance(target, str) and cfg.data._target_.endswith("ArithmeticPrompts"):
        raise UserError(
            f"environment={target.rpartition('.')[2]} needs data= with the opening prompt of each"
            " episode and any columns that its reset() accepts. If all episodes start the same way,"
            ' pass data=[{"prompt": "Play the game."}] * 256.'
        )


def add_inputs(
    cfg: DictConfig, model: Any, tokenizer: Any, data: Any, split_rows: Mapping[str, Any]
) -> None:
    """Saves an in-memory model, tokenizer and data in the run directory.

    Their paths are written to `cfg`.

    Args:
        split_rows: the validation and test rows, by the name of their setting.
    """
    folder = Path(str(cfg.run_dir)) / INPUTS
    if not isinstance(model, str | os.PathLike | None):
        add_model(cfg, model, tokenizer, folder)
    elif isinstance(tokenizer, str | os.PathLike):
        cfg.tokenizer = os.fspath(tokenizer)
    elif tokenizer is not None:
        if not hasattr(tokenizer, "save_pretrained"):
            raise UserError(
                f"tokenizer={tokenizer!r:.80} is not a tokenizer. Pass a loaded tokenizer or its"
                " directory."
            )
        cfg.tokenizer = str(save_tokenizer(tokenizer, folder))
    add_data(cfg, data, split_rows, folder)


def save_tokenizer(tokenizer: PreTrainedTokenizerBase, folder: Path) -> Path:
    """Saves a loaded tokenizer in `folder`, and returns its directory.

    A resumed run keeps the tokenizer that it began with, and refuses another one.
    """
    path = folder / "tokenizer"
    if not path.exists() or folder_content(folder.parent) is not Content.RESUMABLE_RUN:
        tokenizer.save_pretrained(reserve(folder.parent, f"{folder.name}/{path.name}"))
        return path
    if differs_from_saved(tokenizer, path):
        raise UserError(
            f"tokenizer= has a different vocabulary or chat template from {path}, which the run in"
            " this run_dir started with. Pass that directory, or choose a new run_dir."
        )
    return path


def differs_from_saved(tokenizer: PreTrainedTokenizerBase, path: Path) -> bool:
    pair = type(tokenizer).from_pretrained(path), tokenizer
    # A processor, which TRL takes in place of a tokenizer, contains one.
    tokenizers = (getattr(x, "tokenizer", x) for x in pair)
    before, now = ((x.get_vocab(), x.chat_template, x.eos_token) for x in tokenizers)
    return before != now


def add_model(cfg: DictConfig, given: PreTrainedModel, tokenizer: Any, folder: Path) -> None:
    """Saves a loaded model, and sets the path, quantization and LoRA settings in `cfg.model`."""
    from rlzoo.models.loaded import check_all_quantized, check_merge, check_trainable
    from rlzoo.models.lora.from_peft import has_adapters, settings_without_towers, unwrap
    from rlzoo.models.lora.notices import check_adapter_was_loaded, warn_of_missing_tokenizer
    from rlzoo.models.quantization import quantization_of

    model = cast("PreTrainedModel", unwrap(given))
    # Saving merges the LoRA adapters into the weights. So the run gets new adapters with the same
    # settings, unless `model.lora` is already set.
    if has_adapters(model):
        check_merge(model)
        check_adapter_was_loaded(model)
        if tokenizer is None:
            warn_of_missing_tokenizer(model, "rlzoo.train")
        if cfg.model.get("lora") is None:
            cfg.model.lora = settings_without_towers(model)
    # The saved copy is dequantized, so the run must be told to quantize it again.
    if quantization := quantization_of(model):
        check_all_quantized(model)
        cfg.model.quantization = cfg.model.get("quantization") or quantization
    elif cfg.model.get("lora") is None:
        check_trainable(model)
    trust = bool(cfg.model.get("trust_remote_code"))
    cfg.model.path = str(save_model(model, tokenizer, folder, trust, cfg.model.get("dtype")))


def save_model(
    model: PreTrainedModel,
    tokenizer: Any,
    folder: Path,
    trust_remote_code: bool = False,
    dtype: str | None = None,
) -> Path:
    """Saves a loaded model in `folder`, and returns the model's directory.

    Its tokenizer is saved too, and its prompt template if known. So are the names of its frozen
    weights, unless the model is quantized or has adapters.

    Args:
        dtype: the setting `model.dtype`.
    """
    import torch

    from rlzoo.models.loaded import tokenizer_source, write_copy, write_merged
    from rlzoo.models.lora.from_peft import has_adapters
    from rlzoo.models.quantization import prepare_quantized, quantization_of
    from rlzoo.models.saving import save_policy, write_frozen, write_template
    from rlzoo.models.staging import staged
    from rlzoo.models.tokenizer import adopt_processor_template, read_tokenizer
    from rlzoo.models.trained_template import trained_template
    from rlzoo.models.weight_digests import differs_from_files

    if under_torchrun() or srun_ranks():
        raise UserError(
            "model= is a loaded model, which isn't supported with multiple processes. Save it once"
            " with model.save_pretrained(FOLDER) and tokenizer.save_pretrained(FOLDER), and pass"
            " FOLDER."
        )
    if isinstance(tokenizer, str | os.PathLike | None):
        name = os.path.expanduser(tokenizer or tokenizer_source(model))
        if not name:
            raise UserError(
                "model= was built from a config, so it has no tokenizer. Pass tokenizer=."
            )
        tokenizer = read_tokenizer(name, trust_remote_code)
        adopt_processor_template(tokenizer, name, model.config)
    path = folder / "model"
    if path.exists() and folder_content(folder.parent) is Content.RESUMABLE_RUN:
        if differs_from_files(model.state_dict(), path):
            log.warning(
                f"model= has different weights from {path}, which the run in this run_dir started"
                " with and will keep using. To train the model you passed, choose a new run_dir."
            )
        if differs_from_saved(tokenizer, path):
            log.warning(
                f"The tokenizer has a different vocabulary or chat template from {path}, which the"
                " run in this run_dir will keep using. To use the tokenizer you passed, choose a"
                " new run_dir."
            )
        # The run already has checkpoints, so keep its previously saved model. The current `train`
        # call will either resume that run or be refused.
        return path
    reserve(folder.parent, f"{folder.name}/{path.name}")
    with staged(path, [path]) as (new,):
        if has_adapters(model):
            write_merged(model, tokenizer, new, getattr(torch, str(dtype), torch.float32))
        elif quantization_of(model):
            prepare_quantized(model)
            save_policy(model, tokenizer, new)
        else:
            write_copy(model, tokenizer, new)
            write_frozen(new, model)
        write_template(new, trained_template(model.name_or_path))
    return path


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
