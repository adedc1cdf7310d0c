"""Names the directories of runs and sweep jobs, with the same name on every rank."""

import atexit
import contextlib
import itertools
import os
from datetime import datetime, timedelta
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.redaction import without_passwords
from rlzoo.utils.cluster import in_slurm_step, is_first, under_torchrun

# How many seconds the processes wait for each other in torchrun's key-value store.
STORE_TIMEOUT = 120.0
# The default parent of run directories. It must match `run_dir` in conf/train.yaml.
OUTPUTS = Path("outputs")
# A sweep job's folder is named after its config overrides, which are cut to this many bytes. File
# systems allow 255 bytes, but loggers append to the name.
MAX_JOB_NAME = 200
# The names that `run_name` has returned in this process.
_chosen_names: list[str] = []


def run_name() -> str:
    """Returns the default name of a run's directory: a date and time, or a SLURM job id.

    Under srun or torchrun, the name is the same on every rank, and stays the same after a requeue
    or a restart. Ranks that Lightning starts get it through RLZOO_RUN_NAME.
    """
    if "RLZOO_RUN_NAME" in os.environ:
        name = os.environ["RLZOO_RUN_NAME"]
    elif in_slurm_step():
        name = f"slurm-{os.environ['SLURM_JOB_ID']}-{os.environ['SLURM_STEP_ID']}"
    elif under_torchrun():
        name = agreed_through_store()
    else:
        name = unused_name()
    _chosen_names.append(name)
    return name


def unused_name() -> str:
    """Returns a new run name from the date and time.

    A number is appended if another run started in the same second.

    It reserves the name by creating the directory, which only one process can do. The directory is
    removed at exit if it is still empty.
    """
    name = time = datetime.now().strftime("%Y-%m-%d/%H-%M-%S")
    for i in itertools.count(2):
        try:
            (OUTPUTS / name).mkdir(parents=True)
        except FileExistsError:
            if not (OUTPUTS / name).parent.is_dir():
                # A parent folder is a broken link, so no other name would work either.
                break
            name = f"{time}-{i}"
        except OSError:
            # Ignore the error here, since `run_dir.claim` reports it later.
            break
        else:
            atexit.register(remove_unused, (OUTPUTS / name).absolute())
            break
    return name


def remove_unused(folder: Path) -> None:
    """Removes a run directory, its parent date folder and outputs/, each only if empty."""
    with contextlib.suppress(OSError):
        for path in (folder, *folder.parents[:2]):
            path.rmdir()


def agreed_through_store() -> str:
    """Returns the run name that rank 0 chose. The ranks share it through torchrun's TCPStore.

    The store outlives the worker processes, so the first name is kept after a restart.
    """
    from torch.distributed import TCPStore  # type: ignore[attr-defined]  # public, not in __all__

    if os.environ.get("TORCHELASTIC_USE_AGENT_STORE") != "True":
        raise UserError(
            "torchrun does not share its store, so the processes cannot agree on a run directory."
            " Set run_dir=DIRECTORY."
        )
    store = TCPStore(
        os.environ["MASTER_ADDR"],
        int(os.environ["MASTER_PORT"]),
        is_master=False,
        timeout=timedelta(seconds=STORE_TIMEOUT),
    )
    key = "rlzoo/run_name"
    if is_first():
        # `compare_set` writes the name only if the key is not set yet.
        store.compare_set(key, "", unused_name())
    return store.get(key).decode()


def chosen_name(run_dir: str) -> str | None:
    """Returns the name that `run_name` gave this directory, or None if the user named it."""
    return next((name for name in _chosen_names if run_dir.endswith(name)), None)


def job_name(number: int, overrides: str) -> str:
    """Builds the folder name of a job in a Hydra sweep from the job's overrides.

    If they are not a valid folder name, they are cleaned up and prefixed with the job's number.
    """
    overrides = str(without_passwords(overrides))
    if overrides and "/" not in overrides and len(overrides.encode()) <= MAX_JOB_NAME:
        return overrides
    varied = overrides.replace("/", "-").encode()[:MAX_JOB_NAME].decode(errors="ignore")
    return f"{number}_{varied}".rstrip("_")
