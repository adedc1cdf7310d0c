"""The hooks of Lightning's classes, by name."""

import inspect

from lightning import Callback, LightningDataModule, LightningModule
from lightning.pytorch.core import hooks


def methods(*kinds):
    members = (item for kind in kinds for item in vars(kind).items())
    return {name for name, member in members if inspect.isfunction(member) and name[0] != "_"}


LOADERS = {"train_dataloader", "val_dataloader", "test_dataloader", "predict_dataloader"}
STATES = {"state_dict", "load_state_dict"}
STEPS = {"training_step", "validation_step", "test_step", "predict_step", "backward"}
OPTIMIZER = {"configure_optimizers", "optimizer_step", "configure_callbacks"}
DATA_HOOKS = methods(hooks.DataHooks) - LOADERS
TRACED = {
    Callback: methods(Callback),
    LightningDataModule: DATA_HOOKS | STATES | {"on_exception"},
    LightningModule: (
        methods(hooks.ModelHooks, hooks.CheckpointHooks) - {"configure_sharded_model"}
        | DATA_HOOKS
        | STEPS
        | OPTIMIZER
    ),
}
