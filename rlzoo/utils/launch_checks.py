"""Checks the devices, the launcher and the port before any process is started."""

import os
import socket
import sys

from rlzoo.errors import UserError
from rlzoo.utils.cluster import (
    in_slurm_shell,
    in_slurm_step,
    is_first,
    slurm_layout,
    slurm_tasks,
    srun_ranks,
    under_torchrun,
)
from rlzoo.utils.cuda_driver import why_no_cuda
from rlzoo.utils.run_names import chosen_name
from rlzoo.utils.targets import Node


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
            f"trainer.devices={devices}, but this process sees {count} GPUs. Lower trainer.devices,"
            " or use trainer=cpu. (Under SLURM, every process must see all GPUs of its node, so use"
            " --gpus-per-node instead of --gpus-per-task.)"
        )
    if sweep and size > 1:
        raise UserError(
            "--multirun doesn't support multiple processes, because each process would restart the"
            " sweep. Run one job at a time (as rlzoo study does), or submit one SLURM job per run"
            " with hydra/launcher=submitit_slurm (pip install hydra-submitit-launcher)."
        )
    check_launcher(devices, trainer["num_nodes"], run_dir)
    # After an earlier run of the same program, this process holds the port itself.
    if size > 1 and is_first() and not under_torchrun() and not torch.distributed.is_initialized():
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
                f"torchrun started {world} processes ({local} on this node), but {configured} is"
                f" {devices * nodes} ({devices} per node). Set them to match torchrun's"
                " --nproc-per-node and --nnodes."
            )
    elif slurm_tasks() > 1 and not in_slurm_shell():
        tasks = slurm_tasks()
        local, machines = slurm_layout()
        if (tasks, local, machines) != (devices * nodes, devices, nodes):
            fix = f"Set trainer.devices={local} trainer.num_nodes={machines} (as in trainer=slurm)."
            if tasks != local * machines:
                fix = "Pass --nodes and --ntasks-per-node (not --ntasks) to sbatch or srun."
            raise UserError(
                f"SLURM has {tasks} tasks ({local} on each of {machines} nodes), but {configured}"
                f" is {devices * nodes}. {fix}"
            )
        if not in_slurm_step():
            raise UserError(
                f"This SLURM job has {tasks} tasks, but this process is not one of them. Put srun"
                " before the command. (In a shell or a notebook, set SLURM_JOB_NAME=interactive so"
                " that rlzoo starts the processes itself.)"
            )
    else:
        check_variables(devices, nodes)
        separate = "RANK" in os.environ or (nodes > 1 and "LOCAL_RANK" not in os.environ)
        if separate and devices * nodes > 1 and chosen_name(run_dir):
            raise UserError(
                "run_dir is not set, and separately launched processes cannot agree on a directory."
                " Pass the same run_dir=DIRECTORY to all of them."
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
            " LOCAL_RANK, which means one process per node. If a launcher such as PyTorchJob set"
            " it, start `torchrun -m rlzoo.run` on each node. Otherwise, unset RANK."
        )
    if given.get("OMPI_COMM_WORLD_SIZE", "1") != "1" and "RANK" not in given:
        raise UserError(
            f"mpirun started {given['OMPI_COMM_WORLD_SIZE']} processes, which would each train a"
            " separate run. Use `torchrun -m rlzoo.run`, or `rlzoo run`, which starts"
            " trainer.devices processes."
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
            f" process{'es' if size > 1 else ''}, which conflicts with these environment variables:"
            f" {', '.join(wrong)}. Unset any variables left over from another program (RANK,"
            " LOCAL_RANK, WORLD_SIZE, NODE_RANK). If a launcher started several processes, set"
            " trainer.devices and trainer.num_nodes to match."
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
        f"Port {port} is needed for distributed training, but is in use by another program. Set"
        " MASTER_PORT to a free port (with torchrun, use --master-port)."
    )
