"""Every command of the documentation can be given: its settings and options exist."""

import re
import shlex
from pathlib import Path

import pytest

from tests.cli.command_checks import HYDRA, check_overrides, parse_options
from tests.helpers.doc_pages import PAGES, REPORTS, ROOT

BLOCK = re.compile(r"```bash\n(.*?)```", re.DOTALL)
INLINE = re.compile(r"`((?:python -m rlzoo[. ]|rlzoo )[a-z_]+[^`]*)`")
CALL = re.compile(r"(?:-m rlzoo[. ]|^rlzoo )([a-z_.]+) +(\S.*)$")


def calls(lines: list[str]) -> set[tuple[str, str]]:
    """Module and arguments of each line that calls one of rlzoo's commands."""
    lines = [line for line in lines if "experiment=" not in line]  # tests/launch/test_recipes.py
    matches = filter(None, (CALL.search(line.partition(" #")[0]) for line in lines))
    return {(match[1], " ".join(match[2].split())) for match in matches if match[2] != "--help"}


def block_lines(page: Path) -> list[str]:
    return "\n".join(BLOCK.findall(page.read_text())).replace("\\\n", " ").splitlines()


INLINE_CALLS = calls([x for page in (*PAGES, *REPORTS) for x in INLINE.findall(page.read_text())])
BLOCK_CALLS = calls([line for page in (*PAGES, *REPORTS) for line in block_lines(page)])
COMMANDS = sorted(INLINE_CALLS | BLOCK_CALLS)
# tests/manual runs or composes these, with the files and modules of their pages
FOLLOWED = [*ROOT.glob("docs/**/*.md"), ROOT / "experiments/distillation/README.md"]
OF_MANUAL = calls([line for page in FOLLOWED for line in block_lines(page)])
WORDS = {c: {c[0], *shlex.split(c[1])} for c in COMMANDS if c[0] in HYDRA and c not in OF_MANUAL}
WIDEST = [c for c in WORDS if not any(WORDS[c] < words for words in WORDS.values())]


def test_there_are_commands_of_every_kind():
    modules = [module for module, _ in COMMANDS]
    assert modules.count("run") > 30
    assert {"evaluate", "curate", "report", "study", "export", "bench"} <= {*modules}


@pytest.mark.slow
@pytest.mark.parametrize("command", WIDEST, ids=" ".join)
def test_its_settings_are_known(command):
    check_overrides(*command)


@pytest.mark.slow
@pytest.mark.parametrize("command", [c for c in COMMANDS if c[0] not in HYDRA], ids=" ".join)
def test_its_options_are_known(command, monkeypatch):
    parse_options(*command, monkeypatch)
