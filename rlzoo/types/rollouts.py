"""The responses of a rollout step, with all that is known about them."""

from __future__ import annotations

from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from math import nan
from typing import TYPE_CHECKING, Annotated, Any, NamedTuple, TypedDict, cast

from rlzoo.compatibility import renamed_arguments, renamed_attribute
from rlzoo.errors import UserError
from rlzoo.types.batches import BatchRow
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
from rlzoo.types.prompts import InputKey, Prompt
from rlzoo.types.response_counts import ResponseCounts
from rlzoo.types.score_records import ScoreRecord
from rlzoo.types.turns import Span, Turn, sequence_spans

if TYPE_CHECKING:
    from torch import Tensor

# Values of rlzoo.rewards.base.Verdict
CORRECT = 1
UNVERIFIABLE = 2


class Episode(NamedTuple):
    """How a response used tools, or how its agent ran."""

    turns: int = 1  # answers of the policy
    calls: int = 0  # of tools
    invalid_calls: int = 0  # that could not be parsed, or name no tool
    seconds: float = 0.0  # in tools and the environment
    failed: str | None = None  # why the environment failed; the response then does not train
    tool_errors: int = 0  # calls in which the tool raised
    sequences: int | None = None  # that the calls of the agent form; None without an agent
    error: str | None = None  # that the agent raised, or a game that then did not finish
    limit: str | None = None  # the setting at which the agent or the game was stopped
    retries: int = 0  # requests that the agent's client sent again
    refused_calls: int = 0  # requests of the agent that got an error
    skipped_calls: int = 0  # of tools, in the last turn that environment.max_turns allows

    @property
    def is_aborted(self) -> bool:
        """Whether an agent or a game ended without a result, which the policy may have caused."""
        return self.failed is None and (self.error is not None or self.limit is not None)


class StoredResponse(TypedDict):
    """A response for experience replay, in types that a checkpoint may hold; see `Rollouts`.

    Every stored response has these keys. Further fields of `Rollouts` add theirs.
    """

    prompt_id: str
    token_ids: Tensor  # [L] int32
    logprobs: Tensor  # [L] float32 nats, of the policy that generated it
    policy_version: int
    reward: float
    parts: dict[str, float]
    verdict: int
    truncated: bool
    answer: str | None
    generated: Tensor | None  # [L] bool
    episode: dict[str, Any] | None


