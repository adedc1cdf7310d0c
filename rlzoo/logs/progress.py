"""Terminal output of a run: progress bars for its phases, and a table with a line for each step."""

import bdb
import math
import re
import textwrap
import time
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from contextlib import ExitStack, contextmanager
from threading import Event, Thread
from typing import IO, Any, cast

from rich.console import Console
from rich.progress import (
    BarColumn,
    MofNCompleteColumn,
    Progress,
    ProgressColumn,
    Task,
    TextColumn,
    TimeElapsedColumn,
)
from rich.text import Text

from rlzoo.logs.loggers import AVG, validated_ks
from rlzoo.logs.pace import RunProgress
from rlzoo.logs.user_output import UserStream, diverted_logs, user_stream, without_rich
from rlzoo.utils.ranks import rank_status

# The terminal's table of rollout steps repeats its header after this many lines, so that the header
# stays on the screen.
HEADER_EVERY = 20
# The terminal's table of rollout steps has columns for at most this many reward functions.
MAX_PARTS = 4
PART_COLUMN = re.compile(r"(?:val/)?reward/(?!failed$)([^/]+)")
NOTEBOOK_SECONDS = 0.5  # the interval at which a notebook's progress line is updated
# Without a terminal, a progress line is printed after this many seconds without output.
HEARTBEAT_SECONDS = 60
# In the terminal's table, a column with this format shows seconds as "40 s" or "12 min".
DURATION = "duration"
# In the terminal's table, a column with this format shows the range of responses per prompt, such
# as 5-16.
BUDGETS = "budgets"
LABEL_WIDTH = 12  # characters for each label in the table printed when a run starts
# The columns of the terminal's table of rollout steps, as {title: (metric, width, format)}. The
# metric is a column of metrics.csv or a field of RunProgress. A line fits into 80 characters,
# unless columns for individual reward functions are added.
TABLE = {
    "step": ("rollout_step", 5, "{:.0f}"),
    "of": ("total_steps", 4, "{:.0f}"),
    "reward": ("reward", 7, "{:.3f}"),
    "correct": ("accept_rate", 7, "{:.1%}"),
    "avg@{k}": (f"{AVG}{{k}}", 6, "{:.1%}"),
    "validation": ("val/reward", 11, "{:.3f}"),
    "KL": ("approx_kl", 7, "{:.5f}"),
    "entropy": ("entropy", 7, "{:.3f}"),
    "length": ("length/mean", 6, "{:.0f}"),
    "budgets": ("budget/max", 7, BUDGETS),
    "seconds": ("time/seconds", 7, "{:.0f}"),
    "left": ("seconds_left", 6, DURATION),
}


def format_duration(seconds: float, decimals: int = 0) -> str:
    """Formats seconds as "40 s", "12 min" or "3.5 h". Hours always have one decimal."""
    if seconds < 100:
        return f"{seconds:.{decimals}f} s"
    if seconds < 6000:
        return f"{seconds / 60:.{decimals}f} min"
    return f"{seconds / 3600:,.1f} h"


def format_count(count: int, noun: str) -> str:
    return f"{count:,} {noun}{'' if count == 1 else 's'}"


def format_rows(rows: Mapping[str, str]) -> str:
    """Formats {label: text} as the two-column table that is printed when a run starts."""
    return "\n".join(label.ljust(LABEL_WIDTH) + text for label, text in rows.items())


def table_columns(k: int, has_verdicts: bool, has_budgets: bool) -> dict[str, tuple[str, int, str]]:
    """Selects the columns for a run's terminal table of rollout steps.

    These include the accuracies, or the validation reward instead if the reward does not judge
    responses as correct or wrong.
    """
    left_out = ["validation"] if has_verdicts else ["correct", "avg@{k}"]
    if not has_budgets:
        left_out.append("budgets")
    return {
        title.format(k=k): (column.format(k=k), width, style)
        for title, (column, width, style) in TABLE.items()
        if title not in left_out
    }


def step_header(k: int, has_verdicts: bool = True, has_budgets: bool = False) -> str:
    """Returns the header of the terminal's table of rollout steps.

    `k` is the number of validation responses per prompt, as in avg@k.
    """
    columns = table_columns(k, has_verdicts, has_budgets).items()
    return " ".join(title.rjust(width) for title, (_, width, _) in columns)


def step_line(
    metrics: Mapping[str, float], k: int, has_verdicts: bool = True, has_budgets: bool = False
) -> str:
    """Returns the table line of one rollout step, aligned with `step_header`."""
    cells = [
        format_cell(metrics, column, style).rjust(max(width, len(title)))
        for title, (column, width, style) in table_columns(k, has_verdicts, has_budgets).items()
    ]
    return " ".join(cells).rstrip()


