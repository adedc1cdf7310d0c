"""Data that passes between the packages: prompts, rollouts, advantages, microbatches and updates.

Letters in shapes: P prompts, N rollouts of a rollout step, B rollouts of a microbatch, L tokens of
one response, T response tokens (padded), S prompt plus response tokens (padded), V vocabulary.
"""

from __future__ import annotations

from collections import Counter
from collections.abc import Callable, Iterable, Mapping, Sequence
from dataclasses import dataclass, field, replace
from fractions import Fraction
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, TypedDict

from rlzoo.compatibility import renamed_arguments, renamed_attribute
from rlzoo.errors import UserError

if TYPE_CHECKING:  # checks of settings and data, and the verifier's workers, start without torch
    import torch
    from torch import Tensor
    from transformers import PreTrainedModel

TOLERANCE = "answer_tolerance"  # key in `Prompt.row`, which is stored with the rollouts
ACCEPTED = "any_of_answers"  # the same
# Values of rlzoo.rewards.base.Verdict
CORRECT = 1
UNVERIFIABLE = 2

# Parameters of a gradient norm: conf/sampler/gvm.yaml explains them.
NormOf = Literal["head", "embed_tokens", "lm_head", "last_layer", "full"]
PolicyFactory = Callable[[], "PreTrainedModel"]
OptimizerFactory = Callable[[Iterable[dict[str, Any]]], "torch.optim.Optimizer"]
SchedulerFactory = Callable[["torch.optim.Optimizer"], Any]  # builds a learning-rate schedule


def get_cell(row: Mapping[str, Any], name: str, default: Any = None) -> Any:
    """The value of a column. Dots lead into objects and lists, unless a column has that name; `:-1`
    is all but the last of a list.

    Returns:
        `default` if the row has no such column, None below a null.
    """
    if name in row:
        return row[name]
    value: Any = row
    for part in name.split("."):
        if value is None:
            return None
        try:
            is_list = isinstance(value, list)
            value = (
                value[:-1] if is_list and part == ":-1" else value[int(part) if is_list else part]
            )
        except (LookupError, TypeError, ValueError):
            return default
    return value


@dataclass(frozen=True)
class Prompt:
    """One question with its reference answer.

    Attributes:
        id: the same across runs, splits, filters and shuffles; budgets are keyed by it.
        question: text of the user message, before any chat template.
        answer: reference answer as text, without a box.
        solution: worked solution, if the data has one (`algo=sft` trains on it).
        row: the other columns of the data set, such as level and subject, for rewards and tables.
            A nested column is a dict.
        token_ids: the rendered prompt; empty until a template has encoded it.
        opens_think: whether the rendered prompt ends in `<think>`, so that the response starts
            inside the reasoning and has no opening tag.
        turns: the full chat as messages with role and content, if the data has one. `question` is
            then its text, and no template is applied.
        is_text: whether the data has the chat as text, so that reward functions get texts.
        observation: text that an environment adds to the question, if any.
        row_hash: of `row` if an environment reads it, since prompts may then have the same question
            and differ; else 0.
        ground_truth: the reference answer if it is an object or a list; `answer` is its JSON.
        grader: the class that scores answers to a generated task, such as
            `rlzoo.tasks.grading.TaskPool`; None: the reward compares them with `answer`.
        source: the name of its data set, if the data has several.
        completion: the solution as messages, if `solution` does not have all of them: thoughts,
            calls of tools, several turns.
        template_arguments: what the row passes to the chat template, such as `tools`.
    """

    id: str
    question: str
    answer: str
    solution: str | None = None
    row: Mapping[str, Any] = field(default_factory=dict)
    token_ids: tuple[int, ...] = ()
    opens_think: bool = False
    turns: tuple[dict[str, Any], ...] | None = None
    observation: str | None = None
    row_hash: int = 0
    grader: type[Any] | None = None
    is_text: bool = False
    ground_truth: Any = None
    source: str | None = None
    completion: tuple[dict[str, Any], ...] | None = None
    template_arguments: Mapping[str, Any] = field(default_factory=dict)

    @property
    def reference(self) -> Any:
        """The reference answer as the data has it: text, or an object."""
        return self.answer if self.ground_truth is None else self.ground_truth

    @property
    def accepted_answers(self) -> Sequence[str]:
        """The answers of which each is correct; `answer` is the first."""
        return self.row.get(ACCEPTED) or (self.answer,)

    @property
    def tolerance(self) -> Fraction:
        """Largest distance from the reference answer at which a number is correct."""
        return Fraction(self.row.get(TOLERANCE, 0))


