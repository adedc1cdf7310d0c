"""All fields of `Rollouts`, each annotated with how it is sliced, joined and saved.

`rlzoo.types.fields` defines these declarations.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import nan
from typing import TYPE_CHECKING, Annotated, Any, Self

from rlzoo.types.episodes import Episode
from rlzoo.types.fields import (
    Named,
    ObjectPerResponse,
    PerResponse,
    PerStep,
    PerToken,
    PerTokenOrResponse,
    StepSet,
    StepTotal,
    TensorPerResponse,
    TuplePerResponse,
    read_declarations,
)
from rlzoo.types.prompts import Prompt
from rlzoo.types.response_counts import ResponseCounts
from rlzoo.types.score_records import ScoreRecord
from rlzoo.types.turns import Turn

if TYPE_CHECKING:
    from torch import Tensor


@dataclass
class RolloutFields:
    """The fields of `Rollouts`, and generic operations on all of them, such as slicing."""

    prompts: Annotated[list[Prompt], PerStep()]  # P distinct prompts
    # [N] for each response, the index of its prompt in `prompts`.
    group_ids: Annotated[Tensor, PerResponse("int64", key=None, column=None)]
    responses: Annotated[  # N x [L] token ids
        list[Tensor],
        PerToken("int64", saved_as="int32", key="token_ids", column="response_ids", in_batch=False),
    ]
    # N x [L] the inference engine's log-prob of each response token, in nats.
    engine_logprobs: Annotated[
        list[Tensor], PerToken("float32", key="logprobs", column="sampler_logprobs")
    ]
    # [N] True if the length limit cut the response off.
    truncated: Annotated[Tensor, PerResponse("bool")]
    rewards: Annotated[  # [N]
        Tensor, PerResponse("float32", saved_as="float64", key="reward", column="reward")
    ]
    # [N] whether each response is correct, wrong or unverifiable, as values of
    # rlzoo.rewards.base.Verdict.
    verdicts: Annotated[Tensor, PerResponse("int8", key="verdict", column=None)]
    # The number of optimizer steps that the policy had taken when it generated these responses. If
    # `token_ages` is set, some tokens may come from older weights, and their ages count back from
    # this step.
    policy_version: Annotated[int, PerStep(key="policy_version", column="policy_version")]
    rollout_step: Annotated[int, PerStep(column="rollout_step")]
    # Whether truncated responses are excluded (`reward.truncated=drop` or `algo.overlong_filter`).
    drop_truncated: Annotated[bool, PerStep()] = False
    # False if the reward gives only a score, and calls no response correct or wrong. Algorithms
    # that need correctness then treat a reward of 1 or more as correct.
    has_verdicts: Annotated[bool, PerStep(combine=all)] = True
    # In a mixture of data sets, the names of the data sets that have no correctness labels: their
    # reward only gives a score.
    sources_without_verdicts: Annotated[frozenset[str | None], StepSet()] = frozenset()
    # How many tokens were sampled in a near tie with another token, so that rounding errors could
    # have changed the choice. It is 0 with vLLM, which does not count them.
    num_near_ties: Annotated[int, StepTotal()] = 0
    # Maps each reward function to the number of responses on which it raised, timed out or returned
    # an invalid value. If such a response is still trained on, it gets the function's worst score,
    # or 0 if 0 is worse; see `counted_scores`.
    failed: Annotated[Mapping[str, int], StepTotal()] = field(default_factory=dict)
    # The number of responses whose reference answer cannot be parsed.
    num_unparsed_references: Annotated[int, StepTotal()] = 0
    # Generation time of the slowest rank; 0 if nothing was generated
    sampling_seconds: Annotated[float, StepTotal()] = 0.0
    # How many rounds of generation the rollout step took.
    rounds: Annotated[int, PerStep()] = 1
    # Whether the responses were read from a file instead of generated.
    replayed: Annotated[bool, PerStep()] = False
    # The number of optimizer steps between generating these responses and training on them. It is 0
    # if `token_ages` tracks this delay per token instead.
    lag: Annotated[int, PerStep()] = 0
    # N x [L] each token's age: how many optimizer steps before `policy_version` the token was
    # sampled. This field is set if tokens can be stale: with `max_staleness`, partial rollouts,
    # experience replay, or older pilots (trial responses that estimated a prompt's difficulty). If
    # the algorithm supplies a response together with its log-probs, that response also counts as
    # stale.
    token_ages: Annotated[list[Tensor] | None, PerToken("int32", key=None)] = None
    # True if no earlier rollout step had responses to train on. That happens with partial rollouts,
    # and with a sampler that sets `max_step_ratio`.
    follows_empty_steps: Annotated[bool, PerStep()] = False
    # [N] the answer extracted from each response, if any
    answers: Annotated[
        Sequence[str | None], ObjectPerResponse(str, key="answer", column="answer_read")
    ] = ()
    # One token mask per response, N x [L], True where the policy generated the token. It is False
    # on tokens that the policy only reads, such as tool replies, the chat template around them, and
    # a prefix that the algorithm supplied. None means that the policy generated all tokens.
    generated: Annotated[list[Tensor] | None, PerToken("bool", fill=True, in_batch=False)] = None
    # [N] statistics of each response's tool use, if any.
    episodes: Annotated[
        Sequence[Episode | None], ObjectPerResponse(Episode, key="episode", column=None)
    ] = ()
    # Maps each reward function's name to its [N] unweighted scores. A score is NaN if the function
    # does not apply to the response. The dict is empty if the reward has only one score.
    parts: Annotated[
        Mapping[str, Tensor], Named(PerResponse("float32", fill=nan), column="reward")
    ] = field(default_factory=dict)
    # [N] the weight of each rollout in the loss. None means 1 for all.
    weights: Annotated[Tensor | None, PerResponse("float32", fill=1, temporary=True)] = None
    # [N] False on rollouts that the sampler excludes from training. None excludes none.
    sampler_mask: Annotated[Tensor | None, PerResponse("bool", fill=True, temporary=True)] = None
    # [N] True on the rollouts that count in their group's baseline. It is set only for a user's own
    # training code, since an algorithm's hooks do not receive the other rollouts.
    baseline_mask: Annotated[Tensor | None, PerResponse("bool", temporary=True)] = field(
        default=None, kw_only=True
    )
    # [N] True on the rollouts that are selected for training.
    selected: Annotated[Tensor | None, PerResponse("bool", temporary=True)] = None
    # The number of prompt tokens that prefix sharing saves. With prefix sharing, a training pass
    # computes a prompt once for several responses. Set by `prepare_updates`.
    shared_tokens: Annotated[int, PerStep()] = 0
    # [N] each response's mean advantage times its weight; see `response_advantages`.
    advantages: Annotated[
        Tensor | None, PerResponse("float32", temporary=True, column="advantage")
    ] = None
    # [N] True on rollouts that need a forward pass in training. None until that is known.
    needs_forward: Annotated[Tensor | None, PerResponse("bool", temporary=True)] = None
    # Per-token outputs of the trainer's models, by name: old_logprobs, ref_logprobs, values or an
    # algorithm's own score. Each entry is N x [L], one tensor per response. An output that was not
    # computed has no entry, and a response that was not scored has an empty tensor.
    scores: Annotated[
        dict[str, list[Tensor]],
        Named(PerTokenOrResponse("float32", fill=None), key=None, column=None),
    ] = field(default_factory=dict)
    # [N] True on responses that come from an earlier step, through experience replay. None if there
    # are none.
    stored_mask: Annotated[Tensor | None, PerResponse("bool", key=None, column=None)] = None
    # This step's responses together with those from experience replay, if there are any; set by
    # `prepare_updates`.
    with_stored: Annotated[Self | None, PerStep(temporary=True)] = None
    # [N] each episode's turns in order; a turn is one answer of the policy. The entry is None for
    # an ordinary response that is not an episode.
    turns: Annotated[Sequence[tuple[Turn, ...] | None], TuplePerResponse(Turn)] = ()
    # [N] the data needed to recompute each response's reward when its group changes. None if no
    # reward function compares the responses of a group.
    score_records: Annotated[
        Sequence[ScoreRecord | None],
        ObjectPerResponse(ScoreRecord, key="score_record", column=None),
    ] = ()
    # [N] True on responses that count as unverifiable through no fault of the policy, as when a
    # judge gave no score or a reward service was down. None if there are none.
    ungraded_mask: Annotated[
        Tensor | None, PerResponse("bool", key="ungraded", column="ungraded")
    ] = None
    # [N] the diagnostic counts, such as reward failures, of each pilot. A pilot is a trial response
    # that estimates a prompt's difficulty; other responses have None. The counts are added to the
    # totals of the rollout step that trains on the pilot.
    pilot_counts: Annotated[
        Sequence[ResponseCounts | None], ObjectPerResponse(ResponseCounts, key=None, column=None)
    ] = ()
    # The data that `rlzoo.loop.replay` needs to repeat this step's training from saved rollouts.
    # Set by `prepare_updates`.
    training_record: Annotated[dict[str, Any] | None, PerStep(temporary=True)] = None
    # [N] the rewards after the algorithm's `shape_rewards` hook. None if the hook left the rewards
    # unchanged and the algorithm has no `extend_rollouts` hook.
    shaped_rewards: Annotated[Tensor | None, PerResponse("float32", temporary=True)] = None

    # This field and the following ones serve the algorithm hook `extend_rollouts`. This mask, [N],
    # is True on responses that the hook added. It is None if the algorithm has no such hook.
    added_mask: Annotated[Tensor | None, PerResponse("bool", key=None, column="added")] = None
    # One token mask per response, N x [L]. It is True on tokens that were not sampled, but supplied
    # by the algorithm through `from_responses`.
    given_tokens: Annotated[list[Tensor] | None, PerToken("bool")] = None
    # One token mask per response, N x [L], True on tokens that the algorithm supplied without
    # log-probs. The `engine_logprobs` of these tokens are 0.
    lacks_logprobs: Annotated[list[Tensor] | None, PerToken("bool")] = None
    # [N] an id for each response, unique within the run. It stays the same when `extend_rollouts`
    # slices or joins the rollouts.
    serial_numbers: Annotated[
        Tensor | None, PerResponse("int64", fill=-1, key=None, column=None)
    ] = None
    # [N] True if the `extend_rollouts` hook set the response's reward. Such a reward is kept when
    # the group's rewards are recomputed. None if no reward function compares the responses of a
    # group.
    has_assigned_reward: Annotated[Tensor | None, PerResponse("bool", column=None)] = None
    # The names of the entries that `extend_rollouts` added to `scores`.
    attached: Annotated[frozenset[str], StepSet()] = frozenset()
    # The rollouts as they were before `extend_rollouts` ran; see `without_added`.
    before_extension: Annotated[Self | None, PerStep(temporary=True)] = None

    # With `algo.routing_replay`, these are the experts that the engine chose for each response,
    # N x [L, layers, k], and for its prompt, N x [P, layers, k]; see `rlzoo.types.routes`.
    routes: Annotated[Sequence[Tensor | None], TensorPerResponse()] = ()
    prompt_routes: Annotated[Sequence[Tensor | None], TensorPerResponse()] = ()

    # [N] the named texts that reward functions have logged for each response, if any.
    logged_texts: Annotated[
        Sequence[Mapping[str, str] | None], ObjectPerResponse(dict, key=None, column=None)
    ] = field(default=(), kw_only=True)
    # [N] True on responses that a stop string ended inside a thought. None without stop strings.
    stopped_in_thought: Annotated[Tensor | None, PerResponse("bool", key=None)] = field(
        default=None, kw_only=True
    )

    # The top-k and top-p with which the responses were sampled for training. Validation and test
    # responses keep the defaults.
    top_k: Annotated[int, PerStep()] = field(default=0, kw_only=True)
    top_p: Annotated[float, PerStep()] = field(default=1.0, kw_only=True)
    # With top-k or top-p, these are the two fields of each response's `SamplingMask`, once the
    # trainer has found it.
    mask_ids: Annotated[Sequence[Tensor | None], TensorPerResponse()] = field(
        default=(), kw_only=True
    )
    mask_counts: Annotated[Sequence[Tensor | None], TensorPerResponse()] = field(
        default=(), kw_only=True
    )

    def __post_init__(self) -> None:
        for name, declared in FIELDS.items():
            if not isinstance(declared, ObjectPerResponse):
                continue
            # If a per-response list holds only None, resize it: `dataclasses.replace` may have
            # changed the number of responses.
            if all(x is None for x in getattr(self, name) or ()):
                setattr(self, name, [None] * len(self))

    def __len__(self) -> int:
        return len(self.responses)

    @property
    def sizes(self) -> list[int]:
        """[N] the length of each response, including the replies of tools."""
        return [response.numel() for response in self.responses]

    def present_fields(self) -> dict[str, Any]:
        """Returns the fields that are not None, by name."""
        return {name: value for name in FIELDS if (value := getattr(self, name)) is not None}

    def at(self, indices: Sequence[int] | Tensor) -> Self:
        """Returns the rollouts at some indices, or where a mask [N] is True.

        Their weights, selection and advantages are dropped. All prompts are kept, even those left
        without a rollout.
        """
        import torch

        index = indices.cpu() if isinstance(indices, torch.Tensor) else torch.tensor([*indices])
        indices = torch.arange(len(self))[index].flatten().tolist() if index.numel() else []
        values: dict[str, Any] = {
            name: None if FIELDS[name].temporary else FIELDS[name].at(value, indices)
            for name, value in self.present_fields().items()
        }
        return replace(self, **values)

    def without_totals(self) -> Self:
        """Returns a copy with the per-step counters, such as generation time, reset to zero.

        Responses that move to another rollout step must not be counted there again.
        """
        totals = (name for name, declared in FIELDS.items() if isinstance(declared, StepTotal))
        return replace(self, **{name: type(getattr(self, name))() for name in totals})

    def batch_values(self) -> dict[str, list[Tensor]]:
        """Returns the per-token fields that go into a microbatch, by field name.

        Each is N x [L], one tensor per response.
        """
        return {
            name: value
            for name, declared in FIELDS.items()
            if isinstance(declared, PerToken) and declared.in_batch
            if (value := getattr(self, name)) is not None
        }


FIELDS = read_declarations(RolloutFields)


def collect_per_token(
    values: Sequence[Mapping[str, Tensor]], sizes: Sequence[int]
) -> dict[str, Any]:
    """Converts N dicts of per-token tensors, one per response, to a dict of N x [L] lists.

    Args:
        sizes: [N] the length of each response, used to fill in a value that it lacks and others
            have.
    """
    names = dict.fromkeys(name for response in values for name in response)
    return {name: FIELDS[name].from_items([x.get(name) for x in values], sizes) for name in names}
