"""Saves rollout steps as Parquet files, which `replay=` reads back bit for bit.

The fields of `Rollouts` declare their own columns, if they have any. This module adds the columns
of the prompts, and derived columns for human readers.
"""

import hashlib
import itertools
import json
import re
from collections.abc import Mapping, Sequence
from concurrent.futures import Future, ThreadPoolExecutor
from dataclasses import replace
from pathlib import Path
from typing import Any

import numpy as np
import pyarrow
import pyarrow.parquet
import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from rlzoo.data.image_columns import BASE64_IMAGE
from rlzoo.data.saved_rows import array_values
from rlzoo.data.typed_cells import from_tagged, needs_tags, to_tagged
from rlzoo.errors import UserError
from rlzoo.logs.early_ends import abort_cause
from rlzoo.models.loading import limits_of
from rlzoo.models.tokenizer import decode_all
from rlzoo.rewards.base import Verdict, is_correct
from rlzoo.rewards.incentives.files import DROP_TRUNCATED
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.fields import (
    Declaration,
    Named,
    ObjectPerResponse,
    PerResponse,
    PerToken,
    TuplePerResponse,
)
from rlzoo.types.images import Images
from rlzoo.types.rollout_fields import FIELDS
from rlzoo.types.turns import Turn, turns_fit
from rlzoo.utils import parquet
from rlzoo.utils.atomic_files import atomic_write

# A file can be replayed only if it has these columns.
REQUIRED = (
    "prompt_ids",
    "response_ids",
    "sampler_logprobs",
    "prompt_id",
    "question",
    "answer",
    "response",
    "reward",
    "verdict",
    "truncated",
    "policy_version",
)
# This column holds, for each token, the trainer's log-prob minus the inference engine's, if the
# trainer computed it.
GAP = "logprob_gap"
# In a run with a teacher, this column holds the teacher's log-prob of each token.
TEACHER = "teacher_logprobs"
# This column marks the tokens that the policy generated, if responses also contain other tokens,
# such as tool replies; see `Rollouts.generated`.
GENERATED = "generated"
# The prefix of the columns that hold extra values from the algorithm's hook `extend_rollouts`.
ATTACHED = "scores/"
# This column says whether a pilot response (one sampled to estimate a prompt's difficulty) was
# reused for training. Only files of pilot responses have the column. A reused response is also in
# the file of a rollout step.
REUSED = "reused"
# This column holds the prompt's data row as JSON. It is optional.
ROW = "row"
# This column names the prompt's data set, if the run mixes several data sets.
SOURCE = "source"
# This column holds `Prompt.media_hash`, the hash of a prompt's images. It is written only if some
# prompt has such a hash.
MEDIA = "media_hash"
# This column lists the prompt's image files as JSON. It is written only if some prompt has images.
IMAGES = "images"
# For procedurally generated tasks, this column names the class that scores the answers
# (`Prompt.grader`). It is written only if some prompt has a grader. Reading a file never imports
# that class.
GRADER = "grader"
# This column holds, as JSON, further fields of the prompt that rewards read under `rescore=`. It is
# written only if some prompt has one of them.
DETAILS = "prompt_details"
DETAIL_FIELDS = ("turns", "is_text", "opens_think", "thought_end", "ground_truth", "observation")
# Only evaluations add these fields to the details, so that a training's files stay small.
RESCORE_FIELDS = ("solution", "completion", "template_arguments", "row_hash")
# Under this key, an evaluation's details repeat the cells whose types the column `row` loses.
TYPED_CELLS = "typed_cells"
# A rollout file stores `Rollouts.training_record` as JSON under this metadata key. `replay=` needs
# that data to repeat the training step.
TRAINING_RECORD = b"training_record"
# The order of the columns in a file. Columns that are not listed come last.
ORDER = (
    *("rollout_step", "policy_version", "prompt_id", "question", "answer", ROW, "response"),
    *("reward", "verdict", "answer_read", "advantage", "reward/", "length", "truncated"),
    *("prompt_ids", "response_ids", "sampler_logprobs", SOURCE, REUSED, GENERATED, "token_ages"),
)
STEP_FILE = re.compile(r"step_(\d{6,})\.parquet")
EMBEDDED_IMAGE = re.compile(f"data:image/|{BASE64_IMAGE.pattern}")
# In a run's rollout files, binary data and base64 images above this many bytes are omitted. Only
# their size is written.
MAX_MEDIA_BYTES = 256
# Matches the text that a file has in place of binary data: its size, or a short value's `repr`.
BINARY_AS_TEXT = re.compile(r"""<[\d,]+ bytes>|b(['"])(?=.*\\x).*\1""")
# The table of example responses for human readers has at most this many rows.
NUM_READABLE = 32
# To check that a rollout file matches the tokenizer, about this many responses are decoded and
# compared with their stored text.
NUM_DECODED = 16
# `hash_file` reads this many bytes at each end of a file.
HASHED_BYTES = 65536


