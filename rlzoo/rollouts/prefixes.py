"""Builds responses from tokens that the algorithm supplies: a prefix, or a whole response."""

from collections.abc import Callable, Sequence
from typing import NamedTuple

import torch
from torch import Tensor

from rlzoo.engines.base import (
    OnResponse,
    Request,
    Response,
    SamplingParams,
    cut_at_stop,
    join_responses,
)

CallEngine = Callable[[Sequence[Request], SamplingParams, int, OnResponse], object]


class ResponseStart(NamedTuple):
    """The tokens, supplied by the algorithm, with which all responses to a prompt begin."""

    response: Response  # the given tokens
    # The number of tokens that the engine may add after the supplied ones; 0 if those are already
    # the whole response.
    max_new_tokens: int


def prefix_response(token_ids: Tensor, has_ended: bool) -> Response:
    """Wraps a prefix as the start of a response. The prefix is masked out of the loss."""
    size = len(token_ids)
    per_token = {"generated": torch.zeros(size, dtype=torch.bool)} if size else {}
    return Response(token_ids, torch.zeros(size), not has_ended, 0, per_token)


def given_response(token_ids: Tensor, logprobs: Tensor | None, truncated: bool) -> Response:
    """Wraps a response that the policy did not generate, such as an expert's.

    If it has log-probs, its tokens are marked as sampled by older weights. So they get importance
    weights if the algorithm uses advantages, as stored responses do.
    """
    everywhere = torch.ones(len(token_ids), dtype=torch.bool)
    per_token = {"given_tokens": everywhere}
    if logprobs is None:
        per_token["lacks_logprobs"] = everywhere
        logprobs = torch.zeros(len(token_ids))
    else:
        per_token["token_ages"] = everywhere.int()
    return Response(token_ids, logprobs, truncated, 0, per_token)


def continue_responses(
    call_engine: CallEngine,
    requests: Sequence[Request],
    starts: Sequence[ResponseStart],
    params: SamplingParams,
    version: int,
    on_response: OnResponse,
) -> list[Response]:
    """Lets the engine continue each unfinished prefix, and returns all responses in order.

    Args:
        starts: the given beginning for each request. The requests hold only the prompt's tokens.
    """
    responses: dict[tuple[int, int], Response] = {}

    def finish(i: int, index: int, response: Response) -> None:
        responses[i, index] = response
        on_response(i, index, response)

    open_indices = []
    continued = []
    for i, (request, start) in enumerate(zip(requests, starts, strict=True)):
        if start.max_new_tokens:
            token_ids = (*request.token_ids, *start.response.token_ids.tolist())
            continued.append(request._replace(token_ids=token_ids, max_tokens=start.max_new_tokens))
            open_indices.append(i)
        else:
            for index in range(len(request.seeds)):
                finish(i, index, start.response)

    def on_continuation(position: int, index: int, continuation: Response) -> None:
        i = open_indices[position]
        whole = join_responses([starts[i].response, continuation])
        finish(i, index, cut_at_stop(whole, params.stop))

    call_engine(continued, params, version, on_continuation)
    return [responses[key] for key in sorted(responses)]
