"""Records what a released version documents, for the tests beside this file.

git worktree add ../released COMMIT
python tests/compatibility/record.py ../released > FILE
"""

import re
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import yaml

IMPORT = re.compile(r"from (rlzoo\S*) import (\([^)]+\)|[\w, ]+)")
DOTTED = re.compile(r"`(rlzoo(?:\.\w+)+)`")
BLOCK = re.compile(r"^ *```(\w+)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
INLINE = re.compile(r"`((?:python -m rlzoo[. ]|rlzoo )[a-z_]+[^`]*)`")
FLAG = re.compile(r"(?<![\w-])--[a-z][\w-]*")
COMMAND = re.compile(r"(?:^|\s|\w=\S+ )((?:python -m )?rlzoo[. ][a-z_.]+(?: .*)?)$")


def imports(text: str) -> Iterator[str]:
    """Import statements and dotted names of a page or a program."""
    for module, names in IMPORT.findall(text):
        yield f"from {module} import {' '.join(names.split()).strip('(), ')}"
    for name in DOTTED.findall(text):
        module, _, attribute = name.rpartition(".")
        if attribute != "X":  # stands for any name
            yield f"from {module} import {attribute}"


def commands(text: str) -> Iterator[str]:
    """Command lines of rlzoo in a page."""
    blocks = "\n".join(code for language, code in BLOCK.findall(text) if language == "bash")
    for line in [*blocks.replace("\\\n", " ").splitlines(), *INLINE.findall(text)]:
        line = " ".join(line.partition(" #")[0].replace("-m rlzoo", "python -m rlzoo").split())
        if found := COMMAND.search(line.replace("python python", "python")):
            yield found[1]


def options(root: Path) -> dict[str, list[str]]:
    """Flags of each command, as its help names them."""

    def printed(*command: str) -> str:
        call = [sys.executable, "-m", "rlzoo", *command, "--help"]
        return subprocess.run(call, cwd=root, capture_output=True, text=True, check=True).stdout

    names = re.findall(r"^  rlzoo (\w+)", printed(), re.MULTILINE)
    return {name: sorted({*FLAG.findall(printed(name))}) for name in names if name != "bench"}


def documented(root: Path) -> dict[str, Any]:
    pages = {path: path.read_text() for path in sorted(root.rglob("*.md"))}
    manual = [text for path, text in pages.items() if "tests" not in path.parts]
    programs = {path.name: path.read_text() for path in sorted(root.glob("examples/*.py"))}
    for page in (root / "README.md", *sorted(root.glob("docs/**/*.md"))):
        blocks = [code for kind, code in BLOCK.findall(pages[page]) if kind == "python"]
        name = f"guide_{page.stem}" if page.parent.name == "guide" else page.stem
        programs |= {f"{name}_{i}.py".lower(): code for i, code in enumerate(blocks)}
    conf = {path.relative_to(root / "conf"): path for path in sorted(root.glob("conf/**/*.yaml"))}
    # A name that only the code of experiments/ imports is internal.
    published = [*manual, *programs.values()]
    return {
        "imports": sorted({line for text in published for line in imports(text)}),
        "commands": sorted({line for text in manual for line in commands(text)}),
        "options": options(root),
        "conf": {
            str(name.with_suffix("")): yaml.safe_load(path.read_text())
            for name, path in conf.items()
        },
        "programs": programs,
    }


class Text(str):
    """Is written as it stands, on lines of its own."""


yaml.SafeDumper.add_representer(
    Text, lambda dumper, text: dumper.represent_scalar("tag:yaml.org,2002:str", text, style="|")
)

if __name__ == "__main__":
    found = documented(Path(sys.argv[1]).resolve())
    found["programs"] = {name: Text(text) for name, text in found["programs"].items()}
    print("# Made by tests/compatibility/record.py.")
    for key, value in found.items():
        lines = False if key in ("imports", "commands") else None
        options = {"sort_keys": False, "width": 10_000, "default_flow_style": lines}
        print(yaml.safe_dump({key: value}, **options), end="")