class Episode(NamedTuple):
    """How a response used tools."""

    turns: int = 1  # answers of the policy
    calls: int = 0  # of tools
    invalid_calls: int = 0  # that could not be parsed, or name no tool
    seconds: float = 0.0  # in tools and the environment
    failed: str | None = None  # why the environment failed; the response then does not train


class StoredResponse(TypedDict):
    """A response for experience replay, in types that a checkpoint may hold; see `Rollouts`."""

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
    """All rollouts of one rollout step, one round of pilots or one validation.

    The responses to one prompt are its group; groups may differ in size. After generation every
    rank holds the same Rollouts in the same order, so that all ranks make the same decisions.
    """

    prompts: list[Prompt]  # P, distinct
    group_ids: Tensor  # [N] int64, index into prompts
    responses: list[Tensor]  # N x [L] int64 token ids
    engine_logprobs: list[Tensor]  # N x [L] float32 nats, as the engine reports them
    truncated: Tensor  # [N] bool, whether the length limit cut the response off
    rewards: Tensor  # [N] float32
    verdicts: Tensor  # [N] int8, values of rlzoo.rewards.base.Verdict
    policy_version: int  # optimizer steps taken by the weights that generated
    rollout_step: int
    drop_truncated: bool = False  # whether truncated responses are excluded (`reward.truncated`)
    # False if the reward is only a number, so that no response is called correct or wrong; a reward
    # of 1 or more still counts as correct for algorithms that need it
    has_verdicts: bool = True
    sources_without_verdicts: frozenset[str | None] = frozenset()  # the same of single sources
    num_near_ties: int = 0  # tokens whose choice rounding errors may change
    # reward part -> responses on which it raised, timed out or returned an invalid value; they get
    # no reward from it
    failed: Mapping[str, int] = field(default_factory=dict)
    num_unparsed_references: int = 0  # responses whose reference answer cannot be parsed
    sampling_seconds: float = 0.0  # of the slowest rank; 0 if nothing was generated
    rounds: int = 1  # generation rounds of the rollout step
    replayed: bool = False  # read from a file instead of generated
    lag: int = 0  # optimizer steps between generation and training
    # N x [L] int32 with partial rollouts, stored responses or older pilots: optimizer steps between
    # the weights that sampled a token and `policy_version`
    token_ages: list[Tensor] | None = None
    follows_empty_steps: bool = False  # whether no earlier rollout step had responses to train on
    answers: Sequence[str | None] = ()  # [N] the answer extracted from each response, if any
    # N x [L] bool: False on tokens of a response that the policy did not generate, which are the
    # replies of tools and the chat template around them; None: it generated all
    generated: list[Tensor] | None = None
    episodes: Sequence[Episode | None] = ()  # [N] the use of tools in each response, if any
    # reward part -> [N] float32, unweighted; NaN where the part does not apply
    parts: Mapping[str, Tensor] = field(default_factory=dict)
    weights: Tensor | None = None  # [N] float32, weight of each rollout in the loss; None: 1
    # [N] bool, rollouts that the sampler leaves for training; None: all
    sampler_mask: Tensor | None = None
    selected: Tensor | None = None  # [N] bool, rollouts that train; set by `training_groups`
    shared_tokens: int = 0  # of prompts that training passes share; set by `prepare_updates`
    advantages: Tensor | None = None  # [N] float32, see `response_advantages`
    # [N] bool, rollouts in the training passes; None: not yet known
    needs_forward: Tensor | None = None
    # name -> N x [L] float32 from the trainer's models: old_logprobs, ref_logprobs, values or an
    # algorithm's own score. A name is absent if it was not computed; the tensor of a rollout that
    # was not scored is empty.
    scores: dict[str, list[Tensor]] = field(default_factory=dict)
    stored_mask: Tensor | None = None  # see `is_stored`; None: no response is
    # What has trained, if the algorithm added stored responses; set by `prepare_updates`
    with_stored: Rollouts | None = None

    right = renamed_attribute("correct")
    sampler_logprobs = renamed_attribute("engine_logprobs")

    def __post_init__(self) -> None:
        self.answers = self.answers or [None] * len(self)
        self.episodes = self.episodes or [None] * len(self)

    def __getstate__(self) -> dict[str, Any]:
        """Packs the tokens into two tensors, since ranks need 130 us to exchange a tensor."""
        import torch

        token_ids = torch.cat([torch.zeros(0, dtype=torch.long), *self.responses]).int()
        logprobs = torch.cat([torch.zeros(0), *self.engine_logprobs])
        packed = {"responses": token_ids, "engine_logprobs": logprobs}
        if self.generated is not None:
            packed["generated"] = torch.cat([torch.zeros(0, dtype=torch.bool), *self.generated])
        if self.token_ages is not None:
            packed["token_ages"] = torch.cat([torch.zeros(0, dtype=torch.int32), *self.token_ages])
        return vars(self) | packed | {"sizes": [len(response) for response in self.responses]}

    def __setstate__(self, state: dict[str, Any]) -> None:
        sizes = state.pop("sizes")
        responses = list(state["responses"].long().split(sizes))
        logprobs = list(state["engine_logprobs"].split(sizes))
        state.setdefault("episodes", [None] * len(sizes))  # absent in old checkpoints
        for name in ("generated", "token_ages"):
            if state.get(name) is not None:
                state[name] = list(state[name].split(sizes))
        vars(self).update(state, responses=responses, engine_logprobs=logprobs)

    def __len__(self) -> int:
        return len(self.responses)

    @property
    def lengths(self) -> Tensor:
        """[N] int64, generated tokens of each response."""
        import torch

        if self.generated is None:
            return torch.tensor([len(r) for r in self.responses], dtype=torch.long)
        return torch.tensor([int(mask.sum()) for mask in self.generated], dtype=torch.long)

    @property
    def masks(self) -> list[Tensor]:
        """N x [L] bool, the tokens that the policy generated."""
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
    def sources(self) -> list[str | None]:
        """[N] the source of each response's prompt."""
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
        """Whether the engine's log-probs are of the weights that the rollouts train first."""
        return not self.replayed and self.lag == 0

    @property
    def is_first(self) -> bool:
        """Whether these are the first rollouts that the run trains on."""
        return self.rollout_step == 0 or self.follows_empty_steps

    @property
    def has_old_tokens(self) -> bool:
        """Whether older weights than `policy_version` have sampled a token."""
        return any(ages.any() for ages in self.token_ages or ())

    def num_tokens(self, i: int) -> int:
        """Tokens of rollout i, prompt and response."""
        return len(self.prompts[int(self.group_ids[i])].token_ids) + len(self.responses[i])

    def store(self, i: int) -> StoredResponse:
        """Response i for a later rollout step. Its tensors are copies, since a view would keep the
        tokens of the whole step in memory and in checkpoints."""
        episode = self.episodes[i]
        return StoredResponse(
            prompt_id=self.prompts[int(self.group_ids[i])].id,
            token_ids=self.responses[i].int(),
            logprobs=self.engine_logprobs[i].clone(),
            policy_version=self.policy_version,
            reward=float(self.rewards[i]),
            parts={name: float(values[i]) for name, values in self.parts.items()},
            verdict=int(self.verdicts[i]),
            truncated=bool(self.truncated[i]),
            answer=self.answers[i],
            generated=None if self.generated is None else self.generated[i].clone(),
            episode=None if episode is None else episode._asdict(),
        )

    def at(self, indices: Sequence[int]) -> Rollouts:
        """The rollouts at some indices, without weights, selection and advantages.

        All prompts stay, also those without a rollout.
        """
        import torch

        index = torch.tensor(indices, dtype=torch.long)
        return replace(
            self,
            group_ids=self.group_ids[index],
            responses=[self.responses[i] for i in indices],
            engine_logprobs=[self.engine_logprobs[i] for i in indices],
            truncated=self.truncated[index],
            rewards=self.rewards[index],
            verdicts=self.verdicts[index],
            answers=[self.answers[i] for i in indices],
            generated=None if self.generated is None else [self.generated[i] for i in indices],
            token_ages=None if self.token_ages is None else [self.token_ages[i] for i in indices],
            episodes=[self.episodes[i] for i in indices],
            parts={name: values[index] for name, values in self.parts.items()},
            scores={name: [x[i] for i in indices] for name, x in self.scores.items()},
            stored_mask=None if self.stored_mask is None else self.stored_mask[index],
            with_stored=None,
            weights=None,
            sampler_mask=None,
            selected=None,
            advantages=None,
            needs_forward=None,
        )

    def rows(self, indices: Iterable[int] | None = None) -> list[BatchRow]:
        """Some rollouts, or all, as `collate` takes them, without their scores."""
        per_token = {"engine_logprobs": self.engine_logprobs}
        if self.token_ages is not None:
            per_token["token_ages"] = self.token_ages
        return [
            BatchRow(
                self.prompts[int(self.group_ids[i])].token_ids,
                self.responses[i],
                {name: values[i] for name, values in per_token.items()},
                None if self.generated is None else self.generated[i],
            )
            for i in (range(len(self)) if indices is None else indices)
        ]


