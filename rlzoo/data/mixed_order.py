"""Orders training prompts from several data sets (sources), so that each gets its share."""

import logging
from collections import Counter
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field
from typing import Any

import numpy as np

from rlzoo.data.lazy import Array, SourceIndex, check_changes
from rlzoo.data.order import ChosenPrompts, PromptOrder, number_repeats
from rlzoo.errors import UserError
from rlzoo.samplers.base import Sampler
from rlzoo.types import Prompt
from rlzoo.utils.rng import shuffled

log = logging.getLogger(__name__)

# Maps each data set's name to its weight in the mixture. None weights the data sets by their sizes.
Weights = Mapping[str, float] | None


def source_shares(sources: SourceIndex, weights: Weights) -> dict[str, float]:
    """Returns each data set's fraction of the training prompts. The fractions sum to 1.

    A data set without prompts is left out.

    Raises:
        UserError: the weights do not name exactly the sources that have prompts.
    """
    sizes = {name: len(indices) for name, indices in sources.indices().items()}
    if weights and weights.keys() != sizes.keys():
        empty = [name for name in weights if name not in sizes]
        missing = [name for name in sizes if name not in weights]
        reason = "datamodule.on_overlap and on_too_long may exclude some"
        problem = (
            f"{empty[0]!r} has no training prompts ({reason})"
            if empty
            else f"{missing[0]!r} has no weight"
        )
        raise UserError(
            f"Source {problem}. Give data.weights one weight for each source with training prompts:"
            f" {', '.join(map(repr, sizes))}."
        )
    values = np.array([(weights or sizes)[name] for name in sizes], float)
    # Normalize by the maximum first, since the sum of huge weights would overflow.
    values /= values.max()
    return dict(zip(sizes, (values / values.sum()).tolist(), strict=True))


def describe_sources(
    sources: SourceIndex, shares: Mapping[str, float], val_prompts: Iterable[Prompt]
) -> str:
    """Returns a log message with each data set's share, its size and how often it is read."""
    num_validated = Counter(prompt.source for prompt in val_prompts)
    total = len(sources.codes)
    lines = [f"Dataset mixture over {total:,} training prompts:"]
    for name, indices in sources.indices().items():
        lines.append(
            f"  {name}: {100 * shares[name]:.3g}% of the prompts; {len(indices):,} for training "
            f"and {num_validated[name]:,} for validation; "
            f"{shares[name] * total / len(indices):,.2f} epochs"
        )
    return "\n".join(lines)


def interleave(shares: Array, deficits: Array, count: int) -> tuple[list[int], Array]:
    """Picks a data set for each of the next `count` prompts.

    Each pick is the data set that is furthest behind its share of the mixture.

    Args:
        shares: [S] the share of each source, summing to 1. A source with share 0 is never chosen.
        deficits: [S] by how many prompts each source is behind its share so far.

    Returns:
        The [count] indices of the chosen sources, and the updated deficits.
    """
    deficits = deficits.copy()
    excluded = np.where(shares > 0, 0.0, -np.inf)
    chosen = []
    for _ in range(count):
        deficits += shares
        chosen.append(int((deficits + excluded).argmax()))
        deficits[chosen[-1]] -= 1
    return chosen, deficits


@dataclass(eq=False, kw_only=True)
class SourceOrder(PromptOrder):
    """The prompt order of one data set in a mixture, shuffled separately from the others."""

    name: str
    # this data set's indices among all training prompts
    indices: Array

    def permutation(self, *key: int | str) -> Array:
        return self.select(self.indices[shuffled(len(self.indices), self.seed, *key, self.name)])

    @property
    def size(self) -> int:
        return len(self.select(self.indices))

    def check_available(self, expected: int, available: int) -> None:
        if not available:
            raise UserError(
                f"Source {self.name!r} has no prompts within datamodule.max_prompt_tokens="
                f"{self.max_prompt_tokens}. Raise the limit."
            )


@dataclass(eq=False, kw_only=True)
class MixedOrder(PromptOrder):
    """Interleaves the prompts of several data sets in the proportions of the mixture.

    A sampler chooses among the prompts of one source at a time, so it cannot change the shares.

    Attributes:
        orders: the prompt order of each source. It is empty if the run has no weights and resumed
            from a checkpoint with a single order for all prompts, which the run then keeps.
        deficits: by how many prompts each source is behind its share; see `interleave`.
    """

    weights: Weights = None
    orders: dict[str, SourceOrder] = field(init=False)

    def __post_init__(self) -> None:
        assert self.prompts.sources is not None
        self.shares = source_shares(self.prompts.sources, self.weights)
        self.deficits = np.zeros(len(self.shares))
        arguments = self.prompts, self.seed, self.max_prompt_tokens, self.responses_per_prompt
        self.orders = {
            name: SourceOrder(*arguments, self.selected, name=name, indices=indices)
            for name, indices in self.prompts.sources.indices().items()
        }

    def selected(self, indices: Array) -> Array:
        # Look up `self.select` on each call, since a callback may replace it later.
        return self.select(indices)

    def advance(self, allocation_index: int, count: int, sampler: Sampler) -> None:
        if not self.orders:
            return super().advance(allocation_index, count, sampler)
        orders = [*self.orders.values()]
        # A curriculum may leave a data set without prompts. The other data sets then take over its
        # share.
        has_prompts = [len(self.select(order.indices)) > 0 for order in orders]
        shares = np.where(has_prompts, [*self.shares.values()], 0.0)
        if not shares.any():
            self.check_available(count, 0)
        sources, self.deficits = interleave(shares / shares.sum(), self.deficits, count)
        read = [iter(order.read(sources.count(i), sampler)) for i, order in enumerate(orders)]
        indices, prompts = zip(*(next(read[source]) for source in sources), strict=True)
        self.chosen = ChosenPrompts(allocation_index, number_repeats(prompts), np.array(indices))

    def others(
        self,
        used: set[str],
        sources: Sequence[str | None],
        rollout_step: int,
        sampler: Sampler | None = None,
    ) -> list[Prompt]:
        if not self.orders:
            return super().others(used, sources, rollout_step, sampler)
        unused = {
            name: order.others(used, [name] * sources.count(name), rollout_step, sampler)
            for name, order in self.orders.items()
            if name in sources
        }
        return [unused[name].pop(0) for name in sources if name and unused[name]]

    def state_dict(self) -> dict[str, Any]:
        sources = {
            name: {"end": [*order.position], "deficit": deficit}
            for (name, order), deficit in zip(
                self.orders.items(), self.deficits.tolist(), strict=False
            )
        }
        return super().state_dict() | ({"sources": sources} if sources else {})

    def load_state_dict(self, state: dict[str, Any]) -> None:
        super().load_state_dict({key: value for key, value in state.items() if key != "sources"})
        if "sources" not in state:
            if not self.weights:
                self.orders = {}
            return
        if [*state["sources"]] != [*self.orders]:
            check_changes([f"its sources were {', '.join(state['sources'])}"])
        for name, order in self.orders.items():
            data_pass, position = state["sources"][name]["end"]
            order.position = data_pass, position
        self.deficits = np.array([source["deficit"] for source in state["sources"].values()])
