"""Calls a reward function with a time limit, checks what it returns, and holds its scores."""

import math
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import dataclass, field
from enum import IntEnum
from functools import partial
from pkgutil import resolve_name
from typing import Annotated, Any

import torch
from torch import Tensor

from rlzoo.declarations import Effect
from rlzoo.errors import UserError, one_line
from rlzoo.rewards.base import NO_VERDICT, Scores, Verdict
from rlzoo.rewards.declaration import declared, read_declaration
from rlzoo.rewards.frameworks import adapt
from rlzoo.rewards.inspection import accepted, is_model
from rlzoo.rewards.threads import in_background, wait_for
from rlzoo.types import Prompt
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.values import Positive

MAX_TIMEOUTS = 3  # calls of a part that never returned, after which it is not called again
LOADED_CLASSIFIER = "rlzoo.rewards.classifier.LoadedClassifier"  # its module imports transformers


class CallTimeout(Exception):
    """A reward did not return within its time limit."""


class Stage(IntEnum):
    """When a part of the reward is called, and with which responses."""

    STREAMED = 0  # with a few at a time, while others are being generated
    DEFERRED = 1  # with all that a rank has generated, once the engine has finished
    GROUPED = 2  # with whole groups, after the ranks have exchanged their responses


@dataclass
class Part:
    """A reward function in the sum. Its fields are keys of its node beside those of its target."""

    reward: Callable[..., Any]  # see `Reward`; or a function of TRL or verl
    weight: Annotated[float, Effect.REWARDS] = 1.0
    # Wall time of a call; not used if the reward `limits_itself`.
    seconds: Annotated[Positive, Effect.NOTHING] = 600.0
    by_group: bool = False  # one group a call; also if the reward has this attribute
    num_timeouts: int = field(default=0, init=False)

    def __post_init__(self) -> None:
        if is_model(self.reward):
            self.reward = resolve_name(LOADED_CLASSIFIER)(self.reward)
        if not callable(self.reward):
            raise UserError(
                "A reward must be callable, and return a number for each response, got"
                f" {self.reward!r}."
            )
        # The reward without the arguments that were configured for it
        self.function = self.reward.func if isinstance(self.reward, partial) else self.reward
        try:
            self.declaration = read_declaration(self.reward, self.by_group)
            self.adapted = adapt(self.reward, self.declaration, self.name)
        except (TypeError, ValueError) as error:  # the latter for functions written in C
            raise UserError(
                f"The reward {self.name} cannot be called: {error}. A reward takes `prompts, texts,"
                " truncated`, or `completions` as in TRL, or `solution_str` as in verl."
            ) from None
        self.by_group = self.declaration.by_group
        if self.by_group and self.declaration.takes_environments:
            raise UserError(
                f"The reward {self.name} has `by_group` and takes `environments`. An instance"
                " stays in the process of its episode, and a group may span processes. Read the"
                " instances in another part of the reward, or read `messages`."
            )
        if self.by_group and not self.declaration.takes_lists:
            raise UserError(
                f"The reward {self.name} has `by_group`, but takes one response a call. Let it"
                " take lists, such as `solution_strs` or `completions`, or leave out by_group."
            )

    @property
    def name(self) -> str:
        """Module and name of the function or class, for messages."""
        named: Any = (
            self.function if hasattr(self.function, "__qualname__") else type(self.function)
        )
        return f"{named.__module__}.{named.__qualname__}"

    @property
    def stage(self) -> Stage:
        """The earliest stage in which the part can be called."""
        if self.declaration.by_response:
            return Stage.DEFERRED if self.declaration.after_generation else Stage.STREAMED
        return Stage.DEFERRED if self.declaration.takes_environments else Stage.GROUPED

    def call(
        self, arguments: Sequence[object], keywords: Mapping[str, object]
    ) -> tuple[object, list[str]]:
        """What the reward returns, and its `unparsed_references`. It runs in a thread that is
        abandoned after `seconds`.

        Raises:
            CallTimeout: no result in time, or `MAX_TIMEOUTS` earlier calls had none.
        """

        def call() -> tuple[object, list[str]]:
            returned = self.adapted(*arguments, **accepted(self.adapted, keywords))
            return returned, [*declared(self.reward, "unparsed_references", ())]  # of this thread

        limits_itself = self.declaration.limits_itself
        if limits_itself and self.reward is self.function:
            return call()
        if limits_itself:  # a configured function may rely on the thread's `signal`
            return in_background(call, "rlzoo-reward-part").result()
        if self.num_timeouts >= MAX_TIMEOUTS:
            raise CallTimeout
        future = in_background(call, "rlzoo-reward-part")
        try:
            return future.result(self.seconds)
        except TimeoutError:
            if future.done():  # raised by the reward, such as by a request to a server
                raise
            self.num_timeouts += 1
            raise CallTimeout from None


