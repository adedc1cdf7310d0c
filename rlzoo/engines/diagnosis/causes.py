"""Finds the likely cause of a difference between the log-probs of engine and trainer.

Engine and trainer score the same tokens with the same weights. If their log-probs differ by more
than rounding, the engine samples from a different policy than the one being trained. To find the
cause, the trainer scores a few hundred tokens again under each hypothesis, for example without
dropout. Under the true hypothesis, the difference shrinks to rounding error. If the weights are
sharded, all ranks must take part in these forward passes.
"""

import itertools
import math
import os
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, nullcontext
from dataclasses import dataclass
from typing import Any, NamedTuple, Protocol

import numpy as np
import torch
from torch import Tensor
from torch.distributed.fsdp import FSDPModule
from transformers import PreTrainedModel

from rlzoo.engines.base import (
    Engine,
    Request,
    SamplingParams,
    truncate_logits,
    weights_checksum,
)
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import is_out_of_memory
from rlzoo.models.checks import head_logits, training_mode
from rlzoo.models.gather import run_as_forward
from rlzoo.models.images import reads_images
from rlzoo.models.loading import longest_sequence
from rlzoo.models.logprobs import response_hidden
from rlzoo.models.lora.adapters import adapters_off, engine_weights, lora_of
from rlzoo.models.rounding import (
    EPSILON,
    OTHER_KERNELS,
    QUANTIZED_CACHE,
    Tolerance,
    number_format,
    same_random_state,
)
from rlzoo.models.vocabulary import vocabulary_size
from rlzoo.types import BatchRow, Prompt, RolloutBatch, Rollouts, collate
from rlzoo.utils.placement import Placement
from rlzoo.utils.ranks import all_gather, world

# To find the cause of a log-prob mismatch, at most this many responses of a rollout step are scored
# again.
MAX_RESPONSES = 8
# To find the cause of a log-prob mismatch, only this many tokens at the start of each response are
# scored.
MAX_TOKENS = 32
# To test a possible cause of the trainer-engine log-prob mismatch, the trainer imitates it, for
# example by using another temperature. The cause is accepted only if at most this fraction of the
# mismatch then remains.
MAX_REMAINDER = 1 / 3
PROBE_SEQUENCES = 8
# To compare the engine's and the trainer's log-probs on images, the engine generates responses to
# this many prompts with images.
PROBE_IMAGES = 2
# The engine's and the trainer's log-probs are compared on short test sequences of this many tokens.
PROBE_LENGTH = 16
# The engine's and the trainer's log-probs are also compared on one long sequence of this many
# tokens, to test high position ids. bfloat16 represents positions exactly only up to 256.
LONG_PROBE_LENGTH = 512
# On the long test sequence, the engine's and the trainer's log-probs are compared for this many
# final tokens.
LONG_PROBE_SCORED = 96
OTHER_FORWARD = (
    "the forward pass: the engine and trainer compute different log-probs from the same weights"
)
OTHER_WEIGHTS = (
    "the weights: a weight sync did not update all of them, or the engine implements the model"
    " differently"
)
OTHER_POSITIONS = (
    "the positions: only long sequences differ. The engine uses a different sliding window or"
    " different rotary embeddings, such as a RoPE table computed in half precision"
)


class TrainedModule(Protocol):
    """What is needed to compare the policy's log-probs with the engine's.

    A `PolicyAlgorithm` has these members, and so does a `PlainLearner`.
    """

    policy: PreTrainedModel
    temperature: float

    @property
    def trainer(self) -> Placement: ...

    @property
    def device(self) -> torch.device: ...


class NumberFormats(NamedTuple):
    """The dtypes in which the trainer and the engine compute."""

    trainer: str = "float32"
    engine: str = "float32"
    # The dtype of the engine's KV cache; "auto" means the dtype in which the engine computes.
    cache: str = "auto"

    @property
    def names(self) -> list[str]:
        return [name for name in self if name != "auto"]

    @property
    def has_quantized_cache(self) -> bool:
        return self.cache != "auto" and self.cache not in EPSILON

    def __str__(self) -> str:
        cache = "" if self.cache == "auto" else f" with its KV cache in {self.cache}"
        return f"the trainer computes in {self.trainer}, the engine in {self.engine}{cache}"


