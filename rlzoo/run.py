"""The training command, `rlzoo run algo=grpo sampler=gvm`: composes the settings and trains."""

import errno
import logging
import os
import re
import sys
from collections.abc import Callable
from contextlib import ExitStack, nullcontext
from pathlib import Path
from signal import SIGINT, Signals
from typing import NoReturn

from hydra._internal.callbacks import Callbacks
from hydra.core.global_hydra import GlobalHydra
from hydra.core.hydra_config import HydraConfig
from hydra.core.utils import run_job
from hydra.errors import InstantiationException
from hydra.types import HydraContext, RunMode
from hydra.utils import get_class, get_method
from omegaconf import DictConfig, OmegaConf
from omegaconf.errors import OmegaConfBaseException

from rlzoo.config.beside_file import export_module_folders
from rlzoo.config.composition import (
    complete_arguments,
    constant_keys,
    escape_file_texts,
    flags_first,
    hydra_config,
    overrides_given,
    quoted_homes,
)
from rlzoo.config.hydra_flags import run_hydra_main
from rlzoo.config.names import refuse_passed_by_run
from rlzoo.config.origins import record_overrides
from rlzoo.config.sweeps import (
    JobFailed,
    is_search,
    maximize_by_default,
    read_failures,
    recording_failures,
)
from rlzoo.config.texts import text as quoted
from rlzoo.errors import (
    UserError,
    describe_raised,
    is_out_of_memory,
    one_line,
    print_stack_trace,
    write_error,
)
from rlzoo.logs.details import is_for_terminal
from rlzoo.logs.warning_files import recording_warnings
from rlzoo.redaction import redact, redacted_logs
from rlzoo.utils.closed_output import output_may_close
from rlzoo.utils.cluster import is_first
from rlzoo.utils.garbage import command_process, large_imports
from rlzoo.utils.launch_checks import check_processes, port_in_use
from rlzoo.utils.run_names import run_name

# The exit code of a run that failed, or that rlzoo refused to start.
FAILED = 2
INTERRUPTED = 130  # exit code of a run stopped by Ctrl-C
READ_ONLY = (errno.EACCES, errno.EPERM, errno.EROFS, errno.ENOTDIR, errno.EISDIR)
# The exit code of a run that saved and stopped after SIGTERM, SIGHUP or SLURM's SIGUSR1.
PREEMPTED = 143
EXCLUDE_KEYS = "hydra.job.config.override_dirname.exclude_keys"
# Import paths of optional functions, which are loaded only when they are needed.
PARTS = {
    # This function expands the arguments `--config FILE` and `reward=[a,b]`.
    "values": "rlzoo.config.config_file.expand_config_file",
    # This function translates a rejected command line, if it is a recipe of TRL or verl.
    "recipe": "rlzoo.config.translation.message.explain_recipe",
    "help": "rlzoo.cli.usage.help_text",
    "plan": "rlzoo.cli.plan.plan_lines",
    "trial": "rlzoo.cli.trial.try_run",
    # The keys from here on are names of error classes. Each maps to a function that adds advice to
    # the error's message.
    "UnknownKeys": "rlzoo.config.other_libraries.explain",
    "DoesNotFit": "rlzoo.memory.fitting.explain",
}


class Failure(SystemExit):
    """Ends the process, or one job of a sweep, with exit code 2 and a message."""

    def __init__(self, message: str) -> None:
        super().__init__(FAILED)
        self.message = message


def main() -> None:
    """Entry point; exits with 2 on an error, 130 on Ctrl-C, 143 on SIGTERM."""
    given = sys.argv[1:]
    try:
        if {"-h", "--help"} & {*sys.argv[1:]}:
            # `--help` prints the overview without reading the other arguments, since they may name
            # classes that import PyTorch.
            return print(get_method(PARTS["help"])(["--help"]))
        arguments = expand_arguments(sys.argv[1:])
        export_module_folders()
        sys.argv[1:] = arguments
        if any(text.endswith("=?") for text in arguments):
            if help_text := get_method(PARTS["help"])(arguments):
                return print(help_text)
        flags = any(argument.startswith("-") for argument in arguments)
        if flags:
            sys.argv[1:] = arguments = complete_arguments(flags_first(arguments))
        multirun = bool({"-m", "--multirun"} & {*arguments})
        if multirun or not any(argument.startswith("run_dir=") for argument in arguments):
            # Hydra composes the config more than once. Choose the run's name now, so that it is the
            # same each time.
            os.environ["RLZOO_RUN_NAME"] = run_name()
        if multirun:
            sys.argv.append(f"{EXCLUDE_KEYS}={constant_keys(arguments)}")
        if not flags:
            with ExitStack() as stack:
                # Composing the config imports PyTorch here if the config names a user's own
                # algorithm class.
                with large_imports():
                    cfg = stack.enter_context(hydra_config(arguments))
                if cfg.hydra.mode != RunMode.MULTIRUN:
                    return start(cfg)
    except UserError as error:
        fail(get_method(PARTS["recipe"])(given, message_of(error)))
    start_with_hydra()


