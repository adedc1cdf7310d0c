"""The memory-saving settings that a run falls back on if its memory estimate was too optimistic.

If the trainer runs out of memory, the order is: smaller microbatches, then gradient checkpointing.
A sharded run that began without gradient checkpointing turns it on first. If the engine does not
fit beside the trainer, the trainer is moved to host memory.

Only settings that are `auto` change. `rlzoo.loop.out_of_memory` applies the reductions.
"""

import json
import math
from collections.abc import Iterable
from dataclasses import asdict, dataclass, replace
from pathlib import Path
from typing import NamedTuple

from pydantic import PositiveInt, TypeAdapter, ValidationError

from rlzoo.errors import UserError
from rlzoo.memory.forecast import Forecast
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.own_files import reserve
from rlzoo.utils.ranks import world

FILE = "out_of_memory.json"
# The fewest tokens in a microbatch, if the length of the longest sequence is unknown.
MIN_TOKENS = 256


@dataclass(frozen=True)
class Reductions:
    """The settings that a run has changed to need less memory; the defaults change nothing."""

    tokens_per_microbatch: PositiveInt | None = None
    gradient_checkpointing: bool = False
    offload_trainer: bool = False
    max_rows: PositiveInt | None = None  # responses that engine=transformers decodes at once

    def __str__(self) -> str:
        """Returns the memory-saving settings as command-line overrides."""
        settings = {
            "algo.tokens_per_microbatch": self.tokens_per_microbatch,
            "model.gradient_checkpointing": self.gradient_checkpointing,
            "offload_trainer": self.offload_trainer,
            "engine.max_rows": self.max_rows,
        }
        return " ".join(f"{key}={json.dumps(value)}" for key, value in settings.items() if value)


def combine(reductions: Iterable[Reductions]) -> Reductions:
    """Merges memory-saving settings; for each, the value that needs the least memory wins."""
    reductions = list(reductions)
    tokens = filter(None, (x.tokens_per_microbatch for x in reductions))
    rows = filter(None, (x.max_rows for x in reductions))
    return Reductions(
        tokens_per_microbatch=min(tokens, default=None),
        gradient_checkpointing=any(x.gradient_checkpointing for x in reductions),
        offload_trainer=any(x.offload_trainer for x in reductions),
        max_rows=min(rows, default=None),
    )


class Leeway(NamedTuple):
    """Says which settings a run may change to save memory, and bounds its microbatch size.

    Only settings that are `auto` may change.
    """

    auto_tokens: bool = False
    auto_checkpointing: bool = False
    auto_offload: bool = False
    auto_rows: bool = False
    longest: int | None = None  # tokens in the longest sequence; None without a memory estimate
    # The smallest possible microbatch, in tokens: one sequence, or two if the algorithm trains on
    # pairs.
    min_tokens: int = MIN_TOKENS
    # The most tokens that one rank trains on in one optimizer step. Extra responses from the
    # algorithm's `extend_rollouts` hook are not counted.
    update_tokens: float = math.inf
    # Whether the run uses a user's agent program. Such a program writes its own prompts instead of
    # using the dataset's.
    has_agent: bool = False
    # Whether to try gradient checkpointing before smaller microbatches when memory runs out.
    checkpoints_first: bool = False

    def allowed(self, reductions: Reductions) -> Reductions:
        """Returns `reductions` without the changes to settings that are not `auto`."""
        return replace(
            reductions,
            tokens_per_microbatch=reductions.tokens_per_microbatch if self.auto_tokens else None,
            gradient_checkpointing=reductions.gradient_checkpointing and self.auto_checkpointing,
            offload_trainer=reductions.offload_trainer and self.auto_offload,
            max_rows=reductions.max_rows if self.auto_rows else None,
        )

    def shortened(self, longest: int) -> Leeway:
        """Returns a copy with microbatch limits scaled down to sequences of `longest` tokens.

        Nothing changes if `longest` is not smaller, or if the run has an agent.
        """
        if self.longest is None or longest >= self.longest or self.has_agent:
            return self
        return self._replace(
            longest=longest,
            min_tokens=self.min_tokens // self.longest * longest,
            update_tokens=self.update_tokens / self.longest * longest,
        )

    def microbatch_sizes(self, tokens_per_microbatch: int) -> list[int]:
        """Returns the microbatch sizes to try, in tokens, halving down to `min_tokens`.

        The first is the largest microbatch that `tokens_per_microbatch` gives.
        """
        sizes = []
        tokens = int(min(tokens_per_microbatch, self.update_tokens))
        while tokens > self.min_tokens:
            sizes.append(tokens)
            tokens //= 2
        return [*sizes, self.min_tokens]


def leeway_of(forecast: Forecast) -> Leeway:
    inputs = forecast.inputs
    return Leeway(
        auto_tokens=inputs.tokens is None,
        auto_checkpointing=inputs.auto_recompute,
        auto_offload=inputs.offload_trainer is None and inputs.can_offload,
        auto_rows=inputs.engine.rows is None,
        longest=inputs.longest,
        min_tokens=inputs.unsplit,
        update_tokens=inputs.update_tokens,
        has_agent=inputs.has_agent,
        checkpoints_first=inputs.free_share > 0,
    )


def write_reductions(run_dir: Path, reductions: Reductions) -> None:
    """Saves a run's memory-saving settings before it exits, so that a restart uses them."""
    write_json(reserve(run_dir, FILE), asdict(reductions), rank=world()[0])


def read_reductions(run_dir: Path) -> Reductions:
    """Loads the memory-saving settings that `write_reductions` saved, if any.

    Raises a UserError if their file is damaged.
    """
    path = run_dir / FILE
    if not path.exists():
        return Reductions()
    try:
        return TypeAdapter(Reductions).validate_json(path.read_bytes())
    except ValidationError as error:
        raise UserError(f"{path} is damaged ({error.errors()[0]['msg']}). Remove it.") from None
