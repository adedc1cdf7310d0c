"""Every command of the documentation can be given: its settings and options exist."""

import re
import shlex

import pytest

from tests.cli.command_checks import HYDRA, check_overrides, parse_options
from tests.helpers.doc_pages import PAGES, REPORTS

BLOCK = re.compile(r"```bash\n(.*?)```", re.DOTALL)
INLINE = re.compile(r"`((?:python -m rlzoo[. ]|rlzoo )[a-z_]+[^`]*)`")
CALL = re.compile(r"(?:-m rlzoo[. ]|^rlzoo )([a-z_.]+) +(\S.*)$")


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


def test_there_are_commands_of_every_kind():
    modules = [module for module, _ in COMMANDS]
    assert modules.count("run") > 30
    assert {"evaluate", "curate", "report", "study", "export", "bench"} <= {*modules}


@pytest.mark.slow
@pytest.mark.parametrize("command", WIDEST, ids=" ".join)
def test_its_settings_are_known(command):
    check_overrides(*command)


@pytest.mark.parametrize("command", [c for c in COMMANDS if c[0] not in HYDRA], ids=" ".join)
def test_its_options_are_known(command, monkeypatch):
    parse_options(*command, monkeypatch)