def join_rollouts(parts: Sequence[Rollouts], prompts: list[Prompt], group_ids: Tensor) -> Rollouts:
    """The responses of several `Rollouts`, one after the other.

    Args:
        group_ids: [N] index of each response's prompt in `prompts`.
    """
    import torch

    names = dict.fromkeys(name for part in parts for name in part.parts)
    has_masks = any(part.generated is not None for part in parts)
    has_ages = all(part.token_ages is not None for part in parts)
    return replace(
        parts[-1],
        prompts=prompts,
        group_ids=group_ids,
        responses=[x for part in parts for x in part.responses],
        engine_logprobs=[x for part in parts for x in part.engine_logprobs],
        truncated=torch.cat([part.truncated for part in parts]),
        rewards=torch.cat([part.rewards for part in parts]),
        verdicts=torch.cat([part.verdicts for part in parts]),
        answers=[x for part in parts for x in part.answers],
        generated=[mask for part in parts for mask in part.masks] if has_masks else None,
        token_ages=[x for part in parts for x in part.token_ages or ()] if has_ages else None,
        episodes=[x for part in parts for x in part.episodes],
        parts={  # a rank without responses lacks them
            name: torch.cat([p.parts.get(name, torch.full((len(p),), torch.nan)) for p in parts])
            for name in names
        },
        has_verdicts=all(part.has_verdicts for part in parts),
        sources_without_verdicts=frozenset().union(*(p.sources_without_verdicts for p in parts)),
        failed=dict(sum((Counter(part.failed) for part in parts), Counter())),
        num_near_ties=sum(part.num_near_ties for part in parts),
        num_unparsed_references=sum(part.num_unparsed_references for part in parts),
        sampling_seconds=sum(part.sampling_seconds for part in parts),
    )


