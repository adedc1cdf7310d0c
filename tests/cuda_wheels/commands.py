"""Runs a test's command on the stand-in, and judges how it has ended."""

import subprocess
import time
from collections.abc import Callable, Mapping, Sequence
from contextlib import suppress
from dataclasses import dataclass
from pathlib import Path

from rlzoo.cli.child_process import child_process
from tests.cuda_wheels.calls import Calls, find_faults, read_calls
from tests.cuda_wheels.machine import Machine, without_toolkit

TIMEOUT = 3600  # seconds for a command
POLL_SECONDS = 0.5
# A run goes on after these, but has not tested what a user would get.
BAD_SIGNS = ("Traceback (most recent call last)", "Disabled the fast path", "verify the fast paths")


@dataclass(frozen=True)
class Outcome:
    exit_code: int
    output: str
    calls: Calls

    def problems(self) -> list[str]:
        problems = [line for line in self.output.splitlines() if is_bad_sign(line)]
        if self.exit_code:
            last_lines = "\n".join(self.output.splitlines()[-10:])
            problems.append(f"exit code {self.exit_code}, after:\n{last_lines}")
        return problems + find_faults(self.calls)

    def check(self) -> Outcome:
        problems = self.problems()
        assert not problems, "\n".join(problems)
        return self


def is_bad_sign(line: str) -> bool:
    return any(sign in line for sign in BAD_SIGNS)


def run(
    command: Sequence[object],
    folder: Path,
    machine: Machine = Machine(),  # noqa: B008 (frozen)
    *,
    variables: Mapping[str, str] | None = None,
    observe: Callable[[Path], None] | None = None,
) -> Outcome:
    """Runs a command in the folder, which gets its output.txt and the driver's calls.log.

    Args:
        variables: replace those of the machine.
        observe: is called with the output's file, twice a second while the command runs.
    """
    folder.mkdir(parents=True, exist_ok=True)
    output = folder / "output.txt"
    log = folder / "calls.log"
    log.unlink(missing_ok=True)
    in_folder = ["env", "--chdir", str(folder), *without_toolkit([*map(str, command)])]
    environment = machine.variables(log) | dict(variables or {})
    deadline = time.monotonic() + TIMEOUT
    with child_process(in_folder, output, environment) as process:
        while process.poll() is None and time.monotonic() < deadline:
            with suppress(subprocess.TimeoutExpired):
                process.wait(POLL_SECONDS)
            if observe is not None:
                observe(output)
    text = output.read_text(errors="replace")
    print(text)
    return Outcome(process.returncode, text, read_calls(log))


def run_program(name: str, folder: Path, machine: Machine = Machine()) -> Outcome:  # noqa: B008
    """Calls `main` of a module in programs/."""
    call = f"from tests.cuda_wheels.programs.{name} import main; main()"
    return run(["python", "-c", call], folder, machine)
