"""Runs the hooks of an algorithm on synthetic rollout steps, and reads the loss's gradient.

Such a step, an `Example`, sets the rewards and lengths of its responses, and replaces the models'
outputs with round numbers. So its result can be computed by hand from a paper's formula.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, replace
from functools import cached_property, partial
from typing import Any, NamedTuple
from unittest import mock

import torch
from torch import Tensor
from torch.nn.utils.rnn import pad_sequence

from rlzoo.algos import PPO, PolicyAlgorithm
from rlzoo.algos.base.correction import resolve_auto_cap
from rlzoo.loop import step as updates
from rlzoo.loop.extension import seeded_random
from rlzoo.rewards.base import Verdict
from rlzoo.testing.findings import describe_error
from rlzoo.testing.probes import Losses, Scores, Step
from rlzoo.testing.state import Snapshot
from rlzoo.types import RolloutBatch, Rollouts
from rlzoo.utils.overriding import overrides

LENGTH = 5  # the default number of tokens in a response
LENGTH_LIMIT = 10  # the default `max_response_tokens`
PROBABILITY = 0.1
ENTROPY = 1.0
CRITIC_VALUE = 0.5
REPLY_LENGTH = 3  # the number of tokens in a tool's reply
PART_WEIGHTS = (1.0, 0.5)
MODEL_SCORES = ("old_logprobs", "ref_logprobs", "entropy", "values")
TEACHER_SCORES = ("teacher_logprobs", "hinted_logprobs")
# Maps a `policy_scores` method to the names of the tensors that it returns. A synthetic example
# supplies all of these tensors, so the listed methods need not run.
REPLACED_RESULTS: dict[object, tuple[str, ...]] = {
    PolicyAlgorithm.policy_scores: ("logprobs", "entropy"),
    PPO.policy_scores: ("logprobs", "entropy", "values"),
}

# Either one value for all tokens of a response, or a separate value for each token.
PerToken = float | tuple[float, ...]


@dataclass(frozen=True)
class Response:
    """A synthetic response, described by its reward and the model outputs for its tokens.

    Attributes:
        reward: the response's reward. It counts as correct if this is at least 1.
        second_part: the score of a second reward part, or NaN if that part does not apply. `reward`
            is then the first part, and the two are weighted by `PART_WEIGHTS`.
        weight: the sampler's weight of the response.
        reply_after: the number of tokens after which a tool replies.
        advantage: replaces the result of `compute_advantages`.
        probability: each token's probability under the old policy.
        ratio: the probability under the policy divided by that under the old policy.
        engine_ratio: the probability under the old policy divided by that in the inference engine.
        reference: log(reference / policy).
        teacher: log(teacher / policy).
        value: the critic's value before the update.
        value_change: how far the critic's value has moved since the start of the update.
    """

    reward: float
    length: int = LENGTH
    truncated: bool = False
    second_part: float | None = None
    weight: float = 1.0
    reply_after: int | None = None
    advantage: float | None = None
    probability: PerToken = PROBABILITY
    ratio: PerToken = 1.0
    engine_ratio: PerToken = 1.0
    reference: PerToken = 0.0
    teacher: PerToken = 0.0
    entropy: PerToken = ENTROPY
    value: PerToken = CRITIC_VALUE
    value_change: PerToken = 0.0

    @cached_property
    def mask(self) -> Tensor:
        """[L] bool, one per token: True if the policy generated it, False in a tool's reply."""
        if self.reply_after is None:
            return torch.ones(self.length, dtype=torch.bool)
        mask = torch.ones(self.length + REPLY_LENGTH, dtype=torch.bool)
        mask[self.reply_after : self.reply_after + REPLY_LENGTH] = False
        return mask

    @cached_property
    def old_scores(self) -> Scores:
        """The models' per-token outputs before the update, as [L] tensors by name."""
        policy = self.new_scores["logprobs"]
        old = self._spread(torch.tensor(self.probability).log())
        return {
            "old_logprobs": old,
            "engine_logprobs": old - self._spread(torch.tensor(self.engine_ratio).log()),
            "ref_logprobs": policy + self._spread(self.reference),
            **dict.fromkeys(TEACHER_SCORES, policy + self._spread(self.teacher)),
            "entropy": self._spread(self.entropy),
            "values": self._spread(self.value),
        }

    @cached_property
    def new_scores(self) -> Scores:
        """The per-token log-probs, entropy and values, [L] each, during the update.

        They stand in for the results of `policy_scores`.
        """
        logprobs = torch.tensor(self.probability).log() + torch.tensor(self.ratio).log()
        return {
            "logprobs": self._spread(logprobs),
            "entropy": self._spread(self.entropy),
            "values": self._spread(self.value) + self._spread(self.value_change),
        }

    def _spread(self, values: PerToken | Tensor) -> Tensor:
        """Returns a per-token tensor, [L]: `values` on generated tokens, 0 on a tool's reply."""
        values = torch.as_tensor(values, dtype=torch.float32).expand(self.length)
        return torch.zeros(len(self.mask)).masked_scatter(self.mask, values)


