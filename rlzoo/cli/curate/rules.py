"""Curation stages that remove rows based on their text, their columns or a model's pass rate."""

import json
import logging
import math
import re
import subprocess
import sys
from bisect import bisect_left
from collections import Counter
from collections.abc import Iterator, Mapping, Sequence
from contextlib import suppress
from pathlib import Path
from typing import Any

from datasets import Dataset
from omegaconf import DictConfig

from rlzoo.cli.curate.source_rows import SourceRows
from rlzoo.cli.curate.stage import Sifted, cells, optional_cells, short
from rlzoo.config import texts
from rlzoo.config.names import to_container
from rlzoo.data.messages import message_text
from rlzoo.errors import UserError
from rlzoo.evaluation.responses import pass_rates
from rlzoo.evaluation.scores import read_columns, suite_folder
from rlzoo.logs.progress import ProgressBars
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import boxed_answer
from rlzoo.rewards.math.spelling import normalise, number
from rlzoo.rewards.math.verifier import NO_ANSWER, VerifierPool
from rlzoo.rewards.streaming import increments
from rlzoo.utils.introspection import checked
from rlzoo.utils.own_files import reserve
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.rng import derive_seed
from rlzoo.utils.values import AtLeast1, NonNegative, PathText, Seed, Share, ShareAbove0, Text

log = logging.getLogger(__name__)

# These patterns match the label of a subquestion: "(a)", "a)" or "(i)" after a space, and "1." only
# at the start of a line or sentence.
_LABELS = "[a-h]|[1-9]|[ivx]{1,4}"
_LABEL = re.compile(
    rf"(?:(?:^|(?<=\s))\(?(?P<name>{_LABELS})\)|(?:^|(?<=\n)|(?<=[.;:,?!)$]\s))(?P<number>{_LABELS})\.)"
    r":?\s(?![-+*/=<>])"
)
_VERBS = (
    "find|determine|compute|calculate|evaluate|solve|show|prove|verify|deduce|sketch|draw|state"
    "|write|give|list|explain|express|simplify"
)
_TASK = re.compile(
    rf"\?|(?:^|[.,;:]\s)\W*(?:{_VERBS})\b|^\W*(?:how (?:many|much)|what|which)\b", re.IGNORECASE
)
# Matches an instruction that precedes the first subquestion and applies to all, as in "Solve: a) ".
_SHARED_TASK = re.compile(rf"\b(?:{_VERBS})\s*:?\s*\(?\w{{1,4}}[).]:?\s*$", re.IGNORECASE)
_SEQUENCES = (tuple("abcdefgh"), tuple("123456789"), tuple("i ii iii iv v vi vii viii".split()))
# At most this many questions go to one `rlzoo evaluate` process, which holds them all in memory.
QUESTIONS_AT_ONCE = 50_000
# The column that holds the prompt ids in the file that is passed to `rlzoo evaluate`.
ID_COLUMN = "rlzoo_prompt_id"


def boxed(rows: Dataset) -> list[str | None]:
    r"""Removes rows whose solution has no `\boxed{...}` (arXiv:2503.16219, section 3)."""
    return [
        None if solution and boxed_answer(solution) else "no box in the solution"
        for solution in cells(rows, "solution", "boxes")
    ]


def unverifiable(rows: Dataset) -> list[str | None]:
    """Removes rows without a reference answer, or with one that the verifier cannot use."""
    answers = list(cells(rows, "answer"))
    checked = [a for a in dict.fromkeys(answers) if a and number(normalise(a)) is None]
    bar = ProgressBars().phase("reference answers", len(checked), "answers")
    with bar as advance, VerifierPool() as pool:
        verdicts = pool.verify(checked, [NO_ANSWER] * len(checked), increments(advance))
    unusable = {a for a, v in zip(checked, verdicts, strict=True) if v is Verdict.UNVERIFIABLE}

    def why(answer: str | None) -> str | None:
        if not answer:
            return "no answer"
        return f"unverifiable answer: {short(answer)}" if answer in unusable else None

    return list(map(why, answers))


def multi_part(rows: Dataset) -> list[str | None]:
    """Removes questions with several tasks, (a), (b) and so on, which have no single answer."""
    why: list[str | None] = []
    questions = cells(rows, "question", "questions of several parts")
    for question in map(last_request, questions, optional_cells(rows, "turns"), strict=True):
        subquestions = [text for text in parts(question) if text.strip()]
        is_shared = subquestions and _SHARED_TASK.search(question.partition(subquestions[0])[0])
        tasks = [text for text in subquestions if is_shared or _TASK.search(text)]
        why.append(f"several parts: {short(tasks[1])}" if len(tasks) > 1 else None)
    return why


def last_request(question: str, turns: str | None) -> str:
    """Returns the user's last message in the chat `turns` (JSON), or `question` without one."""
    requests = [turn for turn in json.loads(turns or "[]") if turn["role"] == "user"]
    return message_text(requests[-1]) if requests else question