def format_cell(metrics: Mapping[str, float], column: str, style: str) -> str:
    """Formats one cell of the table. A missing or NaN metric gives an empty string."""
    value = metrics.get(column, math.nan)
    if math.isnan(value):
        return ""
    if style == DURATION:
        return format_duration(value)
    if style == BUDGETS:
        least = metrics["budget/min"]
        return f"{least:.0f}-{value:.0f}" if least < value else f"{value:.0f}"
    return style.format(value)


def logged_parts(columns: Iterable[str]) -> list[str]:
    """Returns the names of the reward functions that appear in the metric `columns`.

    Both training and validation columns count.
    """
    matches = (PART_COLUMN.fullmatch(column) for column in columns)
    return [match[1] for match in matches if match]


def append_parts(line: str, width: int, cells: Mapping[str, str]) -> str:
    """Pads a table line to `width`, and appends a value for each reward function."""
    texts = (text.rjust(max(7, len(part) + 1)) for part, text in cells.items())
    return " ".join([line.ljust(width), *texts]).rstrip()


def describe_progress(progress: RunProgress) -> str:
    """Formats the progress as a text such as "step 4 of 6, about 2 min left"."""
    step, total_steps, seconds_left = progress
    total = f" of {total_steps:,}" if total_steps else ""
    left = f", about {format_duration(seconds_left)} left" if seconds_left else ""
    return f"step {step:,}{total}{left}"


@contextmanager
def before_debugger(function: Callable[[], None]) -> Iterator[None]:
    """Calls `function` whenever pdb or a similar debugger starts within the block.

    `sys.breakpointhook` is not used, because it would miss `set_trace()` and make the debugger stop
    in the hook's frame.
    """
    debugger: Any = bdb.Bdb
    initialize = debugger.__init__

    def start(*args: Any, **kwargs: Any) -> None:
        function()
        initialize(*args, **kwargs)

    debugger.__init__ = start
    try:
        yield
    finally:
        debugger.__init__ = initialize


class UserConsole(Console):
    """A console on standard output that the redirection of vLLM's output does not affect."""

    @property  # type: ignore[misc]  # Rich's setter is left out.
    def file(self) -> IO[str]:
        # Rich has a file for a process without a standard output.
        stream = without_rich(user_stream("stdout")) or super().file
        return cast(IO[str], UserStream(stream))