class RolloutWriter:
    """Writes rollout files in a background thread, one at a time, while the run continues."""

    def __init__(self, for_rescore: bool = False) -> None:
        self.for_rescore = for_rescore
        self._writing: Future[None] | None = None

    def write(self, path: Path, rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase) -> None:
        """Waits until the previous file is written, then starts writing `rollouts` to `path`."""
        self.wait()
        executor = ThreadPoolExecutor(max_workers=1, thread_name_prefix="rlzoo-rollouts")
        self._writing = executor.submit(
            write_without_media, path, rollouts, tokenizer, self.for_rescore
        )
        # The worker thread exits once it has written the file.
        executor.shutdown(wait=False)

    def wait(self) -> None:
        """Blocks until the last file is written, and raises any error from writing it."""
        writing = self._writing
        self._writing = None
        if writing is not None:
            writing.result()


def write_without_media(
    path: Path, rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase, for_rescore: bool = False
) -> None:
    """Writes rollouts, omitting the images and binary data embedded in their data rows.

    Every response would repeat them, and a replay does not need them, since it calls no reward.
    `rescore=` refuses a reward that reads them. The prompt's own images are kept in separate files.
    """
    prompts = [replace(prompt, row=without_media(prompt.row)) for prompt in rollouts.prompts]
    write_rollouts(path, replace(rollouts, prompts=prompts), tokenizer, for_rescore)


def without_media(cell: Any) -> Any:
    """Returns a cell with large binary data and base64 images replaced by their sizes."""
    if isinstance(cell, Mapping):
        return {name: without_media(value) for name, value in cell.items()}
    if isinstance(cell, list | tuple):
        items = [*map(without_media, cell)]
        return tuple(items) if isinstance(cell, tuple) else items
    is_media = isinstance(cell, bytes) or (isinstance(cell, str) and EMBEDDED_IMAGE.match(cell))
    return f"<{len(cell):,} bytes>" if is_media and len(cell) > MAX_MEDIA_BYTES else cell


def had_binary_data(cell: Any) -> bool:
    """Returns whether a cell of a stored row has text in place of binary data."""
    if isinstance(cell, dict | list | tuple):
        return any(map(had_binary_data, cell.values() if isinstance(cell, dict) else cell))
    return isinstance(cell, str) and bool(BINARY_AS_TEXT.fullmatch(cell))


def write_rollouts(
    path: Path, rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase, for_rescore: bool = False
) -> None:
    """Writes one row per rollout, in order. The write is atomic.

    Args:
        for_rescore: whether to add what only a reward reads of a prompt, such as its solution.
    """
    metadata = {DROP_TRUNCATED: json.dumps(bool(rollouts.drop_truncated))}
    if rollouts.training_record is not None:
        metadata[TRAINING_RECORD] = json.dumps(rollouts.training_record, default=str)
    table = rollouts_table(rollouts, tokenizer, for_rescore).replace_schema_metadata(metadata)
    with atomic_write(path) as partial:
        pyarrow.parquet.write_table(table, partial)


