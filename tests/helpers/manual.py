"""Runs the code blocks of a page of the manual in order, in one folder, as a reader does.

- A block whose first line names a file (`# mine.py`, `# run.yaml`) is saved. Blocks for the
  same Python file are appended.
- Other Python is executed, in one scope.
- `rlzoo ...` and `python SCRIPT` run in this process. Other commands run in bash. Commands that
  install or check rlzoo (`SETUP`) are left out.
- A block that begins with `# Needs a GPU` or `# Needs several GPUs` runs in tests/gpu_commands.
  Since CI leaves most of these out, their settings are composed and their imports resolved here.
  Such a block may name its file in the second line.
"""

import ast
import importlib
import io
import logging
import os
import re
import runpy
import shlex
import subprocess
import sys
import textwrap
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import chdir, contextmanager, redirect_stderr, redirect_stdout
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import rlzoo.__main__
from rlzoo.cli import evaluate
from rlzoo.cli.curate import __main__ as curate
from rlzoo.config.composition import compose_config
from rlzoo.config.schema import check_settings
from rlzoo.run import expand_arguments
from tests.helpers import warm
from tests.helpers.doc_pages import ROOT

BLOCK = re.compile(r"^ *```(\w*)\n(.*?)^ *```", re.DOTALL | re.MULTILINE)
NO_CODE = ("text", "json")  # output and data
NEEDS_GPU = re.compile(r"(?:#!.*\n)?# Needs (?:a GPU|several GPUs)\b.*\n")
FILE_NAME = re.compile(r"(?:#!.*\n)?# (\S+\.(?:py|yaml|sh))\b")
SETUP = re.compile(r"(\w+=\S+ +)*(make|(python -m |uv )?pip install|source) ")
SHELL_SYNTAX = {"|", "||", "&&", ";", "<", "<<", ">", ">>", ">&"}
RLZOO_COMMAND = re.compile(r"(?:\brlzoo |-m rlzoo[. ])(run|evaluate|curate) (.*)")


class Block(NamedTuple):
    language: str
    code: str

    @property
    def needs_gpu(self) -> bool:
        return bool(NEEDS_GPU.match(self.code))

    @property
    def file(self) -> Path | None:
        """The name under which a reader saves the block."""
        match = FILE_NAME.match(NEEDS_GPU.sub("", self.code))
        return Path(match[1]) if match else None


def read_blocks(*pages: str) -> list[Block]:
    """The code of pages, whose paths are relative to the repository."""
    return [
        Block(language, textwrap.dedent(code))
        for page in pages
        for language, code in BLOCK.findall((ROOT / page).read_text())
        if language not in NO_CODE
    ]


def replace_in(blocks: list[Block], replacements: Mapping[str, str]) -> list[Block]:
    for old, new in replacements.items():
        assert any(old in block.code for block in blocks), f"No block contains {old!r}."
        blocks = [block._replace(code=block.code.replace(old, new)) for block in blocks]
    return blocks


def split_commands(script: str) -> Iterator[str]:
    """The commands of a shell script. A heredoc, a loop or a continued line is one command."""
    command = ""
    for line in script.splitlines(keepends=True):
        if not command and line.strip()[:1] in ("", "#"):
            continue
        command += line
        parsed = subprocess.run(["bash", "-n"], input=command, capture_output=True, text=True)
        if not parsed.stderr and not line.endswith("\\\n"):
            yield command.strip()
            command = ""
    assert not command, f"bash cannot parse {command}"


def needs_shell(command: str) -> bool:
    """Whether a command has a pipe, a redirection or several parts."""
    if "<<" in command.partition("\n")[0]:
        return True
    return not SHELL_SYNTAX.isdisjoint(shlex.shlex(command, punctuation_chars=True, posix=True))


def expand_words(command: str) -> list[str]:
    """The arguments as bash passes them, with variables, braces and wildcards expanded."""
    printed = subprocess.check_output(["bash", "-c", f"printf '%s\\0' {command}"], text=True)
    return printed.split("\0")[:-1]


def check_without_running(block: Block) -> None:
    """Fails on a setting or an import that does not exist."""
    if block.language == "python":
        imports = [x for x in ast.parse(block.code).body if isinstance(x, ast.ImportFrom)]
        for node in imports:
            if str(node.module).startswith("rlzoo"):
                exec(ast.unparse(node), {})
    if block.language != "bash":
        return
    lines = [line for line in block.code.replace("\\\n", " ").splitlines() if line[:1] != "#"]
    for name, text in RLZOO_COMMAND.findall("\n".join(lines)):
        arguments = shlex.split(re.sub(r"\$\w+", "2", text), comments=True)  # as $SLURM_NNODES
        with warm.process_kept():
            if name == "run":
                check_settings(compose_config(expand_arguments(arguments), "train"))
            elif name == "curate":
                curate.configuration(arguments)
            else:
                evaluate.configuration(evaluate.command_overrides(arguments))


