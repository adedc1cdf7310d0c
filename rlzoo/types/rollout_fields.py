"""All fields of `Rollouts`, each with its declaration (`rlzoo.types.fields`)."""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import nan
from typing import TYPE_CHECKING, Annotated, Any, Self, TypeVar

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
    """The data of `Rollouts`, with the operations that follow from the declarations alone."""

    prompts: Annotated[list[Prompt], PerStep()]  # P, distinct
    # [N] index into prompts
    group_ids: Annotated[Tensor, PerResponse("int64", key=None, column=None)]
    responses: Annotated[  # N x [L] token ids
        list[Tensor],
        PerToken("int64", saved_as="int32", key="token_ids", column="response_ids", in_batch=False),
    ]
    # N x [L] nats, as the engine reports them
    engine_logprobs: Annotated[
        list[Tensor], PerToken("float32", key="logprobs", column="sampler_logprobs")
    ]
    truncated: Annotated[Tensor, PerResponse("bool")]  # [N] whether the length limit cut it off
    rewards: Annotated[  # [N]
        Tensor, PerResponse("float32", saved_as="float64", key="reward", column="reward")
    ]
    # [N] values of rlzoo.rewards.base.Verdict
    verdicts: Annotated[Tensor, PerResponse("int8", key="verdict", column=None)]
    # Optimizer steps taken by the weights that generated
    policy_version: Annotated[int, PerStep(key="policy_version", column="policy_version")]
    rollout_step: Annotated[int, PerStep(column="rollout_step")]
    # Whether truncated responses are excluded (`reward.truncated`)
    drop_truncated: Annotated[bool, PerStep()] = False
    # False if the reward is only a number, so that no response is called correct or wrong; a reward
    # of 1 or more still counts as correct for algorithms that need it
    has_verdicts: Annotated[bool, PerStep(combine=all)] = True
    # The sources of a mixture whose reward is only a number
    sources_without_verdicts: Annotated[frozenset[str | None], StepSet()] = frozenset()
    num_near_ties: Annotated[int, StepTotal()] = 0  # tokens whose choice rounding errors may change
    # reward part -> responses on which it raised, timed out or returned an invalid value; they get
    # no reward from it
    failed: Annotated[Mapping[str, int], StepTotal()] = field(default_factory=dict)
    # Responses whose reference answer cannot be parsed
    num_unparsed_references: Annotated[int, StepTotal()] = 0
    # Generation time of the slowest rank; 0 if nothing was generated
    sampling_seconds: Annotated[float, StepTotal()] = 0.0
    rounds: Annotated[int, PerStep()] = 1  # generation rounds of the rollout step
    replayed: Annotated[bool, PerStep()] = False  # read from a file instead of generated
    lag: Annotated[int, PerStep()] = 0  # optimizer steps between generation and training
    # N x [L] with `max_staleness`, partial rollouts, stored responses or older pilots: optimizer
    # steps between the weights that sampled a token and `policy_version`
    token_ages: Annotated[list[Tensor] | None, PerToken("int32", key=None)] = None
    # Whether no earlier rollout step had responses to train on
    follows_empty_steps: Annotated[bool, PerStep()] = False
    # [N] the answer extracted from each response, if any
    answers: Annotated[
        Sequence[str | None], ObjectPerResponse(str, key="answer", column="answer_read")
    ] = ()
    # N x [L] False on tokens of a response that the policy only reads: the replies of tools with
    # the chat template around them, and a prefix; None: there are none
    generated: Annotated[list[Tensor] | None, PerToken("bool", fill=True, in_batch=False)] = None
    # [N] the use of tools in each response, if any
    episodes: Annotated[
        Sequence[Episode | None], ObjectPerResponse(Episode, key="episode", column=None)
    ] = ()
    # reward part -> [N] unweighted; NaN where the part does not apply
    parts: Annotated[
        Mapping[str, Tensor], Named(PerResponse("float32", fill=nan), column="reward")
    ] = field(default_factory=dict)
    # [N] weight of each rollout in the loss; None: 1
    weights: Annotated[Tensor | None, PerResponse("float32", fill=1, temporary=True)] = None
    # [N] rollouts that the sampler leaves for training; None: all
    sampler_mask: Annotated[Tensor | None, PerResponse("bool", fill=True, temporary=True)] = None
    # [N] rollouts that train; set by `training_groups`
    selected: Annotated[Tensor | None, PerResponse("bool", temporary=True)] = None
    # Prompt tokens that the training passes share between responses; set by `prepare_updates`
    shared_tokens: Annotated[int, PerStep()] = 0
    # [N] see `response_advantages`
    advantages: Annotated[
        Tensor | None, PerResponse("float32", temporary=True, column="advantage")
    ] = None
    # [N] rollouts in the training passes; None: not yet known
    needs_forward: Annotated[Tensor | None, PerResponse("bool", temporary=True)] = None
    # name -> N x [L] from the trainer's models: old_logprobs, ref_logprobs, values or an
    # algorithm's own score. A name is absent if it was not computed; the tensor of a rollout that
    # was not scored is empty.
    scores: Annotated[
        dict[str, list[Tensor]],
        Named(PerTokenOrResponse("float32", fill=None), key=None, column=None),
    ] = field(default_factory=dict)
    # [N] see `is_stored`; None: no response is
    stored_mask: Annotated[Tensor | None, PerResponse("bool", key=None, column=None)] = None
    # The new and the stored responses together, if any were stored; set by `prepare_updates`
    with_stored: Annotated[Self | None, PerStep(temporary=True)] = None
    # [N] the calls of the policy in each episode, in their order; None for a plain response
    turns: Annotated[Sequence[tuple[Turn, ...] | None], TuplePerResponse(Turn)] = ()
    # [N] what is needed to score a group again; None if no part of the reward compares responses
    score_records: Annotated[
        Sequence[ScoreRecord | None],
        ObjectPerResponse(ScoreRecord, key="score_record", column=None),
    ] = ()
    # [N] responses that are unverifiable because a judge gave no score or a reward had an outage;
    # None: none is
    ungraded_mask: Annotated[
        Tensor | None, PerResponse("bool", key="ungraded", column="ungraded")
    ] = None
    # [N] for pilots, which count in the rollout step that trains on them; else None
    pilot_counts: Annotated[
        Sequence[ResponseCounts | None], ObjectPerResponse(ResponseCounts, key=None, column=None)
    ] = ()
    # What a replay needs to repeat the step (`rlzoo.loop.replay`); set by `prepare_updates`
    training_record: Annotated[dict[str, Any] | None, PerStep(temporary=True)] = None
    # [N] the result of the algorithm's `shape_rewards`, unless that leaves the rewards as they are
    shaped_rewards: Annotated[Tensor | None, PerResponse("float32", temporary=True)] = None

    # The remaining fields are for algorithms with `extend_rollouts`.
    # [N] see `is_added`; None: no response is
    added_mask: Annotated[Tensor | None, PerResponse("bool", key=None, column="added")] = None
    # N x [L] True on the tokens of `from_responses`
    given_tokens: Annotated[list[Tensor] | None, PerToken("bool")] = None
    # N x [L] True on those of them that came without log-probs; their `engine_logprobs` are 0
    lacks_logprobs: Annotated[list[Tensor] | None, PerToken("bool")] = None
    # [N] identifies a response of the run, however the hook slices and joins it
    serial_numbers: Annotated[
        Tensor | None, PerResponse("int64", fill=-1, key=None, column=None)
    ] = None
    # [N] whether the hook has set the reward, which stays when the group is scored again; None if
    # no part of the reward compares responses
    has_assigned_reward: Annotated[Tensor | None, PerResponse("bool", column=None)] = None
    # The names in `scores` that the hook has attached
    attached: Annotated[frozenset[str], StepSet()] = frozenset()
    # What the hook has got; see `without_added`
    before_extension: Annotated[Self | None, PerStep(temporary=True)] = None

    def __post_init__(self) -> None:
        for name, declared in FIELDS.items():
            if not isinstance(declared, ObjectPerResponse):
                continue
            # Also after `dataclasses.replace` has changed the number of responses
            if all(x is None for x in getattr(self, name) or ()):
                setattr(self, name, [None] * len(self))

    def __len__(self) -> int:
        return len(self.responses)

    @property
    def sizes(self) -> list[int]:
        """[N] the length of each response, including the replies of tools."""
        return [response.numel() for response in self.responses]

    def present_fields(self) -> dict[str, Any]:
        """The fields that are not None, by name."""
        return {name: value for name in FIELDS if (value := getattr(self, name)) is not None}

    def at(self, indices: Sequence[int] | Tensor) -> Self:
        """The rollouts at some indices or [N] bool, without weights, selection and advantages.

        All prompts stay, also those without a rollout.
        """
        import torch

        if isinstance(indices, torch.Tensor):
            indices = torch.arange(len(self))[indices].tolist()
        values: dict[str, Any] = {
            name: None if FIELDS[name].temporary else FIELDS[name].at(value, indices)
            for name, value in self.present_fields().items()
        }
        return replace(self, **values)

    def without_totals(self) -> Self:
        """The rollouts without the counts and seconds of their generation, for responses that join
        another rollout step than the one that has counted them."""
        totals = (name for name, declared in FIELDS.items() if isinstance(declared, StepTotal))
        return replace(self, **{name: type(getattr(self, name))() for name in totals})

    def batch_values(self) -> dict[str, list[Tensor]]:
        """name -> N x [L], the fields that a microbatch has under their names."""
        return {
            name: value
            for name, declared in FIELDS.items()
            if isinstance(declared, PerToken) and declared.in_batch
            if (value := getattr(self, name)) is not None
        }


FIELDS = read_declarations(RolloutFields)
AnyRollouts = TypeVar("AnyRollouts", bound=RolloutFields)


def collect_per_token(
    values: Sequence[Mapping[str, Tensor]], sizes: Sequence[int]
) -> dict[str, Any]:
    """name -> N x [L], from the values of each of N responses by the names of their fields.

    Args:
        sizes: [N] tokens of each response, for those that lack a value that others have.
    """
    names = dict.fromkeys(name for response in values for name in response)
    return {name: FIELDS[name].from_items([x.get(name) for x in values], sizes) for name in names}
