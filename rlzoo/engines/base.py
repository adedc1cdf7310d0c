"""The `Engine` protocol, with its requests, responses and shared helper functions.

An engine takes token ids and returns sampled responses. It receives new weights as named tensors
with a version number.
"""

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
from rlzoo.models.truncation import beyond_top_p, kept_logits
from rlzoo.types.images import Images
from rlzoo.types.rollout_fields import collect_per_token
from rlzoo.types.truncation import Truncation

log = logging.getLogger(__name__)


class Prefix(NamedTuple):
    """The seed and length of the tokens that an unfinished response already has.

    Earlier rollout steps generated these tokens.
    """

    seed: int  # the seed with which the response was started
    length: int


class Request(NamedTuple):
    """A prompt with one seed for each of its responses."""

    token_ids: tuple[int, ...]
    seeds: tuple[int, ...]  # Each seed is non-negative and below 2**63.
    expected: float = 0.0  # the expected length of a response in tokens; 0 if unknown
    # The token limit for this request's responses, at most `SamplingParams.max_response_tokens`.
    max_tokens: int | None = None
    # In a multi-turn conversation, this identifies the previous turn's response, as (request index,
    # response index). `token_ids` then end with that response and the tool's reply, so the engine
    # may be able to reuse the response's KV cache.
    continues: tuple[int, int] | None = None
    # Set if this request continues an unfinished response, whose tokens are at the end of
    # `token_ids`. If the engine can, it resumes that response's random number generator instead of
    # using `seeds`. It then samples the same tokens as if the response had never been interrupted.
    prefix: Prefix | None = None
    # The hash of the prompt's images; see `Prompt`. An engine may reuse its cache for a request
    # only if both the tokens and this hash match.
    media_hash: str = ""
    # Stop strings for this request only. They apply in addition to those of `SamplingParams`.
    stop: StopStrings | None = None
    # The prompt's images. The prompt is at the start of `token_ids`.
    images: Images | None = None
    # If vLLM cannot serve all requests at once, it starts with the lowest `priority` values.
    # `engine=transformers` does not read this field.
    priority: int = 0
    # True for the initial requests of a training step, and False in a validation or an evaluation.
    # A user's agent program may read this flag. Requests for later turns, or that continue a
    # partial rollout, do not always set it.
    is_training: bool = False


class Response(NamedTuple):
    # [L] int64, the response's tokens, including the end-of-sequence token if one was sampled.
    token_ids: Tensor
    # [L] float32, the log-prob of each sampled token after temperature scaling, in nats.
    logprobs: Tensor
    # Whether the token limit or an interruption (see `FollowUps`) cut the response off.
    truncated: bool
    # The number of tokens for which sampling was nearly tied, so that a rounding error could have
    # selected another token. vLLM engines always report 0.
    near_ties: int
    # Extra tensors of shape [L, ...], with one entry per response token. Each key names the
    # `Rollouts` field that will store the tensor.
    per_token: Mapping[str, Tensor] = {}
    # [P, layers, k], the experts that processed the prompt; see `with_routes`.
    prompt_routes: Tensor | None = None


# A callback that gets (request index, index of the response within that request, response).
OnResponse = Callable[[int, int, Response], None]


class SamplingParams(NamedTuple):
    temperature: float = 1.0  # 0 means greedy decoding.
    max_response_tokens: int = 128
    top_p: float = 1.0  # 1 turns top-p filtering off.
    top_k: int = 0  # 0 turns top-k filtering off.
    stop: StopStrings | None = None  # strings that end a response, like an end-of-sequence token

    @property
    def is_greedy(self) -> bool:
        return self.temperature == 0 or self.top_k == 1

    @property
    def truncation(self) -> Truncation | None:
        """The top-k and top-p filters, or None if both are off."""
        return Truncation.of(self.top_k, self.top_p)


def stop_strings_of(request: Request, params: SamplingParams) -> StopStrings | None:
    """Returns the request's own stop strings together with those of `params`."""
    if request.stop is None or params.stop is None:
        return request.stop or params.stop
    return params.stop | request.stop


def cut_at_stop(response: Response, stop: StopStrings | None) -> Response:
    """Cuts a response after the token that completes its first stop string, if it has one."""
    end = None if stop is None else stop.end(response.token_ids.tolist())
    if end is None:
        return response
    return response._replace(
        token_ids=response.token_ids[:end],
        logprobs=response.logprobs[:end],
        truncated=False,
        per_token={name: values[:end] for name, values in response.per_token.items()},
    )


