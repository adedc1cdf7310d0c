"""Scores and gradients of a few random rows, to compare two ways of computing them.

The gradients are those of the input embeddings, which every layer's backward pass contributes to,
and of the output head. `torch.autograd.grad` takes them, and the head is a detached copy. So no
parameter gets a `.grad`, and no hook of DDP, ZeRO or FSDP reduces one.
"""

import math
from collections.abc import Callable, Iterator, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager
from dataclasses import dataclass
from functools import partial
from typing import NamedTuple

import torch
from torch import Tensor, nn
from torch.distributed.fsdp import FSDPModule
from torch.utils.checkpoint import checkpoint
from transformers import GradientCheckpointingLayer, PreTrainedModel

from rlzoo.models.checks import random_tokens, replaced_attribute, short_window
from rlzoo.models.gather import gather_parameters, is_partitioned
from rlzoo.models.loading import longest_sequence
from rlzoo.models.logprobs import (
    TokenScores,
    is_packed,
    response_hidden,
    shares_prompts,
    token_scores,
    use_tiles,
)
from rlzoo.models.rounding import changed_output, same_random_state, typical_error, uniform
from rlzoo.models.vocabulary import has_float32_output, transform_of, use_float32_output
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.utils.private_names import require_private

# Tokens of the longest row. On a GPU it spans several blocks of an attention kernel, and positions
# that bfloat16 cannot count.
LONG_ROW = {"cpu": 44, "cuda": 640}
PROMPT = 12  # tokens
RESPONSE = 16  # tokens at the end of each row, which are scored
WINDOW = 8  # tokens of a sliding window during the passes
TEMPERATURE = 0.8  # not 1, so that it has an effect

Results = dict[str, list[Tensor]]  # by quantity: parts of it, each [n] or [n, D], on the CPU


class Row(NamedTuple):
    """Indices into the probe's tokens; rows with the same prompt have the same indices for it."""

    prompt: Tensor
    response: Tensor


