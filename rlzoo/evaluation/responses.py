"""Generates, stores and reads the responses of an evaluation.

A suite's folder has files in the format of a run's `rollouts/`, with questions in the order of the
suite. Files are written atomically. So if the process is killed, a restart generates the missing
responses and ends with the same files.
"""

import hashlib
import json
import logging
from collections import Counter
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.parquet as pq
import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from rlzoo.callbacks.source_metrics import failed_episodes, prompt_rewards
from rlzoo.data.rollout_files import (
    GRADER,
    MEDIA,
    ROW,
    RolloutWriter,
    answer_spans,
    column_names,
    for_json,
    had_binary_data,
    read_rollouts,
    rollouts_table,
    without_media,
    write_rollouts,
)
from rlzoo.data.tasks.grading import ENTRY, TaskPool
from rlzoo.data.thoughts import ends_in_thought
from rlzoo.engines.base import SamplingParams
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import CONDITIONS, GENERATION, changed_conditions
from rlzoo.evaluation.scores import (
    CURRENT,
    Ungraded,
    find_ungraded,
    read_columns,
    read_graded,
    response_files,
)
from rlzoo.migration.evaluations import columns_in_earlier_form, unrecorded_end_tokens
from rlzoo.models.tokenizer import response_text
from rlzoo.records.comparison import summary, with_action
from rlzoo.records.effects import REFUSE, WARN, Caller
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.by_source import mark_source_verdicts
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.checks import find_sparse_columns, warn_of_guess
from rlzoo.rewards.inputs import without_stop
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import ACCEPTED, TOLERANCE, Episode, InputKey, Prompt, Rollouts
from rlzoo.types.prompts import to_bytes
from rlzoo.utils import parquet
from rlzoo.utils.atomic_files import atomic_write, write_json
from rlzoo.utils.input_limits import load_json_file
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.ranks import all_gather, world

log = logging.getLogger(__name__)

# A file holds about this many responses per rank. If the process is killed, the responses whose
# file is not yet written are lost.
PER_FILE = 1024
# Evaluation and validation both derive their sampling seeds from the label "val". Training
# responses get different seeds, and so do the responses that a sampler generates to estimate a
# prompt's difficulty.
STREAM = "val"


class SuiteResponses(NamedTuple):
    """The responses to a benchmark: the first k for each of its Q questions."""

    ids: list[str]  # [Q]
    questions: list[str]  # [Q] the text of each question
    rows: list[Mapping[str, Any]]  # [Q] each question's row in the data set
    # [questions, k] int8: whether each response is correct, wrong or unverifiable
    # (rlzoo.rewards.base.Verdict).
    verdicts: Tensor
    lengths: Tensor  # [Q, k] int64, tokens
    truncated: Tensor  # [Q, k] bool
    # [Q][k] the answer extracted from each response, or None if it has none.
    answers: list[list[str | None]]
    # [questions, k] rewards. None if the reward function marked every response as correct, wrong or
    # unverifiable.
    rewards: Tensor | None = None
    # [Q, k] bool: responses left without a grade because a judge, a reward's server or the
    # environment failed. None means that all are graded.
    ungraded: Tensor | None = None

    @property
    def grades(self) -> Tensor:
        """[Q, k] float64: 1 for a correct response, NaN for an ungraded one, else 0."""
        correct = self.correct.double()
        return correct if self.ungraded is None else correct.masked_fill(self.ungraded, torch.nan)

    @property
    def correct(self) -> Tensor:
        """Whether each response is correct, [Q, k] bool."""
        return self.verdicts == int(Verdict.RIGHT)

    @property
    def scores(self) -> Tensor:
        """Each question's accuracy, or its mean reward if correctness is not graded.

        The tensor is [Q] float64. A question without any scored response gets NaN.
        """
        if self.rewards is None:
            return self.grades.nanmean(1)
        return prompt_rewards(self.rewards, self.verdicts)

    def select(self, ids: Iterable[str]) -> SuiteResponses:
        """Returns the responses to some of the questions."""
        positions = {id_: i for i, id_ in enumerate(self.ids)}
        indices = [positions[id_] for id_ in ids]

        def take(values: Any) -> Any:
            return [values[i] for i in indices] if isinstance(values, list) else values[indices]

        return SuiteResponses._make(None if values is None else take(values) for values in self)

    def with_columns_of(self, prompts: Iterable[Prompt]) -> SuiteResponses:
        """Adds the columns that the questions have gained since their responses were stored."""
        current = {prompt.id: prompt.row for prompt in prompts}
        pairs = zip(self.ids, self.rows, strict=True)
        return self._replace(rows=[{**current.get(id_, {}), **row} for id_, row in pairs])