def with_routes(response: Response, routes: Tensor, prompt_length: int) -> Response:
    """Returns the response with the experts that the engine chose; see `rlzoo.types.routes`.

    Args:
        routes: [tokens, layers, k] for the prompt, and at least all tokens of the response but its
            last.
    """
    end = prompt_length + len(response.token_ids) - 1
    if len(routes) < end:
        raise RuntimeError(
            f"The engine processed {end} tokens, but returned expert routes for only {len(routes)}."
        )
    response_routes = torch.cat([routes[prompt_length:end], torch.zeros_like(routes[:1])])
    return response._replace(
        per_token={**response.per_token, "routes": response_routes},
        prompt_routes=routes[:prompt_length].clone(),
    )


def join_responses(parts: Sequence[Response]) -> Response:
    """Concatenates the segments or turns of a response into one `Response`."""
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
    """Returns logits, [rows, vocabulary], with -inf for tokens excluded by top-k or top-p.

    As in transformers and vLLM, top-k keeps all tokens that tie with the k-th, and top-p applies to
    the distribution that top-k leaves.
    """
    if logits.is_cpu and params.top_k > 0 and params.top_p < 1:
        # This avoids sorting the vocabulary, but would synchronize with a GPU at every token.
        kept, ids = kept_logits(logits, Truncation(params.top_k, params.top_p))
        return torch.full_like(logits, -torch.inf).scatter_(1, ids, kept)
    if 0 < params.top_k < logits.shape[-1]:
        lowest = logits.topk(params.top_k).values[:, -1:]
        logits = logits.masked_fill(logits < lowest, -torch.inf)
    if params.top_p >= 1:
        return logits
    ordered, order = logits.sort(-1, descending=True)
    excluded = beyond_top_p(ordered, params.top_p)
    return logits.masked_fill(torch.zeros_like(excluded).scatter(1, order, excluded), -torch.inf)


class ServerError(UserError):
    """An error of the inference servers that the run cannot recover from."""


class FollowUps(Protocol):
    """A source of new requests during generation, such as the next turns of conversations.

    Attributes:
        is_open: whether any conversation is still unfinished, so that more requests may arrive.
        is_interrupted: an optional attribute that tells the engine to stop early. The engine reads
            it about once per decoding step, through the function `is_interrupted`. Once true, it
            stays true for this call of `generate`. The engine then reports every running response
            that has at least one token as truncated, drops the others, and returns with nothing
            left running. An engine that ignores the attribute finishes its responses instead. If
            the attribute exists, the engine may call `take` at any time, not only at points that
            are the same in every run.
        has_episodes: an optional attribute. False means that no request continues an earlier
            response, so the engine need not keep finished responses in its cache.
    """

    @property
    def is_open(self) -> bool: ...

    def take(self, wait_for: Literal["no", "any", "all"]) -> Sequence[Request]:
        """Returns the requests that have become ready since the last call.

        The new requests are numbered after all earlier ones, and their responses are reported under
        these indices. An engine may start without any request. It stops when it has no request left
        and waiting yields no new one.

        Args:
            wait_for: how long to block. "no" returns at once. "any" waits for at least one request
                as long as an environment is still replying to a response. "all" waits for all such
                replies, and returns the requests in an order that does not depend on timing. A
                source may return earlier while the engine still has responses to generate.
        """


def is_interruptible(follow_ups: FollowUps | None) -> bool:
    """Returns whether `follow_ups` can tell the engine to stop generating early."""
    return hasattr(follow_ups, "is_interrupted")


def is_interrupted(follow_ups: FollowUps | None) -> bool:
    return bool(getattr(follow_ups, "is_interrupted", False))


def has_episodes(follow_ups: FollowUps | None) -> bool:
    return bool(getattr(follow_ups, "has_episodes", follow_ups is not None))


class EngineSetup(NamedTuple):
    """What an engine can know about a run before the run's models are loaded.

    If an engine has a method `start_early`, every rank calls it with this object at that point.
    """

    trainer_gpus: Sequence[int]  # the trainer's GPUs on this machine, as PyTorch device indices
    num_nodes: int
    has_images: bool
    has_episodes: bool


