"""Responses that are generated in segments of a limited number of tokens, and their groups."""

import itertools
from collections.abc import Mapping, Sequence
from typing import Any, NamedTuple, Self

import torch
from torch import Tensor

from rlzoo.engines.base import (
    Prefix,
    Request,
    Response,
    SamplingParams,
    cut_at_stop,
    join_responses,
)
from rlzoo.types import Prompt
from rlzoo.types.rollout_fields import collect_per_token
from rlzoo.utils.rng import derive_seed


class PartialResponse(NamedTuple):
    """The tokens that a response has so far."""

    seed: int
    token_ids: Tensor = torch.zeros(0, dtype=torch.long)  # [L]
    logprobs: Tensor = torch.zeros(0)  # [L] nats, of the weights that sampled each token
    versions: Tensor = torch.zeros(0, dtype=torch.int32)  # [L] policy version of these weights
    is_stopped: bool = False  # by an end token or a stop string
    near_ties: int = 0
    per_token: Mapping[str, Tensor] = {}  # see `Response`

    @property
    def length(self) -> int:
        return len(self.token_ids)

    def has_ended(self, params: SamplingParams) -> bool:
        return self.is_stopped or self.length >= params.max_response_tokens

    def extended(self, segment: Response, version: int, params: SamplingParams) -> Self:
        """The response with its next segment, up to the first stop string. The engine has not
        found one that begins in an earlier segment."""
        joined = join_responses([self.as_response(), segment])
        joined = cut_at_stop(joined, params.stop)
        new_versions = self.versions.new_full((len(joined.token_ids) - self.length,), version)
        return self._replace(
            token_ids=joined.token_ids,
            logprobs=joined.logprobs,
            versions=torch.cat([self.versions, new_versions]),
            is_stopped=not joined.truncated,
            near_ties=joined.near_ties,
            per_token=joined.per_token,
        )

    def as_response(self) -> Response:
        truncated = not self.is_stopped
        return Response(self.token_ids, self.logprobs, truncated, self.near_ties, self.per_token)


class Group(NamedTuple):
    """The responses to a prompt that started in one rollout step."""

    prompt: Prompt
    responses: list[PartialResponse]
    round_: int = 0  # groups that dynamic sampling has replaced before this one

    @property
    def num_tokens(self) -> int:
        return sum(response.length for response in self.responses)

    def unfinished(self, params: SamplingParams) -> list[int]:
        """Indices of the responses that have not ended."""
        return [k for k, response in enumerate(self.responses) if not response.has_ended(params)]


def next_requests(
    group: Group, params: SamplingParams, segment_tokens: int
) -> list[tuple[Request, list[int]]]:
    """Requests for the next segments of a group, each with the indices of its responses."""
    limit = params.max_response_tokens
    prompt = group.prompt
    first = Request(
        prompt.token_ids,
        tuple(response.seed for response in group.responses),
        max_tokens=min(segment_tokens, limit),
        media_hash=prompt.media_hash,
        images=prompt.images,
    )
    if not group.num_tokens:  # one request, so that the engine reads the prompt once
        return [(first, group.unfinished(params))]
    requests = []
    for k in group.unfinished(params):
        response = group.responses[k]
        end = min(response.length + segment_tokens, limit)
        requests.append((continued_request(first, response, end), [k]))
    return requests


def continued_request(request: Request, response: PartialResponse, end: int) -> Request:
    """The request for the further tokens of a response to `request`, until it has `end` tokens."""
    return request._replace(
        token_ids=(*request.token_ids, *response.token_ids.tolist()),
        # With the response's own seed, vLLM would repeat the noise of the first segment.
        seeds=(derive_seed(response.seed, "segment", response.length),),
        max_tokens=end - response.length,
        continues=None,
        prefix=Prefix(response.seed, response.length),
    )


def pack_groups(groups: Sequence[Group]) -> dict[str, Any]:
    """Groups as lists and a few tensors, for a checkpoint or for other ranks."""
    responses = [response for group in groups for response in group.responses]
    lengths = [response.length for response in responses]
    packed: dict[str, Any] = {
        "prompt_ids": [group.prompt.id for group in groups],
        "rounds": [group.round_ for group in groups],
        "sizes": [len(group.responses) for group in groups],
        "lengths": lengths,
    }
    for name, empty in PartialResponse(0)._asdict().items():
        values = [getattr(response, name) for response in responses]
        if isinstance(empty, Tensor):
            packed[name] = torch.cat([empty, *values])
        elif not isinstance(empty, Mapping):
            packed[name] = values
        elif per_token := collect_per_token(values, lengths):
            packed[name] = {key: torch.cat(tensors) for key, tensors in per_token.items()}
    return packed


def unpack_column(packed: Any, lengths: list[int]) -> Sequence[Any]:
    """The value of each response, from one field of `PartialResponse` in `pack_groups`."""
    if isinstance(packed, Tensor):
        return [*packed.cpu().split(lengths)]
    if isinstance(packed, Mapping):
        columns = {name: unpack_column(values, lengths) for name, values in packed.items()}
        return [{name: x[i] for name, x in columns.items()} for i in range(len(lengths))]
    return [*packed]


def unpack_groups(packed: Mapping[str, Any], prompts: Mapping[str, Prompt]) -> list[Group]:
    """The groups of `pack_groups`, with their prompts by id."""
    names = [name for name in PartialResponse._fields if name in packed]
    rows = zip(*(unpack_column(packed[name], packed["lengths"]) for name in names), strict=True)
    responses = (PartialResponse(**dict(zip(names, row, strict=True))) for row in rows)
    groups = zip(packed["prompt_ids"], packed["sizes"], packed["rounds"], strict=True)
    return [
        Group(prompts[prompt_id], [*itertools.islice(responses, size)], round_)
        for prompt_id, size, round_ in groups
    ]
