"""Experience replay: adds an algorithm's stored responses to a rollout step.

A response joins the group of its prompt. If the step does not have that prompt, it is looked up in
the training data by its id, and forms a further group.

Their tokens are marked as sampled by older weights, as in partial rollouts. So they are left out
when trainer and engine are compared. If the loss uses advantages, they also get importance weights
from their stored log-probs.
"""

from collections.abc import Callable, Mapping, Sequence
from dataclasses import replace

import torch

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.data.lazy import find_prompts
from rlzoo.errors import UserError
from rlzoo.loop.extension import complete_attached
from rlzoo.types import Prompt, Rollouts, StoredResponse, join_rollouts
from rlzoo.types.conversion import as_numbers, as_scalar
from rlzoo.utils.ranks import all_gather

# The signature of `RolloutGenerator.score_groups`, which rescores groups whose members changed.
ScoreGroups = Callable[[Sequence[Rollouts]], None]


def checked_stored_responses(
    algo: PolicyAlgorithm, responses: Sequence[StoredResponse], rollouts: Rollouts
) -> Rollouts | None:
    """Converts what `stored_responses` returned to `Rollouts`, or to None if it is empty.

    Their prompts are those of `rollouts`, followed by any others. All ranks must call it.
    """
    source = f"{type(algo).__name__}.stored_responses returned"
    if problem := find_problem(responses):
        raise UserError(f"{source} {problem}")
    responses = [with_declared_types(response, source) for response in responses]
    if problem := rank_difference(responses):
        raise UserError(f"{source} {problem}")
    prompts = [*rollouts.prompts, *other_prompts(algo, responses, rollouts, source)]
    return as_rollouts(responses, replace(rollouts, prompts=prompts)).included() or None


def other_prompts(
    algo: PolicyAlgorithm, responses: Sequence[StoredResponse], step: Rollouts, source: str
) -> list[Prompt]:
    """Returns the prompts of stored responses that the step does not have, in order."""
    step_ids = {prompt.id for prompt in step.prompts}
    ids = [*dict.fromkeys(x["prompt_id"] for x in responses if x["prompt_id"] not in step_ids)]
    if not ids:
        return []
    by_id = find_prompts(algo.trainer.datamodule.train_prompts, ids)
    fix = (
        "Replay a response to a prompt of your own in extend_rollouts, with"
        " generator.from_responses."
    )
    if step.replayed:
        fix = "With replay=, also pass the original run's data= and its data settings."
    for prompt_id in ids:
        if prompt_id not in by_id:
            raise UserError(
                f"{source} a response to the prompt {prompt_id!r}, which is neither in this rollout"
                f" step nor in the training data. {fix}"
            )
    return [by_id[prompt_id] for prompt_id in ids]


def rescore_groups(rollouts: Rollouts, stored: Rollouts, score_groups: ScoreGroups) -> None:
    """Scores again, in place, the step's groups that stored responses join.

    A response to any other prompt keeps its reward, which was computed in its original group.
    """
    is_joining = (stored.group_ids < len(rollouts.prompts)).tolist()
    pairs = zip(stored.score_records, is_joining, strict=True)
    stored.score_records = [record if joins else None for record, joins in pairs]
    score_groups([rollouts, stored])


def with_declared_types(response: StoredResponse, source: str) -> StoredResponse:
    """Returns a copy in which the numbers that a hook may have edited have their usual types."""
    converted: StoredResponse = {**response}
    converted["reward"] = float(as_scalar(response["reward"], source, "a reward"))
    converted["logprobs"] = as_numbers(response["logprobs"], source).float()
    converted["token_ids"] = as_numbers(response["token_ids"], source).int()
    return converted


def add_stored_responses(
    algo: PolicyAlgorithm, rollouts: Rollouts, stored: Rollouts | None
) -> Rollouts:
    """Returns the rollouts with the algorithm's stored responses (experience replay) appended.

    Stored responses that are excluded from training are left out.
    """
    stored = stored and stored.included().without_totals()
    if not stored:
        return rollouts
    algo.ledger.record_responses("stored", stored.lengths.tolist())
    group_ids = torch.cat([rollouts.group_ids, stored.group_ids])
    joined = join_rollouts([rollouts, stored], stored.prompts, group_ids)
    complete_attached(joined)
    return joined


def find_problem(responses: object) -> str | None:
    """Returns what is wrong with the result of `stored_responses` and how to fix it, or None."""
    expected = "Return a list of `rollouts.store(i)` results, or []."
    if not isinstance(responses, Sequence):
        return f"a {type(responses).__name__}. {expected}"
    for response in responses:
        if not isinstance(response, Mapping):
            return f"a list with a {type(response).__name__}. {expected}"
        if missing := StoredResponse.__required_keys__ - response.keys():
            return f"a response without {', '.join(sorted(missing))}. {expected}"
        if not isinstance(response["prompt_id"], str):
            return f"a response with the prompt_id {response['prompt_id']!r}. {expected}"
        if len(response["logprobs"]) != len(response["token_ids"]):
            return (
                f"a response with {len(response['token_ids'])} token_ids and"
                f" {len(response['logprobs'])} logprobs. Each token needs its log-prob."
            )
    return None


def rank_difference(responses: Sequence[StoredResponse]) -> str | None:
    """Returns an error text if the ranks have different stored responses, or else None.

    The ranks would otherwise train on different updates.
    """
    own = [(x["prompt_id"], hash(tuple(x["token_ids"].tolist()))) for x in responses]
    if all(other == own for other in all_gather(own)):
        return None
    return (
        "different responses on different ranks. Seed any randomness with the rollout step:"
        " random.Random(rollouts.rollout_step)."
    )


def as_rollouts(responses: Sequence[StoredResponse], step: Rollouts) -> Rollouts:
    """Converts stored responses to `Rollouts` that refer to the prompts of a rollout step."""
    stored = step.from_stored(responses)
    stored.parts = {name: values for name, values in stored.parts.items() if name in step.parts}
    # A stored response counts as at least 1 update old. It may come from another run, whose policy
    # versions cannot be compared with this run's.
    ages = [max(1, step.policy_version - response["policy_version"]) for response in responses]
    pairs = zip(stored.sizes, ages, strict=True)
    stored.token_ages = [torch.full((size,), age, dtype=torch.int32) for size, age in pairs]
    stored.stored_mask = torch.ones(len(stored), dtype=torch.bool)
    return stored