def start_with_hydra() -> None:
    """Lets Hydra read the command line, for its flags and for sweeps."""
    maximize_by_default()
    # Hydra logs the overrides of each job.
    with redacted_logs(), recording_failures() as folder:
        try:
            run_hydra_main(run)
        except SystemExit as end:
            if end.code in (INTERRUPTED, PREEMPTED) or not read_failures(folder):
                raise
        if failures := read_failures(folder):
            fail("\n  ".join([f"{len(failures)} of the sweep's jobs failed:", *failures]))


def expand_arguments(arguments: list[str]) -> list[str]:
    """Rewrites the command line for Hydra, and inserts the settings of `--config FILE`."""
    if any(re.match(r"--config(=|$)|\+?reward=['\"]?\[", text) for text in arguments):
        arguments = get_method(PARTS["values"])(arguments)
    return quoted_homes(arguments)


def start(cfg: DictConfig) -> None:
    """Runs the job as `hydra.main` would, but reuses the already composed `cfg`.

    `hydra.main` would compose the settings twice more.
    """
    context = HydraContext(GlobalHydra.instance().config_loader(), Callbacks(cfg))
    run_job(run, cfg, "hydra.run.dir", None, context).return_value  # noqa: B018 (may raise)


def run(cfg: DictConfig) -> float | None:
    """Trains, and returns the best validation score if the run is a job of a sweep.

    If such a job fails, the sweeper decides whether the others still run.
    """
    # Hydra has just replaced the logging handlers, so add `is_for_terminal` again. This filter
    # decides which messages the terminal shows.
    for handler in logging.getLogger().handlers:
        handler.addFilter(is_for_terminal)
    hydra_config = HydraConfig.get()
    multirun = hydra_config.mode == RunMode.MULTIRUN
    if multirun:
        cfg.run_dir = hydra_config.runtime.output_dir  # each job of a sweep has its own directory
    launcher = get_class(hydra_config.launcher._target_).__mro__
    sweep = multirun and not any("submitit" in base.__module__ for base in launcher)
    # A plan only prints, so it may end when nobody reads it.
    output = nullcontext() if cfg.get("plan") else output_may_close()
    try:
        with output, recording_warnings():
            run_one(cfg, sweep)
        return job_score(cfg) if multirun and is_first() else None
    except Failure as failure:
        if not sweep:
            raise
        raise JobFailed(failure.message) from None


def job_score(cfg: DictConfig) -> float | None:
    """Returns a job's best validation score, for Hydra's sweeper.

    Fails if there is no score and the sweeper needs one to optimize.
    """
    from rlzoo.launch.summary import best_score

    score = best_score(cfg)
    if score is None and is_search(HydraConfig.get().sweeper):
        fail(
            "The run has no validation score in metrics.csv for the sweeper to optimize. Keep"
            " callbacks.validation, and a logger that writes this file, such as logger=csv."
        )
    return score


def run_one(cfg: DictConfig, sweep: bool) -> None:
    try:
        # If the command line has Hydra's flags, Hydra has composed `cfg` itself. It has then
        # neither recorded who set the settings, nor escaped `${` in prompt texts.
        record_overrides(cfg, overrides_given())
        escape_file_texts(cfg)
        refuse_passed_by_run(cfg)
        if cfg.get("plan") is False and cfg.get("ckpt_path") is None and is_first():
            print("Loading PyTorch.", flush=True)
        with large_imports():
            from rlzoo.launch.inputs import check_start
            from rlzoo.launch.training import train_checked

        check_start(cfg)
        if not cfg.plan and cfg.ckpt_path is None and is_first():
            print(f"The settings are valid. run_dir={cfg.run_dir}", flush=True)
        if cfg.plan:
            print("\n".join(get_method(PARTS["plan"])(cfg)))
            return
        check_processes(cfg.trainer, sweep, str(cfg.run_dir))
    except UserError as error:
        fail(message_of(error))
    train_or_exit(get_method(PARTS["trial"]) if cfg.trial else train_checked, cfg, sweep)


