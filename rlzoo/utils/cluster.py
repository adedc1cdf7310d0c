"""Finds this process's rank under each launcher, and checks the setup before processes start."""

import atexit
import contextlib
import itertools
import os
import socket
import sys
from datetime import datetime, timedelta
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError
from rlzoo.utils.targets import Node

# This file holds the NVIDIA driver's version, such as 580.65.06.
DRIVER = Path("/sys/module/nvidia/version")
# The minimum driver version for each major CUDA version, from NVIDIA's release notes.
MIN_DRIVER = {12: 525, 13: 580}
# How many seconds the processes wait for each other in torchrun's key-value store.
STORE_TIMEOUT = 120.0
TORCHRUN = ("TORCHELASTIC_RUN_ID", "WORLD_SIZE", "LOCAL_WORLD_SIZE")
# The default parent of run directories. It must match `run_dir` in conf/train.yaml.
OUTPUTS = Path("outputs")
# A sweep job's folder is named after its config overrides, which are cut to this many bytes. File
# systems allow 255 bytes, but loggers append to the name.
MAX_JOB_NAME = 200
# The names that `run_name` has returned in this process.
_chosen_names: list[str] = []


def why_no_cuda() -> str | None:
    """Explains why torch cannot use a GPU and how to fix it, or returns None if it can."""
    import torch

    if torch.cuda.is_available():
        return None
    built = torch.version.cuda
    if built is None:
        return (
            f"torch {torch.__version__} is a build for CPUs. On a machine with a GPU install torch"
            " from PyPI, or run `make venv REQUIREMENTS=requirements/cuda.txt` in a checkout."
        )
    driver = driver_version(DRIVER)
    if driver is None:
        return "no NVIDIA driver is loaded. Install one."
    minimum = MIN_DRIVER.get(int(built.partition(".")[0]))
    if minimum is not None and int(driver.partition(".")[0]) < minimum:
        return (
            f"the NVIDIA driver is {driver}, but torch {torch.__version__} is built for CUDA"
            f" {built}, which needs {minimum} or later. Update the driver."
        )
    hidden = os.environ.get("CUDA_VISIBLE_DEVICES")
    return (
        f"driver {driver} supports torch's CUDA {built}, but no GPU is visible"
        + ("" if hidden is None else f" with CUDA_VISIBLE_DEVICES={hidden!r}")
        + ". Check nvidia-smi, and whether this process may open /dev/nvidia*."
    )


def driver_version(file: Path) -> str | None:
    """Returns the version of the NVIDIA driver, or None if no driver is loaded."""
    try:
        return file.read_text().strip()
    except OSError:
        return None


def is_first() -> bool:
    """Returns whether this process is or will be rank 0, based on its environment variables."""
    if (rank := launchers_rank()) is not None:
        return rank == "0"
    return all(os.environ.get(name, "0") == "0" for name in ("NODE_RANK", "LOCAL_RANK"))


def launchers_rank() -> str | None:
    """Returns the rank that torchrun, srun or another external launcher gave this process.

    It is None under Lightning's own launcher. `check_launcher` rejects variables that are left over
    from another program.
    """
    if srun_ranks() and not under_torchrun():
        return os.environ["SLURM_PROCID"]
    return os.environ.get("RANK")


def log_name() -> str:
    """Returns this process's log file name: log.txt, log.rankN.txt or log.nodeN.rankM.txt.

    Rank 0 writes log.txt.
    """
    if is_first():
        return "log.txt"
    if (rank := launchers_rank()) is not None:
        return f"log.rank{rank}.txt"
    node, local = (os.environ.get(name, "0") for name in ("NODE_RANK", "LOCAL_RANK"))
    return f"log.node{node}.rank{local}.txt" if node != "0" else f"log.rank{local}.txt"


def under_torchrun() -> bool:
    return all(name in os.environ for name in TORCHRUN)


def slurm_tasks() -> int:
    """Returns the number of tasks in this SLURM step or job, or 1 outside SLURM."""
    return int(os.environ.get("SLURM_NTASKS", 1))


def in_slurm_step() -> bool:
    """Returns whether this process is an srun task, and not in an interactive SLURM shell."""
    # In a batch script, the step id is missing or negative.
    step = os.environ.get("SLURM_STEP_ID", "")
    return step.isdecimal() and "SLURM_PROCID" in os.environ and not in_slurm_shell()


def in_slurm_shell() -> bool:
    """Returns whether this process runs in an interactive SLURM shell (srun --pty, salloc).

    Lightning checks for the same two job names.
    """
    named = os.environ.get("SLURM_JOB_NAME") in ("bash", "interactive")
    # The job name "bash" does not prove that a shell is interactive, since `srun bash job.sh` gets
    # the same name.
    started = "SLURM_STEP_ID" in os.environ and slurm_tasks() > 1
    return "SLURM_PTY_PORT" in os.environ or (named and not started)