class Engine(Protocol):
    """Generates the responses of a rollout step.

    An engine that runs outside the trainer's process sets `runs_in_own_process = True`. Its
    `generate` may then run in a thread while the policy trains (`pipeline=one_step`).
    `rlzoo.engines.capabilities.Capabilities` lists all optional attributes.
    """

    version: int  # the policy version of the loaded weights; -1 before the first load
    dtype: str  # the dtype that the engine computes in: float32, bfloat16 or float16
    asleep: bool  # True if `sleep` has freed memory that `load_weights` must allocate again

    def generate(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        expected_version: int,
        on_response: OnResponse | None = None,
        follow_ups: FollowUps | None = None,
    ) -> list[list[Response]]:
        """Generates and returns one list of responses per request, in the requests' order.

        Args:
            on_response: called in the calling thread for each response as it finishes. The engine
                waits for the callback to return.
            follow_ups: a source of more requests, which the engine accepts while it generates. If
                it interrupts the engine, the returned lists omit the responses that have no token
                yet.

        Raises:
            RuntimeError: the engine's weights are not `expected_version`.
        """

    def load_weights(self, named_tensors: Iterable[tuple[str, Tensor]], version: int) -> None: ...

    def checksum(self) -> int | None:
        """Returns a checksum of the engine's weights, or None if they cannot be read.

        See `weights_checksum`.
        """

    def score(self, sequences: Sequence[Sequence[int]]) -> list[Tensor]:
        """Returns each sequence's per-token log-probs, starting at its second token.

        They are in nats, at temperature 1.
        """

    def sleep(self) -> None:
        """Frees GPU memory until the next `load_weights`."""

    def wake(self) -> None:
        """Starts the engine if it has not started; called before `load_weights`."""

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
        # Store only the responses to the requests that were passed to `generate`. A higher index is
        # a request added during generation, such as a later turn, and `generate` does not return
        # its responses.
        if request < len(self.sizes):
            self.finished[request][index] = response
        self.on_response(request, index, response)

    def groups(self) -> list[list[Response]]:
        """Returns the responses to the initial requests, grouped by request.

        Raises a KeyError if a response is missing.
        """
        return [[self.finished[i][k] for k in range(size)] for i, size in enumerate(self.sizes)]

    def incomplete_groups(self) -> list[list[Response]]:
        """Returns the responses that arrived before an interruption, grouped by request."""
        groups = [self.finished[i] for i in range(len(self.sizes))]
        return [[group[k] for k in sorted(group)] for group in groups]


def longest_first(requests: Sequence[Request]) -> list[tuple[int, int]]:
    """Returns (request index, response index) of all responses, longest expected first.

    This order makes it less likely that a long response is generated alone at the end.
    """
    order = sorted(range(len(requests)), key=lambda i: -requests[i].expected)
    return [(i, k) for i in order for k in range(len(requests[i].seeds))]


def check_version(engine: Engine | BaseEngine, expected_version: int) -> None:
    if engine.version < 0:
        raise UserError(
            "The engine has no weights, because callbacks.weight_sync is missing. To skip only the"
            " weight comparison, set callbacks.weight_sync.check=never."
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
        # A subclass that accepts no new requests during generation may have no `follow_ups`
        # parameter. So the argument is passed only if it is not None.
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
        """Generates the responses, and calls `add` for each one as it finishes."""
        raise NotImplementedError

    def sleep(self) -> None: ...

    def wake(self) -> None: ...

    def close(self) -> None: ...


def empty_model(
    config: PretrainedConfig, trust_remote_code: bool = False, images: object = False
) -> PreTrainedModel:
    """Builds the model on the meta device, where it needs no memory.

    `images` has the same meaning as in `load_policy`.
    """
    with torch.device("meta"):
        model: PreTrainedModel = auto_class(config, images is True).from_config(
            config, trust_remote_code=trust_remote_code
        )
    return model


def checked_weights(
    named_tensors: Iterable[tuple[str, Tensor]], shapes: dict[str, torch.Size]
) -> Iterator[tuple[str, Tensor]]:
    """Yields the tensors unchanged, while checking their names and shapes against `shapes`.

    Raises a RuntimeError if a name or shape is unexpected, or if a weight is repeated or missing.
    """
    missing = dict(shapes)
    for name, tensor in named_tensors:
        if missing.pop(name, None) != tensor.shape:
            raise RuntimeError(
                f"Weight sync: the engine's model has no weight {name} of shape"
                f" {tuple(tensor.shape)}, or the weight was sent twice."
            )
        yield name, tensor
    if missing:
        raise RuntimeError(
            f"Weight sync: {len(missing)} weights are missing, such as {sorted(missing)[:3]}."
        )


def weights_checksum(
    named_tensors: Iterable[tuple[str, Tensor]], dtype: torch.dtype | None = None
) -> int:
    """Returns a CRC-32 of the tensors' names and bytes. Tensor order does not matter.

    Args:
        dtype: if given, the tensors are first converted to it, so that weights in different dtypes
            can be compared.
    """
    checksums = []
    for name, tensor in named_tensors:
        values = tensor.detach().to(dtype=dtype).cpu().contiguous().flatten()
        data = values.view(torch.uint8).numpy().data
        checksums.append((name, zlib.crc32(data)))
    return zlib.crc32(repr(sorted(checksums)).encode())