@renamed_arguments(sampler_logprobs="engine_logprobs")
@dataclass
class Rollouts:
    """All responses of one rollout step, one round of pilots or one validation.

    The responses to one prompt are its group; groups may differ in size. After generation every
    rank holds the same Rollouts in the same order, so that all ranks make the same decisions.

    These are the fields that hooks usually read, for N responses of L tokens each:

    Attributes:
        prompts: the distinct prompts, each with `question`, `answer`, `id` and `row`.
        group_ids: [N] int64, the index of each response's prompt in `prompts`.
        responses: N x [L] token ids, without the prompt.
        engine_logprobs: N x [L] log-probs of these tokens in the inference engine.
        rewards: [N] float32, the weighted sum of the reward's parts.
        parts: if the reward has several parts, the [N] unweighted scores of each, by name.
        truncated: [N] bool, whether the length limit cut the response off.
        selected: [N] bool, the responses that train; None until the algorithm's `select` has run.
        scores: N x [L] outputs of the trainer's models by name, such as "old_logprobs".
            `extend_rollouts` may attach its own values here, as N x [L] or as one tensor [N].
        turns: for each episode, the calls of the policy; None for a plain response.

    See also the properties `correct`, `lengths` and `masks`. The annotation of a field says whether
    it has a value per step, per response or per token. `rlzoo.types.fields` uses that to slice,
    join, send and save the field.
    """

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
    with_stored: Annotated[Rollouts | None, PerStep(temporary=True)] = None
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
    before_extension: Annotated[Rollouts | None, PerStep(temporary=True)] = None

    right = renamed_attribute("correct")
    sampler_logprobs = renamed_attribute("engine_logprobs")

    def __post_init__(self) -> None:
        for name, declared in FIELDS.items():
            if not isinstance(declared, ObjectPerResponse):
                continue
            # Also after `dataclasses.replace` has changed the number of responses
            if all(x is None for x in getattr(self, name) or ()):
                setattr(self, name, [None] * len(self))

    def __getstate__(self) -> dict[str, Any]:
        packed = {name: FIELDS[name].pack(value) for name, value in self.present_fields().items()}
        return vars(self) | packed | {"sizes": self.sizes}

    def __setstate__(self, state: dict[str, Any]) -> None:
        sizes = state.pop("sizes")
        present = (name for name in FIELDS if state.get(name) is not None)
        values = {name: FIELDS[name].unpack(state[name], sizes) for name in present}
        vars(self).update(state)
        vars(self).update(vars(Rollouts(**values)))  # with defaults for what an older pickle lacks

    def __len__(self) -> int:
        return len(self.responses)

    def present_fields(self) -> dict[str, Any]:
        """The fields that are not None, by name."""
        return {name: value for name in FIELDS if (value := getattr(self, name)) is not None}

    @property
    def sizes(self) -> list[int]:
        """[N] the length of each response, including the replies of tools."""
        return [response.numel() for response in self.responses]

    @property
    def lengths(self) -> Tensor:
        """[N] int64, the number of tokens that the policy generated in each response."""
        import torch

        if self.generated is None:
            return torch.tensor([len(r) for r in self.responses], dtype=torch.long)
        return torch.tensor([int(mask.sum()) for mask in self.generated], dtype=torch.long)

    @property
    def masks(self) -> list[Tensor]:
        """N x [L] bool, True on generated tokens and False on others, such as replies of tools."""
        import torch

        if self.generated is not None:
            return self.generated
        return [torch.ones(len(response), dtype=torch.bool) for response in self.responses]

    @property
    def correct(self) -> Tensor:
        """[N] bool, whether each response is correct, whatever its reward is."""
        return self.verdicts == CORRECT

    @property
    def is_stored(self) -> Tensor:
        """[N] bool, responses that the algorithm's `stored_responses` has added."""
        return self.truncated.new_zeros(len(self)) if self.stored_mask is None else self.stored_mask

    @property
    def is_added(self) -> Tensor:
        """[N] bool, responses that the algorithm's `extend_rollouts` has added."""
        return self.truncated.new_zeros(len(self)) if self.added_mask is None else self.added_mask

    @property
    def is_given(self) -> Tensor:
        """[N] bool, added responses that the policy has not generated; see `from_responses`."""
        if self.given_tokens is None:
            return self.truncated.new_zeros(len(self))
        return self.truncated.new_tensor([bool(mask.any()) for mask in self.given_tokens])

    @property
    def has_unknown_logprobs(self) -> bool:
        """Whether a given response has come without log-probs."""
        return any(mask.any() for mask in self.lacks_logprobs or ())

    def without_added(self) -> Rollouts:
        """The responses that the sampler has asked for, whatever `extend_rollouts` has returned."""
        if self.before_extension is not None:
            return self.before_extension
        if not self.is_added.any():
            return self
        return merge_groups([self.at(~self.is_added)])

    @staticmethod
    def join(parts: Iterable[Rollouts]) -> Rollouts:
        """Returns the responses of several `Rollouts` as one, sorted by group.

        Responses to prompts with equal ids form one group, in the order of the parts. Prompts
        without responses are left out.
        """
        parts = list(parts)
        if not parts:
            raise UserError("Rollouts.join got no parts. `rollouts.at([])` has no responses.")
        inputs: dict[str, InputKey] = {}
        for prompt in (prompt for part in parts for prompt in part.prompts):
            if inputs.setdefault(prompt.id, prompt.input_key) != prompt.input_key:
                raise UserError(
                    f"Two different prompts have the id {prompt.id!r}, so they cannot form one"
                    " group. Give each its own name in generator.new_prompt(parent, name)."
                )
        for part in parts:
            check_score_counts(part)
        return merge_groups(parts)

    @property
    def sources(self) -> list[str | None]:
        """[N] the data set of a mixture that each response's prompt is from; None without one."""
        return [self.prompts[group].source for group in self.group_ids.tolist()]

    @property
    def judged(self) -> Tensor:
        """[N] bool, responses whose reward calls them correct or wrong."""
        import torch

        without = self.sources_without_verdicts
        flags = [self.has_verdicts and source not in without for source in self.sources]
        return torch.tensor(flags, dtype=torch.bool)

    @property
    def excluded(self) -> Tensor:
        """[N] bool, responses whose reward does not count. They influence no estimate, baseline or
        normalization, as if they had not been generated."""
        excluded = self.verdicts == UNVERIFIABLE
        return excluded | self.truncated if self.drop_truncated else excluded

    def included(self) -> Rollouts:
        """The rollouts without the excluded ones."""
        return self.at((~self.excluded).nonzero()[:, 0].tolist()) if self.excluded.any() else self

    @property
    def comparable(self) -> bool:
        """Whether the responses are on-policy: neither read from a file nor generated ahead."""
        return not self.replayed and self.lag == 0

    @property
    def is_first(self) -> bool:
        """Whether these are the first rollouts that the run trains on."""
        return self.rollout_step == 0 or self.follows_empty_steps

    @property
    def has_old_tokens(self) -> bool:
        """Whether older weights than `policy_version` have sampled a token."""
        return any(ages.any() for ages in self.token_ages or ())

    @property
    def forward_indices(self) -> list[int]:
        """The rollouts in the training passes; all, if that is not yet known."""
        if self.needs_forward is None:
            return list(range(len(self)))
        return [i for i, is_needed in enumerate(self.needs_forward.tolist()) if is_needed]

    def num_tokens(self, i: int) -> int:
        """Tokens of rollout i, prompt and response."""
        return len(self.prompt_ids(i)) + len(self.responses[i])

    def prompt_ids(self, i: int) -> Sequence[int]:
        """The prompt tokens of rollout i; empty if it is an episode whose calls never read them."""
        turns = self.turns[i]
        if turns is not None and all(turn.context is not None for turn in turns):
            return ()
        return self.prompts[int(self.group_ids[i])].token_ids

    def spans(self, i: int) -> tuple[Span, ...]:
        """The sequences of episode i; () if all its tokens follow the prompt."""
        return sequence_spans(self.turns[i], len(self.responses[i]))

    def sequence_lengths(self, i: int) -> list[int]:
        """Tokens of each sequence of rollout i; their sum is `num_tokens`."""
        first = -len(self.prompt_ids(i))  # position of the prompt
        lengths = [x.stop - (first if x.context is None else x.context) for x in self.spans(i)]
        return lengths or [self.num_tokens(i)]

    def store(self, i: int) -> StoredResponse:
        """Returns response i as a dictionary, which `stored_responses` can return in a later step.

        Its tensors are copies, since a view would keep the tokens of the whole step in memory and
        in checkpoints.
        """
        stored: dict[str, Any] = {"prompt_id": self.prompts[int(self.group_ids[i])].id}
        for name, declared in FIELDS.items():
            if declared.key:
                value = getattr(self, name)
                stored[declared.key] = None if value is None else declared.item(value, i)
        return cast(StoredResponse, stored)

    def from_stored(self, responses: Sequence[StoredResponse]) -> Rollouts:
        """Results of `store` as rollouts of this step, which must have their prompts."""
        import torch

        empty = self.at([]).without_totals()
        if not responses:
            return empty
        sizes = [len(response["token_ids"]) for response in responses]
        values: dict[str, Any] = {}
        for name, declared in FIELDS.items():
            if not isinstance(declared, PerStep):
                items = [x.get(declared.key) if declared.key else None for x in responses]
                values[name] = declared.from_items(items, sizes)
        groups = {prompt.id: group for group, prompt in enumerate(self.prompts)}
        values["group_ids"] = torch.tensor([groups[x["prompt_id"]] for x in responses])
        return replace(empty, **values)

    def at(self, indices: Sequence[int] | Tensor) -> Rollouts:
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

    def without_totals(self) -> Rollouts:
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

    def rows(self, indices: Iterable[int] | None = None) -> list[BatchRow]:
        """Some rollouts, or all, as `collate` takes them, without their scores."""
        per_token = self.batch_values()
        rows = []
        for i in range(len(self)) if indices is None else indices:
            prompt = self.prompts[int(self.group_ids[i])]
            tokens = {name: values[i] for name, values in per_token.items()}
            generated = None if self.generated is None else self.generated[i]
            ids = self.prompt_ids(i), self.responses[i]
            spans = self.spans(i)
            rows.append(BatchRow(*ids, tokens, generated, prompt.media_hash, spans, prompt.images))
        return rows


