"""Counts which prompts are trained on, and how often."""

from __future__ import annotations

import re
from typing import TYPE_CHECKING

import numpy as np

from rlzoo.data.lazy import LazyPrompts, hash_id
from rlzoo.data.mixed_order import MixedOrder
from rlzoo.logs.prompt_counts import NO_SOURCE, DataShape, PromptCounts

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData
    from rlzoo.types import Rollouts

# Matches the suffix, as in ID#2, that `rlzoo.data.order.number_repeats` gives a repeated
# prompt.
REPEAT_NUMBER = re.compile(r"#\d+$")


def count_prompts(counts: PromptCounts, rollouts: Rollouts, data: RolloutData) -> None:
    """Adds to `counts` each prompt of this step that has a response kept for training.

    Only prompts of the training data count, not replayed ones or those that `extend_rollouts`
    derives.
    """
    if rollouts.replayed:
        return
    assert rollouts.sampler_mask is not None, "set by prepare_updates"
    own = rollouts.without_added()
    kept_groups = rollouts.group_ids[rollouts.sampler_mask].unique().tolist()
    kept_ids = {rollouts.prompts[group].id for group in kept_groups}
    kept = {prompt.id: prompt for prompt in own.prompts if prompt.id in kept_ids}
    shape = data_shape(data)
    if NO_SOURCE in shape.sizes:
        trained = [(NO_SOURCE, prompt_id) for prompt_id in kept]
    else:
        trained = [(str(x.source), id_in_data(x.id, data.train_prompts)) for x in kept.values()]
    counts.add_step(trained, len(own), shape)


def id_in_data(prompt_id: str, train_prompts: LazyPrompts) -> str:
    """Strips the suffix, such as `#2`, that a data mixture adds to a repeated prompt's id."""
    original_id = REPEAT_NUMBER.sub("", prompt_id)
    if original_id == prompt_id:
        return prompt_id
    # An id in the data may itself end in `#2`, so look the full id up first. It is also tried
    # without its `source/` prefix, since a mixture of data sets hashes ids without that prefix.
    hashes = [np.uint64(hash_id(text)) for text in (prompt_id, prompt_id.partition("/")[2])]
    is_in_data = any(value in train_prompts.hashes.ids for value in hashes)
    return prompt_id if is_in_data else original_id


def data_shape(data: RolloutData) -> DataShape:
    """Returns each data set's size and its share of the prompts under `sampler=uniform`."""
    order = data.order
    sizes = {NO_SOURCE: len(order.prompts)}
    shares = {NO_SOURCE: 1.0}
    if isinstance(order, MixedOrder) and order.orders:
        sizes = {name: len(source.indices) for name, source in order.orders.items()}
        shares = order.shares
    is_restricted = order.select is not np.asarray
    at_once = data.prompts_per_epoch if data.sampler.per_step else data.prompts_per_allocation
    return DataShape(sizes, None if is_restricted else shares, at_once, data.responses_per_prompt)
