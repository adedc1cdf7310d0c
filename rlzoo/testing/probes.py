"""Tests an algorithm by repeating one rollout step from the same state with varied inputs.

A loss may have thresholds, at which a rounding error could decide whether a law holds. To prevent
that, a response has exactly the same per-token scores in every microbatch, and the laws compare the
gradients with respect to these scores.
"""

from collections import defaultdict
from collections.abc import Callable, Iterator, Sequence
from contextlib import ExitStack, contextmanager
from copy import deepcopy
from dataclasses import dataclass, field
from functools import cached_property, partial
from typing import Any
from unittest import mock

import torch
from torch import Tensor
from torch.overrides import TorchFunctionMode

from rlzoo.algos import PolicyAlgorithm
from rlzoo.learning.losses import LossOutput, as_loss_output
from rlzoo.learning.microbatching import Assignment, TokenWeights, microbatch, token_weights
from rlzoo.loop import step as updates
from rlzoo.loop.extension import seeded_random
from rlzoo.samplers import Sampler
from rlzoo.testing.findings import Undecided
from rlzoo.testing.state import GENERATORS, Snapshot, attributes, random_state
from rlzoo.types import RolloutBatch, Rollouts
from rlzoo.utils.overriding import overrides

# `total_loss` is last, since it calls the other two hooks.
LOSS_HOOKS = ("policy_loss", "auxiliary_loss", "total_loss")
# Two gradients for the same response count as equal if their difference is at most this fraction of
# the gradient norm.
TOLERANCE = 1e-3
# Two gradients also count as equal if their difference is below this fraction of the largest
# gradient norm of any response.
FLOOR = 2e-6
# `off_policy` shifts log-probs by up to this many nats from the old policy's, so that importance
# ratios and clipping take effect. Most checks use this shift.
DRIFT = 0.3

Scores = dict[str, Tensor]
Edit = Callable[[RolloutBatch], RolloutBatch]
Shift = Callable[[Scores, RolloutBatch], Scores]
# A dict of gradients with two kinds of keys. A key (output name, response index), such as
# ("logprobs", 3), holds the [L] gradient at that response's tokens. A key (module name, None) holds
# the flattened gradient of that module's parameters.
Gradient = dict[tuple[str, int | None], Tensor]


def unchanged(batch: RolloutBatch) -> RolloutBatch:
    return batch


def on_policy(scores: Scores, batch: RolloutBatch) -> Scores:
    return scores


def off_policy(scores: Scores, batch: RolloutBatch) -> Scores:
    """Shifts the log-probs to simulate off-policy data. The shift is derived from the token id."""
    logprobs = scores["logprobs"]
    drift = DRIFT * batch.response_ids.double().sin().float() * batch.response_mask
    return scores | {"logprobs": (logprobs + drift).minimum(logprobs / 2)}


@dataclass
class Losses:
    """The values and gradients of each loss hook, summed over microbatches."""

    values: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    gradients: dict[str, Gradient] = field(default_factory=lambda: defaultdict(dict))
    metrics: dict[str, float] = field(default_factory=lambda: defaultdict(float))
    scores: Gradient = field(default_factory=dict)  # the unmodified results of `policy_scores`
    is_random: bool = False

    def add_gradient(self, hook: str, key: tuple[str, int | None], values: Tensor) -> None:
        self.gradients[hook][key] = self.gradients[hook].get(key, 0) + values

    def differing_hook(self, other: Losses, has_same_shapes: bool = False) -> str | None:
        """Returns the first loss hook whose gradients differ in `self` and `other`, or None.

        A loss that uses random numbers can only be compared between microbatches of the same
        shapes, which get the same random numbers. Otherwise this raises `Undecided`.
        """
        hooks = (x for x in LOSS_HOOKS if differ(self.gradients[x], other.gradients[x]))
        hook = next(hooks, None)
        if hook and not has_same_shapes and (self.is_random or other.is_random):
            raise Undecided("The loss uses random numbers.")
        return hook

    def push(self, response: int) -> Tensor:
        """Returns how strongly the update raises the log-prob of each token of `response`, [L]."""
        return -self.gradients["total_loss"].get(("logprobs", response), torch.zeros(1))