def rollouts_table(
    rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase, for_rescore: bool = False
) -> pyarrow.Table:
    # The columns get explicit types. Tools that read a folder take the types from its first file,
    # which may have no rows, or only missing values.
    columns = prompt_columns(rollouts, for_rescore) | derived_columns(rollouts, tokenizer)
    for name, value in rollouts.present_fields().items():
        if column := FIELDS[name].column:
            columns |= to_columns(FIELDS[name], column, value, len(rollouts))
    return pyarrow.table({name: columns[name] for name in sorted(columns, key=column_position)})


def column_position(column: str) -> int:
    prefix, slash, _ = column.partition("/")
    return ORDER.index(prefix + slash) if prefix + slash in ORDER else len(ORDER)


def to_columns(
    declared: Declaration, column: str, value: Any, num_rows: int
) -> dict[str, pyarrow.Array]:
    """Converts the value of a `Rollouts` field to Arrow columns, keyed by column name."""
    match declared:
        case Named():
            parts = (
                to_columns(declared.each, f"{column}/{name}", x, num_rows)
                for name, x in value.items()
            )
            return {name: array for part in parts for name, array in part.items()}
        case PerToken():
            return {column: to_lists(value, declared.saved_dtype)}
        case PerResponse():
            return {column: pyarrow.array(value.to(declared.saved_dtype).numpy())}
        case TuplePerResponse() if all(x is None for x in value):
            return {}
        case ObjectPerResponse():
            items = (declared.item(value, i) for i in range(num_rows))
            texts = [json.dumps(x) if isinstance(x, dict | list) else x for x in items]
            return {column: pyarrow.array(texts, pyarrow.string())}
    return {column: pyarrow.repeat(pyarrow.scalar(value), num_rows)}


def prompt_columns(rollouts: Rollouts, for_rescore: bool) -> dict[str, pyarrow.Array]:
    """Returns the columns that describe the prompt of each response."""
    prompts = rollouts.prompts
    texts: dict[str, Sequence[str | None]] = {
        "prompt_id": [prompt.id for prompt in prompts],
        "question": [prompt.full_question for prompt in prompts],
        "answer": [prompt.answer for prompt in prompts],
        ROW: [json.dumps(for_json(prompt.row), default=str) for prompt in prompts],
    }
    if any(prompt.source for prompt in prompts):
        texts[SOURCE] = [prompt.source for prompt in prompts]
    if any(prompt.grader for prompt in prompts):
        texts[GRADER] = [prompt.grader.__name__ if prompt.grader else None for prompt in prompts]
    if any(prompt.media_hash for prompt in prompts):
        texts[MEDIA] = [prompt.media_hash for prompt in prompts]
    if any(prompt.images for prompt in prompts):
        texts[IMAGES] = [prompt.images and prompt.images.to_json() for prompt in prompts]
    if any(details := [write_details(prompt, for_rescore) for prompt in prompts]):
        texts[DETAILS] = details
    columns = {name: pyarrow.array(values, pyarrow.string()) for name, values in texts.items()}
    token_ids = [prompt.token_ids for prompt in prompts]
    columns["prompt_ids"] = pyarrow.array(token_ids, pyarrow.list_(pyarrow.int32()))
    groups = pyarrow.array(rollouts.group_ids.numpy())
    return {name: column.take(groups) for name, column in columns.items()}


def write_details(prompt: Prompt, for_rescore: bool) -> str | None:
    values = {name: getattr(prompt, name) for name in DETAIL_FIELDS}
    details = {name: x for name, x in values.items() if x is not None and x is not False}
    if for_rescore:
        details |= {name: value for name in RESCORE_FIELDS if (value := getattr(prompt, name))}
        if cells := {name: to_tagged(x) for name, x in prompt.row.items() if needs_tags(x)}:
            details[TYPED_CELLS] = cells
    return json.dumps(for_json(details), default=str) if details else None


def read_details(text: str | None) -> dict[str, Any]:
    values = json.loads(text or "{}")
    for name in ("turns", "completion"):
        if name in values:
            values[name] = tuple(values[name])
    return {name: values[name] for name in (*DETAIL_FIELDS, *RESCORE_FIELDS) if name in values}