class BatchRow(NamedTuple):
    """One prompt with one response, as `collate` takes it."""

    prompt_ids: Sequence[int]
    response_ids: Tensor  # [L] int64
    tokens: Mapping[str, Tensor | float] = {}  # name -> [L] float32, or one value for all tokens
    generated: Tensor | None = None  # [L] bool, see `Rollouts.generated`


class Credit(NamedTuple):
    """Advantages of a rollout step, and further targets of the loss."""

    advantages: Tensor | Sequence[Tensor]  # [N] of each rollout, or N x [L] of each token
    # name -> [N] or N x [L], such as the critic's returns
    targets: Mapping[str, Tensor | Sequence[Tensor]] = {}


class NoSuchScore(UserError, AttributeError):
    """An algorithm reads a score that it does not declare or that nothing computes."""


class DeclaredScores(dict[str, list["Tensor"]]):
    """`Rollouts.scores` as `compute_advantages` gets them: a missing one is explained."""

    def __missing__(self, name: str) -> list[Tensor]:
        raise NoSuchScore(
            f"The advantages read rollouts.scores[{name!r}], which was not computed before them."
            f' Declare it in the algorithm\'s class: credit_scores = ("{name}",).'
        )


class RolloutBatch:
    """A microbatch: the rollouts of one forward pass.

    Beside the tensors in ALWAYS it has a [B, T] float32 for each name in `Rollouts.scores` and
    `Credit.targets`. A missing one raises an error: a default of 0 would be a log-prob of 1.
    The loss also gets `rewards` (float32, before `shape_rewards`) and `correct` (bool). Like
    `advantages` they are [B, T]: the value of a response on each of its tokens, and 0 elsewhere.

    It is no dataclass, since precision plugins cast the tensors of a dataclass to half precision.
    A microbatch without rollouts has one row of weight 0, so that its loss has a gradient of 0.

    Raises:
        NoSuchScore: from reading a score that was not computed.
    """

    ALWAYS = (
        "input_ids",  # [B, S] int64, prompt then response, padded on the right
        "prompt_lengths",  # [B] int64
        "prompt_rows",  # [B] int64, the first row with the same prompt
        "response_lengths",  # [B] int64
        "response_ids",  # [B, T] int64, padded on the right
        "response_mask",  # [B, T] bool, tokens that the policy generated, end-of-sequence included
        "weights",  # [B, T] float32, 0 off the response
        "advantages",  # [B, T] float32
        "engine_logprobs",  # [B, T] float32 nats
    )

    sampler_logprobs = renamed_attribute("engine_logprobs")

    def __init__(self, tensors: dict[str, Tensor], divisor: float) -> None:
        self.__dict__.update(tensors)
        self.divisor = divisor  # sum of the optimizer step's weights, all microbatches and ranks

    def __getattr__(self, name: str) -> Tensor:
        """Raises the error for a missing attribute."""
        if name.startswith("_"):
            raise AttributeError(name)  # `copy` and `pickle` look for such names
        computed = ", ".join(n for n in self.tensors() if n not in self.ALWAYS) or "none"
        raise NoSuchScore(
            f"The loss reads batch.{name}, which was not computed (computed scores: {computed})."
            " Declare it in the algorithm's `scores`, for example"
            ' scores = ("old_logprobs", "entropy"); algo.kl_coef > 0 declares ref_logprobs.'
        )

    def tensors(self) -> dict[str, Tensor]:
        from torch import Tensor

        return {name: value for name, value in vars(self).items() if isinstance(value, Tensor)}

    def to(self, device: torch.device | str, **_: object) -> RolloutBatch:
        """The microbatch on a device. Tensors of equal type and shape are copied together, since
        each copy to a GPU waits for the work before it."""
        import torch

        tensors = self.tensors()
        groups: dict[object, list[str]] = {}
        for name, tensor in tensors.items():
            if tensor.device != torch.device(device):
                groups.setdefault((tensor.device, tensor.dtype, tensor.shape), []).append(name)
        moved: dict[str, Tensor] = {}
        for names in groups.values():
            stacked = torch.stack([tensors[name] for name in names]).to(device)
            moved |= {name: stacked[i] for i, name in enumerate(names)}
        return self.replaced(**moved)

    def replaced(self, **tensors: Tensor) -> RolloutBatch:
        """A copy of the microbatch with some tensors replaced."""
        return type(self)(self.tensors() | tensors, self.divisor)


