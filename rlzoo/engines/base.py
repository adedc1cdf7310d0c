"""The engine protocol: token ids in, sampled responses out, weights by name and version."""

import logging
import zlib
from collections import defaultdict
from collections.abc import Callable, Iterable, Iterator, Mapping, Sequence
from typing import Literal, NamedTuple, Protocol

import torch
from torch import Tensor
from transformers import PretrainedConfig, PreTrainedModel

from rlzoo.engines.stop_strings import StopStrings
from rlzoo.errors import UserError
from rlzoo.models.images import auto_class
from rlzoo.types.images import Images
from rlzoo.types.rollout_fields import collect_per_token

log = logging.getLogger(__name__)


class Prefix(NamedTuple):
    """The tokens that a response has from earlier rollout steps."""

    seed: int  # that the response started with
    length: int


class Request(NamedTuple):
    """A prompt with one seed for each of its responses."""

    token_ids: tuple[int, ...]
    seeds: tuple[int, ...]  # non-negative, below 2**63
    expected: float = 0.0  # tokens of a response; 0 if unknown
    max_tokens: int | None = None  # of a response, up to `SamplingParams.max_response_tokens`
    # (request, index in it) of the response that `token_ids` end with, before what a tool replied:
    # an engine may still have its keys and values
    continues: tuple[int, int] | None = None
    # The unfinished response that `token_ids` end with. An engine that can continue its random
    # numbers uses these instead of `seeds`, and so samples what it would have without the cut.
    prefix: Prefix | None = None
    # See `Prompt`. What an engine has cached for equal tokens holds only if this is equal too.
    media_hash: str = ""
    stop: StopStrings | None = None  # of this request, beside those of `SamplingParams`
    images: Images | None = None  # of the prompt that `token_ids` begin with
    # An engine that cannot serve all requests at once takes those with lower values first.
    priority: int = 0
    is_training: bool = False  # False in a validation or an evaluation; an agent may read it


class Response(NamedTuple):
    token_ids: Tensor  # [L] int64, with the end-of-sequence token if one was sampled
    logprobs: Tensor  # [L] float32 nats, of the sampled tokens after temperature
    truncated: bool  # ended by the token limit, or by an interruption (see `FollowUps`)
    near_ties: int  # tokens that rounding may have decided
    per_token: Mapping[str, Tensor] = {}  # name of a further field of `Rollouts` -> [L]


OnResponse = Callable[[int, int, Response], None]  # (index of request, index in it, response)


class SamplingParams(NamedTuple):
    temperature: float = 1.0  # 0 is greedy
    max_response_tokens: int = 128
    top_p: float = 1.0  # 1 excludes no token
    top_k: int = 0  # 0 excludes no token
    stop: StopStrings | None = None  # texts that end a response, as an end token does

    @property
    def is_greedy(self) -> bool:
        return self.temperature == 0 or self.top_k == 1


def stop_strings_of(request: Request, params: SamplingParams) -> StopStrings | None:
    """All texts that end the responses to a request."""
    if request.stop is None or params.stop is None:
        return request.stop or params.stop
    return params.stop | request.stop


def cut_at_stop(response: Response, stop: StopStrings | None) -> Response:
    """The response up to the token that completes its first stop string, if it has one."""
    end = None if stop is None else stop.end(response.token_ids.tolist())
    if end is None:
        return response
    return response._replace(
        token_ids=response.token_ids[:end],
        logprobs=response.logprobs[:end],
        truncated=False,
        per_token={name: values[:end] for name, values in response.per_token.items()},
    )


def join_responses(parts: Sequence[Response]) -> Response:
    """One response from its segments or turns."""
    sizes = [len(part.token_ids) for part in parts]
    per_token = collect_per_token([part.per_token for part in parts], sizes)
    return Response(
        token_ids=torch.cat([part.token_ids for part in parts]),
        logprobs=torch.cat([part.logprobs for part in parts]),
        truncated=parts[-1].truncated,
        near_ties=sum(part.near_ties for part in parts),
        per_token={name: torch.cat(values) for name, values in per_token.items()},
    )