def parts(question: str) -> list[str]:
    """Splits a question into its subquestions, and returns the text after each label.

    The labels are (a), (b), ... or 1., 2., ... or (i), (ii), ..., and must appear in order.
    """
    labels = list(_LABEL.finditer(question))
    for sequence in _SEQUENCES:
        matches: list[re.Match[str]] = []
        for label in labels:
            expected = sequence[len(matches) : len(matches) + 1]
            if expected and expected[0] in (label["name"], label["number"]):
                matches.append(label)
        if len(matches) > 1:
            ends = [match.start() for match in matches[1:]] + [len(question)]
            return [question[m.end() : end] for m, end in zip(matches, ends, strict=True)]
    return []


def numeric_cells(rows: Dataset, column: str) -> Iterator[float | None]:
    """Yields the cells of a column as numbers, or None for an empty cell or NaN.

    Text, as in a CSV file, is parsed.
    """
    for cell in cells(rows, column):
        value = parse_number(cell, column) if isinstance(cell, str) else cell
        yield None if value is None or math.isnan(value) else value


def parse_number(text: str, column: str) -> float | None:
    if not text.strip():
        return None
    with suppress(ValueError):
        if not math.isnan(value := float(text)):
            return value
    raise UserError(
        f"column={column}: {short(text)!r} is not a number. Use numbers such as 3 or 0.5, leave "
        "the cell empty, or choose a different column."
    )


def between(
    rows: Dataset, *, column: Text, low: float | None = None, high: float | None = None
) -> list[str | None]:
    """Keeps the rows whose number in `column` is between `low` and `high`, inclusive.

    A bound of None is not checked.
    """

    def why(value: float | None) -> str | None:
        if value is None:
            return f"no {column}"
        if low is not None and value < low:
            return f"{column} below {low}: {value:.3g}"
        return f"{column} above {high}: {value:.3g}" if high is not None and value > high else None

    return [why(value) for value in numeric_cells(rows, column)]


def graded(
    rows: Dataset,
    *,
    column: Text,
    levels: Sequence[Text],
    highest: Sequence[float],
    into: Text = "level",
) -> Sifted:
    """Adds a column that bins a numeric column into levels, such as easy and hard.

    It removes no rows.

    Args:
        column: the column that holds the number.
        levels: the names of the levels, such as hard, medium and easy.
        highest: the largest number of each level, ascending.
        into: the name of the new column.

    Raises:
        UserError: `levels` and `highest` do not fit together, or a number is above the last level.
    """
    if len(levels) != len(highest) or sorted(highest) != list(highest):
        raise UserError(
            f"highest={highest} must have one number for each of levels={list(levels)}, in "
            "ascending order."
        )
    names: list[str | None] = []
    for value in numeric_cells(rows, column):
        level = None if value is None else bisect_left(highest, value)
        if level == len(levels):
            raise UserError(
                f"{column}={value} exceeds {highest[-1]}, the upper bound of the highest level."
            )
        names.append(None if level is None else levels[level])
    return Sifted([None] * len(rows), {into: names})


def labelled(rows: Dataset, *, column: Text, value: Text) -> Sifted:
    """Adds a column with the same text in every row, such as the data set's name."""
    return Sifted([None] * len(rows), {column: [value] * len(rows)})


def mix(
    rows: Dataset, *, by: Sequence[Text], counts: Mapping[Text, AtLeast1], seed: Seed = 0
) -> list[str | None]:
    """Keeps a random sample of a given size from each group of rows.

    The sample does not depend on the order of the rows.

    Args:
        by: the columns that define the groups. A row's values in them, joined by slashes, are the
            name of its group.
        counts: the number of rows to keep, by group name. Rows of other groups are removed.

    Raises:
        UserError: a group in `counts` has no rows.
    """
    columns = (cells(rows, column) for column in by)
    groups = ["/".join(map(str, values)) for values in zip(*columns, strict=True)]
    sizes = Counter(groups)
    # YAML and Hydra read a name such as 1 as a number.
    counts = {str(name): count for name, count in counts.items()}
    for name, count in counts.items():
        if not sizes[name]:
            largest = ", ".join(f"{group} ({size:,})" for group, size in sizes.most_common(12))
            raise UserError(
                f"counts.{name}={count}: this group has no rows. Groups by {'/'.join(by)}: "
                f"{largest}{', ...' if len(sizes) > 12 else ''}."
            )
        if sizes[name] < count:
            log.warning(
                f"counts.{name}={count:,}: only {sizes[name]:,} rows exist, so all are kept."
            )
    ids = list(cells(rows, "prompt_id"))
    remaining = Counter(counts)
    why: list[str | None] = [f"not sampled: {group}" for group in groups]
    for i in sorted(range(len(rows)), key=lambda i: derive_seed(seed, "mix", ids[i])):
        if remaining[groups[i]] > 0:
            remaining[groups[i]] -= 1
            why[i] = None
    return why


