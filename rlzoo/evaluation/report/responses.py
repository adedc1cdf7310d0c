"""Prepares the responses of a run for the *Rollouts* tab of its HTML report."""

import json
import math
from collections import defaultdict
from collections.abc import Callable, Mapping, Sequence
from typing import Any, NamedTuple
from weakref import WeakKeyDictionary
from zlib import crc32

import numpy as np
import pyarrow
import torch
from numpy.typing import NDArray

from rlzoo.data.rollout_files import GAP, GENERATED, answer_spans
from rlzoo.errors import UserError
from rlzoo.evaluation.report.runs import Run
from rlzoo.evaluation.report.steps import ANSWER_COLUMNS, lacks_answer, origins
from rlzoo.evaluation.report.stored_files import StoredFile, numbered_files
from rlzoo.logs.scores import is_agent_column, scored_mean
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.failures import failure_column
from rlzoo.types import Turn
from rlzoo.types.images import Images, vision

MAX_RESPONSES = 5_000  # A report shows about this many responses at most.
# The limit on the total tokens of all responses in a report. Tokens that the policy read but did
# not generate, such as tool results, count too.
MAX_TOKENS = 600_000
# If fewer prompts than this fit with all their steps, each step gets its own sample of prompts.
MIN_PROMPTS = 10
COLUMNS = (
    *("prompt_id", "response", "reward", "verdict", "answer_read", "advantage", "length"),
    *("truncated", "environment_error", "aborted_by", "response_ids", "sampler_logprobs", GAP),
    *("origin", "lacks_answer"),
)
# The page's rows also depend on these columns, and on those of the reward functions.
CONTEXT_COLUMNS = ("question", "answer", "images", "turns", GENERATED)
VALIDATED = ("step", "prompt_id", "response", "calls", "reward", "verdict", "group_means", "origin")
# A report shows the images of at most this many prompts per run.
MAX_PREVIEWS = 200
# The prefix of the columns that hold each reward function's scores: `reward/NAME`.
PART = "reward/"
ROUNDING = 1e-5  # the tolerance for rounding errors in float32 rewards

Row = dict[str, Any]
Decode = Callable[[Sequence[int]], str]


class ShownRows(NamedTuple):
    """What has been read of a rollout file for the responses that a page shows."""

    indices: NDArray[np.intp]  # [S] the rows of the file, in ascending order
    responses: pyarrow.Table  # [S] the content of these rows
    answers: pyarrow.Table  # [N] the `ANSWER_COLUMNS` of the whole file


# The rows that the latest page shows of each file. As a run grows, a page shows ever fewer prompts
# of an old step, so a refresh finds them here.
_shown = WeakKeyDictionary[StoredFile, ShownRows]()


def token_decoder(run: Run) -> Decode | None:
    """Returns a function that decodes token ids, or None if the tokenizer is unavailable."""
    try:
        path = str(run.config.get("model.path"))
        other = run.config.get("tokenizer")
        tokenizer = load_tokenizer(path, tokenizer_path=other)
    except UserError, OSError, ValueError:
        return None
    return lambda token_ids: str(tokenizer.decode([*token_ids]))


def rollout_data(run: Run, page_share: float = 1.0) -> dict[str, Any]:
    """Collects all responses to a random sample of prompts, for the *Rollouts* tab.

    Args:
        page_share: the fraction of `MAX_RESPONSES` and `MAX_TOKENS` that this run may use.
    """
    steps = numbered_files(run.folder / "rollouts")
    total = sum(file.num_rows for _, file in steps)
    num_tokens = sum(file.num_tokens for _, file in steps)
    share = page_share * min(MAX_RESPONSES / max(1, total), MAX_TOKENS / max(1, num_tokens))
    columns = (file.summary["prompt_id"] for _, file in steps)
    num_prompts = len({id_ for column in columns for id_ in column.unique().to_pylist()})
    follows_prompts = share * num_prompts >= MIN_PROMPTS
    reader = ResponseReader(run.part_weights, token_decoder(run) if total else None)
    rows = list[Row]()
    for step, file in steps:
        indices = sample_prompts(file, share, "" if follows_prompts else f"{step}/")
        if (table := read_shown(file, indices, run)) is not None:
            rows += reader.rows(table, step + 1)  # metrics.csv numbers the steps from 1.
    validated = list[Row]()
    validations = numbered_files(run.folder / "validation")
    for step, file in [validations[0], validations[-1]] if len(validations) > 1 else []:
        if (table := file.read(shown_columns(file))) is not None:
            table = table.append_column("origin", pyarrow.array(origins(file.summary)))
            validated += reader.rows(with_distinct_ids(table, reader.prompts), step)
    description = f"{len(rows):,} of {total:,} responses"
    if len(rows) < total:
        description += ": all responses to a random sample of prompts"
        description += "" if follows_prompts else " in each step"
    token_ids = {id_ for row in rows for id_ in row["response_ids"]}
    decode = reader.decode
    return {
        "description": description,
        "prompts": reader.prompts,
        "rows": rows,
        # The responses saved from the first and the last validation. A run saves one response for
        # each of its first few validation questions.
        "validated": [{name: row.get(name) for name in VALIDATED} for row in validated],
        "vocabulary": {id_: decode([id_]) for id_ in token_ids} if decode else None,
    }