def truncate_logits(logits: Tensor, params: SamplingParams) -> Tensor:
    """[R, V] logits, -inf for tokens outside of top-k and top-p."""
    if not 0 < params.top_k < logits.shape[-1] and params.top_p >= 1:
        return logits
    ordered, order = logits.sort(-1, descending=True)
    probs = ordered.softmax(-1)
    excluded = probs.cumsum(-1) - probs >= params.top_p  # mass of likelier tokens
    if params.top_k:
        excluded[:, params.top_k :] = True
    excluded[:, 0] = False
    return logits.masked_fill(torch.zeros_like(excluded).scatter(1, order, excluded), -torch.inf)


class ServerError(UserError, RuntimeError):
    """The servers cannot continue. It is also a RuntimeError, as in earlier versions."""


class FollowUps(Protocol):
    """Requests that come while an engine generates, such as the next turns of conversations.

    Attributes:
        is_open: whether a conversation has not ended, so that further requests may come.
        is_interrupted: optional, and read by the function of this name about once a decoding step.
            Once true, it stays true for the call of `generate`. The engine then reports each
            running response that has a token as truncated, drops the others, and returns with
            nothing left running. An engine that ignores it finishes its responses instead.
            Follow-ups with this attribute may be taken at any time, not only at repeatable ones.
        has_episodes: optional. False says that no request continues an earlier response, so the
            engine need not keep finished ones in its cache.
    """

    @property
    def is_open(self) -> bool: ...

    def take(self, wait_for: Literal["no", "any", "all"]) -> Sequence[Request]:
        """The requests that became ready since the last call.

        Their responses are reported under the indices that follow those of all earlier requests.
        An engine may start without requests. It ends when it has none, and waiting gives none.

        Args:
            wait_for: "any" returns no empty list while a response is being answered. "all" returns
                when none is being answered, in an order that does not depend on timing.
        """


def is_interruptible(follow_ups: FollowUps | None) -> bool:
    """Whether the caller may interrupt the call of `generate` that has these follow-ups."""
    return hasattr(follow_ups, "is_interrupted")


def is_interrupted(follow_ups: FollowUps | None) -> bool:
    return bool(getattr(follow_ups, "is_interrupted", False))


def has_episodes(follow_ups: FollowUps | None) -> bool:
    return bool(getattr(follow_ups, "has_episodes", follow_ups is not None))


class EngineSetup(NamedTuple):
    """What a run knows before it loads its models. An engine with a method `start_early` gets it
    then, on every rank."""

    trainer_gpus: Sequence[int]  # of this machine, as PyTorch counts them
    num_nodes: int
    has_images: bool
    has_episodes: bool


class Engine(Protocol):
    """Generates the responses of a rollout step.

    An engine in another process than the trainer's sets `runs_in_own_process = True`: its
    `generate` may run in a thread while the policy trains (`pipeline=one_step`).
    `rlzoo.engines.capabilities.Capabilities` lists all optional attributes.
    """

    version: int  # policy version of the weights; -1 before the first load
    dtype: str  # that it computes in: float32, bfloat16 or float16
    asleep: bool  # whether `load_weights` must first allocate memory that `sleep` freed

    def generate(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        expected_version: int,
        on_response: OnResponse | None = None,
        follow_ups: FollowUps | None = None,
    ) -> list[list[Response]]:
        """One list of responses for each request, in order.

        Args:
            on_response: called once for each response as it finishes, in the calling thread. The
                engine waits for it.
            follow_ups: further requests, which the engine takes while it generates. If they
                interrupt it, the lists lack the responses that have no token yet.

        Raises:
            RuntimeError: the engine's weights are not `expected_version`.
        """

    def load_weights(self, named_tensors: Iterable[tuple[str, Tensor]], version: int) -> None: ...

    def checksum(self) -> int | None:
        """`weights_checksum` of the engine's weights; None if they cannot be read."""

    def score(self, sequences: Sequence[Sequence[int]]) -> list[Tensor]:
        """Log-probs at temperature 1, nats, of every token but the first of each sequence."""

    def sleep(self) -> None:
        """Frees GPU memory until the next `load_weights`."""

    def wake(self) -> None:
        """Starts the engine if it has not started; called before every `load_weights`."""

    def close(self) -> None: ...


