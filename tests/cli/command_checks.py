"""Checks that a command accepts its arguments."""

import argparse
import re
import runpy
import shlex
import sys
import warnings

import pytest

from rlzoo.__main__ import COMMANDS as COMMANDS_OF_RLZOO
from rlzoo.__main__ import main
from rlzoo.config.composition import compose_config
from rlzoo.config.schema import check_settings
from rlzoo.utils.conf_folder import conf_dir

READERS = re.compile(r"(=|: |\[)(mine|my_rewards)\.")  # functions in modules of the reader
HYDRA = {"run": "train", "evaluate": "evaluate", "curate": "curate"}


def settings(arguments: str) -> list[str]:
    """Overrides, without what is left open and what stands outside of the repository."""
    words = [word for word in shlex.split(arguments) if re.match(r"~[\w.]+$|(?!-).*=", word)]
    given = []
    readers = {word.partition("=")[0] for word in words if READERS.search(word)}
    for word in words:
        key, _, value = word.partition("=")
        group = conf_dir() / key
        mine = group.is_dir() and value.isidentifier() and not (group / f"{value}.yaml").exists()
        left_open = value in ("...", "?") or "," in value and "--multirun" in arguments
        left_open = left_open or value.startswith("$")  # a variable of the shell
        left_open = left_open or key.partition(".")[0] in readers  # an argument of their class
        if not (mine or left_open or key.startswith("hydra") or READERS.search(word)):
            given.append(word)
    if "model=hf" in given and not any(word.startswith("model.path=") for word in given):
        given.append("model.path=DIRECTORY")
    return given


def check_overrides(module: str, arguments: str) -> None:
    """Raises an error if a command would refuse its settings."""
    given = settings(re.sub(r"(?<![\w.])model=(?=[A-Z]|outputs)", "model.path=", arguments))
    cfg = compose_config(given, HYDRA[module])
    if module == "run":
        check_settings(cfg)


def parse_options(module: str, arguments: str, monkeypatch: pytest.MonkeyPatch) -> None:
    """Starts a command, which must accept its options, and stops before it does anything.

    Args:
        module: a command of `rlzoo`, or the module of `python -m rlzoo.MODULE`.
    """
    words = shlex.split(re.sub(r"\[--[^\]]*\]|\.\.\.", "", arguments))
    parse = argparse.ArgumentParser.parse_args

    def parsed(self, argv=None, namespace=None):
        parse(self, argv, namespace)
        raise InterruptedError

    monkeypatch.setattr(argparse.ArgumentParser, "parse_args", parsed)
    monkeypatch.setattr(argparse.ArgumentParser, "parse_intermixed_args", parsed)
    monkeypatch.setattr(sys, "argv", ["rlzoo", module, *words])
    with warnings.catch_warnings(action="ignore"), pytest.raises(InterruptedError):
        if module in COMMANDS_OF_RLZOO:
            main()
        else:
            del sys.argv[0]
            runpy.run_module(f"rlzoo.{module}", run_name="__main__", alter_sys=True)
