"""Parses Hydra's own flags, such as `--multirun` and `--cfg`.

Hydra 1.3 cannot build its argument parser on Python 3.14: argparse checks each help text when an
argument is added, and Hydra passes a lazy object instead of a string for one of them.
"""

import importlib
from argparse import ArgumentParser
from collections.abc import Callable

import hydra
from hydra._internal.utils import get_args_parser
from omegaconf import DictConfig

from rlzoo.utils.conf_folder import conf_dir


def hydra_parser() -> ArgumentParser:
    """Builds Hydra's parser with argparse's check of help texts turned off."""
    type.__setattr__(ArgumentParser, "_check_help", lambda parser, action: None)
    try:
        return get_args_parser()
    finally:
        delattr(ArgumentParser, "_check_help")  # uncovers the inherited method


def run_hydra_main(job: Callable[[DictConfig], object]) -> None:
    """Runs `job` through `hydra.main`, which reads the command line with `hydra_parser`."""
    vars(importlib.import_module("hydra.main"))["get_args_parser"] = hydra_parser
    hydra.main(version_base="1.3", config_path=str(conf_dir()), config_name="train")(job)()