class Responses:
    """Collects responses as they finish, and returns them in the order of their requests.

    Args:
        on_response: see `Engine.generate`.
    """

    def __init__(self, requests: Sequence[Request], on_response: OnResponse | None) -> None:
        self.finished: defaultdict[int, dict[int, Response]] = defaultdict(dict)
        self.sizes = [len(request.seeds) for request in requests]
        self.on_response = on_response or (lambda request, index, response: None)

    def add(self, request: int, index: int, response: Response) -> None:
        if request < len(self.sizes):  # else it is of a follow-up, which `generate` does not return
            self.finished[request][index] = response
        self.on_response(request, index, response)

    def groups(self) -> list[list[Response]]:
        """The result of `generate`, without follow-ups; a KeyError if a response is missing."""
        return [[self.finished[i][k] for k in range(size)] for i, size in enumerate(self.sizes)]

    def incomplete_groups(self) -> list[list[Response]]:
        """The result of an interrupted `generate`."""
        groups = [self.finished[i] for i in range(len(self.sizes))]
        return [[group[k] for k in sorted(group)] for group in groups]


def longest_first(requests: Sequence[Request]) -> list[tuple[int, int]]:
    """(request, index in it) of all responses, the longest expected ones first, so that none of
    them is generated alone at the end."""
    order = sorted(range(len(requests)), key=lambda i: -requests[i].expected)
    return [(i, k) for i in order for k in range(len(requests[i].seeds))]


def check_version(engine: "Engine | BaseEngine", expected_version: int) -> None:
    if engine.version < 0:
        raise UserError(
            "The engine has no weights, because callbacks.weight_sync is missing. To skip only its"
            " comparison of weights, set callbacks.weight_sync.check=never."
        )
    if engine.version != expected_version:
        raise RuntimeError(
            f"The engine holds policy version {engine.version}, but version {expected_version} was"
            " requested: a weight sync is missing."
        )


class BaseEngine:
    """The common parts of rlzoo's engines; see `Engine`."""

    version = -1
    asleep = False
    dtype: str

    def generate(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        expected_version: int,
        on_response: OnResponse | None = None,
        follow_ups: FollowUps | None = None,
    ) -> list[list[Response]]:
        check_version(self, expected_version)
        responses = Responses(requests, on_response)
        # An engine that does not support follow-ups has no such parameter.
        further = () if follow_ups is None else (follow_ups,)
        self.sample_responses(requests, params, responses.add, *further)
        return responses.incomplete_groups() if is_interrupted(follow_ups) else responses.groups()

    def sample_responses(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        add: OnResponse,
        follow_ups: FollowUps | None = None,
    ) -> None:
        """Calls `add` once for each response, as it finishes."""
        raise NotImplementedError

    def sleep(self) -> None: ...

    def wake(self) -> None: ...

    def close(self) -> None: ...


def empty_model(
    config: PretrainedConfig, trust_remote_code: bool = False, images: object = False
) -> PreTrainedModel:
    """A model on the meta device, which needs no memory; `images` is that of `load_policy`."""
    with torch.device("meta"):
        model: PreTrainedModel = auto_class(config, images is True).from_config(
            config, trust_remote_code=trust_remote_code
        )
    return model


def checked_weights(
    named_tensors: Iterable[tuple[str, Tensor]], shapes: dict[str, torch.Size]
) -> Iterator[tuple[str, Tensor]]:
    """The same tensors; a RuntimeError if a name or shape is unexpected, repeated or missing."""
    missing = dict(shapes)
    for name, tensor in named_tensors:
        if missing.pop(name, None) != tensor.shape:
            raise RuntimeError(
                f"Weight sync: the engine's model has no weight {name} of shape"
                f" {tuple(tensor.shape)}, or it came twice."
            )
        yield name, tensor
    if missing:
        raise RuntimeError(
            f"Weight sync: {len(missing)} weights are missing, such as {sorted(missing)[:3]}."
        )


def weights_checksum(
    named_tensors: Iterable[tuple[str, Tensor]], dtype: torch.dtype | None = None
) -> int:
    """CRC-32 of all names and bytes, in any order of the tensors.

    Args:
        dtype: that tensors are converted to first, to compare weights of two number formats.
    """
    checksums = []
    for name, tensor in named_tensors:
        values = tensor.detach().to(dtype=dtype).cpu().contiguous().flatten()
        data = values.view(torch.uint8).numpy().data
        checksums.append((name, zlib.crc32(data)))
    return zlib.crc32(repr(sorted(checksums)).encode())
