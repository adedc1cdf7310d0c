"""Chooses the accelerator and the numbers of devices and nodes for `rlzoo.train`."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.composition import search_path
from rlzoo.config.group_choices import chosen_groups
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.python_overrides import configured_by, split_settings
from rlzoo.config.recipes import selected_options
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from rlzoo.utils.cluster import launcher_settings, launchers_rank
from rlzoo.utils.targets import is_node


class DefaultTrainers(NamedTuple):
    """The trainer configs that apply unless the user selects one."""

    without_gpu: str = "cpu"
    with_gpu: str = "gpu"
    # The numbers of devices and nodes, as overrides for either trainer.
    overrides: Sequence[str] = ()


def default_trainers(overrides: Sequence[str], settings: Mapping[str, Any]) -> DefaultTrainers:
    """Keeps the trainer that a recipe selects, unless it needs a GPU and there is none.

    The recipe also keeps its number of devices, except under torchrun or srun, whose numbers apply.
    """
    choices, _ = split_settings(settings)
    chosen = chosen_groups(line.lstrip("+") for line in (*choices, *overrides))
    if "experiment" not in chosen or "trainer" in chosen:
        return DefaultTrainers()
    recipe = [*search_path(), chosen["experiment"]]
    with configured_by([*recipe, "run_dir=unused"], {}) as cfg:
        numbers = launcher_settings() or {"trainer.devices": cfg.trainer.devices}
        devices = [f"{key}={count}" for key, count in numbers.items()]
        selected = selected_options(recipe).get("trainer")
        if selected is None:
            return DefaultTrainers(overrides=devices)
        without_gpu = selected if cfg.trainer.accelerator == "cpu" else "cpu"
        return DefaultTrainers(without_gpu, selected, devices)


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
    """Replaces `cfg.trainer` with the one for a GPU, unless there is none or the CPU is requested.

    Args:
        chosen: the default of each config group, including the trainer for a GPU.
    """
    # Imported only after the settings are checked, since the import takes seconds.
    import torch

    if torch.cuda.is_available():
        settings = dict(settings)
        if isinstance(settings.get("trainer"), Mapping) and not is_node(settings["trainer"]):
            # The mapping sets single keys, and must not replace the choice of the trainer.
            settings |= {f"trainer.{key}": x for key, x in settings.pop("trainer").items()}
        with configured_by(overrides, chosen | settings) as for_gpu:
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
            f"torchrun --nproc-per-node {devices} --nnodes {nodes} --node-rank NODE_INDEX"
            " --master-addr FIRST_NODE PROGRAM (once on each node)"
        )
    raise UserError(
        f"trainer.num_nodes={nodes} with trainer.devices={devices} needs {devices * nodes}"
        f" processes, but no launcher started them. Start the program with {torchrun}, or under"
        f" SLURM with srun --nodes {nodes} --ntasks-per-node {devices} python PROGRAM. To train on"
        f" GPUs, also pass --gpus-per-node {devices} to srun. Each process will run the whole"
        " script."
    )
