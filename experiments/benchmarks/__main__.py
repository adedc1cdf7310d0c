"""`rlzoo bench NAME [ARGS]` calls `main(ARGS)` of the module NAME, in the folder of its subject."""

import ast
import importlib
import sys
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo_bench._arguments import check_arguments

FOR_USERS = ("gpu_check", "published", "architectures", "vllm_families", "selection", "objective")


def files() -> dict[str, Path]:
    """The file of each benchmark, by its name."""
    return {file.stem: file for file in sorted(Path(__file__).parent.glob("*/[!_]*.py"))}


def names() -> list[str]:
    return sorted(files())


def summary(file: Path) -> str:
    """The first paragraph of a module's docstring, on one line."""
    docstring = ast.get_docstring(ast.parse(file.read_text("utf-8"))) or ""
    paragraph = " ".join(docstring.partition("\n\n")[0].split())
    return paragraph.removeprefix(f"`rlzoo bench {file.stem}`: ")


def help_text() -> str:
    """A line for each benchmark: first those for users, then the others by subject."""
    others = files()
    sections = {"For your machine, model or run": [others.pop(name) for name in FOR_USERS]}
    for file in others.values():
        subject = summary(file.with_name("__init__.py")).removesuffix(".")
        sections.setdefault(f"{subject} (for contributors)", []).append(file)
    lines = ["rlzoo bench NAME [ARGUMENTS]"]
    for heading, members in sections.items():
        lines += ["", f"{heading}:"]
        lines += [f"  {file.stem:18}{summary(file)}" for file in members]
    return "\n".join(lines)


def main(argv: list[str]) -> None:
    """Run the bench that `argv` names.

    Raises:
        UserError: it names none.
    """
    if {*argv[:1]} & {"-h", "--help"}:
        print(help_text())
        return
    if not argv or argv[0] not in names():
        problem = f"no bench is called {argv[0]!r}" if argv else "no bench was named"
        raise UserError(f"rlzoo bench NAME: {problem}. Choose from: {', '.join(names())}.")
    file = files()[argv[0]]
    check_arguments(file, argv[1:])
    importlib.import_module(f"rlzoo_bench.{file.parent.name}.{file.stem}").main(argv[1:])


if __name__ == "__main__":
    try:
        main(sys.argv[1:])
    except UserError as error:
        sys.exit(str(error))