def sample_prompts(file: StoredFile, share: float, salt: str) -> NDArray[np.intp]:
    """Returns the rows of a random `share` of a file's prompts. A smaller share gives a subset.

    Args:
        salt: files with the same salt get the same prompts.
    """
    ids = file.summary["prompt_id"].combine_chunks().dictionary_encode()
    hashes = np.array([crc32(f"{salt}{id_}".encode()) for id_ in ids.dictionary.to_pylist()])
    return np.flatnonzero(hashes[ids.indices.to_numpy()] / 2**32 < share)


def read_shown(file: StoredFile, indices: NDArray[np.intp], run: Run) -> pyarrow.Table | None:
    """Returns some rows of a rollout file for `ResponseReader`, or None if there are none to show.

    The file is read only if the previous page did not show all of these rows.
    """
    shown = _shown.pop(file, None)
    if not len(indices):
        return None
    if shown is not None and np.isin(indices, shown.indices).all():
        responses = shown.responses.take(np.searchsorted(shown.indices, indices))
        answers = shown.answers
    else:
        responses = file.read(shown_columns(file), indices)
        answers = file.read(ANSWER_COLUMNS)
    if responses is None or answers is None:
        return None
    _shown[file] = ShownRows(indices, responses, answers)
    table = responses.append_column("origin", pyarrow.array(origins(file.summary)[indices]))
    return table.append_column("lacks_answer", pyarrow.array(lacks_answer(answers, run)[indices]))


def shown_columns(file: StoredFile) -> list[str]:
    """Lists the columns of a file that `ResponseReader` uses, in the file's order."""
    names = {*COLUMNS, *CONTEXT_COLUMNS}
    # Only episodes show the prompt as the policy read it.
    if "turns" in file.columns or GENERATED in file.columns:
        names.add("prompt_ids")
    return [name for name in file.columns if name in names or name.startswith(PART)]


def with_distinct_ids(validation: pyarrow.Table, prompts: Mapping[str, Row]) -> pyarrow.Table:
    """Renames the validation prompts whose id belongs to another question in `prompts`.

    With `data.id_column`, the files of two splits may use the same ids.
    """
    ids = []
    for row in validation.select(["prompt_id", "question"]).to_pylist():
        is_taken = prompts.get(row["prompt_id"], row)["question"] != row["question"]
        ids.append(f"val/{row['prompt_id']}" if is_taken else row["prompt_id"])
    position = validation.column_names.index("prompt_id")
    return validation.set_column(position, "prompt_id", pyarrow.array(ids, pyarrow.string()))


class ResponseReader:
    """Converts rollout files into rows for the HTML report.

    Attributes:
        prompts: maps the id of each prompt in the rows to its question and reference answer. For an
            episode, the entry also has the `text` that the policy read. It has `images` if the
            prompt does.
    """

    def __init__(self, weights: Mapping[str, float], decode: Decode | None) -> None:
        self.weights = weights
        self.decode = decode
        self.prompts = dict[str, dict[str, Any]]()
        self.num_previews = 0

    def rows(self, table: pyarrow.Table, step: int) -> list[Row]:
        """Converts the responses of a rollout step or a validation into rows.

        The table must have the column `origin`; see `origins`.
        """
        groups = defaultdict[str, list[Row]](list)
        stored_rows = table.to_pylist()
        for stored in stored_rows:
            groups[stored["prompt_id"]].append(stored)
        means = {prompt_id: group_means(group) for prompt_id, group in groups.items()}
        baselines = {prompt_id: part_baselines(group) for prompt_id, group in groups.items()}
        rows = []
        for stored in stored_rows:
            prompt_id = stored["prompt_id"]
            parts = part_scores(stored, self.weights, baselines[prompt_id])
            in_group = {"step": step, "group_means": means[prompt_id], "parts": parts}
            rows.append(self.row(stored) | in_group)
        return rows

    def previews(self, images: Images) -> list[str | None]:
        """Returns thumbnails of a prompt's images, with None for each that the report omits."""
        self.num_previews += 1
        is_shown = self.num_previews <= MAX_PREVIEWS
        return [vision("files").preview(file) if is_shown else None for file in images.files]

    def row(self, stored: Row) -> Row:
        prompt = {"question": stored["question"], "answer": stored["answer"]}
        prompt = self.prompts.setdefault(stored["prompt_id"], prompt)
        if stored.get("images") and "images" not in prompt:
            prompt["images"] = self.previews(Images.from_json(stored["images"]))
        row = {name: stored[name] for name in COLUMNS if name in stored}
        row["verdict"] = "correct" if row["verdict"] == "right" else row["verdict"]
        # The advantage's sign is stored separately, since rounding could turn a small advantage
        # into 0.
        row["is_favoured"] = (row.get("advantage") or 0) > 0
        row |= {name: rounded(row.get(name)) for name in ("reward", "advantage")}
        for name in ("sampler_logprobs", GAP):
            row[name] = [round(float(value), 3) for value in row.get(name) or ()]
        if (turns := stored_turns(stored)) is not None:
            row["calls"] = episode_calls(turns, stored["response_ids"], self.decode)
            if self.decode and "text" not in prompt and any(x.context is None for x in turns):
                prompt["text"] = self.decode(stored["prompt_ids"])
        return row


