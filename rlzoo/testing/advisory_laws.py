"""Checks an algorithm's use of the reference model, the temperature and tool replies.

These are the laws `reference`, `temperature` and `masked_tokens`, which only cause warnings.

Each check raises if its law is broken. Nothing is reported if it cannot decide.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import replace
from functools import cache, partial
from typing import Any, NamedTuple

import torch
from torch import Tensor, nn
from transformers import PreTrainedModel

from rlzoo.algos import PolicyAlgorithm
from rlzoo.algos.base.microbatch import checked_loss
from rlzoo.errors import UserError
from rlzoo.loop import step as updates
from rlzoo.loop.checks.mistakes.hook_results import check_token_values
from rlzoo.loop.extension import seeded_random
from rlzoo.models.logit_transform import transform_of
from rlzoo.testing import state
from rlzoo.testing.credit_laws import members_of_groups, without_advantages
from rlzoo.testing.findings import BrokenLaw, describe_error
from rlzoo.testing.probes import GeneratorUse, Probe, Scores, Step, differentiate
from rlzoo.types import RolloutBatch, Rollouts
from rlzoo.types.fields import PerToken
from rlzoo.types.rollout_fields import FIELDS
from rlzoo.utils.overriding import overrides

# The checks put the policy's log-probs this many nats away from the reference model's. At 5 nats,
# the k3 estimator of the KL is 142, above its usual bound of 10.
DISTANCES = (0.5, 5.0)
REPLY_TOKENS = 3
ROUNDING = 1e-5  # the tolerance for rounding errors, relative to a tensor's norm


def is_changed(before: Tensor, after: Tensor) -> bool:
    """Returns whether two tensors differ by more than rounding errors; False if one has NaN."""
    if before.shape != after.shape:
        return True
    return bool((after.double() - before.double()).norm() > ROUNDING * before.double().norm())


def recompute_advantages(step: Step, rollouts: Rollouts) -> list[Tensor]:
    """Computes the advantages of the sampled tokens for an edited copy of `step.rollouts`."""
    # The rewards are copied, since the algorithm's hooks may change them in place.
    rollouts = replace(rollouts, rewards=rollouts.rewards.clone())
    credit = updates.compute_advantages(step.algo, rollouts)
    check_token_values(step.algo, replace(rollouts, scores={}), credit)
    pairs = zip(credit.advantages, rollouts.masks, strict=True)
    return [(advantages * mask).flatten()[mask].float() for advantages, mask in pairs]


# --- reference ------------------------------------------------------------------------------------
# The following checks test an algorithm's KL term. A KL term depends only on the difference between
# the policy's and the reference model's log-probs. So the checks shift the policy's log-probs, then
# the reference's, and report an effect only if it appears both times. This rules out other uses of
# the reference model, such as the log-ratio of a reward model.


def check_reference(probe: Probe) -> None:
    passes = probe.algo.logprob_passes
    if "ref_logprobs" not in passes.read_scores:
        return
    if passes.advantages_need_scores:
        check_kl_in_advantages(probe.step)
    check_kl_in_loss(probe.step)


def check_kl_in_loss(step: Step) -> None:
    # Test only a third of the step's responses, which is enough and saves time.
    rows = [i for unit in step.units[::3] for i in unit]

    @cache
    def total_push(policy: float, reference: float) -> float:
        shift = partial(lower_logprobs, policy, reference)
        losses = step.losses([rows], [without_advantages], shift)
        return sum(float(losses.push(i).sum()) for i in rows)

    for distance in DISTANCES:
        at_reference = total_push(0, 0), total_push(distance, distance)
        rounding = ROUNDING * max(1e-2, *map(abs, at_reference))
        rises_above = total_push(0, distance) > max(at_reference) + rounding
        falls_below = total_push(distance, 0) < min(at_reference) - rounding
        if rises_above or falls_below:
            raise BrokenLaw(
                f"If a token's log-prob is {distance:g} nats {'above' if rises_above else 'below'}"
                " the reference log-prob, the loss pushes it further away. Add the KL to the loss"
                " with a positive coefficient. To bound an importance-weighted KL, clamp the"
                " product of the KL and the weight."
            )


def lower_logprobs(policy: float, reference: float, scores: Scores, batch: RolloutBatch) -> Scores:
    """Lowers the log-probs of the policy and of the reference by the given numbers of nats.

    Both start from the policy's current log-probs. The old policy's and the engine's log-probs move
    with the policy's, so all importance ratios are 1.
    """
    logprobs = scores["logprobs"] - policy * batch.response_mask
    batch.old_logprobs = logprobs.clone()
    batch.engine_logprobs = logprobs.clone()
    batch.ref_logprobs = scores["logprobs"] - reference * batch.response_mask
    return scores | {"logprobs": logprobs}


def check_kl_in_advantages(step: Step) -> None:
    """Raises if a response's advantage grows with its log-ratio of policy to reference.

    Only one response is changed at a time, since with normalized advantages a change to the others
    would affect its advantage too.
    """
    distance = DISTANCES[0]
    responses = [group[0] for group in members_of_groups(step.rollouts)]

    def credit(policy: float, reference: float) -> Tensor:
        return torch.stack([credit_after_lowering(step, i, policy, reference) for i in responses])

    above_reference = credit(0, distance)
    for level in (0, distance):
        gains = above_reference - credit(level, level)
        if not (gains.min() > -ROUNDING and gains.max() > ROUNDING):
            return
    raise BrokenLaw(
        "A response gets a higher advantage the further its log-probs are above the reference"
        " model's. In `shape_rewards` or `compute_advantages`, subtract the KL, old_logprobs -"
        " ref_logprobs, times its coefficient."
    )


def credit_after_lowering(step: Step, response: int, policy: float, reference: float) -> Tensor:
    """Returns a response's mean advantage after lowering its old and reference log-probs.

    They are set to `policy` and `reference` nats below the engine's log-probs.
    """
    rollouts = step.rollouts

    def lowered(rows: list[Tensor], distance: float) -> list[Tensor]:
        logprobs = rollouts.engine_logprobs[response] - distance * rollouts.masks[response]
        return [logprobs if i == response else row for i, row in enumerate(rows)]

    distances = {"old_logprobs": policy, "ref_logprobs": reference}
    scores = {
        name: lowered(rows, distances[name]) if name in distances else rows
        for name, rows in rollouts.scores.items()
    }
    engine_logprobs = lowered(rollouts.engine_logprobs, policy)
    edited = replace(rollouts, scores=scores, engine_logprobs=engine_logprobs)
    step.snapshot.restore()
    with seeded_random(0):
        return recompute_advantages(step, edited)[response].mean()


# --- temperature ----------------------------------------------------------------------------------


class UpdateResults(NamedTuple):
    """Each module's gradient in one update, and the update's per-token model outputs."""

    gradients: Scores
    scores: Scores


def check_temperature(probe: Probe) -> None:
    """Checks that the update is unchanged if all logits and the temperature are doubled.

    Doubling both leaves every token distribution as it is.
    """
    if any(transform_of(model).cap is not None for model in language_models(probe.algo)):
        # Skip models with logit soft-capping: doubling the output head's weights does not double
        # their logits.
        return
    plain = update_with_scaled_logits(probe, 1)
    doubled = update_with_scaled_logits(probe, 2)
    if not changed_names(plain.gradients, doubled.gradients):
        return
    names = changed_names(plain.scores, doubled.scores)
    scores = f" These scores change too: {', '.join(names)}." if names else ""
    raise BrokenLaw(
        "The update changes if the logits and the temperature are both doubled, although all"
        f" probabilities stay the same.{scores} Divide all logits by self.temperature exactly once,"
        " as response_scores(model, batch, self.temperature) does. Don't divide anything else by"
        " the temperature."
    )


def changed_names(before: Scores, after: Scores) -> list[str]:
    return [x for x in before if x in after and is_changed(before[x], after[x])]


def language_models(algo: PolicyAlgorithm) -> list[PreTrainedModel]:
    """Returns the trained and the frozen models that have an output head."""
    modules = (module for model in state.models(algo).values() for module in model.modules())
    models = (module for module in modules if isinstance(module, PreTrainedModel))
    return [model for model in models if model.get_output_embeddings() is not None]


@contextmanager
def scaled_logits(algo: PolicyAlgorithm, factor: float) -> Iterator[None]:
    """Temporarily multiplies the weights of the output heads and the temperature by `factor`.

    The heads get frozen copies of their weights, since an input embedding may share the originals.
    """
    with ExitStack() as patches:
        for head in {model.get_output_embeddings() for model in language_models(algo)}:
            for name, values in [*head.named_parameters(recurse=False)]:
                scaled = nn.Parameter(factor * values.detach(), requires_grad=False)
                patches.callback(setattr, head, name, values)
                setattr(head, name, scaled)
        for owner in (algo, algo.trainer.datamodule):
            patches.callback(setattr, owner, "temperature", owner.temperature)
            owner.temperature *= factor
        yield


def update_with_scaled_logits(probe: Probe, factor: float) -> UpdateResults:
    algo = probe.algo
    probe.snapshot.restore()
    with scaled_logits(algo, factor), seeded_random(0):
        step = Step(algo, probe.rollouts, scores_singly=False)
        batch = step.batch(step.rows)
        scores = algo.policy_scores(batch)
        loss = checked_loss(algo, scores, step.with_old_logprobs(batch, scores))
        _, gradients = differentiate(loss.loss_sum, {}, algo)
    stored = {name: x for name, x in batch.tensors().items() if name in step.rollouts.scores}
    computed = {name: x.detach() for name, x in scores.items() if isinstance(x, Tensor)}
    return UpdateResults(gradients, stored | computed)


# --- masked_tokens --------------------------------------------------------------------------------


def check_masked_tokens(probe: Probe) -> None:
    """Checks that advantages stay the same if a tool's reply is inserted into each response."""
    algo = probe.algo
    step = probe.step
    if algo.extends_rollouts or any(step.rollouts.turns):
        # Skip the check: inserting a tool reply shifts the token positions, and an episode's turns
        # or the `extend_rollouts` hook may have stored the old positions.
        return
    plain = advantages_with_reply(step, [])
    if plain is None:
        return
    tokens = (algo.pad_token_id, int(torch.cat(step.rollouts.responses).mode().values))
    try:
        first, second = (advantages_with_reply(step, [x] * REPLY_TOKENS) for x in tokens)
    except Exception as error:  # The class under test may raise any exception.
        if overrides(algo, "add_scores"):
            # Do not report the error, since this check may have caused it. The check lengthens each
            # response by a tool reply, but `add_scores` may have stored values for the original
            # responses.
            return
        problem = str(error) if isinstance(error, UserError) else describe_error(error)
    else:
        # If two different tool replies give different advantages, the class reads replies on
        # purpose, so nothing is reported.
        if first is None or second is None or is_changed(first, second):
            return
        if not is_changed(plain, first):
            return
        problem = (
            "`shape_rewards` or `compute_advantages` returns different results for the sampled"
            " tokens."
        )
    raise BrokenLaw(
        f"With a tool reply inside each response: {problem} Per-token tensors also include the"
        " tokens of tool replies. Count, discount and average only the tokens in rollouts.masks,"
        " and carry returns across the other tokens."
    )