def srun_ranks() -> bool:
    """Returns whether SLURM's srun launched one process for each rank.

    If it starts only one task, rlzoo starts the ranks.
    """
    return in_slurm_step() and slurm_tasks() > 1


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


def check_processes(trainer: Node, sweep: bool, run_dir: str = "") -> None:
    """Checks the devices and the launcher before any process is started.

    Args:
        trainer: the `trainer` node of a configuration that `check_settings` has accepted.
        sweep: whether this process runs the jobs of a sweep one after another.
        run_dir: the directory of the run that is about to start.

    Raises:
        UserError: devices are missing or unusable, the launcher started the wrong number of
            processes, a port is in use, or a sweep would restart itself in each process.
    """
    import torch

    devices = trainer["devices"]
    accelerator = trainer["accelerator"]
    size = devices * trainer["num_nodes"]
    gpus = accelerator in ("gpu", "cuda")
    if gpus and (reason := why_no_cuda()) is not None:
        raise UserError(f"trainer.accelerator={accelerator}: {reason} Or use trainer=cpu.")
    if gpus and (count := torch.cuda.device_count()) < devices:
        raise UserError(
            f"trainer.devices={devices}, but this process sees {count} GPUs."
            " Lower trainer.devices, or use trainer=cpu. (Under SLURM every process must see all"
            " GPUs of its machine: --gpus-per-node, without --gpus-per-task.)"
        )
    if sweep and size > 1:
        raise UserError(
            "--multirun with several processes would start the sweep again in each of them. Start"
            " one job at a time (rlzoo study does), or submit a SLURM job for each with"
            " hydra/launcher=submitit_slurm (pip install hydra-submitit-launcher)."
        )
    check_launcher(devices, trainer["num_nodes"], run_dir)
    if size > 1 and is_first() and not under_torchrun():
        check_port()


def check_launcher(devices: int, nodes: int, run_dir: str = "") -> None:
    """Raises a UserError if the launcher's processes do not match the configured devices and nodes.

    Args:
        run_dir: the directory of the run that is about to start.
    """
    configured = f"trainer.devices={devices} times trainer.num_nodes={nodes}"
    if under_torchrun():
        local, world = (int(os.environ[k]) for k in ("LOCAL_WORLD_SIZE", "WORLD_SIZE"))
        if (local, world) != (devices, devices * nodes):
            raise UserError(
                f"torchrun started {world} processes, {local} of them on this machine, but"
                f" {configured} is {devices * nodes}, {devices} on each. Set them to torchrun's"
                " --nproc-per-node and --nnodes."
            )
    elif slurm_tasks() > 1 and not in_slurm_shell():
        tasks = slurm_tasks()
        local = int(os.environ.get("SLURM_NTASKS_PER_NODE", 1))
        machines = int(os.environ.get("SLURM_NNODES", 1))
        if (tasks, local, machines) != (devices * nodes, devices, nodes):
            raise UserError(
                f"SLURM has {tasks} tasks, {local} on each of {machines} machines, but {configured}"
                f" is {devices * nodes}. Use trainer=slurm, and give sbatch or srun --nodes and"
                " --ntasks-per-node (not --ntasks)."
            )
        if not in_slurm_step():
            raise UserError(
                f"This SLURM job has {tasks} tasks, but this is not one of them: put srun before"
                " the command. (In a shell or a notebook set SLURM_JOB_NAME=interactive: rlzoo then"
                " starts the processes itself.)"
            )
    else:
        check_variables(devices, nodes)
        separate = "RANK" in os.environ or (nodes > 1 and "LOCAL_RANK" not in os.environ)
        if separate and devices * nodes > 1 and chosen_name(run_dir):
            raise UserError(
                "run_dir is not set, and the processes of this run, which were started separately,"
                " cannot agree on a directory. Give all of them the same run_dir=DIRECTORY."
            )


