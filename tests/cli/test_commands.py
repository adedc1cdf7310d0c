"""Every command of the documentation can be given: its settings and options exist."""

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
from rlzoo.config.folder import conf_dir
from rlzoo.config.schema import check_settings
from tests.test_docs import PAGES, REPORTS

BLOCK = re.compile(r"```bash\n(.*?)```", re.DOTALL)
INLINE = re.compile(r"`((?:python -m rlzoo[. ]|rlzoo )[a-z_]+[^`]*)`")
CALL = re.compile(r"(?:-m rlzoo[. ]|^rlzoo )([a-z_.]+) +(\S.*)$")
READERS = re.compile(r"(=|: |\[)(mine|my_rewards)\.")  # functions in modules of the reader
HYDRA = {"run": "train", "evaluate": "evaluate", "curate": "curate"}


def commands() -> list[tuple[str, str]]:
    """Module and arguments of each command that calls one of rlzoo's."""
    found = set()
    for page in (*PAGES, *REPORTS):
        text = page.read_text()
        blocks = "\n".join(BLOCK.findall(text)).replace("\\\n", " ").splitlines()
        for line in [*blocks, *INLINE.findall(text)]:
            called = CALL.search(line.partition(" #")[0])
            if called and "experiment=" not in line:  # tests/launch/test_recipes.py has these
                found.add((called[1], " ".join(called[2].split())))
    return sorted(found)


COMMANDS = commands()
WORDS = {command: {command[0], *shlex.split(command[1])} for command in COMMANDS}
WIDEST = [c for c in COMMANDS if c[0] in HYDRA and not any(WORDS[c] < w for w in WORDS.values())]


def settings(arguments: str) -> list[str]:
    """Overrides, without what is left open and what stands outside of the repository."""
    words = [word for word in shlex.split(arguments) if "=" in word and not word.startswith("-")]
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


def test_there_are_commands_of_every_kind():
    modules = [module for module, _ in COMMANDS]
    assert modules.count("run") > 30
    assert {"evaluate", "curate", "report", "study", "export", "bench"} <= {*modules}


@pytest.mark.slow
@pytest.mark.parametrize("command", WIDEST, ids=" ".join)
def test_its_settings_are_known(command):
    check_overrides(*command)


def check_overrides(module: str, arguments: str) -> None:
    """Raises an error if a command would refuse its settings."""
    given = settings(re.sub(r"(?<![\w.])model=(?=[A-Z]|outputs)", "model.path=", arguments))
    cfg = compose_config(given, HYDRA[module])
    if module == "run":
        check_settings(cfg)


@pytest.mark.parametrize("command", [c for c in COMMANDS if c[0] not in HYDRA], ids=" ".join)
def test_its_options_are_known(command, monkeypatch):
    parse_options(*command, monkeypatch)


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
    monkeypatch.setattr(sys, "argv", ["rlzoo", module, *words])
    with warnings.catch_warnings(action="ignore"), pytest.raises(InterruptedError):
        if module in COMMANDS_OF_RLZOO:
            main()
        else:
            del sys.argv[0]
            runpy.run_module(f"rlzoo.{module}", run_name="__main__", alter_sys=True)