class StoredResponses(NamedTuple):
    """A summary of the responses that a benchmark's folder already contains."""

    counts: dict[str, int]  # the number of responses to each question id
    # For each question id, a hash of the model's input (tokens and images) and the reference
    # answer.
    digests: dict[str, str]
    rows: dict[str, str]  # maps each question id to its data row as JSON
    lengths: list[int]  # the number of tokens of each response
    next_file: int  # N in the name of the next file, part_N.parquet


# The responses still to generate for one question: (question, number of missing responses, index of
# the first missing response).
Missing = tuple[Prompt, int, int]


def read_responses(folder: Path, k: int | None = None) -> SuiteResponses:
    """Reads a benchmark's stored responses, skipping questions that it no longer has.

    Args:
        k: how many responses to read for each question. None uses the smallest number that any
            question has.
    """
    of_question = ("prompt_id", "question", "row")
    of_response = ("verdict", "reward", "length", "truncated", "answer_read")
    responses = read_graded(folder, *of_question, *of_response).to_pandas()
    if (folder / CURRENT).exists():
        current = load_json_file(folder / CURRENT)
        responses = responses[responses["prompt_id"].isin(current)]
    if responses.empty:
        raise UserError(f"{folder} has no responses to evaluate.")
    counts = responses.groupby("prompt_id").size()
    if k is not None and counts.min() < k:
        raise UserError(
            f"k={k}, but {folder} has only {counts.min()} responses to {counts.idxmin()!r}. Lower"
            " k, or run the evaluation again with this k, which generates the missing responses."
        )
    k = k or int(counts.min())
    responses = responses.astype(object).where(responses.notna(), None)  # Replaces NaN with None.
    questions = [group.head(k) for _, group in responses.groupby("prompt_id", sort=False)]
    rewards = torch.tensor([group["reward"].tolist() for group in questions])
    return SuiteResponses(
        [group["prompt_id"].iloc[0] for group in questions],
        [group["question"].iloc[0] for group in questions],
        [json.loads(group["row"].iloc[0]) for group in questions],
        torch.tensor(
            [[Verdict[v.upper()] if v else Verdict.WRONG for v in g["verdict"]] for g in questions]
        ).char(),
        torch.tensor([group["length"].tolist() for group in questions]),
        torch.tensor([group["truncated"].tolist() for group in questions]),
        [group["answer_read"].tolist() for group in questions],
        None if all(all(group["verdict"]) for group in questions) else rewards,
        torch.tensor([group["ungraded"].tolist() for group in questions]),
    )


def pass_rates(folder: Path, k: int | None = None) -> dict[str, tuple[int, int]]:
    """Maps each question id to its numbers of correct responses and of graded responses.

    Only the first `k` responses to a question count, or all if it is None.
    """
    responses = read_graded(folder, "prompt_id", "verdict").to_pandas()
    if k is not None:
        responses = responses.groupby("prompt_id", sort=False).head(k).copy()
    responses["correct"] = responses["verdict"] == Verdict.RIGHT.name.lower()
    responses["graded"] = ~responses["ungraded"]
    rates = responses.groupby("prompt_id", sort=False)[["correct", "graded"]].sum()
    return {row.Index: (int(row.correct), int(row.graded)) for row in rates.itertuples()}


