"""Chooses the accelerator and the numbers of devices and nodes for `rlzoo.train`."""

from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.config.composition import search_path
from rlzoo.config.group_choices import chosen_groups
from rlzoo.config.origins import is_set_by_user
from rlzoo.config.python_overrides import configured_by, split_settings
from rlzoo.config.recipes import layers_of
from rlzoo.config.schema import check_settings
from rlzoo.config.texts import text
from rlzoo.errors import UserError
from rlzoo.utils.cluster import launcher_settings, launchers_rank
from rlzoo.utils.targets import is_node


class DefaultTrainers(NamedTuple):
    """The trainer configs that apply unless the user selects one."""

    without_gpu: str = "cpu"
    with_gpu: str = "gpu"
    # Overrides that apply the recipe's trainer settings to either trainer.
    overrides: Sequence[str] = ()


def default_trainers(overrides: Sequence[str], settings: Mapping[str, Any]) -> DefaultTrainers:
    """Returns the trainer configs to use with and without a GPU.

    A trainer that a recipe selects is used, but a GPU trainer falls back to `cpu` without a GPU.
    Recipe settings that differ from rlzoo's `gpu` or `cpu` trainer apply in both cases, except that
    torchrun or srun determines the numbers of devices and nodes.
    """
    choices, _ = split_settings(settings)
    chosen = chosen_groups(line.lstrip("+") for line in (*choices, *overrides))
    if "experiment" not in chosen or "trainer" in chosen:
        return DefaultTrainers()
    recipe = [*search_path(), chosen["experiment"]]
    with configured_by([*recipe, "run_dir=unused"], {}) as cfg:
        layers = layers_of(recipe)
        selected = layers.choices.get("trainer")
        falls_back = selected is not None and cfg.trainer.accelerator != "cpu"
        standard = layers_of(["trainer=gpu" if falls_back else "trainer=cpu"]).below
    values = changed_trainer_settings(layers.below | layers.recipe, standard) | launcher_settings()
    if falls_back:
        values.pop("trainer.accelerator", None)
    return DefaultTrainers(
        without_gpu=selected if selected and not falls_back else "cpu",
        with_gpu=selected or "gpu",
        overrides=[f"++{key}={text(value)}" for key, value in values.items()],
    )


def changed_trainer_settings(
    values: Mapping[str, Any], standard: Mapping[str, Any]
) -> dict[str, Any]:
    """Returns the trainer settings among `values` that differ from `standard`, by dotted key."""
    return {
        key: value
        for key, value in values.items()
        if key.startswith("trainer.") and (key, value) not in standard.items()
    }


def flatten_trainer(settings: Mapping[str, Any]) -> dict[str, Any]:
    """Turns `trainer={KEY: VALUE}` into dotted keys, so that the default trainer still applies."""
    flat = dict(settings)
    if isinstance(flat.get("trainer"), Mapping) and not is_node(flat["trainer"]):
        trainer = flat.pop("trainer")
        flat |= {f"trainer.{key}": value for key, value in trainer.items()}
    return flat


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
    """Switches `cfg.trainer` to the GPU if one is available and the CPU isn't requested.

    Args:
        chosen: the default of each config group on a machine with a GPU.
    """
    # Imported only after the settings are checked, since the import takes seconds.
    import torch

    if torch.cuda.is_available():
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