def advantages_with_reply(step: Step, reply: list[int]) -> Tensor | None:
    """Returns the advantages after inserting a tool's `reply`, or None if they are random.

    Only the advantages of the sampled tokens are returned.
    """
    algo = step.algo
    rollouts = insert_reply(step.rollouts, reply)
    step.snapshot.restore()
    # Turn off the length penalty. A tool reply counts towards the length limit by design, so it may
    # change the penalty.
    algo.overlong_buffer = 0.0
    with seeded_random(0), GeneratorUse() as generators:
        before = state.random_state(algo)
        advantages = recompute_advantages(step, rollouts)
        is_random = generators.is_used or state.random_state(algo) != before
    return None if is_random else torch.cat(advantages)


def insert_reply(rollouts: Rollouts, reply: list[int]) -> Rollouts:
    """Inserts the tokens `reply` into the middle of each response.

    Their per-token scores are 0, as in a real run.
    """

    def insert(rows: list[Tensor], values: Tensor) -> list[Tensor]:
        return [
            torch.cat([row[: size // 2], values.to(row), row[size // 2 :]])
            if row.shape == (size,)
            else row
            for row, size in zip(rows, rollouts.sizes, strict=True)
        ]

    zeros = torch.zeros(len(reply))
    present = rollouts.present_fields() | {"generated": rollouts.masks}
    fields: dict[str, Any] = {
        name: insert(rows, torch.tensor(reply) if name == "responses" else zeros)
        for name, rows in present.items()
        if isinstance(FIELDS[name], PerToken)
    }
    scores = {name: insert(rows, zeros) for name, rows in rollouts.scores.items()}
    return replace(rollouts, scores=scores, **fields)