class EmptyStepBatch(RolloutBatch):
    """The microbatch of a rollout step without responses. No `compute_advantages` has named the
    targets that the loss reads, so every value that it lacks is 0, as its weights are."""

    def __getattr__(self, name: str) -> Tensor:
        if name.startswith("_"):
            raise AttributeError(name)
        return self.weights.new_zeros(self.weights.shape)


class Update:
    """One optimizer step: its microbatches on this rank, as many as on every other rank.

    Lightning's batch is an update, not a microbatch.

    Attributes:
        index: of the update in its rollout step, from 0.
        last: whether the update is the last one of its rollout step.
        first_microbatch: index of the first microbatch here, if `split` has divided the update.
        is_last_part: False for a part of a divided update that others follow.
    """

    def __init__(
        self,
        microbatches: Sequence[RolloutBatch],
        index: int = 0,
        last: bool = False,
        first_microbatch: int = 0,
        is_last_part: bool = True,
    ) -> None:
        self.microbatches = list(microbatches)
        self.index = index
        self.last = last
        self.first_microbatch = first_microbatch
        self.is_last_part = is_last_part

    def to(self, *_: object, **__: object) -> Update:
        """Returns itself: each microbatch is moved to the device just before its forward pass."""
        return self

    def split(self) -> list[Update]:
        """Updates of one microbatch each; only the last one may end the rollout step."""
        end = len(self.microbatches) - 1
        return [
            Update([batch], self.index, self.last and i == end, i, i == end)
            for i, batch in enumerate(self.microbatches)
        ]


