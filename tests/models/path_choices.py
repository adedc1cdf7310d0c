"""Chooses the fast paths of a model."""

from contextlib import nullcontext
from functools import partial

import torch

from rlzoo.models.fast_paths import FastPath, choose_fast_paths
from tests.models.faults import recorded_warnings, switched_off

ON_A_CPU = [FastPath.TILED_HEAD, FastPath.PACKING, FastPath.SHARED_PROMPTS]
AUTOCAST = partial(torch.autocast, "cpu", torch.bfloat16)


def choose(policy, *frozen, precision=nullcontext, **options):
    """The paths that are on, and those that warnings name."""
    with recorded_warnings() as messages:
        paths = choose_fast_paths(policy, policy.train(), frozen, precision, **options)
    return paths, switched_off(messages)