class Reader:
    """Follows examples in a folder, and keeps what they define and print.

    Args:
        folder: the working directory of the examples.
        run_settings: added to every `rlzoo run` that runs in this process.
        refused: parts of the commands that must fail.

    Attributes:
        scope: the variables of the Python blocks.
        outputs: each command or Python block, with its standard output and error.
    """

    def __init__(
        self, folder: Path, run_settings: Sequence[str] = (), refused: Sequence[str] = ()
    ) -> None:
        self.folder = folder
        self.run_settings = run_settings
        self.refused = refused
        self.scope: dict[str, Any] = {"__name__": "__main__"}
        self.outputs: list[tuple[str, str]] = []

    @property
    def output(self) -> str:
        return "".join(output for _, output in self.outputs)

    def output_of(self, part: str) -> str:
        """The output of the only command or Python block that contains `part`."""
        matches = [output for code, output in self.outputs if part in code]
        assert len(matches) == 1, f"{len(matches)} examples contain {part!r}."
        return matches[0]

    @contextmanager
    def in_folder(self) -> Iterator[None]:
        """Works in the folder, and forgets its modules afterwards: other tests use their names."""
        path = [str(self.folder), *sys.path]
        with chdir(self.folder), mock.patch.object(sys, "path", path), mock.patch.dict(os.environ):
            try:
                yield
            finally:
                self.forget_modules()

    def forget_modules(self) -> None:
        for file in self.folder.glob("*.py"):
            sys.modules.pop(file.stem, None)
        importlib.invalidate_caches()

    def follow(self, block: Block) -> None:
        """Saves, runs or checks a block. Call it within `in_folder`."""
        if block.file:
            self.save(block.file, block.code)
        if block.needs_gpu:
            check_without_running(block)
        elif block.file:
            return
        elif block.language == "python":
            self.record(block.code, lambda: exec(block.code, self.scope))
        else:
            assert block.language == "bash", f"This block names no file:\n{block.code}"
            for command in split_commands(block.code):
                self.run_command(command)

    def run(self, script: str) -> str:
        """Runs further commands in the folder, and returns the output of the last."""
        with self.in_folder():
            self.follow(Block("bash", script))
        return self.outputs[-1][1]

    def save(self, file: Path, code: str) -> None:
        file.parent.mkdir(parents=True, exist_ok=True)
        with file.open("a" if file.suffix == ".py" else "w") as opened:
            opened.write(code)
        self.forget_modules()

    def run_command(self, command: str) -> None:
        if SETUP.match(command):
            return
        if needs_shell(command) or not re.match(r"(rlzoo|python \S+\.py|cd|export)\b", command):
            self.record(command, lambda: run_in_shell(command))
            return
        program, *arguments = expand_words(command)
        if program == "cd":
            os.chdir(*arguments)
        elif program == "export":
            os.environ.update(argument.split("=", 1) for argument in arguments)
        elif program == "python":
            self.record(command, lambda: run_script(arguments))
        else:
            settings = self.run_settings if arguments[0] == "run" else ()
            self.record(command, lambda: run_rlzoo([*arguments, *settings]))

    def record(self, code: str, action: Callable[[], object]) -> None:
        """Calls `action`, keeps its output, and checks its exit code."""
        output = io.StringIO()
        exit_code = None
        with warm.process_kept(), redirect_stdout(output), redirect_stderr(output):
            logging.root.handlers.clear()  # pytest's would keep a command from adding its own
            try:
                action()
            except SystemExit as ended:
                exit_code = ended.code
        if isinstance(exit_code, str):
            output.write(exit_code)
        self.outputs.append((code, output.getvalue()))
        must_fail = any(part in code for part in self.refused)
        assert bool(exit_code) == must_fail, f"{code}\nexit code {exit_code}\n{output.getvalue()}"


def run_rlzoo(arguments: list[str]) -> None:
    with mock.patch.object(sys, "argv", ["rlzoo", *arguments]):
        rlzoo.__main__.main()


def run_script(arguments: list[str]) -> None:
    with mock.patch.object(sys, "argv", arguments):
        runpy.run_path(arguments[0], run_name="__main__")


def run_in_shell(command: str) -> None:
    """Runs a command as in the activated environment, prints its output and exits with its code."""
    path = os.pathsep.join([str(Path(sys.executable).parent), os.environ["PATH"]])
    result = subprocess.run(
        ["bash", "-e", "-o", "pipefail", "-c", command],
        env=os.environ | {"PATH": path},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
    )
    print(result.stdout, end="")
    sys.exit(result.returncode)


def follow_page(
    page: str | Sequence[str],
    folder: Path,
    *,
    replace: Mapping[str, str] | None = None,
    files: Mapping[str, str] | None = None,
    run_settings: Sequence[str] = (),
    refused: Sequence[str] = (),
    tested_elsewhere: Sequence[str] = (),
) -> Reader:
    """Runs all blocks of a page, or of several pages that continue each other.

    Args:
        page: the path from the root of the repository.
        folder: the working directory, such as `tmp_path`.
        replace: texts of the blocks and their stand-ins, applied in order. Each must occur.
        files: the text of files that the page takes for granted, by name.
        run_settings: added to every `rlzoo run`, to shorten it.
        refused: parts of the commands that must fail. Each must occur.
        tested_elsewhere: parts of the blocks that another test runs. Each must occur.
    """
    blocks = read_blocks(page) if isinstance(page, str) else read_blocks(*page)
    for part in tested_elsewhere:
        assert any(part in block.code for block in blocks), f"No block contains {part!r}."
        blocks = [block for block in blocks if part not in block.code]
    reader = Reader(folder, run_settings, refused)
    with reader.in_folder():
        for name, text in (files or {}).items():
            reader.save(Path(name), text)
        for block in replace_in(blocks, replace or {}):
            reader.follow(block)
    for part in refused:
        assert any(part in code for code, _ in reader.outputs), f"No command contains {part!r}."
    return reader