@dataclass(eq=False)
class Probe:
    """Three rows for a model: a long one, one with another prompt, and one with the same prompt.

    Args:
        precision: context of the forward passes.
        gradient: whether the model trains; a frozen one has no backward pass.
        entropy_gradient: whether the loss has an entropy term.
    """

    model: PreTrainedModel
    precision: Callable[[], AbstractContextManager[None]]
    gradient: bool
    entropy_gradient: bool = False

    def __post_init__(self) -> None:
        self.device = next(self.model.parameters()).device
        longest = LONG_ROW.get(self.device.type, LONG_ROW["cuda"])
        longest = min(longest, longest_sequence(self.model.config) or longest)
        prompt = min(PROMPT, longest // 2)
        response = min(RESPONSE, longest - prompt)
        sizes = [prompt, longest - prompt, max(1, prompt // 2), response, response]
        self.tokens = random_tokens(self.model, sum(sizes))
        self.parts = torch.arange(sum(sizes)).split(sizes)
        first_prompt, long, second_prompt, second, third = self.parts
        self.rows = [Row(first_prompt, long), Row(second_prompt, second), Row(first_prompt, third)]
        self.num_scored = response

    def run(self) -> Results:
        """The results of the model as it is set up. Collective if it is sharded."""
        groups = [self.rows] if is_packed(self.model) else [[row] for row in self.rows]
        head = detached_head(self.model.get_output_embeddings())
        with (
            same_random_state(self.device),
            torch.set_grad_enabled(self.gradient),
            short_window(self.model, WINDOW),
            repeatable(self.model),
        ):
            passes = [self.run_pass(rows, head) for rows in groups]
        results = {
            name: list(torch.cat([x[name] for x in passes]).split(self.num_scored))
            for name in ("log-probs", "entropies")
        }
        for name in [name for name in passes[0] if name not in results]:
            total = torch.stack([x[name] for x in passes]).sum(0)
            is_by_token = name == "gradients of the embeddings"
            results[name] = [total[part] for part in self.parts] if is_by_token else [total[None]]
        return results

    def run_pass(self, rows: Sequence[Row], head: nn.Module) -> dict[str, Tensor]:
        """The scores of some rows, and the gradients of their share of the loss."""
        indices = torch.cat([torch.cat(row) for row in rows])  # of the tokens in the pass
        if shares_prompts(self.model):
            indices = indices.unique()
        inputs: list[Tensor] = []

        def as_input(embeddings: Tensor) -> Tensor:
            inputs.append(embeddings.detach().requires_grad_(self.gradient))
            return inputs[-1].clone()  # some families change it in place

        batch = self.batch(rows)
        with changed_output(self.model.get_input_embeddings(), as_input), self.precision():
            hidden = response_hidden(self.model, batch)
            tokens = batch.response_ids[batch.response_mask]
            transform = transform_of(self.model)
            scores = token_scores(
                hidden, head, tokens, TEMPERATURE, self.entropy_gradient, transform
            )
        results = {"log-probs": scores.logprobs, "entropies": scores.entropy}
        if self.gradient:
            results |= self.gradients(self.loss(scores, rows), inputs[0], indices, head)
        return {name: values.detach().float().cpu() for name, values in results.items()}

    def batch(self, rows: Sequence[Row]) -> RolloutBatch:
        batch_rows = []
        for prompt, response in rows:
            is_scored = torch.arange(len(response)) >= len(response) - self.num_scored
            ids = self.tokens[prompt].tolist()
            batch_rows.append(BatchRow(ids, self.tokens[response], generated=is_scored))
        return collate(batch_rows).to(self.device)

    def loss(self, scores: TokenScores, rows: Sequence[Row]) -> Tensor:
        """[] sum of the scores, with another weight for each token."""
        scored = torch.cat([row.response[-self.num_scored :] for row in rows])
        weights = 1 + uniform((len(self.tokens),))[scored]
        return (weights.to(self.device) * (scores.logprobs + scores.entropy)).sum()

    def gradients(
        self, loss: Tensor, embeddings: Tensor, indices: Tensor, head: nn.Module
    ) -> dict[str, Tensor]:
        """Gradients of the [1, S, D] embeddings of the tokens at `indices`, and of weights."""
        weights = {
            f"the head's {name}": p for name, p in head.named_parameters() if p.requires_grad
        }
        norms = norm_weights(self.model)
        of_embeddings, *others = torch.autograd.grad(
            loss, [embeddings, *weights.values(), *norms], materialize_grads=True
        )
        by_token = torch.zeros(len(self.tokens), embeddings.shape[-1])
        by_token.index_add_(0, indices, of_embeddings[0].float().cpu())
        gradients = {"gradients of the embeddings": by_token}
        for name, gradient in zip(weights, others, strict=False):
            gradients[f"gradients of {name}"] = projected(gradient)
        if norms:
            gradients["gradients of the norms"] = torch.cat(others[len(weights) :])
        return gradients

    def recover(self) -> None:
        """Makes the model usable after an error in a pass."""
        if isinstance(self.model, FSDPModule):
            self.model.reset_iter_state()

    def differences(self, actual: Results, expected: Results) -> dict[str, float]:
        """Of each quantity, the typical difference in its worst part: nats for scores, relative for
        gradients. Infinite if a value is not finite."""
        differences = {}
        for name, parts in expected.items():
            errors = [token_errors(*pair) for pair in zip(actual[name], parts, strict=True)]
            worst = torch.stack([typical_error(self.model, x) for x in errors]).max()
            differences[name] = float(worst.nan_to_num(nan=math.inf, posinf=math.inf))
        return differences


def token_errors(actual: Tensor, expected: Tensor) -> Tensor:
    """[n] differences of [n] scores, or of [n, D] gradients relative to their mean norm."""
    if expected.ndim == 1:
        return (actual - expected).abs()
    scale = expected.norm(dim=1).mean().clamp(min=torch.finfo(torch.float32).tiny)
    errors: Tensor = (actual - expected).norm(dim=1) / scale
    return errors


def projected(gradient: Tensor) -> Tensor:
    """[V] from the gradient of a head's [V, D] weight, which is too large to keep, or [V] bias."""
    if gradient.ndim == 1:
        return gradient
    return gradient @ uniform(gradient.shape[1:]).to(gradient)


def detached_head(head: nn.Module) -> nn.Module:
    """A head with the same weights and no hooks; it takes memory only if they are sharded."""
    copy = nn.Module()
    parameters = dict(head.named_parameters(recurse=False))
    for name, weight in gather_parameters(parameters.items()):
        copy.register_parameter(name, nn.Parameter(weight.detach(), parameters[name].requires_grad))
    use_tiles(copy, getattr(head, "uses_tiles", True))
    use_float32_output(copy, has_float32_output(head))
    return copy


def norm_weights(model: PreTrainedModel) -> list[nn.Parameter]:
    """The trained weights of the norms that can be fused; none if they are sharded."""
    if isinstance(model, FSDPModule):
        return []
    norms = [module for module in model.modules() if hasattr(module, "variance_epsilon")]
    weights = [p for norm in norms for p in norm.parameters()]
    return [p for p in weights if p.requires_grad and p.ndim == 1 and not is_partitioned(p)]


@contextmanager
def repeatable(model: PreTrainedModel) -> Iterator[None]:
    """Context without the dropout of adapters, and with the kind of gradient checkpointing that
    `torch.autograd.grad` supports."""
    recompute = partial(checkpoint, use_reentrant=False)
    name = "_gradient_checkpointing_func"
    with ExitStack() as stack:
        for module in model.modules():
            if isinstance(module, nn.Dropout):
                stack.enter_context(replaced_attribute(module, "training", False))
            if isinstance(module, GradientCheckpointingLayer) and module.gradient_checkpointing:
                require_private(module, name, "transformers")
            if name in vars(module):
                stack.enter_context(replaced_attribute(module, name, recompute))
        yield