def generate_missing(
    generator: RolloutGenerator,
    prompts: Iterable[Prompt],
    num_responses: int,
    folder: Path,
    *,
    params: SamplingParams | None = None,
    about: Mapping[str, Any] | None = None,
    per_file: int = PER_FILE,
) -> None:
    """Generates and scores the responses that a folder lacks, and retries the ungraded ones.

    All ranks must call it.

    The i-th response to a question is the same whether it is generated at once, after a restart, or
    later with a larger `num_responses`, except for rounding errors of the engine.

    Args:
        prompts: tokenized prompts with distinct ids; may be an iterator.
        num_responses: the total for each prompt, including those already in the folder.
        folder: where the responses are stored. It is created if it does not exist.
        params: the sampling parameters. None uses those of `generator`.
        about: what else the responses depend on, such as the model; must be valid JSON.
        per_file: the number of responses per rank in each file.
    """
    params = params or generator.params
    conditions = response_conditions(params, generator.seed, about or {})
    stored = on_first_rank(lambda: open_folder(folder, conditions))
    on_first_rank(lambda: store_conditions(folder, conditions))
    generator.ledger.record_responses(STREAM, stored.lengths)
    rank, num_ranks = world()
    writer = RolloutWriter(for_rescore=True)
    number = stored.next_file
    ungraded = on_first_rank(lambda: find_ungraded(folder, stored.counts, num_responses))
    ungraded_ids = {x.response.prompt_id for responses in ungraded.values() for x in responses}
    repeated: dict[str, Prompt] = {}

    def remember(prompt: Prompt) -> Prompt:
        if prompt.id in ungraded_ids:
            repeated[prompt.id] = prompt
        return prompt

    missing = find_missing(map(remember, prompts), num_responses, stored, folder)
    try:
        for batch in batch_questions(missing, per_file * num_ranks):
            batch_prompts, counts, first = zip(*batch, strict=True)
            rollouts = generator.generate(
                batch_prompts, counts, STREAM, 0, params=params, earlier=first
            )
            if reason := generator.reward.reason_to_stop(rollouts):
                raise UserError(reason)
            if rank == 0:
                path = folder / f"part_{number:06d}.parquet"
                store_first_indices(path, batch)
                writer.write(path, rollouts, generator.tokenizer)
            number += 1
    finally:
        writer.wait()
    for path, responses in ungraded.items():
        if responses := [x for x in responses if x.response.prompt_id in repeated]:
            if rank == 0:
                log.info(f"{path}: retrying {len(responses):,} ungraded responses.")
            replace_ungraded(generator, repeated, params, path, responses)


def first_indices_file(path: Path) -> Path:
    return path.with_name(f"_{path.stem}.json")


def store_first_indices(path: Path, batch: Sequence[Missing]) -> None:
    """Records at which index a file continues each question that has earlier responses."""
    if indices := {prompt.id: first for prompt, _, first in batch if first}:
        write_json(first_indices_file(path), indices)
    else:
        first_indices_file(path).unlink(missing_ok=True)


def check_no_gaps(folder: Path) -> None:
    """Raises a UserError if files continue responses that have been deleted.

    New responses get their seeds from the number of stored ones, and would repeat those files.
    """
    counts = Counter[str]()
    after_gap = []
    for path in response_files(folder):
        file = first_indices_file(path)
        indices = load_json_file(file) if file.exists() else {}
        if any(counts[id_] < first for id_, first in indices.items()):
            after_gap.append(path.name)
        else:
            counts.update(parquet.read_table(path, columns=["prompt_id"])["prompt_id"].to_pylist())
    if after_gap:
        raise UserError(
            f"{folder} is missing a response file that later files, generated with a larger k, "
            f"depend on. Restore it, or also remove {', '.join(after_gap)}, and run the command "
            "again."
        )


def replace_ungraded(
    generator: RolloutGenerator,
    prompts: Mapping[str, Prompt],
    params: SamplingParams,
    path: Path,
    ungraded: Sequence[Ungraded],
) -> None:
    """Regenerates a file's ungraded responses with their original sampling seeds.

    If the reward scores a group of responses together, the whole group is regenerated. Scoring the
    stored text again is not enough: an environment's episode is gone, or has failed.

    All ranks must call this function.

    Args:
        prompts: maps ids to prompts.
    """
    requests = [x.group if generator.reward.grouped else x.response for x in ungraded]
    requests = list(dict.fromkeys(requests))
    rollouts = generator.generate(
        [prompts[x.prompt_id] for x in requests],
        [x.size for x in requests],
        STREAM,
        0,
        params=params,
        earlier=[x.first for x in requests],
    )
    if world()[0] != 0:
        return
    old = parquet.read_table(path)
    order = np.arange(len(old))
    replaced = [row for x in requests for row in range(x.row, x.row + x.size)]
    order[replaced] = len(old) + np.arange(len(replaced))
    tables = [old, rollouts_table(rollouts, generator.tokenizer, for_rescore=True)]
    with atomic_write(path) as partial:
        pq.write_table(
            pyarrow.concat_tables(tables, promote_options="default").take(order), partial
        )