def read_row(text: str | None, details: str | None) -> Any:
    """Returns `Prompt.row` from the columns `row` and `prompt_details`."""
    row = json.loads(text or "{}")
    for name, tagged in json.loads(details or "{}").get(TYPED_CELLS, {}).items():
        row[name] = from_tagged(tagged)
    return row


def without_observation(question: str, details: str | None) -> str:
    """Returns `Prompt.question` from the column `question`, which ends in any observation."""
    observation = read_details(details).get("observation")
    return question.removesuffix(observation) if observation else question


def for_json(cell: Any) -> Any:
    """Converts NumPy's values to Python's, and the keys that JSON rejects to text."""
    if isinstance(cell, Mapping):
        keys = (key if isinstance(key, int | None) else str(key) for key in cell)
        return dict(zip(keys, map(for_json, cell.values()), strict=True))
    if isinstance(cell, list | tuple):
        return [*map(for_json, cell)]
    return array_values(cell) if isinstance(cell, np.generic | np.ndarray) else cell


def derived_columns(rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase) -> dict[str, Any]:
    """Computes the file's columns that are derived from `Rollouts`, such as the decoded text."""
    columns = {
        "response": pyarrow.array(decode_all(tokenizer, rollouts.responses), pyarrow.string()),
        "verdict": pyarrow.array(verdict_names(rollouts), pyarrow.string()),
        "length": pyarrow.array(rollouts.lengths.tolist(), pyarrow.int64()),
    }
    logged = [texts or {} for texts in rollouts.logged_texts]
    for name in sorted({name for texts in logged for name in texts}):
        columns[f"extra/{name}"] = pyarrow.array([x.get(name) for x in logged], pyarrow.string())
    if rollouts.selected is not None and rollouts.advantages is None:
        columns[REUSED] = pyarrow.array(rollouts.selected.tolist(), pyarrow.bool_())
    if any(episode is not None for episode in rollouts.episodes):
        columns["tool_calls"] = [0 if e is None else e.calls for e in rollouts.episodes]
        errors = [None if e is None else e.failed for e in rollouts.episodes]
        columns["environment_error"] = pyarrow.array(errors, pyarrow.string())
        columns["aborted_by"] = pyarrow.array(map(abort_cause, rollouts.episodes), pyarrow.string())
    if trainer_logprobs := rollouts.scores.get("old_logprobs"):
        rows = zip(
            trainer_logprobs, rollouts.engine_logprobs, rollouts.is_given.tolist(), strict=True
        )
        gaps = [a - b if len(a) and not is_given else a[:0] for a, b, is_given in rows]
        columns[GAP] = to_lists(gaps, torch.float16)
    # Without responses, it is unknown whether a score has one value per response or per token.
    attached = rollouts.scores.keys() & rollouts.attached if len(rollouts) else set()
    for name in sorted(attached):
        values = rollouts.scores[name]
        kind = PerToken if isinstance(values, list) else PerResponse
        columns |= to_columns(kind("float32"), ATTACHED + name, values, len(rollouts))
    if teacher_logprobs := rollouts.scores.get(TEACHER):
        columns[TEACHER] = to_lists(teacher_logprobs, torch.float32)
    return columns


def verdict_names(rollouts: Rollouts) -> list[str | None]:
    """Returns, as text, whether each response is right, wrong or unverifiable.

    The entry is None where the reward is only a number and does not judge correctness.
    """
    names = [Verdict(verdict).name.lower() for verdict in rollouts.verdicts.tolist()]
    pairs = zip(names, rollouts.judged.tolist(), strict=True)
    return [name if is_judged or name == "unverifiable" else None for name, is_judged in pairs]


