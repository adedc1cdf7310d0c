"""Chooses the accelerator and the numbers of devices and nodes for `rlzoo.train`."""

from collections.abc import Mapping, Sequence
from typing import Any

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.composition import compose_in_program
from rlzoo.config.group_choices import chosen_groups
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.python_overrides import configured_by, split_settings
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from rlzoo.utils.cluster import launcher_settings, launchers_rank
from rlzoo.utils.targets import is_node


def recipe_devices(overrides: Sequence[str], settings: Mapping[str, Any]) -> list[str]:
    """Returns overrides for the numbers of devices and nodes when a recipe's trainer is replaced.

    Under torchrun or srun, the launcher's numbers apply. Otherwise the recipe keeps its number of
    devices. The list is empty without a recipe, or if the user chooses the trainer.
    """
    choices, _ = split_settings(settings)
    chosen = chosen_groups(line.lstrip("+") for line in (*choices, *overrides))
    if "experiment" not in chosen or "trainer" in chosen:
        return []
    if started := launcher_settings():
        return [f"{key}={count}" for key, count in started.items()]
    cfg = compose_in_program([chosen["experiment"], "run_dir=unused"], "train")
    return [f"trainer.devices={cfg.trainer.devices}"]


def follow_launcher(cfg: DictConfig) -> None:
    """Takes the numbers of devices and nodes from torchrun or srun, unless the user chose them.

    The user chooses a number by setting it, or by selecting a trainer such as `gpu4`, whose number
    is above 1. It is kept, so that the startup check reports one that doesn't match the launcher's.
    """
    for key, started in launcher_settings().items():
        configured = OmegaConf.select(cfg, key)
        is_above_one = isinstance(configured, int) and configured > 1
        if not is_set_by_user(cfg, key) and not is_above_one:
            OmegaConf.update(cfg, key, started, force_add=True)


def choose_gpu(
    cfg: DictConfig, overrides: Sequence[str], chosen: dict[str, Any], settings: dict[str, Any]
) -> None:
    """Makes the GPU the default in `cfg.trainer`, unless there is none or the CPU is requested."""
    # Imported only after the settings are checked, since the import takes seconds.
    import torch

    if torch.cuda.is_available():
        settings = dict(settings)
        if isinstance(settings.get("trainer"), Mapping) and not is_node(settings["trainer"]):
            # The mapping sets single keys, and must not replace the choice of the trainer.
            settings |= {f"trainer.{key}": x for key, x in settings.pop("trainer").items()}
        with configured_by(overrides, chosen | {"trainer": "gpu"} | settings) as for_gpu:
            if for_gpu.trainer.accelerator == "cpu":
                return
            follow_launcher(for_gpu)
            cfg.trainer = for_gpu.trainer
        check_settings(cfg)


def require_launcher(devices: int, nodes: int) -> None:
    """Raises a UserError if the run needs several processes, but no launcher has started them."""
    if devices * nodes <= 1 or launchers_rank() is not None:
        return
    torchrun = f"torchrun --nproc-per-node {devices} PROGRAM"
    if nodes > 1:
        torchrun = (
            f"torchrun --nproc-per-node {devices} --nnodes {nodes} --node-rank RANK"
            " --master-addr HEAD PROGRAM on each node"
        )
    raise UserError(
        f"trainer.num_nodes={nodes} with trainer.devices={devices}: start the program with"
        f" {torchrun}, or under SLURM with srun --nodes {nodes} --ntasks-per-node {devices} python"
        f" PROGRAM. To train on GPUs, also pass --gpus-per-node {devices} to srun. Each process"
        " will run the whole script."
    )
