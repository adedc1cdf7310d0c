"""Measures for how long a user sees nothing new, in a file or in a terminal."""

import re
import subprocess
import time
from collections.abc import Callable
from dataclasses import dataclass, field
from pathlib import Path

ENGINE_PHASES = re.compile("importing vLLM|starting the engine")
IN_TMUX = Path(__file__).with_name("in_tmux.sh")


def read_file(output: Path) -> str:
    return output.read_text(errors="replace")


def read_terminal(output: Path) -> str:
    """Returns the screen of the command that in_tmux.sh runs in the folder of this file."""
    command = ["tmux", "-S", "tmux.socket", "capture-pane", "-p"]
    return subprocess.run(command, cwd=output.parent, capture_output=True, text=True).stdout


@dataclass
class Silences:
    """An `observe` function for `run`.

    Attributes:
        of_engine: the seconds without a change, up to or from a line about the engine's start.
        of_others: the same for all other lines.
    """

    read: Callable[[Path], str]
    of_engine: list[float] = field(default_factory=list)
    of_others: list[float] = field(default_factory=list)
    text: str = ""
    changed_at: float = field(default_factory=time.monotonic)

    def __call__(self, output: Path) -> None:
        text = self.read(output)
        if text == self.text:
            return
        now = time.monotonic()
        is_engine = ENGINE_PHASES.search(last_line(self.text) + last_line(text))
        (self.of_engine if is_engine else self.of_others).append(now - self.changed_at)
        self.text = text
        self.changed_at = now

    def report(self) -> str:
        return (
            f"The longest silence was {max(self.of_engine):.0f} s in the engine's start of"
            f" {sum(self.of_engine):.0f} s, and {max(self.of_others):.0f} s elsewhere."
        )


def last_line(text: str) -> str:
    return text.rstrip().rpartition("\n")[2]