def readable(rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase) -> dict[str, list[Any]]:
    """Returns the first few responses that the policy generated, as a human-readable table."""
    indices = (~rollouts.is_given).nonzero()[:NUM_READABLE, 0].tolist()
    prompts = [rollouts.prompts[int(rollouts.group_ids[i])] for i in indices]
    advantages = rollouts.advantages
    verdicts = verdict_names(rollouts)
    return {
        "question": [prompt.full_question for prompt in prompts],
        "gold answer": [prompt.answer for prompt in prompts],
        "response": [tokenizer.decode(rollouts.responses[i]) for i in indices],
        "answer read": [rollouts.answers[i] for i in indices],
        "verdict": [verdicts[i] for i in indices],
        "reward": [float(rollouts.rewards[i]) for i in indices],
        "advantage": [None if advantages is None else float(advantages[i]) for i in indices],
        "tokens": [len(rollouts.responses[i]) for i in indices],
    }


def to_lists(rows: Sequence[Tensor], dtype: torch.dtype) -> pyarrow.ListArray:
    """Converts tensors to an Arrow list column, without creating a Python object per number."""
    offsets = [0, *itertools.accumulate(map(len, rows))]
    values = torch.cat([torch.zeros(0, dtype=dtype), *(row.to(dtype) for row in rows)])
    return pyarrow.ListArray.from_arrays(
        pyarrow.array(offsets, pyarrow.int32()), pyarrow.array(values.numpy())
    )


def read_rollouts(
    path: Path, rollout_step: int, tokenizer: PreTrainedTokenizerBase | None = None, model: str = ""
) -> Rollouts:
    """Reads a file that `write_rollouts` wrote, and labels its rollouts with `rollout_step`.

    Args:
        tokenizer: the policy's tokenizer, to check that the file's tokens come from it; None skips
            the check.
        model: the model whose processor reads the images; by default the tokenizer's model.

    Raises:
        UserError: the file is damaged, or was written with another tokenizer.
    """
    names = column_names(path)
    try:
        columns = [name for name in names if name != GAP]
        table = parquet.read_table(path, columns=columns)
    except (pyarrow.ArrowInvalid, OSError) as error:
        raise invalid_file(path, error) from error
    try:
        return table_rollouts(path, table, rollout_step, tokenizer, model)
    except RecursionError:
        raise UserError(
            f"{path} has a cell that is nested too deeply. Use the unmodified file from the run."
        ) from None


def table_rollouts(
    path: Path,
    table: pyarrow.Table,
    rollout_step: int,
    tokenizer: PreTrainedTokenizerBase | None,
    model: str,
) -> Rollouts:
    """Builds `Rollouts` from the table of a rollout file; see `read_rollouts`."""
    names = table.column_names
    texts = ("prompt_id", "question", "answer", ROW, SOURCE, MEDIA, IMAGES, "verdict", "reward")
    columns = [name for name in (*texts, DETAILS) if name in names]
    rows: list[dict[str, Any]] = table.select(columns).to_pylist()
    if tokenizer is not None:
        model = model or limits_of(tokenizer).path
    prompts: dict[str, Prompt] = {}
    for row, token_ids in zip(rows, table["prompt_ids"], strict=True):
        if (prompt_id := row["prompt_id"]) not in prompts:
            prompts[prompt_id] = Prompt(
                prompt_id,
                without_observation(row["question"], row.get(DETAILS)),
                row["answer"],
                row=read_row(row.get(ROW), row.get(DETAILS)),
                token_ids=tuple(token_ids.as_py()),
                source=row.get(SOURCE),
                media_hash=row.get(MEDIA) or "",
                images=Images.from_json(row[IMAGES], model) if row.get(IMAGES) else None,
                **read_details(row.get(DETAILS)),
            )
    without_verdicts = frozenset(row.get(SOURCE) for row in rows if not row["verdict"])
    is_judged = (row.get(SOURCE) not in without_verdicts for row in rows)
    if tokenizer is not None:
        check_tokens(path, table, tokenizer)
    if "turns" in names:
        check_turns(path, table)
    group_of = {prompt_id: group for group, prompt_id in enumerate(prompts)}
    values: dict[str, Any] = {"policy_version": 0, **read_fields(table)}
    values["rollout_step"] = rollout_step
    return Rollouts(
        prompts=list(prompts.values()),
        group_ids=torch.tensor([group_of[row["prompt_id"]] for row in rows], dtype=torch.long),
        verdicts=torch.tensor([read_verdict(row) for row in rows], dtype=torch.int8),
        has_verdicts=not rows or any(is_judged),
        sources_without_verdicts=without_verdicts,
        replayed=True,
        training_record=json.loads((table.schema.metadata or {}).get(TRAINING_RECORD, "null")),
        **values,
    )