Group = tuple[Response, ...]


class Example(NamedTuple):
    """A synthetic rollout step.

    Attributes:
        after: the groups of an earlier rollout step, which the hooks process first.
        half_precision: whether `tis_cap="auto"` acts as with an engine in half precision.
        variant: a seed that selects other token ids and other random numbers.
    """

    groups: tuple[Group, ...]
    after: tuple[Group, ...] = ()
    half_precision: bool = False
    variant: int = 0


class Push(NamedTuple):
    """The negative gradient of the loss (the "push") at each generated token of a response.

    Each tensor has the shape [length].

    It is multiplied by the number of tokens in the step, so that GRPO's is ratio times advantage.
    If the example sets the advantage, it is divided by the token's share of the loss instead.
    """

    logprobs: Tensor
    entropy: Tensor
    values: Tensor
    is_selected: bool = False


class ExampleStep(Step):
    """A rollout step whose model outputs are replaced by those of synthetic responses.

    The models take most of the time. So they run only if the class computes scores of its own, or
    reads scores that are not in `MODEL_SCORES`.
    """

    def __init__(
        self, algo: PolicyAlgorithm, rollouts: Rollouts, responses: Sequence[Response]
    ) -> None:
        self.responses = responses
        self.policy_copies: set[str] | None = None
        self.replaced_results = REPLACED_RESULTS.get(type(algo).policy_scores)
        passes = algo.logprob_passes
        has_own_scores = not self.replaced_results or overrides(algo, "score_batch")
        needs_models = has_own_scores or {*passes.read_scores} - {*MODEL_SCORES}
        score: Callable[..., None] = passes.score if needs_models else self._declare_scores
        # Overwrite the model outputs with the synthetic example's values twice: before the
        # `add_scores` hook, which may read them, and again after the hook.
        with (
            mock.patch.object(algo.mismatch, "check"),
            mock.patch.object(passes, "score", partial(self._score, score)),
            mock.patch.object(
                updates, "compute_scores", partial(self._score, updates.compute_scores)
            ),
        ):
            super().__init__(algo, rollouts, scores_singly=False)
        advantages = [*self.credit.advantages]
        for i, response in enumerate(responses):
            if response.advantage is not None:
                advantages[i] = torch.tensor(response.advantage)
        self.credit = self.credit._replace(advantages=advantages)

    def _response(self, index: int) -> Response:
        """Returns the synthetic response at `index`, or a default one if there is none.

        That is the case for a response that the class stored in an earlier step.
        """
        if index < len(self.responses):
            return self.responses[index]
        return Response(float(self.rollouts.rewards[index]), self.rollouts.sizes[index])

    def _declare_scores(self, rollouts: Rollouts, *args: Any, **kwargs: Any) -> None:
        """Stores zeros for the per-token model outputs, instead of running the models.

        `_score` then overwrites the zeros.
        """
        for name in {"old_logprobs", *self.algo.logprob_passes.read_scores}:
            rollouts.scores[name] = [torch.zeros(size) for size in rollouts.sizes]

    def _score(self, compute: Callable[..., None], *args: Any, **kwargs: Any) -> None:
        """Runs `compute`, then overwrites the model outputs with the synthetic values."""
        compute(*args, **kwargs)
        if self.policy_copies is None:
            self.policy_copies = self._find_policy_copies()
        for name, rows in self.rollouts.scores.items():
            source = "old_logprobs" if name in self.policy_copies else name
            for i, computed in enumerate(rows):
                prescribed = self._response(i).old_scores.get(source)
                if prescribed is not None and prescribed.shape == computed.shape:
                    rows[i] = prescribed.clone()

    def _find_policy_copies(self) -> set[str]:
        """Finds the custom per-token scores that are copies of the policy's log-probs.

        Returns their names.
        """
        rollouts = self.rollouts
        names = rollouts.scores.keys() - self._response(0).old_scores.keys()
        if not names:
            return set()
        prompts = [rollouts.prompts[group] for group in rollouts.group_ids.tolist()]
        logprobs = self.algo.logprobs(prompts, rollouts.responses)

        def is_copy(rows: Sequence[Tensor]) -> bool:
            return all(
                row.shape == expected.shape and (row - expected)[mask].abs().max() < 1e-3
                for row, expected, mask in zip(rows, logprobs, rollouts.masks, strict=True)
                if row.numel()
            )

        return {name for name in names if is_copy(rollouts.scores[name])}

    def policy_scores(self, batch: RolloutBatch) -> Scores:
        if self.replaced_results is None:
            return super().policy_scores(batch)
        scores = {name: torch.zeros_like(batch.weights) for name in self.replaced_results}
        for name, values in scores.items():
            values.requires_grad_(name != "entropy" or self.algo.entropy_gradient)
        return scores

    def with_old_logprobs(self, batch: RolloutBatch, scores: Scores) -> RolloutBatch:
        old = [self._response(i).old_scores["old_logprobs"] for i in self.rows]
        return super().with_old_logprobs(batch, {"logprobs": pad_sequence(old, batch_first=True)})

    def _replace_scores(self, scores: Scores, batch: RolloutBatch) -> Scores:
        rows = [self._response(i).new_scores for i in self.rows]
        names = scores.keys() & rows[0].keys()
        return scores | {x: pad_sequence([row[x] for row in rows], batch_first=True) for x in names}

    @cached_property
    def whole(self) -> Losses:
        """The losses if all responses form one microbatch. Empty if no response is trained on."""
        return self.losses(shift=self._replace_scores) if self.rows else Losses()

    def pushes(self, num_tokens: int) -> list[Push]:
        """Returns each response's negative loss gradient, scaled by the step's `num_tokens`.

        If the example sets a response's advantage, the gradient is divided by the token's share of
        the loss instead.
        """
        gradient = self.whole.gradients["total_loss"]
        weights = self.token_weights()
        shares = dict(zip(self.rows, weights.per_token / weights.divisor, strict=True))
        assert self.rollouts.selected is not None, "set by training_groups"
        pushes = []
        for i, response in enumerate(self.responses):
            scale = float(num_tokens)
            if response.advantage is not None and shares.get(i):
                scale = 1 / float(shares[i])
            zeros = torch.zeros(len(response.mask))
            logprobs, entropy, values = (
                -scale * gradient.get((name, i), zeros)[response.mask]
                for name in ("logprobs", "entropy", "values")
            )
            pushes.append(Push(logprobs, entropy, values, bool(self.rollouts.selected[i])))
        return pushes