FIELDS = read_declarations(Rollouts)


def join_rollouts(parts: Sequence[Rollouts], prompts: list[Prompt], group_ids: Tensor) -> Rollouts:
    """The responses of several `Rollouts`, one after the other.

    Args:
        group_ids: [N] index of each response's prompt in `prompts`.
    """
    sizes = [part.sizes for part in parts]
    values = {
        name: declared.join([getattr(part, name) for part in parts], sizes)
        for name, declared in FIELDS.items()
    }
    return replace(parts[-1], **values | {"prompts": prompts, "group_ids": group_ids})


def merge_groups(parts: Sequence[Rollouts]) -> Rollouts:
    """`Rollouts.join` without its checks."""
    indices: dict[str, int] = {}  # prompt id -> index in the result
    prompts = list[Prompt]()
    group_ids = list[int]()
    for part in parts:
        for i in part.group_ids.tolist():
            prompt = part.prompts[i]
            if indices.setdefault(prompt.id, len(prompts)) == len(prompts):
                prompts.append(prompt)
            group_ids.append(indices[prompt.id])
    order = sorted(range(len(group_ids)), key=group_ids.__getitem__)
    return join_rollouts(parts, prompts, parts[0].group_ids.new_tensor(group_ids)).at(order)


def check_score_counts(rollouts: Rollouts) -> None:
    """Raises a UserError unless rewards and scores have one entry for each response."""
    counts = {f"scores[{name!r}]": len(values) for name, values in rollouts.scores.items()}
    for name, count in {"rewards": len(rollouts.rewards), **counts}.items():
        if count != len(rollouts):
            raise UserError(
                f"rollouts.{name} has {count} entries for {len(rollouts)} responses. Give"
                " each response one."
            )


def collect_per_token(
    values: Sequence[Mapping[str, Tensor]], sizes: Sequence[int]
) -> dict[str, Any]:
    """name -> N x [L], from the values of each of N responses by the names of their fields.

    Args:
        sizes: [N] tokens of each response, for those that lack a value that others have.
    """
    names = dict.fromkeys(name for response in values for name in response)
    return {name: FIELDS[name].from_items([x.get(name) for x in values], sizes) for name in names}