def differ(first: Gradient, second: Gradient, floor: float = FLOOR) -> bool:
    """Returns whether two gradients differ beyond rounding. A missing entry counts as 0."""
    largest = max((float(x.norm()) for x in (*first.values(), *second.values())), default=0.0)
    for key in first.keys() | second.keys():
        one, other = (x.get(key, torch.zeros(())) for x in (first, second))
        if (one - other).norm() > TOLERANCE * one.norm() + floor * largest:
            return True
    return False


class GeneratorUse(TorchFunctionMode):
    """Detects whether any PyTorch operation samples from an explicit `torch.Generator`."""

    is_used = False

    def __torch_function__(self, func: Any, types: Any, args: Any = (), kwargs: Any = None) -> Any:
        kwargs = kwargs or {}
        self.is_used |= kwargs.get("generator") is not None
        return func(*args, **kwargs)


class Step:
    """Selects and scores responses and computes their advantages, for a single update.

    Args:
        scores_singly: gives each response its own scoring pass. That is slower, but the rounding
            errors then do not depend on the order of the responses.

    Attributes:
        rollouts: the responses, followed by any that the algorithm stored in earlier steps.
        units: the indices of the responses that train, in lists that must stay in one microbatch.
        with_pass: the indices in `units` whose training pass a real run would not skip.
    """

    def __init__(
        self, algo: PolicyAlgorithm, rollouts: Rollouts, scores_singly: bool = True
    ) -> None:
        self.algo = algo
        passes = algo.logprob_passes
        self.rollouts, *_ = updates.collect_responses(deepcopy(rollouts), algo, Sampler(), None)
        updates.begin_step(algo, self.rollouts)
        self.units = [[*map(int, unit)] for unit in updates.training_groups(algo, self.rollouts)]
        budget = 1 if scores_singly else algo.tokens_per_microbatch
        with (
            mock.patch.object(passes, "groups_to_score", return_value=self.units),
            mock.patch.object(algo, "tokens_per_microbatch", budget),
        ):
            self.credit = updates.scores_and_advantages(algo, self.rollouts, self.units)
        self.with_pass = passes.with_gradient(self.units, self.credit)
        self.rows = [i for unit in self.units for i in unit]
        self.snapshot = Snapshot(algo)
        # Caches each response's per-token model outputs, [L], from its first forward pass. A key is
        # (output name, response index), such as ("logprobs", 3).
        self._pinned: dict[tuple[str, int], Tensor] = {}

    def advantages(self, response: int) -> Tensor:
        """Returns a response's per-token advantages, [L].

        They are 0 on tokens that the policy did not generate.
        """
        return (self.credit.advantages[response] * self.rollouts.masks[response]).float().flatten()

    @property
    def has_finite_advantages(self) -> bool:
        return all(self.advantages(i).isfinite().all() for i in self.rows)

    def token_weights(self) -> TokenWeights:
        """Returns the token weights of the training responses, and the loss's divisor."""
        algo = self.algo
        lengths = self.rollouts.lengths[self.rows]
        factors = self.rollouts.weights
        factors = torch.ones(len(lengths)) if factors is None else factors[self.rows]
        return token_weights(lengths, factors, algo.aggregation, algo.max_response_tokens)

    def batch(self, rows: Sequence[int]) -> RolloutBatch:
        algo = self.algo
        weights = self.token_weights()
        per_token = weights.per_token[[self.rows.index(i) for i in rows]]
        scored = algo.logprob_passes.with_update_scores(self.rollouts, 0)
        assignment = Assignment([*rows], per_token, weights.divisor)
        return microbatch(scored, assignment, self.credit, algo.pad_token_id)

    def policy_scores(self, batch: RolloutBatch) -> Scores:
        """Runs the policy's forward pass for training on a microbatch."""
        return self.algo.policy_scores(batch)

    def with_old_logprobs(self, batch: RolloutBatch, scores: Scores) -> RolloutBatch:
        """Sets the old log-probs to the current ones, as in a rollout step's first update."""
        if "old_logprobs" not in self.algo.logprob_passes.read_scores:
            return batch
        return batch.replaced(old_logprobs=scores["logprobs"].detach().clone())

    @cached_property
    def whole(self) -> Losses:
        """The losses with all responses in one microbatch."""
        return self.losses()

    @cached_property
    def split(self) -> Losses:
        """The losses with the responses split into the smallest possible microbatches."""
        return self.losses(self.units)

    def losses(
        self,
        microbatches: Sequence[Sequence[int]] | None = None,
        edits: Sequence[Edit] = (unchanged,),
        shift: Shift = off_policy,
    ) -> Losses:
        """Runs `policy_scores` and the loss.

        Args:
            microbatches: the response indices of each microbatch. None puts all responses into one.
            edits: functions that modify a microbatch. Each microbatch is run once with each of
                them.
            shift: a function that modifies the results of `policy_scores` before the loss.
        """
        if not self.rows:
            raise Undecided("`select` returned none of the test responses.")
        self.snapshot.restore()
        losses = Losses()
        with seeded_random(0):
            before = random_state(self.algo)
            for rows in microbatches or [self.rows]:
                for edit in edits:
                    self._add_microbatch(losses, rows, edit(self.batch(rows)), shift)
            losses.is_random |= random_state(self.algo) != before
        return losses

    def _add_microbatch(
        self, losses: Losses, rows: Sequence[int], batch: RolloutBatch, shift: Shift
    ) -> None:
        algo = self.algo
        computed = self.policy_scores(batch)
        pinned = self._pin(computed, rows, batch, losses)
        batch = self.with_old_logprobs(batch, pinned)
        leaves = {
            name: values.requires_grad_(computed[name].requires_grad)
            for name, values in shift(pinned, batch).items()
        }
        scores = computed | {name: leaf.clone() for name, leaf in leaves.items()}
        with recording_losses(algo) as outputs, GeneratorUse() as generators:
            algo.total_loss(scores, batch)
        losses.is_random |= generators.is_used
        for name, value in outputs["total_loss"].metrics.items():
            losses.metrics[name] += float(value)
        for hook, (loss_sum, _) in outputs.items():
            loss = torch.as_tensor(loss_sum / batch.divisor)
            losses.values[hook] += float(loss)
            of_scores, of_modules = differentiate(loss, leaves, algo)
            for name, gradient in of_scores.items():
                for i, values in self._by_response(gradient, rows, batch):
                    losses.add_gradient(hook, (name, i), values)
            for name, gradient in of_modules.items():
                losses.add_gradient(hook, (name, None), gradient)

    def _pin(
        self, scores: Scores, rows: Sequence[int], batch: RolloutBatch, losses: Losses
    ) -> Scores:
        """Replaces each response's model outputs by those cached at its first forward pass.

        The results are [B, T].
        """
        pinned = {}
        for name, values in padded_scores(scores, batch).items():
            pinned[name] = values.detach().clone()
            for row, (i, own) in enumerate(self._by_response(values.detach(), rows, batch)):
                losses.scores[name, i] = own
                first = self._pinned.setdefault((name, i), own)
                pinned[name][row, batch.response_mask[row]] = first[self._positions(i, row, batch)]
        return pinned

    def _positions(self, response: int, row: int, batch: RolloutBatch) -> Tensor:
        """Returns the positions of a microbatch row's tokens within the original response.

        They are offset if the start of the response was moved into the prompt.
        """
        start = batch.prompt_lengths[row] - len(self.rollouts.prompt_ids(response))
        return start + batch.response_mask[row].nonzero()[:, 0]

    def _by_response(
        self, values: Tensor, rows: Sequence[int], batch: RolloutBatch
    ) -> Iterator[tuple[int, Tensor]]:
        """Splits [B, T] values into one (response index, per-token values) pair for each row.

        The values are [L], and 0 outside the response mask.
        """
        for row, i in enumerate(rows):
            own = values.new_zeros(len(self.rollouts.responses[i]))
            own[self._positions(i, row, batch)] = values[row, batch.response_mask[row]]
            yield i, own

    def custom_scores(self, microbatches: Sequence[Sequence[int]]) -> Gradient:
        """Runs the `score_batch` hook on each microbatch, and returns the scores per response."""
        self.snapshot.restore()
        scores: Gradient = {}
        with torch.no_grad(), seeded_random(0), GeneratorUse() as generators:
            before = random_state(self.algo)
            for rows in microbatches:
                batch = self.batch(rows)
                for name, values in padded_scores(self.algo.score_batch(batch), batch).items():
                    scores |= {(name, i): x for i, x in self._by_response(values, rows, batch)}
            if generators.is_used or random_state(self.algo) != before:
                raise Undecided("`score_batch` draws random numbers.")
        return scores


