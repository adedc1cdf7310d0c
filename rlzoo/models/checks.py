"""Checks that rlzoo computes a model's log-probs correctly, and that sequence packing is safe.

Packing concatenates the rows of a batch into one sequence without padding. A model family is packed
if transformers supports flash attention for it, which takes the same arguments as
`packed_attention`, and if packed and padded rows have equal log-probs. Packed rows also share a
common prompt if that leaves the log-probs unchanged. Other families are padded. These checks cover
properties of the family; `rlzoo.models.fast_paths` checks what depends on the device.
"""

import logging
import math
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from typing import Any

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedModel
from transformers.integrations import hub_kernels

from rlzoo.errors import UserError, one_line
from rlzoo.models.attention import PACKED, SHARED_PROMPTS, set_attention, use_flash_attention
from rlzoo.models.gather import as_forward, run_as_forward, trial_passes
from rlzoo.models.images import has_image_blocks, reads_images
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.loading import explain_errors, longest_sequence
from rlzoo.models.logit_transform import MEASURED, measure_transform, transform_of
from rlzoo.models.logprobs import packed_hidden
from rlzoo.models.packed_recurrence import delta_families
from rlzoo.models.rounding import (
    Tolerance,
    changed_output,
    fail_check,
    number_format,
    typical_error,
)
from rlzoo.models.vocabulary import Head, backbone_of, vocabulary_size

log = logging.getLogger(__name__)

# With this value of `model.attention`, sequences are packed without padding if the model family
# supports it. Otherwise transformers' default attention is used.
AUTO = "auto"
# A config.json key that contains one of these words may scale or cap the logits. When
# `check_policy` finds wrong log-probs, its error message lists such keys.
LOGIT_WORDS = ("logit", "lm_head", "scal", "multipl", "softcap")
PROBE_TOKENS = 16
# While sequence packing is tested, a model's sliding attention window is shrunk to this many
# tokens.
PROBE_WINDOW = 4
OTHER_LOGPROBS = "packing changes the log-probs, because of position ids or a sliding window"


class ExpectedLogprobs:
    """Trusted log-probs of shape [positions, vocabulary], to test another implementation.

    They come from `compute`, a forward pass that is known to be correct.
    """

    def __init__(self, policy: PreTrainedModel, compute: Callable[[], Tensor]) -> None:
        self.policy = policy
        self.compute = compute
        self.logprobs = compute()
        self.tolerance = Tolerance(policy)

    def difference(self, actual: Tensor) -> float:
        """Returns how far `actual` is from the expected log-probs, in nats.

        The error at a position is the largest difference over the vocabulary. In float32 the result
        is the error of the worst position, otherwise that of a typical one. NaN stays NaN.
        """
        if actual.shape != self.logprobs.shape:
            return math.inf
        errors = (actual - self.logprobs).abs().amax(-1)
        if number_format(self.policy) == "float32":
            return float(errors.max())
        return float(typical_error(self.policy, errors))

    def mismatch(self, actual: Tensor) -> str | None:
        """Describes how `actual` differs from the expected log-probs.

        Returns None if rounding explains the difference.
        """
        difference = self.difference(actual)
        limit = self.tolerance.limit(difference, lambda: self.difference(self.compute()))
        if difference <= limit:
            return None
        return f"the difference is {difference:.3g} nats, but the rounding tolerance is {limit:.3g}"


