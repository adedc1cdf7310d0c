"""Interprets the columns of a rollout step's file.

It finds where each response came from, and computes the statistics of each group.

The policy's "own" responses are those that `extend_rollouts` did not add. Accuracies count only
these, while costs count all responses that the policy generated.
"""

from typing import Any, NamedTuple

import numpy as np
import pyarrow
import pyarrow.compute as pc
from numpy.typing import NDArray

from rlzoo.data.rollout_files import GRADER, REUSED, SOURCE
from rlzoo.evaluation.report.runs import Run
from rlzoo.evaluation.report.stored_files import IS_GIVEN, StoredFile
from rlzoo.logs.part_settings import SOURCE_KEY, part_settings
from rlzoo.rewards.incentives.files import ADDED, own_mask

ANSWER_COLUMNS = ("verdict", "answer_read", SOURCE, GRADER)  # `lacks_answer` needs these columns.
# In a run that has not recorded `has_verifier`, these endings of a `_target_` mark the verifier.
VERIFIERS = (".MathReward", ".MajorityVote")


class Group(NamedTuple):
    """Statistics of a group of responses to one prompt.

    The group is from a rollout step, or consists of pilot responses, which a sampler generates to
    estimate the prompt's difficulty.

    Responses that `extend_rollouts` added count only in `num_generated`.
    """

    prompt_id: str
    num_correct: int
    size: int
    # The number of generated responses. It includes extra responses that the algorithm requested in
    # its `extend_rollouts` hook.
    num_generated: int
    correct_advantage: float  # sum of the advantages of correct responses, 0 if unknown
    wrong_advantage: float  # summed advantages of the responses that are not correct


def read_own(file: StoredFile, *names: str) -> pyarrow.Table | None:
    """Reads columns as `StoredFile.read` does, without the responses from `extend_rollouts`."""
    table = file.read([*names, ADDED])
    return None if table is None else table.filter(own_mask(table))


def has_verdict(table: pyarrow.Table, verdict: str) -> NDArray[np.bool_]:
    """Marks the responses with this correctness label, [N]."""
    return np.asarray(pc.equal(table["verdict"], verdict).fill_null(False).to_numpy(), bool)


def column_values(table: pyarrow.Table, name: str) -> list[Any]:
    """Returns the N cells of a column. All are None if the table lacks the column."""
    return table[name].to_pylist() if name in table.column_names else [None] * len(table)


def origins(summary: pyarrow.Table) -> NDArray[np.str_]:
    """Labels each response by whether and how the algorithm added it to the step, [N].

    An ordinary response is "own". One from `extend_rollouts` is "given" if the algorithm supplied
    the whole response. It is "added" if the policy generated it, even from a supplied prefix.
    """
    names = np.where(own_mask(summary), "own", "added")
    if IS_GIVEN in summary.column_names:
        names[summary[IS_GIVEN].to_numpy()] = "given"
    return names


def step_groups(file: StoredFile) -> list[Group]:
    """Computes the statistics of each group in a file of responses graded for correctness.

    Pilot responses that were reused for training are skipped, since a step's file has them too.
    """
    table = file.summary
    table = table.filter(table["verdict"].is_valid())
    if REUSED in table.column_names:
        table = table.filter(~table[REUSED].to_numpy())
    ids = table["prompt_id"].combine_chunks().dictionary_encode()
    is_own = own_mask(table)
    correct = has_verdict(table, "right")
    advantages = table["advantage"].to_numpy() if "advantage" in table.column_names else 0.0

    def group_sums(values: NDArray[Any]) -> NDArray[Any]:
        return np.bincount(ids.indices.to_numpy(), weights=values, minlength=len(ids.dictionary))

    sums = (
        group_sums(is_own & correct).astype(int),
        group_sums(is_own).astype(int),
        group_sums(origins(table) != "given").astype(int),
        group_sums(advantages * (is_own & correct)),
        group_sums(advantages * (is_own & ~correct)),
    )
    rows = zip(ids.dictionary.to_pylist(), *(column.tolist() for column in sums), strict=True)
    return [group for group in map(Group._make, rows) if group.size]


def lacks_answer(table: pyarrow.Table, run: Run) -> NDArray[np.bool_]:
    """Marks the wrong responses that have no extractable answer, as an [N] mask.

    It covers only responses whose reward looks for an answer.

    Most rewards record no answers. A reward is assumed to record them if it is the math verifier,
    or if it has recorded any in this table.
    """
    verdicts, answers, sources, graders = (column_values(table, x) for x in ANSWER_COLUMNS)
    # Responses may be scored by different rewards. A response's reward is identified by its data
    # source and, for a generated task, by the task's grader.
    rewards = [*zip(sources, graders, strict=True)]
    recording = {reward for reward, answer in zip(rewards, answers, strict=True) if answer}
    if verifies_all_sources(run):
        recording |= {(source, None) for source in sources}
    rows = zip(verdicts, answers, rewards, strict=True)
    return np.array(
        [verdict == "wrong" and not answer and x in recording for verdict, answer, x in rows], bool
    )


def verifies_all_sources(run: Run) -> bool:
    """Returns whether all data sources share one reward that includes the math verifier."""
    config = run.config
    if any(map(SOURCE_KEY.match, config)):
        return False
    targets = (str(config.get(f"{part.key}._target_")) for part in part_settings(config).values())
    return bool(run.environment.get("has_verifier")) or any(x.endswith(VERIFIERS) for x in targets)
