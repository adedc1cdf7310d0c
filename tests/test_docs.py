"""What code, configuration and documentation cite is in the repository, by that name."""

import ast
import functools
import itertools
import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.helpers.doc_pages import GUIDE, INDEX, PAGES, REPORTS, ROOT, rows_of
from tests.helpers.layers import LAYERS

SOURCES = [
    *((folder, "*.py") for folder in ("rlzoo", "tests", "examples", "experiments")),
    *((folder, "*.yaml") for folder in ("rlzoo", "conf", "experiments")),
    ("docs", "*.ipynb"),
]
CODE = [path for folder, files in SOURCES for path in (ROOT / folder).rglob(files)]
TEST_FILES = {path.name for path in CODE if path.is_relative_to(ROOT / "tests")}

# Commands write these pages.
WRITTEN = {"table.md", "by_task.md", "comparison.md", "policy/README.md"}
LINK = re.compile(r"\]\(([^)\s]+)\)")
PAGE = re.compile(r"(?<![\w/.-])((?:[\w-]+/)*[\w-]+\.md)\b")
SECTION = re.compile(r"(?<![\w/-])([\w/-]+\.md) (\d+(?:\.\d+)?)(?: and (\d+(?:\.\d+)?))?")
TITLE = re.compile(r'(?<![\w/-])([\w/-]+\.md), "([^"]+)"')
FUNCTION = re.compile(r"((?:[\w.-]+/)+[\w-]+\.py)::([\w.]+)")
FOLDERS = "rlzoo|conf|tests|docs|experiments|requirements"
PLACE = re.compile(rf"(?<![\w/.-])((?:{FOLDERS})/(?:[\w*-]+/)*[\w*-]+\.(?:py|yaml|md|csv|png|txt))")
TEST_FILE = re.compile(r"(?<![\w/.-])(test_\w+\.py)\b")
DOTTED = re.compile(r"`(rlzoo(?:\.\w+)+)`")
ANCHOR = re.compile(r"(?<![\w/.-])([\w/-]+\.md)#([\w-]+)")
STUDY = re.compile(r"(?<![\w/.-])experiments/[a-z]\w*(?!\w|\.\w)")


@functools.cache
def headings(page: Path) -> list[str]:
    return re.findall(r"^#+ (.+)$", page.read_text(), re.MULTILINE)


def anchor(heading: str) -> str:
    """As a reader of markdown makes it from a heading."""
    return re.sub(r"[^\w -]", "", heading.lower()).replace(" ", "-")


@functools.cache
def defined(module: Path) -> set[str]:
    """Names at the top of a module and, as Class.name, within its classes."""

    def names(body: list[ast.stmt], within: str) -> Iterator[str]:
        for node in body:
            if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef | ast.ClassDef):
                yield within + node.name
            if isinstance(node, ast.ClassDef):
                yield from names(node.body, f"{node.name}.")
            if isinstance(node, ast.If):  # TYPE_CHECKING: packages import lazily
                yield from names(node.body, within)
            if isinstance(node, ast.ImportFrom) and module.stem == "__init__":
                yield from (alias.name for alias in node.names)
            targets = getattr(node, "targets", [getattr(node, "target", None)])
            yield from (within + t.id for t in targets if isinstance(t, ast.Name))

    return set(names(ast.parse(module.read_text()).body, ""))


@functools.cache
def is_there(dotted: str) -> bool:
    """Whether rlzoo.a.b is a room or a module, or a name that the module rlzoo.a defines."""
    parts = dotted.split(".")
    if ROOT.joinpath(*parts).is_dir() or ROOT.joinpath(*parts).with_suffix(".py").is_file():
        return True
    for end in range(len(parts) - 1, 0, -1):
        base = ROOT.joinpath(*parts[:end])
        modules = (base.with_suffix(".py"), base / "__init__.py", base / "__init__.pyi")
        if found := [module for module in modules if module.is_file()]:
            return any(".".join(parts[end:]) in defined(module) for module in found)
    return False


@functools.cache
def is_place(pattern: str) -> bool:
    return any(ROOT.glob(pattern.replace("NAME", "*")))