def is_complete(
    prompts: Sequence[Prompt], num_responses: int, folder: Path, conditions: Mapping[str, Any]
) -> bool:
    """Returns whether a folder has all responses, with none ungraded. All ranks must call it.

    Like `generate_missing`, it raises a UserError if the settings or the questions have changed.
    """

    def check() -> bool:
        stored = open_folder(folder, conditions)
        missing = [*find_missing(prompts, num_responses, stored, folder)]
        return not missing and not find_ungraded(folder, {x.id for x in prompts}, num_responses)

    return on_first_rank(check)


def set_current_questions(folder: Path, prompts: Iterable[Prompt]) -> None:
    """Saves the current question ids, which tell readers what counts and what is missing."""
    write_json(folder / CURRENT, [prompt.id for prompt in prompts])


def rescore(
    source: Path,
    target: Path,
    reward: WeightedReward,
    tokenizer: PreTrainedTokenizerBase,
    about: Mapping[str, Any],
    only_tasks: bool = False,
    untrusted: bool = False,
) -> None:
    """Scores the responses of a folder with another reward, and writes them to `target`.

    Args:
        tokenizer: the tokenizer of the model that generated the responses.
        about: describes the new reward, and is stored in the conditions of `target`.
        only_tasks: whether all prompts are generated reasoning-gym tasks; see `with_graders`.
        untrusted: whether to refuse reasoning-gym tasks, whose graders may run a question as
            Python.

    Raises:
        UserError: the responses are episodes, and the reward reads more than their final answers.
    """
    readers = [part.name for part in reward.parts.values() if part.declaration.reads_episodes]
    if readers and any(map(read_episodes, response_files(source))):
        raise UserError(
            f"{source} contains environment episodes, and the reward {readers[0]} needs their "
            "conversations or environments. rescore= can pass only the final answers. Evaluate "
            "the model again with this reward and a new run_dir."
        )
    warn_of_guess(reward)
    if any(part.declaration.takes_columns for part in reward.parts.values()):
        prompts = {
            x.id: x for path in response_files(source) for x in read_rollouts(path, 0).prompts
        }
        find_sparse_columns(reward, [*prompts.values()])
    reward.connect(tokenizer)
    target.mkdir(parents=True, exist_ok=True)
    conditions = load_json_file(source / CONDITIONS)
    stop = conditions.get("stop") or ()
    stored_end_ids = value_at(conditions, f"{GENERATION}.settings.end_tokens")
    source_verdicts: dict[str | None, bool] = {}
    for path in response_files(source):
        rollouts = replace(read_rollouts(path, 0), episodes=read_episodes(path))
        check_binary_columns(path, rollouts.prompts, reward)
        # With tools, a response consists of several turns of the policy. Only the last turn is
        # passed to the reward as the answer.
        answers = [
            response[slice(*(answer_spans(mask) or [(0, 0)])[-1])]
            for response, mask in zip(rollouts.responses, rollouts.masks, strict=True)
        ]
        ended = [
            answer
            for answer, truncated in zip(answers, rollouts.truncated.tolist(), strict=True)
            if not truncated and not any(string in tokenizer.decode(answer) for string in stop)
        ]
        end_ids = stored_end_ids or unrecorded_end_tokens(ended)
        texts = [without_stop(response_text(tokenizer, x, end_ids), stop) for x in answers]
        rollouts.prompts = with_graders(rollouts.prompts, path, only_tasks)
        if untrusted and any(prompt.grader is TaskPool for prompt in rollouts.prompts):
            raise UserError(
                f"{path} contains reasoning-gym tasks, whose graders may execute a question as "
                "Python code. They can't be rescored with untrusted=true. Evaluate the model "
                "yourself."
            )
        failed = failed_episodes(rollouts)
        table = ScoreTable(answer_prompts(rollouts, tokenizer))
        table.texts = texts
        table.truncated = rollouts.truncated.tolist()
        table.token_ids = rollouts.responses
        table.failed_episodes = failed.tolist()
        scores = reward.score_all(table)
        rescored = replace(rollouts, **scores._asdict(), ungraded_mask=table.ungraded_mask)
        rescored.sources_without_verdicts = frozenset(table.sources_without_verdicts)
        mark_source_verdicts(rescored, source_verdicts)
        rescored.verdicts[failed] = int(Verdict.UNVERIFIABLE)
        rescored.rewards[failed] = 0.0
        write_rollouts(target / path.name, rescored, tokenizer, for_rescore=True)
    if (source / CURRENT).exists():
        (target / CURRENT).write_bytes((source / CURRENT).read_bytes())
    write_json(target / CONDITIONS, conditions | dict(about))