class ExampleRunner:
    """Runs synthetic rollout steps, each from the algorithm's state before its first step.

    Args:
        generated: the real responses of that step, from which examples take a prompt and token ids.

    Attributes:
        errors: a description of each error that a hook has raised, in order.
        score_names: the names of the per-token scores that the examples have used so far.
        other_gradients: the other paths through which the loss trains the policy, besides the
            scores in `Push`.
    """

    def __init__(self, algo: PolicyAlgorithm, generated: Rollouts, eos_token_id: int) -> None:
        self.algo = algo
        self.generated = generated
        self.eos_token_id = eos_token_id
        # The synthetic examples pad with the end-of-sequence token, as many models do. This exposes
        # a loss that mistakes a real end-of-sequence token for padding.
        algo.pad_token_id = eos_token_id
        self.snapshot = Snapshot(algo)
        self.errors: list[str] = []
        self.score_names: set[str] = set()
        self.other_gradients: set[str] = set()
        self._results: dict[Example, list[Push] | None] = {}

    def run(self, example: Example) -> list[Push] | None:
        """Returns each response's negative loss gradient (`Push`), or None if a hook raises."""
        if example not in self._results:
            try:
                self._results[example] = self._run(example)
            except Exception as error:  # The class under test may raise any exception.
                self.errors.append(describe_error(error))
                self._results[example] = None
        return self._results[example]

    def _run(self, example: Example) -> list[Push]:
        self.snapshot.restore()
        if example.half_precision:
            resolve_auto_cap(self.algo, "bfloat16", prefetches=False)
        steps = [example.after, example.groups] if example.after else [example.groups]
        for rollout_step, groups in enumerate(steps):
            with seeded_random(example.variant):
                pushes = self._run_step(groups, rollout_step, example.variant)
        return pushes

    def _run_step(self, groups: Sequence[Group], rollout_step: int, variant: int) -> list[Push]:
        responses = [response for group in groups for response in group]
        rollouts = self._make_rollouts(groups, rollout_step, variant)
        included = (~rollouts.excluded).nonzero()[:, 0].tolist()
        step = ExampleStep(self.algo, rollouts, [responses[i] for i in included])
        pushes = dict(zip(included, step.pushes(int(rollouts.lengths.sum())), strict=True))
        self.score_names |= step.rollouts.scores.keys()
        for (name, response), gradient in step.whole.gradients["total_loss"].items():
            if response is None and name == "policy" and gradient.any():
                self.other_gradients.add("self.policy")
            elif response is not None and name not in Push._fields and gradient.any():
                self.other_gradients.add(f"scores[{name!r}]")
        zeros = [torch.zeros(response.length) for response in responses]
        return [pushes.get(i, Push(x, x, x)) for i, x in enumerate(zeros)]

    def _make_rollouts(self, groups: Sequence[Group], rollout_step: int, variant: int) -> Rollouts:
        responses = [response for group in groups for response in group]
        prompt = self.generated.prompts[0]
        first_part = torch.tensor([float(x.reward) for x in responses])
        correct = first_part >= 1
        parts = self._make_parts(first_part, responses)
        rewards = first_part
        if parts:
            weights = self.algo.part_weights
            rewards = torch.stack([weights[x] * part for x, part in parts.items()]).nansum(0)
        has_replies = any(x.reply_after is not None for x in responses)
        has_weights = any(x.weight != 1 for x in responses)
        return Rollouts(
            prompts=[replace(prompt, id=f"example/{i}") for i in range(len(groups))],
            group_ids=torch.tensor([i for i, group in enumerate(groups) for _ in group]),
            responses=[self._make_tokens(x, i + variant) for i, x in enumerate(responses)],
            engine_logprobs=[x.old_scores["engine_logprobs"] for x in responses],
            truncated=torch.tensor([x.truncated for x in responses]),
            rewards=rewards,
            verdicts=torch.where(correct, int(Verdict.RIGHT), int(Verdict.WRONG)).to(torch.int8),
            policy_version=rollout_step,
            rollout_step=rollout_step,
            drop_truncated=self.algo.overlong_filter,
            answers=[prompt.answer if x else f"wrong {i}" for i, x in enumerate(correct)],
            generated=[x.mask for x in responses] if has_replies else None,
            parts=parts,
            weights=torch.tensor([float(x.weight) for x in responses]) if has_weights else None,
        )

    def _make_parts(self, first: Tensor, responses: Sequence[Response]) -> Mapping[str, Tensor]:
        """Builds the scores of each reward function, and sets their weights on the algorithm.

        The parts are named like those of the data module. All but the first and the last are 0.
        """
        names = [*self.generated.parts]
        if any(x.second_part is not None for x in responses) and len(names) < 2:
            names = [*(names or ["first"]), "second"]
        if not names:
            return {}
        parts = {name: torch.zeros(len(first)) for name in names}
        parts[names[-1]] = torch.tensor([float(x.second_part or 0) for x in responses])
        parts[names[0]] = first
        self.algo.part_weights = dict.fromkeys(names, PART_WEIGHTS[1]) | {names[0]: PART_WEIGHTS[0]}
        return parts

    def _make_tokens(self, response: Response, index: int) -> Tensor:
        """Makes up the [L] token ids of a synthetic response; they vary with its `index`."""
        pool = self._token_pool
        tokens = pool[(index * LENGTH + torch.arange(len(response.mask))) % len(pool)]
        if not response.truncated:
            tokens[-1] = self.eos_token_id
        return tokens

    @cached_property
    def _token_pool(self) -> Tensor:
        tokens = torch.tensor(self.generated.prompts[0].token_ids)
        tokens = torch.cat([*self.generated.responses, tokens])
        return tokens[tokens != self.eos_token_id]
