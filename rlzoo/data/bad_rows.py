"""Decides whether a table's unusable rows are skipped or stop the run, and reports them."""

import logging
import re
from collections.abc import Sequence
from pathlib import Path
from typing import Literal, NamedTuple

from rlzoo.data.files import cache_file
from rlzoo.errors import UserError

log = logging.getLogger(__name__)

OnBadRow = Literal["auto", "error", "skip"]
# With `on_bad_row=auto`, unusable rows are skipped if they are less than this fraction of all rows.
MAX_SKIPPED = 0.01
# A warning names at most this many rows.
MAX_NAMED = 10


class BadRows(NamedTuple):
    """The unusable rows of a table."""

    problems: Sequence[str]  # "FILE, line N: CAUSE" for each row, in file order
    first: str  # a detailed description of the first problem
    num_rows: int  # the number of all rows, including the usable ones

    def stop_run(self, on_bad_row: OnBadRow) -> bool:
        """Returns whether these rows are an error, instead of being skipped."""
        if on_bad_row == "auto":
            return bool(self.problems) and len(self.problems) >= MAX_SKIPPED * self.num_rows
        return bool(self.problems) and on_bad_row == "error"

    def describe_count(self) -> str:
        return f"{len(self.problems):,} of {self.num_rows:,} rows"

    def error(self, on_bad_row: OnBadRow) -> UserError:
        fix = "Fix the row, or skip invalid rows with data.on_bad_row=skip."
        if re.search(r"\(data\.answer_column\)( is null| is empty|\. Columns)", self.first):
            fix += " If some tasks don't need reference answers, set data.answer_column=optional."
        elif "data.image_folder" in self.first:
            fix += " If the policy needs no images, set data.image_column=null."
        if len(self.problems) > 1:
            fix += f" In total, {self.describe_count()} are invalid."
        if on_bad_row == "auto":
            fix += (
                f" By default, invalid rows are skipped only if they are under {MAX_SKIPPED:.0%}."
            )
        return UserError(f"{self.first}. {fix}")

    def warn(self, table: str) -> None:
        """Logs the number of skipped rows, and where to find each of them."""
        message = f"{table}: skipped {self.describe_count()} as invalid."
        if len(self.problems) > MAX_NAMED:
            text = "".join(f"{problem}\n" for problem in self.problems)

            def write(file: Path) -> None:
                file.write_text(text, "utf-8")

            path = cache_file(text, ".txt", write)
            log.warning(f"{message} They are listed in {path}. First: {self.first}.")
        else:
            log.warning(f"{message} {'; '.join(self.problems)}.")