def check_binary_columns(path: Path, prompts: Sequence[Prompt], reward: WeightedReward) -> None:
    """Raises a UserError if a reward names a column whose binary data the file does not keep.

    Other such columns get a warning, since a reward may read them in a function that it calls.
    """
    columns = {name for x in prompts for name, cell in x.row.items() if had_binary_data(cell)}
    for column in sorted(columns):
        problem = f"{path} does not store the binary data in column {column!r}."
        fix = "evaluate the model again with this reward and a new run_dir."
        for part in reward.parts.values():
            if column in part.declaration.keywords:
                raise UserError(f"{problem} The reward {part.name} reads it, so {fix}")
        log.warning(f"{problem} If the reward reads it, {fix}")


def with_graders(prompts: Sequence[Prompt], path: Path, only_tasks: bool) -> list[Prompt]:
    """Sets `grader` again on loaded prompts that are reasoning-gym tasks.

    A task's grader may evaluate the question or reference answer as Python. So a prompt's data row,
    which may come from any file, never decides whether the prompt is a task.

    Args:
        only_tasks: whether the evaluation's settings show that all prompts are generated tasks.
    """
    task_ids = {prompt.id for prompt in prompts if only_tasks}
    if GRADER in column_names(path):
        rows = parquet.read_table(path, columns=["prompt_id", GRADER]).to_pylist()
        task_ids |= {row["prompt_id"] for row in rows if row[GRADER] == TaskPool.__name__}
    if any(ENTRY in prompt.row and prompt.id not in task_ids for prompt in prompts):
        log.warning(
            f"{path} has questions with a column {ENTRY} that are not recorded as generated "
            "tasks. They are graded against their reference answers, not by the task's own grader."
        )
    return [replace(p, grader=TaskPool) if p.id in task_ids else p for p in prompts]


def read_episodes(path: Path) -> list[Episode]:
    """Reads each response's number of tool calls, and its environment's error if any.

    The list is empty without an environment.
    """
    columns = ["tool_calls", "environment_error"]
    if columns[1] not in column_names(path):
        return []
    rows = parquet.read_table(path, columns=columns).to_pylist()
    return [Episode(calls=row["tool_calls"], failed=row["environment_error"]) for row in rows]


def response_conditions(
    params: SamplingParams, seed: int, about: Mapping[str, Any]
) -> dict[str, Any]:
    """Collects the settings that affect responses, such as sampling parameters and the seed.

    The result has everything that the responses depend on, apart from their prompts.
    """
    stop = None if params.stop is None else params.stop.strings
    return {**about, **params._asdict(), "stop": stop, "seed": seed}


def store_conditions(folder: Path, conditions: Mapping[str, Any]) -> None:
    """Stores the conditions of the responses to come, unless the folder already has responses."""
    if not response_files(folder):
        write_json(folder / CONDITIONS, conditions)


def open_folder(folder: Path, conditions: Mapping[str, Any]) -> StoredResponses:
    """Summarizes the responses that are already stored in a folder.

    It first checks that they were generated under the current settings, `conditions`.
    """
    new = json.loads(json.dumps(conditions))
    path = folder / CONDITIONS
    files = response_files(folder)
    if files and not path.exists():
        raise UserError(
            f"{path} is missing, so the model and settings that produced the responses in its "
            "folder are unknown. Restore it, or use a different run_dir."
        )
    old = load_json_file(path) if files else new
    differences = changed_conditions(old, new)
    if doubtful := with_action(differences, Caller.EVALUATION, WARN):
        log.warning(
            f"{folder} contains responses generated with different defaults: {summary(doubtful)}."
        )
    if changes := with_action(differences, Caller.EVALUATION, REFUSE):
        raise UserError(
            f"{folder} contains responses generated with different settings or code: "
            f"{summary(changes)}. Use a different run_dir, or undo the changes. If only the "
            "reward has changed, use rescore=DIR to rescore the existing responses."
        )
    next_file = 1 + int(files[-1].stem.removeprefix("part_")) if files else 0
    columns = ("prompt_id", "answer", "prompt_ids", "length")
    responses = read_columns(folder, *columns, optional=[MEDIA, ROW]).to_pandas()
    check_no_gaps(folder)
    questions = responses.drop_duplicates("prompt_id").reindex(
        columns=[*columns, MEDIA, ROW], fill_value=""
    )
    questions = questions.fillna({MEDIA: "", ROW: ""})
    return StoredResponses(
        responses["prompt_id"].value_counts().to_dict(),
        {
            row.prompt_id: question_digest(
                row.answer, InputKey(tuple(row.prompt_ids), row.media_hash)
            )
            for row in questions.itertuples()
        },
        dict(zip(questions["prompt_id"], questions[ROW], strict=True)),
        responses["length"].tolist(),
        next_file,
    )