def train_or_exit(train: Callable[[DictConfig], object], cfg: DictConfig, sweep: bool) -> None:
    """Trains, and turns a signal or an error into a message and an exit code."""
    from rlzoo.callbacks.preemption import Preempted, received

    try:
        train(cfg)
        if is_first() and (SIGINT in received or (sweep and received)):
            # The signal arrived during the last step, so training has finished. Exit as after any
            # other signal, so that no further job or command starts.
            raise Preempted(Signals(min(received)).name)
    except Preempted as signal_:
        if is_first():
            state = "saved." if last_checkpoint(cfg).exists() else "no checkpoint was saved."
            print(f"rlzoo: {signal_}: {state} {go_on(cfg)}", file=sys.stderr)
        sys.exit(INTERRUPTED if str(signal_) == "SIGINT" else PREEMPTED)
    except (Exception, KeyboardInterrupt, SystemExit) as error:
        if is_interrupt(error):
            if is_first():
                print(f"\nInterrupted. {saved_state(cfg)} {go_on(cfg)}", file=sys.stderr)
            sys.exit(INTERRUPTED)
        message = explain(error, cfg)
        if message is None or cfg.debug is True:
            print_stack_trace()
        fail(message or describe_raised(error))


def is_interrupt(error: BaseException) -> bool:
    """Returns whether an exception was caused by a signal.

    Lightning calls `sys.exit` after Ctrl-C, and has a subclass of SystemExit for SIGTERM. Any other
    call of `sys.exit` is the user's.
    """
    if type(error) is SystemExit:
        return isinstance(error.__context__, KeyboardInterrupt)
    return isinstance(error, KeyboardInterrupt | SystemExit)


def message_of(error: UserError) -> str:
    """Returns an error's message, with advice if `PARTS` has a function for the error's class."""
    part = PARTS.get(type(error).__name__)
    return str(get_method(part)(error) if part else error)


def explain(error: BaseException, cfg: DictConfig) -> str | None:
    """Returns the message for an error that the user can fix, or None for a bug."""
    cause: BaseException | None = error
    while cause is not None:
        if isinstance(cause, UserError):
            return message_of(cause)
        if problem := write_error(cause, Path(cfg.run_dir), f"{saved_state(cfg)} {go_on(cfg)}"):
            if isinstance(problem, UserError):
                return str(problem)
            return f"The disk is full: {problem}. {saved_state(cfg)} Free some space. {go_on(cfg)}"
        if isinstance(cause, OSError) and cause.errno in READ_ONLY and inside(cause, cfg):
            return (
                f"The run directory is no longer writable: {cause}. {saved_state(cfg)} Make it "
                f"writable and resume with run_dir={cfg.run_dir} ckpt_path=last."
            )
        if is_out_of_memory(cause) and hasattr(cause, "__notes__"):
            # The training loop has attached a note that explains how to save memory.
            return cause.__notes__[-1]
        if "EADDRINUSE" in str(cause):
            return port_in_use(os.environ.get("MASTER_PORT", "chosen by Lightning"))
        if type(cause).__name__ == "MisconfigurationException":
            return f"Lightning doesn't support this configuration: {one_line(cause)}"
        cause = cause.__cause__ or cause.__context__
    if isinstance(error, (InstantiationException, OmegaConfBaseException)):
        return str(error)
    return None


def inside(error: OSError, cfg: DictConfig) -> bool:
    """Returns whether an error is about a file in the run directory."""
    folder = Path(cfg.run_dir).absolute()
    return error.filename is not None and folder in Path(str(error.filename)).absolute().parents


def last_checkpoint(cfg: DictConfig) -> Path:
    return Path(cfg.run_dir) / "checkpoints" / "last.ckpt"


def saved_state(cfg: DictConfig) -> str:
    if cfg.get("trial"):
        return "Trials don't save checkpoints."
    checkpoint = last_checkpoint(cfg)
    if checkpoint.exists():
        return f"The last checkpoint is {checkpoint}."
    return "No checkpoint was saved, so a resumed run will start from the beginning."


def go_on(cfg: DictConfig) -> str:
    if cfg.get("trial"):
        return "Run the same command again."
    if OmegaConf.select(cfg, "callbacks.checkpoint", default=True) is None:
        return "With callbacks.checkpoint=null, there is no checkpoint to resume from."
    folder = str(cfg.run_dir)
    checkpoint = "last"
    if HydraConfig.initialized() and HydraConfig.get().mode == RunMode.MULTIRUN:
        # The command starts all jobs again, also those that have no checkpoint yet.
        folder = str(Path(folder).parent)
        checkpoint = "auto"
    if not re.fullmatch(r"[\w./+@-]+", folder, re.ASCII):
        folder = f'"{quoted(folder)}"'
    return f"To resume, add run_dir={folder} ckpt_path={checkpoint} to the same command."


def fail(message: str) -> NoReturn:
    message = redact(message)
    print(f"rlzoo: {message}", file=sys.stderr)
    raise Failure(message)


if __name__ == "__main__":
    with command_process():
        main()
