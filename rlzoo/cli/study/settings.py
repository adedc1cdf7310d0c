"""Composes the settings of a study's variants, and finds how many processes their runs use."""

from collections.abc import Iterable, Mapping
from contextlib import suppress
from pathlib import Path
from threading import Lock
from typing import Any

from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from rlzoo.cli.study.variants import Variant
from rlzoo.config.composition import compose_in_program
from rlzoo.config.names import to_container
from rlzoo.config.repeated import repeated_by_training
from rlzoo.config.secrets import storable
from rlzoo.config.texts import text
from rlzoo.errors import UserError, first_line
from rlzoo.launch.run_dir import locate_checkpoint
from rlzoo.run import expand_arguments
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.server_split import configured_split

RUN_DIR = "RUN_DIR"
# Only one thread at a time may compose settings, because Hydra's state is global.
composing = Lock()


def variant_settings(variant: Variant, resolve: bool = True, seed: int = 0) -> dict[str, Any]:
    """Returns a variant's current settings, with the placeholder directory `RUN_DIR`.

    Args:
        resolve: whether to resolve `${...}` interpolations, except for secrets. False keeps them
            as written.

    Raises:
        UserError: the variant's overrides are invalid.
    """
    try:
        cfg = compose_variant(variant, seed)
        return storable(cfg) if resolve else to_container(cfg, resolve=False)
    except OmegaConfBaseException as error:
        raise UserError(first_line(error)) from error


def compose_variant(variant: Variant, seed: int = 0) -> DictConfig:
    with composing:
        arguments = expand_arguments([*variant.overrides, f"run_dir={RUN_DIR}", f"seed={seed}"])
        return compose_in_program(arguments, "train")


def valid_configs(variants: Iterable[Variant]) -> dict[Variant, DictConfig]:
    """Composes the settings of each variant, and skips variants whose settings are invalid.

    The runs of those variants report the errors.
    """
    configs = {}
    for variant in dict.fromkeys(variants):
        with suppress(UserError, OmegaConfBaseException):
            cfg = compose_variant(variant)
            # An interpolation of a missing key raises an error only when it is resolved.
            to_container(cfg, resolve=True)
            configs[variant] = cfg
    return configs


def variant_devices(variant: Variant) -> int:
    """Returns the number of GPUs per machine that a run of a variant and its servers use.

    Returns 1 if the settings are invalid; the run itself reports that error.
    """
    try:
        settings = variant_settings(variant)
        split = configured_split(settings.get("engine"))
    except UserError:
        return 1
    devices = value_at(settings, "trainer.devices")
    if not all(isinstance(number, int) for number in (devices, *(split or ()))):
        return 1
    return max(1, int(devices) + (split.num_gpus if split else 0))


def repeated_settings(variant: Variant, seed: int) -> dict[str, Any]:
    """Returns the settings that a study repeats when it opens one of its own runs."""
    configs = valid_configs([variant])
    return repeated_by_training(compose_variant(variant, seed)) if configs else {}


def is_branch(settings: Mapping[str, Any]) -> bool:
    """Returns whether a variant's runs begin at a checkpoint of another run."""
    return settings.get("ckpt_path") not in (None, "auto", "last")


def start_overrides(variant: Variant, run_dir: Path) -> list[str]:
    """Returns the overrides that start or continue a run, without replacing the variant's own."""
    try:
        settings = variant_settings(variant, resolve=False)
    except UserError:
        settings = {}
    overrides = ["num_threads=1"] if settings.get("num_threads") is None else []
    if not is_branch(settings):
        return [*overrides, "ckpt_path=auto"]
    if locate_checkpoint("last", run_dir).exists():
        # The variant's `resume=weights` is for branching. Here it would reset the optimizer again.
        return [*overrides, "ckpt_path=last", "resume=exact"]
    return overrides


def process_overrides(variant: Variant) -> list[str]:
    """Returns overrides that give a variant's evaluation as many processes as its training."""
    try:
        settings = variant_settings(variant)
        written = variant_settings(variant, resolve=False)
    except UserError:
        return []
    overrides = []
    for key in ("trainer.devices", "trainer.num_nodes"):
        # A value with `${oc.env:...}` is passed to the evaluation unresolved, because SLURM's
        # environment variables differ between the study's process and a job step.
        reads_environment = "${oc.env:" in str(value_at(written, key))
        value = value_at(written if reads_environment else settings, key, 1)
        if value != 1:
            overrides.append(f"{key}={text(value)}")
    return overrides