def faults(citing: Path) -> Iterator[str]:
    """Each citation that leads nowhere."""
    text = re.sub(r"\s*\n[ \t]*#?[ \t]*(?=\S)", " ", citing.read_text())  # citations may be wrapped
    # Searching only the words that can name a file or a folder is much faster.
    paths = " ".join(word for word in text.split() if "/" in word or ".md" in word or ".py" in word)

    def page(name: str) -> Path | None:
        folders = (ROOT, citing.parent, ROOT / "docs")
        return next((folder / name for folder in folders if (folder / name).is_file()), None)

    yield from (name for name in PAGE.findall(paths) if name not in WRITTEN and not page(name))
    for name, *sections in SECTION.findall(text) if ".md " in text else ():
        known = [heading.split()[0].rstrip(".") for heading in headings(page(name) or citing)]
        yield from (f"{name} {number}" for number in sections if number and number not in known)
    for name, title in TITLE.findall(text) if '.md, "' in text else ():
        if title not in headings(page(name) or citing):
            yield f'{name}, "{title}"'
    for name, place in ANCHOR.findall(paths):
        if place not in map(anchor, headings(page(name) or citing)):
            yield f"{name}#{place}"
    yield from (folder for folder in STUDY.findall(paths) if not (ROOT / folder).is_dir())
    for file, name in FUNCTION.findall(paths):
        if not (ROOT / file).is_file() or name not in defined(ROOT / file):
            yield f"{file}::{name}"
    yield from (place for place in PLACE.findall(paths) if not is_place(place))
    yield from (name for name in TEST_FILE.findall(paths) if name not in TEST_FILES)
    yield from (name for name in DOTTED.findall(text) if not is_there(name))


@pytest.mark.slow
def test_what_is_cited_exists():
    citing = {*PAGES, *REPORTS, *CODE} - {Path(__file__)}  # This file has made-up citations.
    found = {f"{path.relative_to(ROOT)}: {fault}" for path in citing for fault in faults(path)}
    assert not sorted(found)


def test_links_lead_somewhere():
    broken = []
    for page in (*PAGES, *REPORTS):
        for target in LINK.findall(page.read_text()):
            file, _, place = target.partition("#")
            to = page.parent / file if file else page
            there = "://" in target or (
                to.exists() and (not place or place in map(anchor, headings(to)))
            )
            broken += [] if there else [f"{page.relative_to(ROOT)}: {target}"]
    assert not broken


def test_every_algorithm_and_sampler_is_in_the_tables():
    algos, samplers = (
        {path.stem for path in (ROOT / "conf" / group).glob("*.yaml")}
        for group in ("algo", "sampler")
    )
    pages = ("choosing.md", "formulas.md")
    named = [{*re.findall(r"`(\w+)`", (ROOT / "docs" / name).read_text())} for name in pages]
    bases = {"shared", "clipped"}  # keys that algorithms share
    assert not algos - bases - named[0]
    assert not algos - bases - named[1]
    assert not samplers - named[0]


def test_the_index_lists_every_page():
    pages = {*ROOT.glob("docs/**/*.md")}
    listed = {INDEX.parent / target for target in LINK.findall(INDEX.read_text())}
    assert not pages - listed - {INDEX}


def test_each_page_of_the_guide_leads_to_the_next():
    assert {ROOT / page for page in GUIDE} == {*ROOT.glob("docs/guide/*.md")}
    for page, following in itertools.pairwise(GUIDE):
        assert LINK.findall((ROOT / page).read_text())[-1] == Path(following).name


def test_every_study_is_in_the_list_of_studies():
    index = (ROOT / "experiments/README.md").read_text()
    studies = [path.parent.name for path in ROOT.glob("experiments/*/README.md")]
    assert not [name for name in studies if f"]({name}/README.md)" not in index]


def test_readme_has_a_command_of_each_papers_recipe():
    readme = (ROOT / "README.md").read_text()
    commands = re.findall(r"`(rlzoo run experiment=(\w+)/.+?)`", readme)
    assert {paper for _, paper in commands} == {"minimalist", "gvm", "open_rs"}
    for command, paper in commands:
        assert command in (ROOT / "experiments" / paper / "README.md").read_text()


def test_every_invariant_has_a_test():
    invariants = [row for row in rows_of("tests/INVARIANTS.md", "Invariants") if "**" not in row]
    assert invariants
    assert not [row for row in invariants if not re.search(r"`tests/[\w/]+\.py::test_", row)]


def test_architecture_shows_the_layers_in_order():
    tree = (ROOT / "docs/architecture.md").read_text().split("```")[1]
    assert re.findall(r"(?m)^[* ] ([a-z_]+)(?:/|\.py) ", tree) == [*reversed(LAYERS)]