def find_missing(
    prompts: Iterable[Prompt], num_responses: int, stored: StoredResponses, folder: Path
) -> Iterator[Missing]:
    for prompt in prompts:
        count = stored.counts.get(prompt.id, 0)
        if count and stored.digests[prompt.id] != question_digest(prompt.answer, prompt.input_key):
            raise UserError(
                f"{folder} contains responses to {prompt.id!r} with different prompt tokens or a "
                "different reference answer. The prompt template, the tokenizer or the data has "
                "changed. Use a different run_dir."
            )
        if count and (column := changed_column(stored.rows[prompt.id], prompt)):
            raise UserError(
                f"{folder} contains responses to {prompt.id!r} with a different value of "
                f"{column!r}, which a reward or a table may use. The data has changed. Use a "
                "different run_dir."
            )
        if count < num_responses:
            yield prompt, num_responses - count, count


def changed_column(stored_row: str, prompt: Prompt) -> str | None:
    """Names a column that differs between a prompt's stored and current data row, or None."""
    # A prompt with a `grader` is a generated task. Its data row is generated along with the
    # question, so the row is not compared.
    if not stored_row or prompt.grader is not None:
        return None
    old = json.loads(stored_row)
    new = json.loads(json.dumps(for_json(prompt.row), default=str))
    shortened = json.loads(json.dumps(for_json(without_media(prompt.row)), default=str))
    unchanged = columns_in_earlier_form(old, prompt.row, has_images=bool(prompt.images))
    for name in sorted((old.keys() & new.keys()) | {ACCEPTED, TOLERANCE}):
        rows = old, new, shortened
        stored, *current = (json.dumps(x.get(name), sort_keys=True) for x in rows)
        if stored not in current and name not in unchanged:
            return str(name)
    return None


def batch_questions(missing: Iterable[Missing], size: int) -> Iterator[list[Missing]]:
    """Groups questions into batches that each need at least `size` new responses.

    The last batch may have fewer.
    """
    batch: list[Missing] = []
    for question in missing:
        batch.append(question)
        if sum(count for _, count, _ in batch) >= size:
            yield batch
            batch = []
    if batch:
        yield batch


def question_digest(answer: str, input_key: InputKey) -> str:
    digest = hashlib.blake2b(to_bytes(answer), digest_size=8)
    digest.update(input_key.to_bytes())
    return digest.hexdigest()


def on_first_rank[T](function: Callable[[], T]) -> T:
    """Calls a function on rank 0, and gives its result or UserError to all ranks.

    All ranks must call it. Only rank 0 runs the function, since on a shared file system the other
    ranks may see outdated files.
    """
    result: T | UserError | None = None
    if world()[0] == 0:
        try:
            result = function()
        except UserError as error:
            result = error
    shared: T | UserError = all_gather(result)[0]
    if isinstance(shared, UserError):
        raise shared
    return shared


def answer_prompts(rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase) -> list[Prompt]:
    """Returns the prompt of each response, with the `opens_think` of the response's last turn."""
    prompts = []
    rows = zip(rollouts.group_ids.tolist(), rollouts.responses, rollouts.masks, strict=True)
    for group, response, mask in rows:
        prompt = rollouts.prompts[group]
        start, _ = (answer_spans(mask) or [(0, 0)])[-1]
        # The files do not have an unusual opening marker, so its first turn stands for the others.
        if start > 0 and prompt.thought_end is None:
            before = str(tokenizer.decode(response[:start]))
            prompt = replace(prompt, opens_think=ends_in_thought(before))
        prompts.append(prompt)
    return prompts
