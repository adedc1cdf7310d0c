"""The page of the files that commands write, and of their columns."""

from typing import Any

import yaml

from .markdown import ROOT, code, contents, document, relink, table

SOURCE = "rlzoo/logs/files.yaml"
INTRODUCTION = """\
[Output of a run](../output.md) shows how to read these files, and [Metrics](metrics.md) has the
columns of `metrics.csv` and `ledger.csv`. In a name, words in capitals stand for any text."""


def read_sections() -> dict[str, dict[str, Any]]:
    """The sections of files.yaml by heading, each with a `note` and its `files` or `columns`."""
    sections: dict[str, dict[str, Any]] = yaml.safe_load((ROOT / SOURCE).read_text("utf-8"))
    return sections


def meanings(section: dict[str, Any]) -> dict[str, str]:
    """The meanings in a section; a key is one or more names with spaces between them."""
    entries: dict[str, str] = section.get("files") or section["columns"]
    return entries


def declared_names(heading: str) -> list[str]:
    return " ".join(meanings(read_sections()[heading])).split()


def page() -> str:
    sections = read_sections()
    parts = [INTRODUCTION, contents(sections)]
    for heading, section in sections.items():
        header = ("file" if "files" in section else "column", "content")
        rows = [(code(*names.split()), relink(x)) for names, x in meanings(section).items()]
        parts += [f"## {heading}", relink(section["note"]), table(header, rows)]
    return document("Output files", code(SOURCE), parts)