def collate(
    rows: Sequence[BatchRow], pad_token_id: int = 0, divisor: float = 1.0, names: Iterable[str] = ()
) -> RolloutBatch:
    """Pads rows to a microbatch; without rows it has one row of mask False.

    Args:
        divisor: of the optimizer step, see `RolloutBatch`.
        names: per-token values that the microbatch has even if no row has them. The default of
            `weights` is 1 on the response, that of any other value 0.
    """
    import torch

    count = max(1, len(rows))
    width = max((len(row.response_ids) for row in rows), default=1)
    total = max((len(row.prompt_ids) + len(row.response_ids) for row in rows), default=2)
    row_names = (name for row in rows for name in row.tokens)
    per_token = dict.fromkeys(("weights", "advantages", "engine_logprobs", *names, *row_names))
    tensors = {name: torch.zeros(count, width) for name in per_token} | {
        "input_ids": torch.full((count, total), pad_token_id),
        "prompt_lengths": torch.ones(count, dtype=torch.long),
        "prompt_rows": torch.zeros(count, dtype=torch.long),
        "response_lengths": torch.zeros(count, dtype=torch.long),
        "response_ids": torch.full((count, width), pad_token_id),
        "response_mask": torch.zeros(count, width, dtype=torch.bool),
    }
    first_rows: dict[tuple[int, ...], int] = {}
    for i, row in enumerate(rows):
        start = len(row.prompt_ids)
        length = len(row.response_ids)
        tensors["prompt_rows"][i] = first_rows.setdefault(tuple(row.prompt_ids), i)
        tensors["input_ids"][i, :start] = torch.tensor(row.prompt_ids)
        tensors["input_ids"][i, start : start + length] = row.response_ids
        tensors["prompt_lengths"][i] = start
        tensors["response_ids"][i, :length] = row.response_ids
        mask = torch.ones(length, dtype=torch.bool) if row.generated is None else row.generated
        tensors["response_lengths"][i] = length
        tensors["response_mask"][i, :length] = mask
        for name, values in {"weights": 1.0, **row.tokens}.items():
            tensors[name][i, :length] = values * mask
    return RolloutBatch(tensors, divisor)