# The result of comparing the log-probs of engine and trainer on a few test sequences, rather than
# on training rollouts.
class Probe(NamedTuple):
    mismatch: float  # mean absolute difference of the log-probs, nats per token
    # The largest acceptable log-prob mismatch. It is the user's limit if one is set, and otherwise
    # the mismatch expected from rounding.
    limit: float
    cause: str  # the likely cause; "" if the mismatch is within the limit on all ranks
    formats: NumberFormats
    # True if the engine runs in the trainer's process and their mean log-prob difference is at most
    # `OTHER_KERNELS`, the tolerance for different kernels. It is False for LoRA with a 16-bit
    # engine, which rounds the merged weights.
    in_process: bool = False


def find_cause(
    module: TrainedModule, rollouts: Rollouts | None, mean: float, probe: Probe | None
) -> str:
    """Returns the likely cause of a rollout step's log-prob mismatch.

    All ranks must call it, and all get the same result.

    Args:
        mean: the mean log-prob difference of the step, in nats per token.
        probe: the comparison made at the start of the run; None without `callbacks.logprob_check`,
            or with `replay=`.
    """
    own_cause = probe.cause if probe is not None and probe.mismatch > probe.limit else ""
    causes: list[str] = [cause for cause in all_gather(own_cause) if cause]
    if causes:
        return causes[0]
    try:
        cause = tested_cause(module, rollouts, mean, probe)
    except RuntimeError as error:
        # Only a single-rank run can ignore an out-of-memory error here. With several ranks it must
        # be raised, since other ranks may be waiting inside the forward pass.
        if not is_out_of_memory(error) or world()[1] > 1:
            raise
        cause = "unknown, because there is not enough GPU memory to run the diagnostics"
    return str(all_gather(cause)[0])


def tested_cause(
    module: TrainedModule, rollouts: Rollouts | None, mean: float, probe: Probe | None
) -> str:
    """Tests possible causes of a log-prob mismatch on this rank; returns the likely one.

    The tests score a few responses again under each possible cause.
    """
    cause = "unknown: check the engine's own sampling settings and the prompt's tokens"
    test = rollout_test(module, rollouts, probe)
    if test is not None:
        explanation = test.find_cause()
        is_rounding = mean <= test.limit(mean)
        if explanation is not None:
            cause = explanation
        elif is_rounding:
            cause = f"precision: {test.formats}, which explains a mean difference of this size"
    return cause


def rollout_test(
    module: TrainedModule, rollouts: Rollouts | None, probe: Probe | None
) -> HypothesisTest | None:
    """Builds a `HypothesisTest`, which finds out why engine and trainer log-probs differ.

    The test uses a few of the responses in `rollouts` that the engine sampled with the current
    weights. The result is None if there are no such responses. All ranks must call this function.
    """
    if rollouts is None:
        return None
    indices = ((rollouts.lengths > 0) & ~rollouts.is_given).nonzero()[:, 0].tolist()
    if rollouts.token_ages is not None:
        indices = [i for i in indices if not rollouts.token_ages[i].any()]
    if not indices:
        return None
    return rows_test(module, rollouts.rows(spread(indices)), probe)


def spread[T](responses: Sequence[T]) -> Sequence[T]:
    """Picks a few evenly spaced responses, so that they belong to different prompts."""
    return responses[:: math.ceil(len(responses) / MAX_RESPONSES)]


def rows_test(
    module: TrainedModule, rows: Sequence[BatchRow], probe: Probe | None
) -> HypothesisTest:
    """Builds a `HypothesisTest` to find why trainer and engine log-probs differ on `rows`.

    The engine must have sampled these responses. All ranks must call it.
    """
    formats = NumberFormats() if probe is None else probe.formats
    return HypothesisTest(
        module, rows, module.temperature, formats, module.trainer.precision_plugin.forward_context
    )


