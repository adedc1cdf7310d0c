"""A reader who follows the guide ends with a subclass that is compared with GRPO."""

import csv
import re
import runpy
import shlex
import sys
from pathlib import Path
from unittest import mock

import pytest

import rlzoo
from rlzoo.__main__ import main
from tests import warm
from tests.doc_pages import ROOT

DOCS = ROOT / "docs"
GUIDE = re.findall(r"^\d+\. \[.+?\]\((.+?)\)", (DOCS / "README.md").read_text(), re.MULTILINE)
OUTSIDE_THE_PROJECT = {"start.md", "choosing.md", "scale.md"}  # installations, pretrained models
BLOCK = re.compile(r"^```(bash|python|yaml)\n(.*?)^```", re.DOTALL | re.MULTILINE)
SHORTER = {
    "max_responses: 1024": "max_responses: 64\nresponses_per_step: 64",
    "max_responses=1024": "max_responses=64, responses_per_step=64",
    "[:100]": "[:10]",
    "--seeds 3": "--seeds 1 --jobs 1",
}


def blocks_of(page: str) -> list[tuple[str, str]]:
    """Language and code of each block before the page's reference, with shorter runs."""
    text = (DOCS / page).read_text().partition("The rest of this page is reference.")[0]
    for written, shorter in SHORTER.items():
        text = text.replace(written, shorter)
    return BLOCK.findall(text)


def run_command(line: str) -> None:
    words = shlex.split(line, comments=True)
    if words[0] == "python":
        runpy.run_path(words[1])
        return
    assert words[0] == "rlzoo", line
    with warm.process_kept(), mock.patch.object(sys, "argv", words):
        try:
            main()
        except SystemExit as ended:
            assert not ended.code, line


def follow(language: str, code: str) -> None:
    """Saves a block that begins with the name of a file, and runs any other."""
    if named := re.match(r"# (\S+)\n", code):
        file = Path(named[1])
        file.parent.mkdir(exist_ok=True)
        file.write_text(code)
    elif language == "bash":
        for line in code.splitlines():
            run_command(line)
    else:
        with warm.process_kept():
            exec(code, {})


@pytest.mark.slow
def test_the_guide_ends_with_a_compared_subclass(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.1)
    monkeypatch.chdir(tmp_path)
    monkeypatch.syspath_prepend(tmp_path)
    monkeypatch.delitem(sys.modules, "mine", raising=False)
    for page in GUIDE:
        if page not in OUTSIDE_THE_PROJECT:
            for language, code in blocks_of(page):
                follow(language, code)
    del sys.modules["mine"]  # other tests have a module of this name

    row = rlzoo.load("outputs/nll").metrics.iloc[-1]
    assert row["mine/nll"] > 0 and row["reward/short"] > 0
    assert row["reward"] == pytest.approx(row["reward/accuracy"] + 0.1 * row["reward/short"])
    with open("study/table.csv", newline="") as file:
        scores = {x["variant"]: float(x["heldout/avg_at_4"]) for x in csv.DictReader(file)}
    assert scores.keys() == {"GRPO", "Ours"} and min(scores.values()) > 0
    assert "vs GRPO" in Path("study", "table.md").read_text()
    for written in ("report.html", "study/table.tex", "study/figure.pdf", "trained/config.json"):
        assert Path(written).is_file()
