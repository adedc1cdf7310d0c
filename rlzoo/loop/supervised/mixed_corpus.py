"""The order of supervised examples in a weighted mixture of data sets."""

from collections.abc import Mapping

import numpy as np

from rlzoo.data.lazy import Array, SourceIndex
from rlzoo.data.mixed_order import interleave, source_shares
from rlzoo.errors import UserError
from rlzoo.utils.rng import shuffled

# The data sets of a mixture take turns in a pattern that repeats after this many examples.
PERIOD = 10_000


class MixedCorpusOrder:
    """Interleaves the examples of several data sets in proportion to their weights.

    Each source is shuffled and repeated on its own. The example at a position is computed from that
    position alone, without any state.
    """

    def __init__(self, sources: SourceIndex, weights: Mapping[str, float], seed: int) -> None:
        shares = np.array([*source_shares(sources, weights).values()])
        self.members = [*sources.indices().items()]
        self.seed = seed
        self.pattern, _ = interleave(shares, np.zeros(len(shares)), PERIOD)
        # The number of examples that each data set contributes to every `PERIOD` examples.
        self.counts = [0] * len(shares)
        # For each of the `PERIOD` positions in `pattern`, the number of earlier positions that use
        # the same data set. The pattern [0, 1, 0, 0] gives [0, 0, 1, 2].
        self.earlier = []
        for source in self.pattern:
            self.earlier.append(self.counts[source])
            self.counts[source] += 1
        if 0 in self.counts:
            name, _ = self.members[self.counts.index(0)]
            raise UserError(
                f"Source {name!r} has a weight of {weights[name]:g}, which is less than 1 in"
                f" {PERIOD:,} examples, so it would never be sampled. Raise its weight, or remove"
                " it."
            )
        # Caches, for each data set, the index of the latest pass over it and that pass's shuffled
        # order.
        self.orders: dict[int, tuple[int, Array]] = {}

    def set_seed(self, seed: int) -> None:
        self.seed = seed
        self.orders.clear()

    def index(self, position: int) -> int:
        """Returns the corpus index of the example at `position` in the training order."""
        period, offset = divmod(position, PERIOD)
        source = self.pattern[offset]
        name, indices = self.members[source]
        data_pass, i = divmod(period * self.counts[source] + self.earlier[offset], len(indices))
        if source not in self.orders or self.orders[source][0] != data_pass:
            order = shuffled(len(indices), self.seed, "sft", "order", data_pass, name)
            self.orders[source] = data_pass, order
        return int(indices[self.orders[source][1][i]])