@torch.no_grad()
@kernel_defaults()
def check_policy(policy: PreTrainedModel, source: str) -> None:
    """Raises a UserError if rlzoo's log-probs differ from those of the model's `forward`.

    Both forward passes have the same shape, so that a GPU uses the same kernels. Their inputs
    differ after the compared tokens, which reveals attention to later tokens. All ranks must call
    this function if the model is sharded.

    If the model scales or caps its logits in a way that rlzoo cannot read from its config, the
    transform is measured and stored on the model.

    Args:
        source: the setting that the model comes from, such as "model.path=...".
    """
    family = type(policy).__name__
    if policy.get_output_embeddings() is None:
        raise UserError(f"{source}: {family} has no linear output head. Choose another model.")
    ids = probe_ids(policy)
    size = ids.shape[1]

    def own_logprobs() -> Tensor:
        with training_mode(policy, training=False):
            logits: Tensor = policy(input_ids=ids.repeat(1, 2), use_cache=False).logits
        return logits[0, :size].float().log_softmax(-1)

    expected = explain_errors(source, lambda: ExpectedLogprobs(policy, own_logprobs))
    if not expected.logprobs.isfinite().all():
        raise UserError(
            f"{source}: the log-probs of {family} are not finite. If you use model.dtype=float16,"
            " it may be overflowing, so switch to bfloat16 or float32. Otherwise, compare the"
            " weights and config.json with the original model's."
        )
    other_end = torch.cat([ids, ids[:, -1:].expand_as(ids)], dim=1)

    def find_mismatch() -> str | None:
        with training_mode(policy, training=True):
            actual = run_as_forward(policy, rlzoo_logprobs, policy, other_end)[:size]
        return expected.mismatch(actual)

    mismatch = explain_errors(source, find_mismatch)
    if mismatch and not explain_errors(source, lambda: fit_transform(policy, find_mismatch)):
        config = policy.config.get_text_config().to_dict()
        keys = [key for key in config if any(word in key for word in LOGIT_WORDS)]
        settings = ", ".join(f"{key}={config[key]}" for key in keys if config[key]) or "no setting"
        fail_check(
            f"{source}: rlzoo's log-probs don't match the forward pass of {family}: {mismatch}. The"
            " model probably transforms its logits in an unsupported way (config.json:"
            f" {settings}), attends to later tokens, or is random in training mode."
        )


def fit_transform(policy: PreTrainedModel, find_mismatch: Callable[[], str | None]) -> bool:
    """Measures the model's logit transform, and keeps it if that removes the mismatch.

    Returns whether it does.
    """
    with training_mode(policy, training=False):
        transform = measure_transform(policy, probe_ids(policy)[0, 0])
    if transform is None:
        return False
    vars(policy)[MEASURED] = transform
    if find_mismatch() is None:
        return True
    del vars(policy)[MEASURED]
    return False