class ProgressBars:
    """Live bars for nested phases, with lines printed above them.

    On a terminal, each running phase has a bar with its count, rate and time, which disappears when
    the phase ends. A notebook instead has one line above the output, which is updated in place.
    Elsewhere, only plain lines without control codes are printed. After a minute without output,
    such a line gives the count of the current phase.

    Args:
        enabled: False prints nothing, as on ranks other than 0, or if Lightning's own progress bar
            uses the terminal.
        console: where to print; standard output by default.
    """

    def __init__(self, enabled: bool = True, console: Console | None = None) -> None:
        self.enabled = enabled
        self.k = 8  # the k in the terminal table's avg@k column; set by the run
        # Whether the table of steps shows accuracy columns.
        self.has_verdicts = True
        # Whether the table shows the number of responses per prompt.
        self.has_budgets = False
        self._console = console or UserConsole()
        # IPython's display handle for the progress line that is updated in place.
        self._notebook_line: Any = None
        if self._console.is_jupyter:
            # Turn off Rich's Jupyter mode, which prints each line as an HTML block. Also turn off
            # its terminal mode: Jupyter sets FORCE_COLOR, so Rich would print control codes into
            # the notebook.
            self._console = UserConsole(force_jupyter=False, force_terminal=False)
            if enabled:
                import IPython.display

                show: Any = IPython.display.display
                self._notebook_line = show({"text/plain": ""}, raw=True, display_id=True)
        self._live = enabled and self._console.is_terminal
        self._showing = ExitStack()
        self._has_debugger = False
        self._depth = 0
        self._steps = 0
        # The table header that was printed last, without the columns for individual reward
        # functions.
        self._header = ""
        # The names of the reward functions that the table shows.
        self._parts: list[str] = []
        self._last_line = time.monotonic()
        self._progress = Progress(
            TextColumn("{task.description}"),
            BarColumn(bar_width=30),
            MofNCompleteColumn(),
            _RateColumn(),
            TimeElapsedColumn(),
            console=self._console,
            transient=True,
        )

    @contextmanager
    def phase(self, name: str, total: int, unit: str) -> Iterator[Callable[[int], None]]:
        """Shows a bar while the block runs.

        Args:
            name: the label of the bar, such as "sampling". A nested phase is indented.
            total: the number of units that the phase will process.
            unit: what is counted, in the plural, such as "responses".

        Yields:
            advance(n): call it when n more units are done.
        """
        task = self._progress.add_task("  " * self._depth + name, total=total, unit=unit)
        ended = Event()
        if self._live:
            self._show_bars()
        elif self.enabled and self._depth == 0:
            report = self._update_notebook if self._notebook_line else self._print_heartbeat
            Thread(target=report, args=[ended], daemon=True).start()
        self._depth += 1

        def advance(n: int) -> None:
            rank_status.record_progress()
            self._progress.advance(task, n)

        try:
            yield advance
        finally:
            ended.set()
            self._depth -= 1
            if self._live and self._depth == 0:
                self._showing.close()
            self._progress.remove_task(task)

    def _show_bars(self) -> None:
        if self._depth == 0 and not self._has_debugger:
            self._showing.enter_context(diverted_logs())
            self._showing.enter_context(self._progress)
            self._showing.enter_context(before_debugger(self._hide_bars))

    def _hide_bars(self) -> None:
        """Hides the bars for the rest of the run, as they would overwrite a debugger's prompt."""
        self._has_debugger = True
        self._showing.close()

    def _print_heartbeat(self, ended: Event) -> None:
        """Prints the progress of the innermost phase when no line was printed for a minute."""
        while not ended.wait(max(0.0, self._last_line + HEARTBEAT_SECONDS - time.monotonic())):
            if time.monotonic() < self._last_line + HEARTBEAT_SECONDS:
                continue  # Another line was printed during the wait.
            self.print_line(self._current_phase())

    def _update_notebook(self, ended: Event) -> None:
        while not ended.wait(NOTEBOOK_SECONDS):
            self._notebook_line.update({"text/plain": self._current_phase()}, raw=True)
        self._notebook_line.update({"text/plain": ""}, raw=True)

    def _current_phase(self) -> str:
        """Returns a line with the name, count and elapsed time of the innermost phase."""
        for task in self._progress.tasks[-1:]:
            count = f"{task.completed:,.0f} of {task.total:,.0f} {task.fields['unit']}"
            return f"{task.description.strip()}: {count}, {task.elapsed:.0f} s"
        return ""

    def print_step(self, metrics: Mapping[str, float], progress: RunProgress | None = None) -> None:
        """Prints the line of a rollout step, and the header every `HEADER_EVERY` lines."""
        for k in validated_ks(metrics):
            self.k = k
        if "reward" in metrics or "val/reward" in metrics:
            self.has_verdicts = "accept_rate" in metrics or bool(validated_ks(metrics))
        parts = [*dict.fromkeys([*self._parts, *logged_parts(metrics)])][:MAX_PARTS]
        header = step_header(self.k, self.has_verdicts, self.has_budgets)
        if self._steps % HEADER_EVERY == 0 or parts != self._parts or header != self._header:
            titles = {part: part for part in parts}
            self.print_line(append_parts(header, len(header), titles), style="bold")
        self._parts = parts
        self._header = header
        self._steps += 1
        fields = (progress or RunProgress())._asdict()
        estimates = {name: value for name, value in fields.items() if value}
        line = step_line({**metrics, **estimates}, self.k, self.has_verdicts, self.has_budgets)
        means = {part: metrics.get(f"reward/{part}") for part in parts}
        cells = {part: "" if mean is None else f"{mean:.3f}" for part, mean in means.items()}
        self.print_line(append_parts(line, len(header), cells))

    def print_responses(self, table: Mapping[str, Sequence[Any]], count: int) -> None:
        """Prints up to `count` evenly spaced responses of a rollout step.

        Args:
            table: the responses by column, as `rlzoo.data.rollout_files.readable` returns them.
        """
        rows = [dict(zip(table, row, strict=True)) for row in zip(*table.values(), strict=True)]
        count = min(count, len(rows))
        for i in range(count):
            row = rows[i * len(rows) // count]
            self.print_line(f"\nQuestion: {row['question']}", style="bold")
            verdict = {"right": "correct, ", None: ""}.get(row["verdict"], f"{row['verdict']}, ")
            self.print_line(f"{row['response']}\n({verdict}reward {row['reward']:.3g})")

    def print_paragraph(self, text: str) -> None:
        """Prints a paragraph, wrapped at spaces if the output is a terminal.

        The terminal itself would break lines within words, numbers and paths.
        """
        if self._console.is_terminal:
            width = self._console.width
            text = textwrap.fill(text, width, break_long_words=False, break_on_hyphens=False)
        self.print_line(text)

    def print_line(self, text: str, style: str = "") -> None:
        """Prints text above the bars, without Rich's markup parsing or line wrapping."""
        self._last_line = time.monotonic()
        if self.enabled:
            encoding = self._console.encoding
            text = text.encode(encoding, "backslashreplace").decode(encoding)
            # The style goes into a Text, because print(style=...) would also colour the live bars
            # below.
            self._console.print(Text(text, style=style), soft_wrap=True)


class _RateColumn(ProgressColumn):
    """A progress bar column that shows the units per second since the phase began."""

    def render(self, task: Task) -> Text:
        rate = task.completed / task.elapsed if task.elapsed else 0.0
        return Text(f"{rate:,.1f} {task.fields['unit']}/s")