def group_means(group: Sequence[Row]) -> dict[str, float | None]:
    """Averages each reward column over a group's responses that have a score in that column.

    Responses that `extend_rollouts` added do not count.
    """
    own = [row for row in group if row["origin"] == "own"]
    is_unverifiable = np.array([row["verdict"] == "unverifiable" for row in own], bool)
    means = {}
    for column in group[0]:
        if column == "reward" or column.startswith(PART):
            scores = np.array([row[column] for row in own], float)
            is_unscored = is_unverifiable if column == "reward" else np.isnan(scores)
            means[column] = rounded(scored_mean(scores, is_unscored))
    return means


def part_baselines(group: Sequence[Row]) -> dict[str, float]:
    """Returns each reward function's mean score over a group's scored responses.

    The functions' weights are not applied. The keys are column names. A function counts as 0 for
    responses to which it does not apply.
    """
    is_unverifiable = np.array([row["verdict"] == "unverifiable" for row in group])
    columns = {
        x: np.array([row[x] for row in group], float) for x in group[0] if x.startswith(PART)
    }
    return {x: scored_mean(np.nan_to_num(scores), is_unverifiable) for x, scores in columns.items()}


def part_scores(
    stored: Row, weights: Mapping[str, float], baselines: Mapping[str, float]
) -> list[Row]:
    """Lists the name, score and weight of each reward function that applies to a response.

    A part that failed has no score.

    The weights are None unless they reproduce the response's reward, since a resume may have
    changed them. `is_above` says that a part rewards this response more than its group's mean, so
    that this part raises the response's advantage.
    """
    scores = {
        column.removeprefix(PART): score
        for column, score in stored.items()
        if column.startswith(PART) and score is not None
    }
    failure_marks = {*map(failure_column, scores)}
    scores = {
        name: score
        for name, score in scores.items()
        if name not in failure_marks
        if not math.isnan(score) or scores.get(failure_column(name)) == 1
    }
    of_agents = {name: 1.0 for name in scores if is_agent_column(name)}
    summands = of_agents | dict(weights)
    total = np.nansum([weight * scores.get(name, 0.0) for name, weight in summands.items()])
    is_sum = math.isclose(total, stored["reward"], rel_tol=1e-4, abs_tol=ROUNDING)
    parts = []
    for name, score in scores.items():
        weight = weights.get(name) if is_sum else None
        gain = (1.0 if weight is None else weight) * (score - baselines[PART + name])
        is_above = gain > ROUNDING
        parts.append(
            {"name": name, "score": rounded(score), "weight": weight, "is_above": is_above}
        )
    return parts


def stored_turns(stored: Row) -> list[Turn] | None:
    """Returns the turns of an episode, or None for a plain response.

    If the file lacks the column `turns`, each contiguous stretch of sampled tokens is one turn.
    """
    if stored.get("turns") is not None:
        return [Turn(**fields) for fields in json.loads(stored["turns"])]
    if stored.get(GENERATED) is None or "turns" in stored:
        return None
    return [Turn(*span) for span in answer_spans(torch.tensor(stored[GENERATED]))]


def episode_calls(
    turns: Sequence[Turn], token_ids: Sequence[int], decode: Decode | None
) -> list[Row]:
    """Describes each turn of an episode: what the policy read and wrote, and the reward.

    A turn is one call of the policy.

    `read` holds only the new input of a call. Before that input, the policy saw the prompt if
    `reads_prompt` is true. If the call continues an earlier call, the policy saw everything that
    the earlier call read and wrote.
    """
    calls = {}
    # Turns with the same `context` belong to one token sequence. This dict maps each `context` to
    # the number and end position of its latest turn.
    latest: dict[int | None, tuple[int, int]] = {}
    for number, turn in sorted(enumerate(turns, start=1), key=lambda pair: pair[1].start):
        continued, read_from = latest.get(turn.context, (None, turn.context or 0))
        latest[turn.context] = number, turn.stop
        calls[number] = {
            "continues": continued,
            "reads_prompt": turn.context is None and continued is None,
            "span": [read_from, turn.start, turn.stop],
            "read": decode(token_ids[read_from : turn.start]) if decode else None,
            "wrote": decode(token_ids[turn.start : turn.stop]) if decode else None,
            "reward": rounded(turn.reward),
            "state": turn.state,
        }
    return [calls[number] for number in sorted(calls)]


def rounded(value: float | None) -> float | None:
    """Rounds to three decimals. NaN and infinity, which JSON lacks, become None."""
    return round(value, 3) if value is not None and math.isfinite(value) else None
