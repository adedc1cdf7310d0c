"""Finds and stores the questions that an evaluation's main scores leave out."""

from collections.abc import Collection, Mapping
from pathlib import Path
from typing import Any

from omegaconf import DictConfig
from transformers import PreTrainedTokenizerBase

from rlzoo.config.answers import reward_parts
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.environment_class import is_agent_node
from rlzoo.data.rollout_files import read_rollouts
from rlzoo.data.tasks.grading import ENTRY
from rlzoo.evaluation.responses import read_episodes
from rlzoo.evaluation.rewards import suite_reward
from rlzoo.evaluation.scores import (
    LABELS,
    QuestionLabels,
    read_columns,
    read_graded,
    response_files,
    suite_folder,
)
from rlzoo.rewards.declaration import declared
from rlzoo.rewards.held_out_rows import unreadable_references
from rlzoo.rewards.smoke_checks import GROUP_SIZES
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import target_of


def write_labels(
    cfg: DictConfig,
    starts: Mapping[str, Any],
    trained: Mapping[str, Collection[str]],
    tokenizer: PreTrainedTokenizerBase,
) -> None:
    """Stores the `QuestionLabels` of each suite, once it has all its responses.

    Args:
        starts: for each suite, the settings with which its responses were generated.
        trained: for each suite, the ids of the questions in the model's training data.
    """
    for name, start in starts.items():
        folder = suite_folder(Path(cfg.run_dir), name)
        reward = suite_reward(cfg, name)
        # A published benchmark keeps its usual size, and an agent may return the reward itself.
        keeps_all = value_at(start, f"eval.{name}.files") or is_agent_node(start.get("environment"))
        unreadable = [] if keeps_all else find_unreadable(folder, reward, tokenizer)
        labels = QuestionLabels([*trained.get(name, ())], unreadable, find_voted(folder, reward))
        write_json(folder / LABELS, labels._asdict())


def find_voted(folder: Path, reward: DictConfig) -> list[str]:
    """Returns the ids of the questions that only a majority vote has graded."""
    if not any(declared(target_of(part), "votes") for part in reward_parts(reward)):
        return []
    rows = read_columns(folder, "prompt_id", "answer").to_pylist()
    return sorted({row["prompt_id"] for row in rows if not row["answer"].strip()})


def find_unreadable(
    folder: Path, node: DictConfig, tokenizer: PreTrainedTokenizerBase
) -> list[str]:
    """Returns the ids of the questions whose reference answer the reward cannot read."""
    rows = read_graded(folder, "prompt_id", "verdict").to_pylist()
    suspects = {
        x["prompt_id"] for x in rows if x["verdict"] == "unverifiable" and not x["ungraded"]
    }
    if not suspects:
        return []
    scored = {row["prompt_id"] for row in rows if row["verdict"] != "unverifiable"}
    files = response_files(folder)
    # A generated task has its own grader.
    prompts = {x.id: x for f in files for x in read_rollouts(f, 0).prompts if ENTRY not in x.row}
    # Episodes can't be made up, so with an environment only a verifier's own check applies.
    tried = [] if read_episodes(files[0]) else [x for x in prompts.values() if x.id not in scored]
    reward = as_reward(node)
    try:
        reward.connect(tokenizer)
        return sorted(unreadable_references(reward, [*prompts.values()], tried, GROUP_SIZES[0]))
    finally:
        reward.close()