def number_formats(module: TrainedModule, engine: Engine, autocast: bool = True) -> NumberFormats:
    """Returns the dtypes in which the trainer and the engine compute.

    Without `autocast`, the trainer computes in the dtype of its weights. FSDP is an exception,
    since it casts the weights as it gathers them.
    """
    has_precision = autocast or isinstance(module.policy, FSDPModule)
    precision = str(module.trainer.precision) if has_precision else ""
    formats = {"bf16": "bfloat16", "16-": "float16", "transformer-engine": "float8"}
    weights = number_format(module.policy)
    trainer = next((f for start, f in formats.items() if precision.startswith(start)), weights)
    return NumberFormats(trainer, engine.dtype, capabilities(engine).kv_cache_dtype)


def probe_sequences(policy: PreTrainedModel, prompts: Sequence[Prompt] = ()) -> list[list[int]]:
    """Returns short token sequences on which to compare the engine with the trainer.

    They are cut from the first prompts, starting where these begin to differ. Without prompts, the
    tokens are random. Every rank gets the same sequences.
    """
    token_ids = [list(prompt.token_ids) for prompt in prompts[:PROBE_SEQUENCES]]
    start = max(0, len(os.path.commonprefix(token_ids)) - 1) if len(token_ids) > 1 else 0
    sequences = [ids[start : start + PROBE_LENGTH] for ids in token_ids if len(ids) - start >= 2]
    if not sequences:
        size = vocabulary_size(policy.get_output_embeddings())
        random = np.random.Generator(np.random.Philox(key=0))
        sequences = random.integers(0, size, (PROBE_SEQUENCES, PROBE_LENGTH)).tolist()
    return sequences