def padded_scores(scores: Scores, batch: RolloutBatch) -> Scores:
    """Returns only the scores that are [B, T] float tensors."""
    return {
        name: values
        for name, values in scores.items()
        if isinstance(values, Tensor) and values.is_floating_point()
        if values.shape == batch.response_mask.shape
    }


def differentiate(loss: Tensor, leaves: Scores, algo: PolicyAlgorithm) -> tuple[Scores, Scores]:
    """Returns the loss's gradients with respect to `leaves`, and to each module's parameters.

    A module gets a gradient only if the loss uses it other than through the scores in `leaves`.
    """
    if not loss.requires_grad:
        return {}, {}
    algo.zero_grad()
    for leaf in leaves.values():
        leaf.grad = None
    torch.autograd.backward(loss, retain_graph=True)
    parts = defaultdict(list)
    for name, parameter in algo.named_parameters():
        parts[name.partition(".")[0]].append(parameter)
    of_modules = {
        name: torch.cat([(0 * x.data if x.grad is None else x.grad).flatten() for x in parameters])
        for name, parameters in parts.items()
        if any(x.grad is not None for x in parameters)
    }
    return {name: x.grad for name, x in leaves.items() if x.grad is not None}, of_modules


@contextmanager
def recording_losses(algo: PolicyAlgorithm) -> Iterator[dict[str, LossOutput]]:
    """Records the results of the loss hooks while the context is active.

    If a class overrides `total_loss`, only that hook is recorded, since it may combine the results
    of the other hooks in any way.
    """
    outputs: dict[str, LossOutput] = {}

    def recorded(name: str, hook: Callable[..., Any], *args: Any, **kwargs: Any) -> Any:
        result = hook(*args, **kwargs)
        if result is not None:
            outputs[name] = as_loss_output(result, algo, name)
        return result

    with ExitStack() as patches:
        for name in ["total_loss"] if overrides(algo, "total_loss") else LOSS_HOOKS:
            wrapper = partial(recorded, name, getattr(algo, name))
            patches.enter_context(mock.patch.object(algo, name, wrapper))
        yield outputs


class Probe:
    """An algorithm at the start of a rollout step, which checks can repeat with other inputs.

    Args:
        constants: the names of the attributes that still hold the tensors that the constructor set.
        set_by_extension: the names of the attributes that `extend_rollouts` changed in this step.
    """

    def __init__(
        self,
        algo: PolicyAlgorithm,
        rollouts: Rollouts,
        constants: Sequence[str],
        set_by_extension: Sequence[str],
    ) -> None:
        self.algo = algo
        rollouts.drop_truncated |= algo.overlong_filter
        self.rollouts = rollouts.included()
        self.constants = constants
        self.set_by_extension = set_by_extension
        self.has_generator = any(isinstance(x, GENERATORS) for x in attributes(algo).values())
        self.snapshot = Snapshot(algo)

    @cached_property
    def step(self) -> Step:
        return self.step_with(self.rollouts)

    def step_with(self, rollouts: Rollouts, seed: int = 0) -> Step:
        """Repeats the rollout step from the saved algorithm state, with `rollouts` and `seed`."""
        self.snapshot.restore()
        self.algo.seed += seed
        with seeded_random(seed):
            return Step(self.algo, rollouts)