def probe_ids(policy: PreTrainedModel) -> Tensor:
    """Returns random token ids, [1, length], that fill at most half of the model's context."""
    longest = longest_sequence(policy.config) or 2 * PROBE_TOKENS
    ids = random_tokens(policy, max(1, min(PROBE_TOKENS, longest // 2)))
    return ids[None].to(next(policy.parameters()).device)


def random_tokens(policy: PreTrainedModel, count: int) -> Tensor:
    """Returns [count] random token ids from a fixed seed.

    The special tokens in the model's config are left out.
    """
    head = vocabulary_size(policy.get_output_embeddings())
    size = min(head, getattr(policy.config.get_text_config(), "vocab_size", None) or head)
    special = {v for k, v in policy.config.to_dict().items() if "token" in k and isinstance(v, int)}
    allowed = np.setdiff1d(np.arange(size), list(special))
    generator = np.random.Generator(np.random.Philox(key=1))
    return torch.from_numpy(generator.choice(allowed, count))


def rlzoo_logprobs(policy: PreTrainedModel, ids: Tensor) -> Tensor:
    """Returns [positions, vocabulary] log-probs, calling backbone and head separately.

    This is how `rlzoo.models.logprobs` computes them, including the transform of the logits.
    """
    outputs = backbone_of(policy)(input_ids=ids, use_cache=False)
    return head_logprobs(policy, outputs.last_hidden_state[0])


def head_logprobs(policy: PreTrainedModel, hidden: Tensor) -> Tensor:
    """Returns [positions, vocabulary] log-probs from hidden states.

    The hidden states are [positions, hidden size]. The logits are rounded as in the model's
    `forward`.
    """
    return head_logits(policy, hidden, is_rounded=True).log_softmax(-1)


def head_logits(policy: PreTrainedModel, hidden: Tensor, is_rounded: bool = False) -> Tensor:
    """Returns [positions, vocabulary] float32 logits from [positions, hidden size] states.

    The hidden states are cast first, since in some families their dtype differs from the head's.

    Args:
        is_rounded: rounds the logits to the dtype of the matrix products, whatever `head_dtype` is.
    """
    head = policy.get_output_embeddings()

    # This function runs as the head's forward pass, because FSDP gathers weights only during a
    # forward pass.
    def logits(hidden: Tensor) -> Tensor:
        weights = Head.of(head, 1.0, transform_of(policy))
        if is_rounded:
            weights = weights._replace(float32_output=False)
        return weights.logits(hidden.to(weights.dtype))

    return as_forward(head, logits, hidden)


@contextmanager
def training_mode(policy: PreTrainedModel, training: bool) -> Iterator[None]:
    """Puts all modules in training or evaluation mode, and restores each one's mode on exit."""
    previous = {module: module.training for module in policy.modules()}
    policy.train(training)
    try:
        yield
    finally:
        for module, was_training in previous.items():
            module.training = was_training


@contextmanager
def replaced_attribute(owner: object, name: str, value: Any) -> Iterator[None]:
    """Sets an instance attribute inside the context, and restores its value on exit."""
    previous = vars(owner)[name]
    vars(owner)[name] = value
    try:
        yield
    finally:
        vars(owner)[name] = previous


@contextmanager
def short_window(policy: PreTrainedModel, tokens: int) -> Iterator[None]:
    """Shrinks a model's sliding window to at most `tokens` tokens inside the context.

    Short rows are then enough to test whether attention respects the window. A window that no
    sequence can exceed is left unchanged.
    """
    config = policy.config.get_text_config()
    window = getattr(config, "sliding_window", None) or 0
    longest = longest_sequence(config)
    is_reached = longest is None or window < longest
    with ExitStack() as stack:
        if tokens < window and is_reached:
            # The layers have their own copies of the config's window size.
            for owner in (config, *policy.modules()):
                for name, value in list(vars(owner).items()):
                    if name.endswith(("window", "window_size")) and value == window:
                        stack.enter_context(replaced_attribute(owner, name, tokens))
        yield


# Turning on sequence packing, and testing that it is safe


def check_after_placement(policy: PreTrainedModel) -> None:
    """Runs the log-prob check and packing setup if they had to wait for device placement.

    `check_when_placed` defers them until the model can run.

    All ranks must call it if ZeRO-3 shards the model.
    """
    source, attention = vars(policy).pop("unchecked", (None, ""))
    if source is None:
        return
    with without_kernel_packages() if policy.device.type == "cpu" else nullcontext():
        check_policy(policy, source)
        pack_if_supported(policy, attention, source)


def inherit_checks(original: PreTrainedModel, copy: PreTrainedModel) -> None:
    """Passes the result of the log-prob check on to a model built from the original's config.

    If that check still has to wait for device placement, the copy will run it too.
    """
    for name in (MEASURED, "unchecked"):
        if name in vars(original):
            vars(copy)[name] = vars(original)[name]


def without_kernel_packages() -> AbstractContextManager[None]:
    """Returns a context in which recurrent layers run transformers' own PyTorch code.

    If a package such as flash-linear-attention is installed, transformers 5.19 calls its GPU
    kernels even for tensors on a CPU. It makes an exception only while a model is being exported.
    """
    return replaced_attribute(hub_kernels, "is_torchdynamo_exporting", lambda: True)


def pack_if_supported(policy: PreTrainedModel, attention: str, source: str) -> None:
    """Turns on sequence packing if the `attention` setting and the model family allow it.

    All ranks must call it if ZeRO-3 shards the model.

    Raises:
        UserError: `model.attention=packed`, but the family does not support it.
    """
    if attention not in (AUTO, PACKED) or (reason := packing_obstacle(policy)) is None:
        return
    if attention == PACKED:
        raise UserError(
            f"{source}: model.attention=packed does not support {type(policy).__name__}: {reason}."
            " Set model.attention=auto, which falls back to padding for this model."
        )
    level = logging.WARNING if reason.startswith(OTHER_LOGPROBS) else logging.INFO
    log.log(
        level,
        "Using padding instead of sequence packing for %s: %s.",
        type(policy).__name__,
        reason,
    )


def takes_row_starts(policy: PreTrainedModel) -> bool:
    """Returns whether a family passes the starts of packed rows on to its attention function.

    The families with gated delta networks do, although transformers does not declare it for them.
    """
    passes_arguments = policy._supports_attention_backend or bool(delta_families(policy))
    # A multimodal model may declare no support only because its images need a mask, as Gemma 3
    # does. Its language model then decides for text.
    parts = [x for x in (policy, policy.get_decoder()) if isinstance(x, PreTrainedModel)]
    return passes_arguments and any(part._supports_flash_attn for part in parts)


@torch.no_grad()
@kernel_defaults()
def packing_obstacle(policy: PreTrainedModel) -> str | None:
    """Tries to turn on sequence packing; returns why that failed, or None on success."""
    if not takes_row_starts(policy):
        return "transformers doesn't support flash attention for this model"
    if reads_images(policy) and has_image_blocks(policy.config):
        return "image tokens attend to each other, which requires an attention mask"
    previous = policy.config._attn_implementation
    # Flash attention is off during the check, so that a faulty kernel is not blamed on the model
    # family.
    use_flash_attention(policy, False)
    with short_window(policy, PROBE_WINDOW):
        reason = switch_to_packing(policy)
    use_flash_attention(policy, True)
    if reason is not None:
        set_attention(policy, previous)
    return reason


def switch_to_packing(policy: PreTrainedModel) -> str | None:
    """Turns on sequence packing and tests it; returns why it fails, or None on success.

    Packing is tried first with sequences sharing the tokens of a common prompt, and then without.

    The first row of the test batch is NaN. If any information leaks from one row to the next, as in
    a convolution or a recurrent state, NaN leaks too. That is visible in any precision, however
    small the effect is.
    """
    ids = probe_ids(policy)
    size = ids.shape[1]
    half = size // 2
    same_start = torch.cat([ids[:, :half], ids.flip(1)[:, half:]], dim=1)
    rows = torch.cat([ids, ids, same_start, ids.flip(1), ids])
    lengths = torch.tensor([1, size, size, max(1, half), 1], device=ids.device)
    shared = lengths.new_tensor([0, 0, half, 0, 0]), lengths.new_tensor([0, 1, 1, 3, 4])
    compared = torch.arange(size, device=ids.device) < lengths[:, None]
    compared[0] = False
    row, position = compared.nonzero().T
    padded_attention = policy.config._attn_implementation

    def padded_logprobs() -> Tensor:
        with replaced_attention(policy, padded_attention):
            outputs = backbone_of(policy)(input_ids=rows[1:], use_cache=False)
        return head_logprobs(policy, outputs.last_hidden_state[row - 1, position])

    padded = ExpectedLogprobs(policy, padded_logprobs)
    reason = None
    for attention, prompts in ((SHARED_PROMPTS, shared), (PACKED, None)):
        try:
            set_attention(policy, attention)
            embeddings = policy.get_input_embeddings()
            with trial_passes(policy), changed_output(embeddings, with_nan_first):
                (hidden,) = packed_hidden(policy, rows, lengths, (row, position), prompts)
            packed = head_logprobs(policy, hidden)
        except Exception as error:
            # A model family's code may raise any exception.
            reason = f"{type(error).__name__}: {one_line(error)[:200]}"
            continue
        if packed.isnan().any():
            reason = "state or attention leaks from one packed sequence into the next"
        elif mismatch := padded.mismatch(packed):
            reason = f"{OTHER_LOGPROBS}: {mismatch}"
        else:
            return None
    return reason


@contextmanager
def replaced_attention(policy: PreTrainedModel, attention: str) -> Iterator[None]:
    """Switches a model to another attn_implementation inside the context."""
    previous = policy.config._attn_implementation
    set_attention(policy, attention)
    try:
        yield
    finally:
        set_attention(policy, previous)


def with_nan_first(embeddings: Tensor) -> Tensor:
    """Copies [batch, tokens, hidden] embeddings, setting each row's first token to NaN."""
    embeddings = embeddings.clone()
    embeddings[:, 0] = torch.nan
    return embeddings
