"""Faults to plant in each fast path."""

import logging
from contextlib import contextmanager
from unittest import mock

import torch

from rlzoo.models import attention, fused, gated_mlp, logprobs

KINDS = ("forward", "backward", "error in forward", "error in backward")


class Spoiled(torch.autograd.Function):
    """The identity, with a fault of one of `KINDS`."""

    @staticmethod
    def forward(ctx, x, kind):
        ctx.kind = kind
        if kind == "error in forward":
            raise RuntimeError("no kernel image is available")
        return 0.5 * x if kind == "forward" else x.clone()

    @staticmethod
    def backward(ctx, gradient):
        if ctx.kind == "error in backward":
            raise RuntimeError("no kernel image is available")
        return 0.5 * gradient if ctx.kind == "backward" else gradient, None


def always(*arguments):
    return True


def has_shared_prompts(policy, ids, lengths, wanted, shared, *others):
    return shared is not None


def has_more_keys(query, key, *others):
    return key.shape[2] > query.shape[2]


def has_window(query, key, value, scaling, window, *others):
    return window > 0


def has_late_positions(query, key, value, scaling, window, starts, longest):
    return longest[0] > 128


PLACES = {  # the path that must be switched off; the faulty function; the calls that are faulty
    "head": ("tiled head", logprobs.Scored, "apply", always),
    "norm": ("fused layers", fused, "rms_norm", always),
    "rotation": ("fused layers", fused.Rotation, "apply", always),
    "activation": ("recomputed activation", gated_mlp.GatedActivation, "apply", always),
    "packing": ("packing", logprobs, "packed_hidden", always),
    "sharing": ("shared prompts", logprobs, "packed_hidden", has_shared_prompts),
    "kernel": ("flash attention", attention, "flash_attention", always),
    "kernel with shared prompts": ("shared prompts", attention, "flash_attention", has_more_keys),
    "kernel with a window": ("flash attention", attention, "flash_attention", has_window),
    "kernel with long rows": ("flash attention", attention, "flash_attention", has_late_positions),
}


def planted(place, kind):
    """Context in which the first result of a function has a fault."""
    _, owner, name, is_faulty = PLACES[place]
    function = getattr(owner, name)

    def faulty(*arguments):
        result = function(*arguments)
        if not is_faulty(*arguments):
            return result
        if isinstance(result, tuple):
            return Spoiled.apply(result[0], kind), *result[1:]
        return Spoiled.apply(result, kind)

    return mock.patch.object(owner, name, faulty)


@contextmanager
def recorded_warnings():
    """The warnings of `rlzoo.models.fast_paths`, also in a process without pytest."""
    messages = []
    handler = logging.Handler(logging.WARNING)
    handler.emit = lambda record: messages.append(record.getMessage())
    logger = logging.getLogger("rlzoo.models.fast_paths")
    logger.addHandler(handler)
    try:
        yield messages
    finally:
        logger.removeHandler(handler)


def switched_off(messages):
    """The paths that warnings name."""
    return [message.split('"')[1] if '"' in message else message for message in messages]
