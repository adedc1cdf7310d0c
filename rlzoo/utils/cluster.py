"""Finds this process's launcher and rank, and the matching Lightning plugin."""

import os
from typing import Any

TORCHRUN = ("TORCHELASTIC_RUN_ID", "WORLD_SIZE", "LOCAL_WORLD_SIZE")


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


def launcher_settings() -> dict[str, int]:
    """Returns the trainer settings for the ranks that torchrun or srun has started, if any."""
    if under_torchrun():
        size, devices = (int(os.environ[name]) for name in ("WORLD_SIZE", "LOCAL_WORLD_SIZE"))
        nodes = size // devices
    elif srun_ranks():
        devices, nodes = slurm_layout()
    else:
        return {}
    return {"trainer.devices": devices, "trainer.num_nodes": nodes}


def slurm_layout() -> tuple[int, int]:
    """Returns the numbers of tasks per node and of nodes in this SLURM step or job."""
    return int(os.environ.get("SLURM_NTASKS_PER_NODE", 1)), int(os.environ.get("SLURM_NNODES", 1))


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
    started = os.environ.get("SLURM_STEP_ID", "").isdecimal() and slurm_tasks() > 1
    return "SLURM_PTY_PORT" in os.environ or (named and not started)


def srun_ranks() -> bool:
    """Returns whether SLURM's srun launched one process for each rank.

    If it starts only one task, rlzoo starts the ranks.
    """
    return in_slurm_step() and slurm_tasks() > 1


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
