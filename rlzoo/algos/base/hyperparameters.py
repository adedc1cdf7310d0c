"""Keeps the arguments of an algorithm in Lightning's `hparams`, for loggers and checkpoints."""

from collections.abc import Mapping
from typing import Any

from lightning import LightningModule
from lightning.fabric.utilities.data import AttributeDict

from rlzoo.algos.base import arguments
from rlzoo.models.serialization.nested import with_attribute_access
from rlzoo.models.serialization.saving import holds_settings, is_plain_numpy
from rlzoo.redaction import has_password
from rlzoo.utils.plain_values import described
from rlzoo.utils.values import LearningRate


class HyperparameterRecord:
    """Fills an algorithm's `hparams` during construction.

    The algorithm's class does not have to call `save_hyperparameters`.

    Args:
        given: the arguments of the outermost constructor.

    Attributes:
        implied: names of the arguments that the constructors supply themselves.
            `load_from_checkpoint` must not pass them.
        from_settings: names of the arguments that are OmegaConf containers or AttributeDicts, whose
            items the constructor may read as attributes.
        arrays: the arguments that are NumPy arrays. Checkpoints store them, but loggers do not.
        secrets: names of the arguments that come from environment variables. Neither checkpoints
            nor loggers get them.
    """

    def __init__(self, algo: LightningModule, given: dict[str, Any]) -> None:
        self.algo = algo
        self.secrets = set[str]()
        self.from_settings = {name for name, value in given.items() if holds_settings(value)}
        defaults = arguments.own_defaults(type(algo))
        values = arguments.plain_arguments(arguments.running_arguments(algo) | defaults | given)
        algo.save_hyperparameters(values)
        # Tells Lightning that the values are keyword arguments, not a single dictionary argument.
        vars(algo)["_hparams_name"] = "kwargs"
        passed = given.keys() | arguments.policy_by_name(values | given).keys()
        unsaved = {name for name, value in values.items() if arguments.is_unsaved(value)}
        self.arrays = {
            name: x.copy() for name, x in given.items() if name in unsaved and is_plain_numpy(x)
        }
        self.implied = (arguments.inherited_names(type(algo)) | unsaved) - passed

    def show_lr(self, configured: LearningRate | None, previous: LearningRate | None) -> None:
        """Writes the learning rate in effect to `hparams`, if the user has not set `lr`.

        The rate comes from the model or the optimizer, and replaces None or the `previous` default.
        """
        hparams = self.algo.hparams
        lr = described(configured)
        is_unset = "lr" in hparams and hparams["lr"] in (None, previous)
        if (isinstance(lr, float) or lr == "auto") and is_unset:
            hparams["lr"] = lr
            vars(self.algo)["_hparams_initial"]["lr"] = lr
            self.implied.add("lr")

    def without_secrets(self, values: Mapping[str, Any]) -> dict[str, Any]:
        """Replaces the secret arguments, and those with a URL's password, by a placeholder."""
        return {
            name: arguments.NOT_SAVED if name in self.secrets or has_password(value) else value
            for name, value in values.items()
        }

    def for_checkpoint(self) -> dict[str, Any]:
        """Returns the arguments with which `load_from_checkpoint` rebuilds this algorithm."""
        values = self.without_secrets(arguments.plain_arguments(self.algo.hparams)) | self.arrays
        for name in self.from_settings & values.keys():
            values[name] = with_attribute_access(values[name])
        return {name: value for name, value in values.items() if name not in self.implied}


def for_loggers(hparams: Mapping[str, Any], others: Mapping[str, Any]) -> AttributeDict:
    """Returns the hyperparameters as plain values for loggers.

    Lightning merges them with those of the data module (`others`) and raises on a conflict. So a
    name that has a different value there, such as `seed`, becomes `algo/NAME`.
    """
    values = AttributeDict()
    for name, value in arguments.plain_arguments(hparams).items():
        differs = repr(others.get(name, value)) != repr(value)
        values[f"algo/{name}" if differs else name] = value
    return values