@checked
class PassRate:
    """A curation stage that filters questions by how often a model solves them.

    `rlzoo evaluate` generates and grades the responses in a separate process. It saves them, so it
    can continue after being killed.

    Args:
        model: the model to evaluate, as in `rlzoo.cli.evaluate`.
        k: the number of responses to each question.
        folder: the folder in which the responses are saved.
        temperature, top_p, max_response_tokens: the sampling settings.
        template: the name of a prompt template in conf/data/template.
        at_least, at_most: a question is kept if its share of correct responses is within these
            bounds, which are in [0, 1]. It is also kept if none of its responses could be graded.
        column: the name of the new column, which holds the share of graded responses that are
            correct.
        evaluate: other settings of `rlzoo.cli.evaluate`.

    Raises:
        UserError: `model` is None, or `at_least` is above `at_most`.
    """

    # The original data's rows with all their columns. `rlzoo curate` sets this attribute after
    # constructing the stage.
    source_rows: SourceRows

    def __init__(
        self,
        model: PathText | None,
        *,
        k: AtLeast1,
        folder: PathText,
        temperature: NonNegative = 1.0,
        top_p: ShareAbove0 = 1.0,
        max_response_tokens: AtLeast1 = 4096,
        template: Text = "qwen_boxed",
        at_least: Share = 0.0,
        at_most: Share = 1.0,
        column: Text = "pass_rate",
        evaluate: Mapping[Text, Any] | None = None,
    ) -> None:
        if model is None:
            raise UserError("Measuring pass rates requires a model. Set curate.NAME.model=DIR.")
        if at_least > at_most:
            raise UserError(
                f"at_least={at_least} is greater than at_most={at_most}, so no question would be "
                "kept."
            )
        if isinstance(evaluate, DictConfig):
            evaluate = to_container(evaluate, resolve=True)
        self.folder = Path(folder)
        self.column = column
        self.at_least = at_least
        self.at_most = at_most
        self.settings: dict[str, Any] = {
            "model": model,
            "k": k,
            "temperature": temperature,
            "top_p": top_p,
            "max_response_tokens": max_response_tokens,
            "template": template,
            **dict(leaves(evaluate) if evaluate else ()),
        }

    def __call__(self, rows: Dataset) -> Sifted:
        counts: dict[str, tuple[int, int]] = {}
        for index, start in enumerate(range(0, len(rows), QUESTIONS_AT_ONCE)):
            shard = rows.select(range(start, min(len(rows), start + QUESTIONS_AT_ONCE)))
            counts |= self.evaluate(shard, self.folder / f"{index:03d}")
        pairs = (counts[i] for i in cells(rows, "prompt_id"))
        rates = [correct / total if total else math.nan for correct, total in pairs]
        return Sifted([self.why(rate) for rate in rates], {self.column: rates})

    def why(self, rate: float) -> str | None:
        if rate < self.at_least:
            return f"solved too seldom: {rate:.2f} of its responses are correct"
        return f"solved too often: {rate:.2f} are correct" if rate > self.at_most else None

    def evaluate(self, rows: Dataset, folder: Path) -> dict[str, tuple[int, int]]:
        """Runs `rlzoo evaluate`, and returns (correct, graded) response counts by prompt id."""
        path = reserve(folder, "questions.parquet")
        self.source_rows.write(rows, path, ids=ID_COLUMN)
        fixed = {
            "eval": "file",
            "eval.file.path": path,
            "eval.file.data.id_column": ID_COLUMN,
            "eval.file.data.on_bad_row": "skip",
            "run_dir": folder,
        }
        if taken := sorted(fixed.keys() & self.settings.keys()):
            raise UserError(
                f"Remove {taken[0]} from curate.NAME.evaluate. The stage sets it automatically."
            )
        settings: dict[str, Any] = self.settings | fixed
        overrides = [f"{key}={texts.text(value)}" for key, value in settings.items()]
        process = subprocess.run([sys.executable, "-m", "rlzoo.cli.evaluate", *overrides])
        if process.returncode:
            raise UserError(
                f"Could not measure {self.column!r}: rlzoo evaluate exited with code "
                f"{process.returncode}. See its output above for the reason. The responses are in "
                f"{folder}. If it rejected a question, remove that question from your source "
                f"data, since {path.name} is a copy that is overwritten on every run."
            )
        responses = suite_folder(folder, "file")
        if not all(read_columns(responses, "verdict")["verdict"].to_pylist()):
            raise UserError(
                f"Could not measure {self.column!r} because the reward gives no correctness "
                "labels. Choose a reward that does in curate.NAME.evaluate, and use a different "
                "folder."
            )
        rates = pass_rates(responses, settings.get("eval.file.k", settings["k"]))
        return {name.partition("/")[2]: rate for name, rate in rates.items()}