def read_fields(table: pyarrow.Table) -> dict[str, Any]:
    """Reads the `Rollouts` fields that a rollout file stores, as a dict by field name.

    Fields that are declared `temporary`, such as the advantages, are not read.
    """
    sizes = [len(token_ids) for token_ids in table["response_ids"]]
    values = {
        name: from_columns(declared, declared.column, table, sizes)
        for name, declared in FIELDS.items()
        if declared.column and not declared.temporary
    }
    values["scores"] = read_attached(table, sizes)
    values["attached"] = frozenset(values["scores"])
    if teacher_logprobs := from_columns(PerToken("float32", fill=None), TEACHER, table, sizes):
        values["scores"][TEACHER] = teacher_logprobs
    return {name: value for name, value in values.items() if value is not None}


def read_attached(table: pyarrow.Table, sizes: Sequence[int]) -> dict[str, Any]:
    """Reads the extra values that the hook `extend_rollouts` saved, keyed by name.

    Each is one number per response, [N], or one per token, N x [L].
    """
    scores = {}
    for column in table.schema:
        if column.name.startswith(ATTACHED):
            kind = PerToken if pyarrow.types.is_nested(column.type) else PerResponse
            values = from_columns(kind("float32"), column.name, table, sizes)
            scores[column.name.removeprefix(ATTACHED)] = values
    return {name: values for name, values in scores.items() if values is not None}


def from_columns(
    declared: Declaration, column: str, table: pyarrow.Table, sizes: Sequence[int]
) -> Any:
    """Reads a field that `to_columns` wrote, or returns None if the table has no values for it."""
    if isinstance(declared, Named):
        names = [name for name in table.column_names if name.startswith(f"{column}/")]
        values = {name: from_columns(declared.each, name, table, sizes) for name in names}
        return {name.removeprefix(f"{column}/"): x for name, x in values.items() if x is not None}
    if column not in table.column_names:
        return None
    if isinstance(declared, PerToken):
        return declared.from_items([to_tensor(cell) for cell in table[column]], sizes)
    items = table[column].to_pylist()
    if isinstance(declared, ObjectPerResponse) and declared.type_ is not str:
        items = [None if text is None else json.loads(text) for text in items]
    return declared.from_items(items, sizes)


def to_tensor(cell: pyarrow.Scalar) -> Tensor | None:
    """Converts an Arrow list to a tensor without a Python object per number; None if it is null."""
    return torch.tensor(cell.values.to_numpy(zero_copy_only=False)) if cell.is_valid else None


def read_verdict(row: Mapping[str, Any]) -> Verdict:
    """Returns whether a saved response was right, wrong or unverifiable.

    If the file does not say, a reward of at least 1 counts as right.
    """
    if row["verdict"]:
        return Verdict[row["verdict"].upper()]
    return Verdict.RIGHT if is_correct(torch.tensor(row["reward"])) else Verdict.WRONG


def column_names(path: Path) -> list[str]:
    """Reads the column names of a rollout file from its Parquet footer.

    Raises:
        UserError: the file is damaged, or lacks a column that a replay needs.
    """
    try:
        names: list[str] = parquet.read_schema(path).names
    except (pyarrow.ArrowException, OSError) as error:
        raise invalid_file(path, error) from error
    if missing := [name for name in REQUIRED if name not in names]:
        raise UserError(
            f"{path} cannot be replayed: it has no column {', '.join(missing)}. Use a file that"
            " this version wrote to a run's rollouts/."
        )
    return names


