"""Predicts from a run's settings which training prompts its data module leaves out."""

from collections.abc import Sequence
from contextlib import suppress

from rlzoo.config.answers import reward_parts
from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Given
from rlzoo.config.placeholders import is_supervised
from rlzoo.config.settings import Settings
from rlzoo.config.source_nodes import reward_nodes
from rlzoo.data.lazy import LazyPrompts
from rlzoo.data.overlap import HeldOut, held_out_splits, keys_to_drop, without_keys
from rlzoo.data.templates import PromptSource
from rlzoo.errors import UserError
from rlzoo.rewards.correctness_source import uses_references
from rlzoo.types import Prompt
from rlzoo.utils.targets import build, target_of


def benchmark_questions(cfg: Settings) -> HeldOut:
    """Loads the questions of `eval=`. The run itself reports a benchmark that cannot be read."""
    questions = {}
    for name, node in (cfg.get("eval") or {}).items():
        if node:
            with suppress(UserError):
                questions[f"eval.{name}"] = build(node).questions(name)
    return questions


def remaining_prompts(
    cfg: Settings,
    source: PromptSource,
    benchmarks: HeldOut,
    train: LazyPrompts,
    val: Sequence[Prompt],
    given: Given = SETTINGS_ONLY,
) -> LazyPrompts:
    """Returns the prompts to train on, or all if the data module will refuse their overlap."""
    held_out = {**held_out_splits(source, val), **benchmarks}
    with suppress(UserError):
        keys = keys_to_drop(train, held_out, cfg.datamodule.on_overlap, has_references(cfg, given))
        return without_keys(train, keys)
    return train


def has_references(cfg: Settings, given: Given) -> bool | None:
    if is_supervised(cfg):
        return True
    if given.reward is not None:
        return uses_references([part.reward for part in given.reward.parts.values()])
    nodes = filter(None, [cfg.get("reward"), *reward_nodes(cfg).values()])
    return uses_references([target_of(part) for node in nodes for part in reward_parts(node)])
