"""Sets the process-wide state of a run (logging, threads, seeds), and restores it later."""

import logging
import os
import signal
import threading
import warnings
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

import lightning
import torch
import transformers
from lightning.pytorch.utilities.seed import isolate_rng
from omegaconf import DictConfig

from rlzoo.errors import is_user_code
from rlzoo.logs.details import details
from rlzoo.logs.warning_files import WarningRecorder
from rlzoo.models.cpu import limit_kernel_caches
from rlzoo.models.malloc import keep_freed_memory, restored_malloc
from rlzoo.utils.cluster import cluster_plugins, is_first, log_name
from rlzoo.utils.network import set_gloo_interface
from rlzoo.utils.own_files import reserve

LIBRARIES = (
    "lightning",
    "lightning.pytorch",
    "lightning.fabric",
    "transformers",
    "py.warnings",
    "httpx",
    # httpx logs a line for each request to the Hugging Face Hub.
    "httpx2",
)
FILE_ONLY = (*LIBRARIES, details.name)


@contextmanager
def restored_process() -> Iterator[None]:
    """Restores the process-wide state that a run changes, for a program that calls `train`.

    This covers environment variables, signal handlers, logging, warnings, random states, malloc and
    torch's settings.
    """
    environment = dict(os.environ)
    loggers = [logging.getLogger(name) for name in (None, *FILE_ONLY)]
    logged = [(logger, list(logger.handlers), logger.propagate) for logger in loggers]
    captured = warnings.showwarning.__module__ == "logging"
    consoles = [(x, x.level, [*x.filters]) for x in logging.getLogger().handlers]
    in_main_thread = threading.current_thread() is threading.main_thread()
    signals = {x: signal.getsignal(x) for x in signal.valid_signals()} if in_main_thread else {}
    threads = torch.get_num_threads()
    precision = torch.get_float32_matmul_precision()
    deterministic = torch.get_deterministic_debug_mode()
    cudnn = torch.backends.cudnn.benchmark, torch.backends.cudnn.deterministic
    fill = getattr(torch.utils.deterministic, "fill_uninitialized_memory")  # noqa: B009 (untyped)
    progress_bars = transformers.utils.logging.is_progress_bar_enabled()
    try:
        # Saving CUDA's random states would initialize every GPU in this process, before the other
        # ranks are started.
        with warnings.catch_warnings(), isolate_rng(include_cuda=False), restored_malloc():
            yield
    finally:
        logging.captureWarnings(captured)
        for logger, handlers, propagate in logged:
            for handler in set(logger.handlers) - set(handlers):
                handler.close()
            logger.handlers[:] = handlers
            logger.propagate = propagate
        for handler, level, filters in consoles:
            handler.filters = filters
            handler.setLevel(level)
        for number, action in signals.items():
            if action is not None and signal.getsignal(number) is not action:
                signal.signal(number, action)
        for name in set(os.environ) - set(environment):
            del os.environ[name]
        os.environ.update(environment)
        torch.set_num_threads(threads)
        torch.set_float32_matmul_precision(precision)
        torch.set_deterministic_debug_mode(deterministic)
        torch.backends.cudnn.benchmark, torch.backends.cudnn.deterministic = cudnn
        setattr(torch.utils.deterministic, "fill_uninitialized_memory", fill)  # noqa: B010
        if progress_bars:
            transformers.utils.logging.enable_progress_bar()


def set_up_process(cfg: DictConfig) -> None:
    if cfg.num_threads is not None:
        torch.set_num_threads(cfg.num_threads)
    if cfg.trainer.num_nodes > 1:
        # Choose gloo's network interface now. If the program has created the process group itself,
        # its ranks communicate over gloo even before `Trainer.fit`.
        set_gloo_interface(cluster_plugins()[0].main_address)
    if not torch.cuda.is_available():
        # Without this variable, DeepSpeed prints a warning in every process that imports it.
        os.environ.setdefault("DS_ACCELERATOR", "cpu")
    # Otherwise `trainer.deterministic` fills uninitialized tensors (`torch.empty`) with NaN, in the
    # trainer and in a vLLM engine.
    setattr(torch.utils.deterministic, "fill_uninitialized_memory", False)  # noqa: B010 (untyped)
    if cfg.trainer.accelerator == "cpu":
        limit_kernel_caches()
        keep_freed_memory()
    lightning.seed_everything(cfg.seed, verbose=False)


def redirect_library_logs(run_dir: Path) -> None:
    """Sends library logs and rlzoo's detailed log lines to `log.txt`, not to the terminal.

    Ranks other than 0 print only errors.
    """
    if is_first():
        reserve(run_dir, log_name())
    # Other ranks only append to their log files, and create them when they first log a line.
    handler = logging.FileHandler(run_dir / log_name(), delay=not is_first())
    handler.setFormatter(logging.Formatter("%(asctime)s %(levelname)s %(name)s: %(message)s"))
    root = logging.getLogger()
    for console in root.handlers:
        # Rank 0 prints for all ranks, but each rank records its own warnings.
        if not is_first() and not isinstance(console, WarningRecorder):
            console.setLevel(logging.ERROR)
        # Hides the compiler commands that setuptools sends to the root logger when DeepSpeed
        # starts.
        console.addFilter(lambda record: "distutils" not in record.pathname)
    root.addHandler(handler)
    logging.captureWarnings(True)
    warnings.showwarning = log_warning
    warnings.filterwarnings("ignore", module=r"lightning(_utilities)?\b")
    warnings.filterwarnings("ignore", category=FutureWarning, module="torch.distributed")
    transformers.utils.logging.disable_progress_bar()
    for name in FILE_ONLY:
        logger = logging.getLogger(name)
        logger.handlers = [handler]
        logger.propagate = False


def log_warning(
    message: Warning | str,
    category: type[Warning],
    filename: str,
    lineno: int,
    file: object = None,
    line: str | None = None,
) -> None:
    """Logs a Python warning, and shows it on the terminal if it is about the user's code.

    A missing `await` is an example. Other warnings go only to `log.txt`.
    """
    logger = logging.getLogger(__name__ if is_user_code(filename) else "py.warnings")
    logger.warning(warnings.formatwarning(message, category, filename, lineno, line).rstrip())