def check_variables(devices: int, nodes: int) -> None:
    """Raises a UserError if environment variables such as RANK do not match the configuration.

    This check is for runs that neither torchrun nor srun started. Lightning sets the variables for
    the processes that it starts, and on several machines the user sets NODE_RANK. Other launchers,
    such as Kubeflow's PyTorchJob, deepspeed or a script, set RANK. With variables left over from
    another program, this process would write no files, or would wait for ranks that do not exist.
    """
    size = devices * nodes
    given = os.environ
    external = "RANK" in given or "LOCAL_RANK" in given
    if "RANK" in given and "LOCAL_RANK" not in given and devices > 1:
        raise UserError(
            f"trainer.devices={devices}, but the environment has RANK={given['RANK']} without"
            " LOCAL_RANK, which is one process on each machine. If a launcher such as PyTorchJob"
            " set it, start `torchrun -m rlzoo.run` on each machine; else unset RANK."
        )
    if given.get("OMPI_COMM_WORLD_SIZE", "1") != "1" and "RANK" not in given:
        raise UserError(
            f"mpirun started {given['OMPI_COMM_WORLD_SIZE']} processes, each with its own run."
            " Use `torchrun -m rlzoo.run`, or `rlzoo run`, which starts trainer.devices processes."
        )
    counts = {"RANK": size, "LOCAL_RANK": devices, "NODE_RANK": nodes, "GROUP_RANK": nodes}
    wrong = [
        f"{name}={given[name]}"
        for name, count in counts.items()
        if name in given and given[name] not in map(str, range(count))
    ]
    if (external or size == 1) and given.get("WORLD_SIZE", "1") != str(size):
        wrong.append(f"WORLD_SIZE={given.get('WORLD_SIZE', '')}")
    needed = ["MASTER_PORT"] if size > 1 and (external or nodes > 1) else []
    needed += ["MASTER_ADDR"] if nodes > 1 else []
    needed += ["NODE_RANK"] if nodes > 1 and not external else []
    wrong += [f"{name} is not set" for name in needed if name not in given]
    if wrong:
        raise UserError(
            f"trainer.devices={devices} times trainer.num_nodes={nodes} is {size}"
            f" process{'es' if size > 1 else ''}, which does not fit these environment variables:"
            f" {', '.join(wrong)}. Unset what another program left (RANK, LOCAL_RANK, WORLD_SIZE,"
            " NODE_RANK). If a launcher started several processes, set trainer.devices and"
            " trainer.num_nodes to their numbers."
        )
    if devices > 1 and not external and hasattr(sys, "ps1"):
        raise UserError(
            f"trainer.devices={devices}: a notebook or an interactive interpreter cannot start"
            " several processes. Run `rlzoo run ...` in a terminal, or use trainer.devices=1."
        )


def check_port() -> None:
    """Raises a UserError if rank 0's port is already in use.

    Without this check, the other ranks would wait half an hour.
    """
    port = os.environ.get("MASTER_PORT")
    if port is None and srun_ranks():
        # Lightning derives the port from the SLURM job id in this way.
        port = str(15000 + int(os.environ["SLURM_JOB_ID"][-4:]))
    if port is None:
        # Without MASTER_PORT, Lightning finds a free port itself.
        return
    with socket.socket() as server:
        server.setsockopt(socket.SOL_SOCKET, socket.SO_REUSEADDR, 1)
        try:
            server.bind(("", int(port)))
        except OSError as error:
            raise UserError(port_in_use(port)) from error


def port_in_use(port: str) -> str:
    return (
        f"The port {port}, which the processes of this run need, is in use by another program."
        " Set MASTER_PORT to a free one (torchrun: --master-port)."
    )


def job_name(number: int, overrides: str) -> str:
    """Builds the folder name of a job in a Hydra sweep from the job's overrides.

    If they are not a valid folder name, they are cleaned up and prefixed with the job's number.
    """
    if overrides and "/" not in overrides and len(overrides.encode()) <= MAX_JOB_NAME:
        return overrides
    varied = overrides.replace("/", "-").encode()[:MAX_JOB_NAME].decode(errors="ignore")
    return f"{number}_{varied}".rstrip("_")


def cluster_plugins() -> list[Any]:
    """Returns Lightning's cluster environment plugin for this run's launcher.

    Lightning's automatic SLURM requeueing is disabled, because it would save a checkpoint in the
    middle of a rollout step.
    """
    from lightning.fabric.plugins.environments.cluster_environment import ClusterEnvironment
    from lightning.fabric.plugins.environments.kubeflow import KubeflowEnvironment
    from lightning.fabric.plugins.environments.lightning import LightningEnvironment
    from lightning.fabric.plugins.environments.slurm import SLURMEnvironment
    from lightning.fabric.plugins.environments.torchelastic import TorchElasticEnvironment
    from lightning.fabric.utilities.rank_zero import rank_zero_only

    environment: ClusterEnvironment
    if under_torchrun():
        environment = TorchElasticEnvironment()
    elif srun_ranks():
        environment = SLURMEnvironment(auto_requeue=False)
    elif "RANK" not in os.environ or os.environ.get("WORLD_SIZE", "1") == "1":
        environment = LightningEnvironment()
    elif "LOCAL_RANK" in os.environ:
        # DeepSpeed's launcher or a script has set torchrun's variables.
        environment = TorchElasticEnvironment()
    else:
        # Kubeflow's PyTorchJob sets RANK without LOCAL_RANK.
        environment = KubeflowEnvironment()
    # Correct the rank that `rank_zero_only` uses. Lightning reads it from any launcher's variables,
    # even those left over from another program.
    setattr(rank_zero_only, "rank", int(not is_first()))  # noqa: B010 (untyped)
    return [environment]