def long_probe_rows(
    policy: PreTrainedModel, engine: Engine, prompts: Sequence[Prompt], max_tokens: int
) -> list[BatchRow]:
    """Has the engine score the end of one long sequence, to test high position ids.

    The sequence consists of concatenated prompts. Returns one row with the engine's log-probs, or
    no row if the run's sequences are short.

    Args:
        max_tokens: the maximum length of a sequence in this run.
    """
    max_tokens = min(max_tokens, longest_sequence(policy.config) or max_tokens)
    # Leaves room for the one token that vLLM generates when it scores a sequence.
    length = min(LONG_PROBE_LENGTH, max_tokens - 1)
    if length <= 2 * PROBE_LENGTH:
        return []
    texts = [prompt.token_ids for prompt in prompts[:LONG_PROBE_SCORED]] or probe_sequences(policy)
    ids = list(itertools.islice(itertools.cycle(itertools.chain(*texts)), length))
    count = min(LONG_PROBE_SCORED, length // 2)
    (logprobs,) = engine.score([ids])
    scores = {"engine_logprobs": logprobs[-count:]}
    return [BatchRow(ids[:-count], torch.tensor(ids[-count:]), scores)]


def image_probe_rows(engine: Engine, prompts: Sequence[Prompt], max_tokens: int) -> list[BatchRow]:
    """Samples short responses to a few prompts with images, to test the engine's log-probs.

    It uses the first such prompts that fit, and returns rows that hold the engine's log-probs.

    The tokens are sampled rather than scored because `Engine.score` accepts only text.

    Args:
        max_tokens: the maximum length of a sequence in this run.
    """
    fitting = [p for p in prompts if p.images and len(p.token_ids) < max_tokens][:PROBE_IMAGES]
    if not fitting:
        return []
    length = min(PROBE_LENGTH, max_tokens - max(len(p.token_ids) for p in fitting))
    requests = [
        Request(p.token_ids, (0,), media_hash=p.media_hash, images=p.images) for p in fitting
    ]
    groups = engine.generate(requests, SamplingParams(max_response_tokens=length), engine.version)
    rows = []
    for prompt, (response,) in zip(fitting, groups, strict=True):
        row = BatchRow(prompt.token_ids, response.token_ids, {"engine_logprobs": response.logprobs})
        rows.append(row._replace(media_hash=prompt.media_hash, images=prompt.images))
    return rows


def probe_mismatch(
    module: TrainedModule,
    engine: Engine,
    prompts: Sequence[Prompt],
    autocast: bool = True,
    max_tokens: int = 0,
    on_device: Callable[[], AbstractContextManager[None]] = nullcontext,
    limit: float | None = None,
) -> Probe:
    """Compares the log-probs of engine and trainer on a few prompts. All ranks must call it.

    Args:
        engine: it must be awake and hold the trainer's weights.
        autocast: see `number_formats`.
        max_tokens: the maximum length of a sequence in this run. If given, late positions and
            prompts with images are compared too; 0 skips them.
        on_device: a context manager within which the trainer's model is on its device. The engine
            may sleep during that time.
        limit: the largest acceptable mismatch in nats per token; None allows as much as rounding
            explains.
    """
    image_rows = []
    if reads_images(module.policy):
        first = prompts[:LONG_PROBE_SCORED]
        image_rows = image_probe_rows(engine, first, max_tokens)
        prompts = [prompt for prompt in first if prompt.images is None]
    sequences = probe_sequences(module.policy, prompts)
    rows = image_rows + [
        BatchRow(ids[:1], torch.tensor(ids[1:]), {"engine_logprobs": logprobs})
        for ids, logprobs in zip(sequences, engine.score(sequences), strict=True)
    ]
    long_rows = long_probe_rows(module.policy, engine, prompts, max_tokens)
    with on_device():
        probe = compare_rows(module, engine, rows, long_rows, autocast, limit)
    # Ranks may find different causes, but all must take part in reading sharded weights.
    suspects_weights = bool(probe.cause) and OTHER_WEIGHTS in all_gather(probe.cause)
    if suspects_weights and (checksum := engine.checksum()) is not None:
        held = weights_checksum(engine_weights(module, engine.dtype), getattr(torch, engine.dtype))
        if checksum == held and probe.cause == OTHER_WEIGHTS:
            return probe._replace(cause=OTHER_FORWARD)
    return probe


def compare_rows(
    module: TrainedModule,
    engine: Engine,
    rows: Sequence[BatchRow],
    long_rows: Sequence[BatchRow],
    autocast: bool,
    limit: float | None,
) -> Probe:
    """Computes trainer log-probs for `rows`, and compares them with the engine's.

    This is the second half of `probe_mismatch`.
    """
    formats = number_formats(module, engine, autocast)
    context = module.trainer.precision_plugin.forward_context if autocast else nullcontext
    test = HypothesisTest(module, [*rows, *long_rows], 1.0, formats, context, sampled=False)
    if limit is None:
        limit = test.limit(test.mismatch)
    # All ranks must take the same branch, since both branches contain collective operations.
    if all(all_gather(test.mismatch <= limit)):
        is_exact = all(all_gather(test.mismatch <= OTHER_KERNELS))
        # With LoRA, the adapters are merged into the engine's weights, and a 16-bit engine rounds
        # the result. Such an engine matches the trainer only at the start, while the adapters are
        # still 0.
        rounds_adapters = lora_of(module.policy) is not None and "16" in formats.engine
        in_process = (
            is_exact and not rounds_adapters and not capabilities(engine).runs_in_own_process
        )
        return Probe(test.mismatch, limit, "", formats, in_process)
    cause = test.find_cause()
    fallback = OTHER_WEIGHTS
    if long_rows:
        short = HypothesisTest(module, rows, 1.0, formats, context, sampled=False)
        if short.mismatch <= min(limit, MAX_REMAINDER * test.mismatch):
            fallback = OTHER_POSITIONS
    return Probe(test.mismatch, limit, cause or fallback, formats)


@dataclass(eq=False)
class HypothesisTest:
    """Tests hypotheses about why the engine's log-probs differ from the trainer's."""

    module: TrainedModule
    rows: Sequence[BatchRow]  # a few responses with their `engine_logprobs`
    temperature: float  # the temperature at which the trainer computes its log-probs
    formats: NumberFormats
    # The context manager, such as autocast, in which the trainer runs its forward passes.
    in_training: Callable[[], AbstractContextManager[None]]
    sampled: bool = True  # whether the engine sampled the tokens, or only scored them

    def __post_init__(self) -> None:
        self.policy = self.module.policy
        self.device = next(self.policy.parameters()).device
        if self.sampled:
            self.rows = [first_tokens(row, MAX_TOKENS) for row in self.rows]
        batch = collate(self.rows)
        self.tokens = batch.response_ids[batch.response_mask].to(self.device)
        self.engine_logprobs = batch.engine_logprobs[batch.response_mask].to(self.device)
        self.truncation = batch.truncation
        self.logits = self.compute_logits()
        self.logprobs = self.sampled_logprobs(self.logits)
        # The mean absolute difference between the trainer's and the engine's log-probs, before any
        # hypothesis is applied, in nats per token.
        self.mismatch = float(mean_difference(self.logprobs, self.engine_logprobs))
        floor = QUANTIZED_CACHE if self.formats.has_quantized_cache else OTHER_KERNELS
        self.tolerance = Tolerance(self.policy, floor, self.formats.names)

    def compute_logits(self, context: Any = None, rows: Sequence[BatchRow] = ()) -> Tensor:
        """Returns the trainer's float32 logits, of shape [response tokens, vocabulary].

        No temperature is applied to them.
        """
        batch = collate(rows or self.rows).to(self.device)
        with (
            torch.no_grad(),
            same_random_state(self.device),
            self.in_training(),
            context or nullcontext(),
        ):
            return run_as_forward(self.policy, response_logits, self.policy, batch)

    def sampled_logprobs(self, logits: Tensor) -> Tensor:
        """Returns the tokens' log-probs, [M], with the run's temperature, top-k and top-p."""
        logits = logits / self.temperature
        if self.truncation is not None:
            params = SamplingParams(top_k=self.truncation.top_k, top_p=self.truncation.top_p)
            # As in training, a sampled token is kept even if rounding would exclude it.
            index = self.tokens[:, None]
            logits = truncate_logits(logits, params).scatter(1, index, logits.gather(1, index))
        return token_logprobs(logits, self.tokens)

    def limit(self, mean: float) -> float:
        """Returns the largest log-prob difference that rounding explains, in nats per token.

        `mean` is the observed mean difference; see `Tolerance.limit`.
        """
        return float(self.tolerance.limit(mean, self.repeat_pass))

    def repeat_pass(self) -> float:
        """Repeats the trainer's forward pass, and measures how much the log-probs change.

        Returns the mean absolute change in nats.
        """
        logprobs = self.sampled_logprobs(self.compute_logits())
        return float(mean_difference(logprobs, self.logprobs))

    def find_cause(self) -> str | None:
        """Returns the likeliest cause of the log-prob mismatch; None if no hypothesis fits."""
        remainders = {}
        for cause, logits in self.hypotheses():
            logprobs = self.sampled_logprobs(logits)
            remainders[cause] = float(mean_difference(logprobs, self.engine_logprobs))
        cause = min(remainders, key=remainders.__getitem__)
        limit = min(MAX_REMAINDER * self.mismatch, self.limit(remainders[cause]))
        return cause if self.mismatch > 0 and remainders[cause] <= limit else None

    def hypotheses(self) -> Iterator[tuple[str, Tensor]]:
        """Yields each possible cause of the mismatch, with the logits that it would produce."""
        if self.policy.training:
            yield (
                (
                    "dropout: it is active when the trainer computes log-probs (set the model's"
                    " dropout rates to 0)"
                ),
                self.compute_logits(training_mode(self.policy, training=False)),
            )
        if lora_of(self.policy) is not None:
            yield (
                "the adapters: model.lora is not merged into the engine's weights",
                self.compute_logits(adapters_off(self.policy)),
            )
        temperature = fit_temperature(self.logits, self.tokens, self.engine_logprobs)
        yield (
            (
                "the temperature, or logit scaling: the engine's log-probs match temperature"
                f" {temperature:.3g}, but the trainer uses {self.temperature:.3g}"
            ),
            self.logits * (self.temperature / temperature),
        )
        if self.sampled and self.truncation is None:
            yield from self.truncation_hypotheses()
        bos = getattr(self.policy.config.get_text_config(), "bos_token_id", None)
        if not isinstance(bos, int) or not 0 <= bos < self.logits.shape[1]:
            bos = None
        prompts: dict[str, Callable[[Sequence[int]], Sequence[int]]] = {
            "without its first token": lambda ids: ids[1:],
            "without its last token": lambda ids: ids[:-1],
            "with a BOS token prepended": lambda ids: (ids[0] if bos is None else bos, *ids),
        }
        if all(len(row.prompt_ids) > 1 for row in self.rows):
            for difference, change in prompts.items():
                rows = [row._replace(prompt_ids=change(row.prompt_ids)) for row in self.rows]
                cause = f"the prompt: the engine processed it {difference}"
                yield cause, self.compute_logits(rows=rows)

    def truncation_hypotheses(self) -> Iterator[tuple[str, Tensor]]:
        """Yields top-p and top-k as possible causes of the log-prob mismatch.

        Each cause comes with the logits that it would produce.

        Excluding tokens raises the log-probs of the other tokens by -log of the remaining
        probability mass. The values of top-p and top-k are estimated from this increase.
        """
        probs = (self.logits / self.temperature).softmax(-1)
        mass, row = (self.logprobs - self.engine_logprobs).exp().min(0)
        cumulative = probs[row].sort(descending=True).values.cumsum(-1)
        top_k = 1 + int((cumulative - mass).abs().argmin())
        top_p = min(1.0, float(mass) * (1 - 1e-4))
        options = {f"top_p={top_p:.2g}": SamplingParams(top_p=top_p)}
        options[f"top_k={top_k}"] = SamplingParams(top_k=top_k)
        for setting, params in options.items():
            cause = f"the sampling settings: the engine's log-probs roughly match {setting}"
            yield cause, truncate_logits(self.logits / self.temperature, params) * self.temperature


def first_tokens(row: BatchRow, count: int) -> BatchRow:
    """Shortens a row so that it ends `count` tokens after the start of its generated text.

    For an episode, only the first sequence with generated tokens is used.
    """
    row = next(part for part in row.sequences() if part.generated is None or part.generated.any())
    if row.generated is not None:
        count += int(row.generated.nonzero()[0, 0])
    generated = None if row.generated is None else row.generated[:count]
    engine_logprobs = torch.as_tensor(row.tokens["engine_logprobs"])[:count]
    tokens = {"engine_logprobs": engine_logprobs}
    return row._replace(response_ids=row.response_ids[:count], tokens=tokens, generated=generated)


def response_logits(policy: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    return head_logits(policy, response_hidden(policy, batch))


def token_logprobs(logits: Tensor, tokens: Tensor) -> Tensor:
    """Returns the log-prob of each of the M `tokens`, in nats, with shape [M]."""
    return logits.log_softmax(-1).gather(1, tokens[:, None])[:, 0]


def mean_difference(one: Tensor, other: Tensor) -> Tensor:
    """Returns the mean absolute difference as a scalar tensor.

    NaN is replaced by inf, so that no comparison treats it as small.
    """
    mean = (one.double() - other.to(one).double()).abs().mean()
    return mean.nan_to_num(nan=math.inf, posinf=math.inf)


def fit_temperature(logits: Tensor, tokens: Tensor, logprobs: Tensor) -> float:
    """Returns the temperature in [0.1, 10] at which `logits` best reproduce `logprobs`.

    It searches successively finer grids. All values stay on the device, so that the process waits
    for the GPU only once.
    """
    # At most 64 evenly spaced tokens are used, which is enough for the fit.
    step = -(-len(tokens) // 64)
    logits = logits[::step]
    tokens = tokens[::step]
    logprobs = logprobs[::step]
    grid = torch.logspace(-1, 1, 33, dtype=torch.float64, device=logits.device)
    steps = torch.linspace(0, 1, 33, dtype=torch.float64, device=logits.device)
    for _ in range(4):
        losses = [mean_difference(token_logprobs(logits / t, tokens), logprobs) for t in grid]
        best = torch.stack(losses).argmin()
        low, high = grid.take(torch.stack([best - 1, best + 1]).clamp(0, 32))
        fitted = grid.take(best)
        grid = torch.lerp(low, high, steps)
    return float(fitted)