def invalid_file(path: Path, error: Exception) -> UserError:
    return UserError(f"{path} cannot be replayed: it is not a valid parquet file ({error}).")


def check_tokens(path: Path, table: pyarrow.Table, tokenizer: PreTrainedTokenizerBase) -> None:
    """Raises a UserError if the tokenizer does not decode the stored tokens to the stored text."""
    for i in range(0, len(table), max(1, len(table) // NUM_DECODED)):
        (row,) = table.select(["response_ids", "response"]).slice(i, 1).to_pylist()
        text = tokenizer.decode(row["response_ids"])
        if text != row["response"]:
            raise UserError(
                f"{path} was written with a different tokenizer from the one in model.path: the "
                f"tokens of {row['response'][:40]!r} decode to {text[:40]!r}. Use rollouts from "
                "the same model."
            )


def check_turns(path: Path, table: pyarrow.Table) -> None:
    """Raises a UserError if an episode's stored `turns` do not match its generated tokens."""
    for i, text in enumerate(table["turns"].to_pylist()):
        if text is None:
            continue
        cell = table["generated"][i].as_py() if "generated" in table.column_names else None
        generated = [True] * len(table["response_ids"][i]) if cell is None else cell
        try:
            is_valid = turns_fit([Turn(**turn) for turn in json.loads(text)], generated)
        except TypeError, ValueError:
            is_valid = False
        if not is_valid:
            raise UserError(
                f"{path} cannot be replayed: column turns of row {i} is {text!r:.80}, which "
                "doesn't match the row's generated tokens. Use the unmodified file from the run."
            )


def rollout_files(path: str, key: str) -> list[Path]:
    """Lists the rollout files at `path`, which is one file or a run's rollouts/ folder.

    The files of a run are sorted by step.

    Args:
        key: the setting that holds the path.
    """
    folder = Path(path).expanduser()
    files = sorted(folder.glob("*.parquet")) if folder.is_dir() else [folder]
    steps = [(int(match[1]), file) for file in files if (match := STEP_FILE.fullmatch(file.name))]
    if folder.is_dir() and steps:
        files = [file for _, file in sorted(steps)]
    if not files or not files[0].is_file():
        raise UserError(
            f"{key}={path} is neither a parquet file nor a folder of them. Use a run's rollouts/,"
            " or one file in it."
        )
    for file in files:
        column_names(file)
    return files


def answer_spans(mask: Tensor) -> list[tuple[int, int]]:
    """Returns the (start, stop) range of each assistant turn in a tool-calling response.

    The turns are the runs of True in `mask`.
    """
    outside = torch.zeros(1, dtype=torch.int32)
    edges = torch.diff(mask.int(), prepend=outside, append=outside).nonzero()[:, 0]
    return [(int(start), int(stop)) for start, stop in edges.view(-1, 2)]


def hash_file(path: Path) -> str:
    """Returns a digest of a file's size and of its first and last bytes.

    Parquet keeps its statistics at the end of a file.
    """
    size = path.stat().st_size
    hasher = hashlib.blake2b(str(size).encode(), digest_size=16)
    with path.open("rb") as file:
        hasher.update(file.read(HASHED_BYTES))
        file.seek(max(HASHED_BYTES, size - HASHED_BYTES))
        hasher.update(file.read(HASHED_BYTES))
    return hasher.hexdigest()


def replay_changes(before: Sequence[str] | None, now: Sequence[str] | None) -> list[str]:
    """Lists how the `replay=` files have changed since the checkpoint; [] if unchanged.

    Args:
        before, now: the digests of the files; None if responses are generated and not replayed.
            Files added or removed at the end do not count as a change.
    """
    if before is None and now is not None:
        return ["replay= is set now, but wasn't in the original run"]
    if before is not None and now is None:
        return ["replay= was set in the original run, but isn't now"]
    for i, (old, new) in enumerate(zip(before or (), now or (), strict=False)):
        if old != new:
            return [f"file {i} of replay= (counting from 0) has changed"]
    return []
