"""The settings that the overrides of a variant stand for, and the processes of its runs."""

from collections.abc import Iterable
from contextlib import suppress
from threading import Lock
from typing import Any

from omegaconf import DictConfig
from omegaconf.errors import OmegaConfBaseException

from rlzoo.cli.study.variants import Variant
from rlzoo.config.composition import compose_in_program
from rlzoo.config.names import to_container
from rlzoo.config.texts import text
from rlzoo.errors import UserError, first_line
from rlzoo.run import expand_arguments
from rlzoo.utils.values import value_at

RUN_DIR = "RUN_DIR"
composing = Lock()  # Hydra's state is global


def variant_settings(variant: Variant, resolve: bool = True) -> dict[str, Any]:
    """The settings of a variant's runs at this moment, with seed 0 and the directory `RUN_DIR`.

    Args:
        resolve: False keeps references as they are written.

    Raises:
        UserError: its overrides are invalid.
    """
    try:
        return to_container(compose_variant(variant), resolve=resolve)
    except OmegaConfBaseException as error:
        raise UserError(first_line(error)) from error


def compose_variant(variant: Variant) -> DictConfig:
    with composing:
        arguments = expand_arguments([*variant.overrides, f"run_dir={RUN_DIR}", "seed=0"])
        return compose_in_program(arguments, "train")


def valid_configs(variants: Iterable[Variant]) -> dict[Variant, DictConfig]:
    """Composes the settings of each variant. Invalid ones are left out: their runs report them."""
    configs = {}
    for variant in dict.fromkeys(variants):
        with suppress(UserError, OmegaConfBaseException):
            cfg = compose_variant(variant)
            # A reference to a missing key shows only when it is resolved.
            to_container(cfg, resolve=True)
            configs[variant] = cfg
    return configs


def variant_devices(variant: Variant) -> int:
    """GPUs of each run; 1 if its settings are invalid, which the run reports."""
    try:
        devices = value_at(variant_settings(variant), "trainer.devices")
    except UserError:
        return 1
    return max(1, devices) if isinstance(devices, int) else 1


def process_overrides(variant: Variant) -> list[str]:
    """The overrides that give an evaluation as many processes as the variant's runs have."""
    try:
        settings = variant_settings(variant)
        written = variant_settings(variant, resolve=False)
    except UserError:
        return []
    overrides = []
    for key in ("trainer.devices", "trainer.num_nodes"):
        # The variables of SLURM differ between the study's process and a job step.
        reads_environment = "${oc.env:" in str(value_at(written, key))
        value = value_at(written if reads_environment else settings, key, 1)
        if value != 1:
            overrides.append(f"{key}={text(value)}")
    return overrides
