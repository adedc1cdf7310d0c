"""What the server of forked.py does once, so that no process that it forks has to: the imports of
a run, reading conf/ and tables, and the start of the math verifier."""

import contextlib
import gc
import logging
import os
import signal
import sys
import traceback
import types
from multiprocessing import forkserver
from multiprocessing.connection import Connection
from subprocess import DEVNULL, Popen
from typing import Any

import psutil
from transformers.conversion_mapping import get_checkpoint_conversion_mapping

import tests.helpers.imported  # noqa: F401
from rlzoo.config.composition import compose_config
from rlzoo.config.schema import check_settings
from rlzoo.logs.metric_table import metric_table
from rlzoo.rewards import pool, worker
from rlzoo.rewards.math import verdicts
from tests.helpers.forked import keep_only_descriptors
from tests.helpers.memoized import memoize_hydra
from tests.helpers.offline import guard_sockets


def start_worker_server(command: list[str], **options: Any) -> Popen | psutil.Process:
    """`Popen` for `rlzoo.rewards.pool.WorkerServer`, which forks that of the math verifier."""
    *_, descriptor, memory_mb, grader = command
    if grader != verdicts.__name__:
        return Popen(command, **options)
    if pid := os.fork():
        return psutil.Process(pid)
    try:
        os.setsid()
        keep_only_descriptors([int(descriptor)])
        for number in signal.valid_signals():
            with contextlib.suppress(OSError):  # SIGKILL and SIGSTOP
                signal.signal(number, signal.SIG_DFL)
        signal.signal(signal.SIGPIPE, signal.SIG_IGN)  # as in every Python program
        signal.signal(signal.SIGCHLD, signal.SIG_IGN)  # as `worker.main`
        logging.disable(logging.CRITICAL)
        gc.freeze()  # what the run has made is not finalized here
        control = Connection(int(descriptor))
        control.send(None)
        worker.serve(control, int(memory_mb), verdicts.grade)
    finally:
        os._exit(0)


# With more threads than cores, gloo spins whenever the thread that it wakes displaces the one that
# it waits for. Under this policy none does, and a collective takes half the time.
with contextlib.suppress(OSError, AttributeError):  # macOS and some sandboxes have no other policy
    os.sched_setscheduler(0, os.SCHED_BATCH, os.sched_param(0))
guard_sockets()
memoize_hydra()
check_settings(compose_config(["run_dir=unused", "sampler=gvm"], "train"))
metric_table()
get_checkpoint_conversion_mapping("qwen2")  # the first call builds the table of all families
verdicts.start()
logging.disable(logging.NOTSET)  # which `start` has disabled
# Forked processes use this server too, so they need the key that its `main` has read.
forkserver._forkserver.ensure_running = lambda: None
for frame, _ in traceback.walk_stack(sys._getframe()):
    if frame.f_code is forkserver.main.__code__:
        forkserver._forkserver._forkserver_authkey = frame.f_locals["authkey"]
pool.subprocess = types.SimpleNamespace(Popen=start_worker_server, DEVNULL=DEVNULL)
gc.freeze()