def check_scores(returned: Any, prompts: Sequence[Prompt], name: str) -> Scores:
    """What a reward returned for N responses, as Scores; None becomes NaN.

    Args:
        name: of the reward.
    """
    verdicts: Any = None
    scores = returned if isinstance(returned, Scores) else Scores(returned, verdicts)
    values = scores.rewards
    verdicts = scores.verdicts
    if isinstance(values, list | tuple):
        values = [math.nan if value is None else value for value in values]
    try:
        rewards = torch.as_tensor(values, dtype=torch.float32).detach().cpu()
        if verdicts is not None:
            codes = torch.as_tensor(verdicts).tolist()
            codes = [code if code == NO_VERDICT else Verdict(code) for code in codes]
            verdicts = torch.tensor(codes, dtype=torch.int8)
        optional = [verdicts, scores.answers or None, *scores.parts.values()]
        sizes = {len(column) for column in optional if column is not None}
        if rewards.shape != (len(prompts),) or sizes - {len(prompts)}:
            raise ValueError(
                f"shape {list(rewards.shape)}, and {sizes or 'no'} verdicts or answers"
            )
        if rewards.isinf().any():
            i = int(rewards.isinf().nonzero()[0])
            raise ValueError(f"{rewards[i]} for a response to prompt {prompts[i].id}")
    except (TypeError, ValueError, RuntimeError) as error:
        if isinstance(values, int | float) or getattr(values, "shape", None) == ():
            raise UserError(
                f"The reward {name} returned one number, {float(values):g}, for {len(prompts)}"
                " responses. Return a list with a number for each, such as [len(text) for text in"
                " texts]."
            ) from None
        raise UserError(
            f"The reward {name} must return one finite number for each of the {len(prompts)}"
            " responses, or None where it does not apply; verdicts (0 wrong, 1 correct, 2"
            f" unverifiable) and answers are optional. It returned {returned!r:.100}:"
            f" {one_line(error)}."
        ) from None
    return Scores(rewards, verdicts, scores.answers, scores.parts)


@dataclass(eq=False)
class ScoreTable:
    """N responses of a rollout step with the scores that they have so far."""

    prompts: Sequence[Prompt]  # [N] of each response
    step: int = 0  # optimizer steps taken by the weights that generated the responses
    is_training: bool = False  # whether they are for training, not for a validation or evaluation

    def __post_init__(self) -> None:
        count = len(self.prompts)
        self.texts = [""] * count
        self.truncated = [False] * count
        self.token_ids = [torch.zeros(0, dtype=torch.float32)] * count  # empty if unknown
        # Of a policy with tools: what follows the prompt, twice, and the environment
        self.messages: list[list[dict[str, Any]] | None] = [None] * count
        self.transcripts: list[str | None] = [None] * count  # all tokens as text
        self.environments: list[Any] = [None] * count
        self.failed_episodes = [False] * count  # known only when whole groups are scored
        self.verdicts = torch.full((count,), int(Verdict.UNVERIFIABLE), dtype=torch.int8)
        # The index of the part that gave the verdict
        self.deciders = torch.full((count,), torch.inf, dtype=torch.float32)
        # By a failure of something else than the policy: an outage, or a part that `excludes`
        self.excluded = torch.zeros(count, dtype=torch.bool)
        self.answers: list[str | None] = [None] * count
        self.values: dict[str, Tensor] = {}  # by part: [N] float32, NaN without a score
        self.failed: Counter[str] = Counter()  # by part: responses that it failed on
        self.failed_parts: list[list[str]] = [[] for _ in range(count)]  # of each response
        self.errors: dict[tuple[str, str], str] = {}  # by part and exception: the first message
        self.unparsed_references: list[str] = []  # prompt id of each response it concerns
        self.has_verdicts = True  # see `Rollouts.has_verdicts`
        self.sources_without_verdicts = set[str | None]()
        # By source with its own reward: its responses, and their indices in this table
        self.subtables: dict[str | None, tuple[ScoreTable, list[int]]] = {}

    @property
    def ungraded_mask(self) -> Tensor | None:
        """See `Rollouts.ungraded_mask`."""
        return self.excluded if self.excluded.any() else None

    def column(self, name: str) -> Tensor:
        """[N] float32, the unweighted scores of a part."""
        # With precision=bf16-true, a pass in another thread changes torch's default dtype.
        unscored = torch.full((len(self.prompts),), torch.nan, dtype=torch.float32)
        return self.values.setdefault(name, unscored)

    def keep(self, indices: Sequence[int]) -> None:
        """Removes all other responses, which no part may have scored."""
        rows = torch.tensor(indices, dtype=torch.long)
        texts = ("texts", "messages", "transcripts", "answers")
        failures = ("failed_episodes", "failed_parts")
        for name in ("prompts", "truncated", "token_ids", "environments", *failures, *texts):
            column = getattr(self, name)
            setattr(self, name, [column[i] for i in indices])
        self.verdicts = self.verdicts[rows]
        self.deciders = self.deciders[rows]
        self.excluded = self.excluded[rows]
        self.values = {name: values[rows] for name, values in self.values.items()}
        new_index = {old: new for new, old in enumerate(indices)}
        for source, (subtable, members) in [*self.subtables.items()]:
            subtable.keep([j for j, i in enumerate(members) if i in new_index])
            self.subtables[source] = subtable, [new_index[i] for i in members if i in new_index]
            if not subtable.prompts:
                del self.subtables[source]


def close(instance: Any) -> None:
    """Closes an object that has a method for it. An exception is only logged."""
    if callable(method := getattr(instance, "close", None)):
        with warn_on_error(f"{type(instance).__name__}.close"):
            wait_for(method())
