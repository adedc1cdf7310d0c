"""Data types for responses that are generated in chunks, and for groups of them."""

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
    """A response that may be unfinished, with the tokens generated so far."""

    seed: int
    token_ids: Tensor = torch.zeros(0, dtype=torch.long)  # [L]
    # [L] the log-prob of each generated token, in nats, under the weights that sampled it.
    logprobs: Tensor = torch.zeros(0)
    # [L] for each token, the number of optimizer steps that the policy had taken when it sampled
    # the token.
    versions: Tensor = torch.zeros(0, dtype=torch.int32)
    is_stopped: bool = False  # whether an end token or a stop string ended the response
    near_ties: int = 0
    per_token: Mapping[str, Tensor] = {}  # see `Response`

    @property
    def length(self) -> int:
        return len(self.token_ids)

    def has_ended(self, params: SamplingParams) -> bool:
        return self.is_stopped or self.length >= params.max_response_tokens

    def extended(self, segment: Response, version: int, params: SamplingParams) -> Self:
        """Returns the response with the new tokens appended, cut at the first stop string.

        The engine cannot detect a stop string that begins in an earlier segment.
        """
        joined = join_responses([self.as_response(), segment])
        joined = cut_at_stop(joined, params.stop)
        new_versions = self.versions.new_full((len(segment.token_ids),), version)
        return self._replace(
            token_ids=joined.token_ids,
            logprobs=joined.logprobs,
            versions=torch.cat([self.versions, new_versions])[: len(joined.token_ids)],
            is_stopped=not joined.truncated,
            near_ties=joined.near_ties,
            per_token=joined.per_token,
        )

    def as_response(self) -> Response:
        truncated = not self.is_stopped
        return Response(self.token_ids, self.logprobs, truncated, self.near_ties, self.per_token)


class Group(NamedTuple):
    """The responses to one prompt that started in the same rollout step."""

    prompt: Prompt
    responses: list[PartialResponse]
    # The number of earlier attempts to get an informative group. Dynamic sampling replaces an
    # uninformative group with a new group whose `round_` is 1 higher.
    round_: int = 0

    @property
    def num_tokens(self) -> int:
        return sum(response.length for response in self.responses)

    def unfinished(self, params: SamplingParams) -> list[int]:
        """Returns the indices of the responses that have not ended."""
        return [k for k, response in enumerate(self.responses) if not response.has_ended(params)]


def next_requests(
    group: Group, params: SamplingParams, segment_tokens: int
) -> list[tuple[Request, list[int]]]:
    """Returns engine requests that continue a group's unfinished responses.

    Each request comes with the indices of the responses that it continues.
    """
    limit = params.max_response_tokens
    prompt = group.prompt
    first = Request(
        prompt.token_ids,
        tuple(response.seed for response in group.responses),
        max_tokens=min(segment_tokens, limit),
        media_hash=prompt.media_hash,
        images=prompt.images,
    )
    # A group without generated tokens needs only one request, so the engine prefills its prompt
    # once.
    if not group.num_tokens:
        return [(first, group.unfinished(params))]
    requests = []
    for k in group.unfinished(params):
        response = group.responses[k]
        end = min(response.length + segment_tokens, limit)
        requests.append((continued_request(first, response, end), [k]))
    return requests


def continued_request(request: Request, response: PartialResponse, end: int) -> Request:
    """Returns a copy of `request` that extends `response` to a total of `end` tokens."""
    return request._replace(
        token_ids=(*request.token_ids, *response.token_ids.tolist()),
        # Each continuation gets a new seed. Otherwise vLLM would reuse the random numbers from the
        # start of the response.
        seeds=(derive_seed(response.seed, "segment", response.length),),
        max_tokens=end - response.length,
        continues=None,
        prefix=Prefix(response.seed, response.length),
    )


def pack_groups(groups: Sequence[Group]) -> dict[str, Any]:
    """Packs groups into lists and a few tensors, to save them or send them to other ranks."""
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
    """Splits one field of the dict from `pack_groups` into one value per response."""
    if isinstance(packed, Tensor):
        return [*packed.cpu().split(lengths)]
    if isinstance(packed, Mapping):
        columns = {name: unpack_column(values, lengths) for name, values in packed.items()}
        return [{name: x[i] for name, x in columns.items()} for i in range(len(lengths))]
    return [*packed]


def unpack_groups(packed: Mapping[str, Any], prompts: Mapping[str, Prompt]) -> list[Group]:
    """Rebuilds groups from `pack_groups`, and looks up their prompts by id in `prompts`."""
    names = [name for name in PartialResponse._fields if name in packed]
    rows = zip(*(unpack_column(packed[name], packed["lengths"]) for name in names), strict=True)
    responses = (PartialResponse(**dict(zip(names, row, strict=True))) for row in rows)
    groups = zip(packed["prompt_ids"], packed["sizes"], packed["rounds"], strict=True)
    return [
        Group(prompts[prompt_id], [*itertools.islice(responses, size)], round_)
        for prompt_id, size, round_ in groups
    ]
