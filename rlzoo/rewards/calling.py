"""Calls a reward function with a time limit, checks what it returns, and holds its scores."""

import asyncio
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from contextlib import ExitStack, suppress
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
from rlzoo.rewards.concurrency import can_hand_over, in_main_thread
from rlzoo.rewards.declaration import declared, read_declaration
from rlzoo.rewards.frameworks import adapt, to_numbers
from rlzoo.rewards.inspection import USE_PER_RESPONSE, accepted, is_model
from rlzoo.rewards.main_thread import hand_over
from rlzoo.rewards.threads import MainThreadNeeded, until_alarm, wait_for
from rlzoo.rewards.time_limits import call_in_main_thread, call_in_thread, raising_signal
from rlzoo.types import Prompt
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.values import Positive

# Given as an import path, because importing this class also imports transformers.
LOADED_CLASSIFIER = "rlzoo.rewards.classifier.LoadedClassifier"


class Stage(IntEnum):
    """When a reward function is called during a rollout step, and with which responses."""

    # The reward function gets a few responses at a time, while others are still being generated.
    STREAMED = 0
    # The reward function gets all responses of this rank, once the inference engine has finished.
    # With `max_staleness`, it gets finished groups while the engine continues.
    DEFERRED = 1
    # The reward function gets whole groups (all responses to a prompt), after the ranks have
    # exchanged their responses. With `max_staleness`, a rank may score its own groups before the
    # exchange.
    GROUPED = 2


@dataclass
class Part:
    """One reward function of a weighted sum, with its weight and its time limit.

    In a configuration, these fields stand beside the arguments of the function's `_target_`.
    """

    # A function that follows the `Reward` protocol, or a reward function of TRL or verl.
    reward: Callable[..., Any]
    weight: Annotated[float, Effect.REWARDS] = 1.0
    # The wall-time limit of one call. It is ignored if the reward enforces its own limit
    # (`limits_itself`).
    seconds: Annotated[Positive, Effect.NOTHING] = 600.0
    # Whether the function is called separately for each group, the responses to one prompt. A
    # reward can also ask for this with its attribute `by_group`.
    by_group: bool = False
    # Whether the function has tried to set an alarm in a background thread.
    sets_alarms: bool = field(default=False, init=False)

    def __post_init__(self) -> None:
        if is_model(self.reward):
            self.reward = resolve_name(LOADED_CLASSIFIER)(self.reward)
        if not callable(self.reward):
            raise UserError(
                "A reward must be callable and return a number for each response, but got"
                f" {self.reward!r}."
            )
        # Unwrap a `functools.partial`, which holds the arguments from the configuration.
        self.function = self.reward.func if isinstance(self.reward, partial) else self.reward
        try:
            self.declaration = read_declaration(self.reward, self.by_group)
            self.adapted = adapt(self.reward, self.declaration, self.name)
        except (TypeError, ValueError) as error:
            # `inspect.signature` raises ValueError for functions written in C.
            raise UserError(
                f"The reward {self.name} cannot be called: {error}. A reward function must accept"
                " `prompts, texts, truncated`, `completions` (as in TRL) or `solution_str` (as in"
                f" verl). {USE_PER_RESPONSE}"
            ) from None
        self.by_group = self.declaration.by_group
        if self.by_group and self.declaration.takes_environments:
            raise UserError(
                f"The reward {self.name} cannot use both `by_group` and `environments`, because a"
                " group may span several processes and environment instances cannot move between"
                " them. Read the instances in a separate reward function, or use `messages`"
                " instead."
            )
        if self.by_group and not self.declaration.takes_lists:
            raise UserError(
                f"The reward {self.name} sets `by_group`, but accepts only one response per call."
                " Make it accept lists, such as `solution_strs` or `completions`, or remove"
                " by_group."
            )

    @property
    def name(self) -> str:
        """The module and name of the reward function or class, for messages."""
        named: Any = (
            self.function if hasattr(self.function, "__qualname__") else type(self.function)
        )
        return f"{named.__module__}.{named.__qualname__}"

    @property
    def stage(self) -> Stage:
        """The earliest `Stage` of a rollout step in which this function can be called."""
        if self.declaration.by_response:
            return Stage.DEFERRED if self.declaration.after_generation else Stage.STREAMED
        return Stage.DEFERRED if self.declaration.takes_environments else Stage.GROUPED

    def call(
        self, arguments: Sequence[object], keywords: Mapping[str, object]
    ) -> tuple[object, list[str]]:
        """Calls the reward; returns its result and a list of prompt ids.

        The list has an id for each response whose reference answer or tests cannot be used.

        Raises:
            CallTimeout: the call did not return in time.
        """

        def call() -> tuple[object, list[str]]:
            try:
                returned = wait_for(self.adapted(*arguments, **accepted(self.adapted, keywords)))
            except SystemExit as error:
                if self.declaration.limits_itself or raising_signal(error):
                    raise
                # A reward may run the program of a response, which must not end the run.
                raise UserError(f"The reward {self.name} raised {error!r}.") from error
            # `unparsed_references` is thread-local, so it must be read in the thread that made the
            # call.
            return returned, [*declared(self.reward, "unparsed_references", ())]

        return self.run(call)

    def run[T](self, call: Callable[[], T]) -> T:
        """Runs a call of the reward function in a suitable thread, with its time limit.

        Signals can interrupt almost any call in the main thread, so a call that is made there stays
        there. A call from another thread runs in the background, where it overlaps with generation
        and training, unless the function sets alarms.
        """
        name = f"The reward {self.name}"
        seconds = None if self.declaration.limits_itself else self.seconds
        in_main = partial(call_in_main_thread, partial(without_torch_modes, call), name, seconds)
        is_main = in_main_thread()
        if not is_main and not can_hand_over.get():
            return call_in_thread(call, name, seconds)
        # A notebook runs an event loop in the main thread, so `asyncio.run` would fail there.
        if is_main and (seconds is None or not has_event_loop()):
            return in_main()
        if not self.sets_alarms:
            with suppress(MainThreadNeeded):
                return call_in_thread(partial(until_alarm, call), name, seconds)
            self.sets_alarms = True
        return in_main() if is_main else hand_over(in_main)


def has_event_loop() -> bool:
    try:
        return asyncio.get_running_loop().is_running()
    except RuntimeError:
        return False


def without_torch_modes[T](call: Callable[[], T]) -> T:
    """Runs a call without this thread's autocast and inference mode, as a new thread would."""
    with torch.inference_mode(False), ExitStack() as stack:
        for device in filter(torch.is_autocast_enabled, ("cpu", "cuda")):
            stack.enter_context(torch.autocast(device, enabled=False))
        return call()


def check_scores(returned: Any, prompts: Sequence[Prompt], name: str) -> Scores:
    """Validates a reward's result for N responses and returns it as `Scores`.

    A score of None becomes NaN.

    Args:
        name: the name of the reward, for error messages.
    """
    verdicts: Any = None
    scores = returned if isinstance(returned, Scores) else Scores(returned, verdicts)
    values = scores.rewards
    verdicts = scores.verdicts
    try:
        rewards = to_numbers(values)
        parts = {key: to_numbers(column).flatten() for key, column in scores.parts.items()}
        given = () if scores.answers is None else scores.answers
        answers = [None if answer is None else str(answer) for answer in given]
        if verdicts is not None:
            codes = [int(x) if x % 1 == 0 else x for x in to_numbers(verdicts).tolist()]
            codes = [code if code == NO_VERDICT else Verdict(code) for code in codes]
            verdicts = torch.tensor(codes, dtype=torch.int8)
        optional = [verdicts, answers or None, *parts.values()]
        sizes = {len(column) for column in optional if column is not None}
        if rewards.shape != (len(prompts),) or sizes - {len(prompts)}:
            raise ValueError(
                f"rewards have shape {list(rewards.shape)}, with {sizes or 'no'} verdicts or"
                " answers"
            )
        if rewards.isinf().any():
            i = int(rewards.isinf().nonzero()[0])
            raise ValueError(f"{rewards[i]} for a response to prompt {prompts[i].id}")
    except (TypeError, ValueError, RuntimeError) as error:
        if isinstance(values, int | float) or getattr(values, "shape", None) == ():
            raise UserError(
                f"The reward {name} returned a single number, {float(values):g}, for {len(prompts)}"
                " responses. Return a list with one number per response, such as [len(text) for"
                f" text in texts]. {USE_PER_RESPONSE}"
            ) from None
        raise UserError(
            f"The reward {name} must return one finite number for each of the {len(prompts)}"
            " responses, or None where it does not apply. Verdicts (0 wrong, 1 correct, 2"
            f" unverifiable) and answers are optional. It returned {returned!r:.100}:"
            f" {one_line(error)}."
        ) from None
    return Scores(rewards, verdicts, answers, parts, scores.logged_texts)


@dataclass(eq=False)
class ScoreTable:
    """Holds N responses of a rollout step, and the scores that they have received so far."""

    prompts: Sequence[Prompt]  # [N] the prompt of each response
    step: int = 0  # optimizer steps taken by the weights that generated the responses
    is_training: bool = False  # False in a validation or an evaluation
    # Whether the responses only test the reward. A failed call with whole groups is then final.
    is_made_up: bool = False

    def __post_init__(self) -> None:
        count = len(self.prompts)
        self.texts = [""] * count
        self.truncated = [False] * count
        # Whether a stop string ended each response inside a thought.
        self.stopped_in_thought = [False] * count
        # The token ids of each response, or an empty tensor if they are unknown.
        self.token_ids = [torch.zeros(0, dtype=torch.float32)] * count
        # The next three lists are filled only for episodes, such as those with tools or a user's
        # agent program. `messages` holds each conversation after the prompt as chat messages.
        # `transcripts` holds that conversation as text, but is not filled for agent programs.
        # `environments` holds each episode's environment object.
        self.messages: list[list[dict[str, Any]] | None] = [None] * count
        self.transcripts: list[str | None] = [None] * count  # the tokens after the prompt, decoded
        self.environments: list[Any] = [None] * count
        # Whether each episode's environment failed. This is known only once whole groups are
        # scored.
        self.failed_episodes = [False] * count
        self.verdicts = torch.full((count,), int(Verdict.UNVERIFIABLE), dtype=torch.int8)
        # Records which reward function decided each response's correctness, as an index into
        # `WeightedReward.deciding`. The value is infinite until a function has decided. It is
        # `BY_AGENT` if a reward from the user's agent program decided.
        self.deciders = torch.full((count,), torch.inf, dtype=torch.float32)
        # Marks responses that are excluded from training through no fault of the policy. This
        # happens if a service had an outage, if a reward with the attribute `excludes` gave no
        # score, or if a failed episode was left out of its group.
        self.excluded = torch.zeros(count, dtype=torch.bool)
        self.answers: list[str | None] = [None] * count
        self.logged_texts: list[Mapping[str, str] | None] = [None] * count
        # Maps each reward function's name to its scores, [N] float32. NaN means that there is no
        # score. Further entries hold a function's extra metrics, flags for its failures, and the
        # reward from the user's agent program.
        self.values: dict[str, Tensor] = {}
        # For each reward function, the number of responses on which it failed.
        self.failed: Counter[str] = Counter()
        # For each reward function, the number of its latest calls that timed out in a row.
        self.timeouts: Counter[str] = Counter()
        # For each response, the names of the reward functions that failed on it.
        self.failed_parts: list[list[str]] = [[] for _ in range(count)]
        # The first error message for each pair of reward function and exception type.
        self.errors: dict[tuple[str, str], str] = {}
        # The prompt id of each response whose reference answer could not be parsed, or whose tests
        # could not be read or run.
        self.unparsed_references: list[str] = []
        # Becomes False if any response gets a score but is judged neither correct nor wrong; see
        # `Rollouts.has_verdicts`.
        self.has_verdicts = True
        self.sources_without_verdicts = set[str | None]()
        # In a data mixture, each data set with its own reward has a separate table. This dict maps
        # the data set's name to (its table, the indices of its responses in the full table). Data
        # sets without their own reward share one table, under the key None.
        self.subtables: dict[str | None, tuple[ScoreTable, list[int]]] = {}

    @property
    def ungraded_mask(self) -> Tensor | None:
        """The mask of excluded responses, or None if there are none.

        See `Rollouts.ungraded_mask`.
        """
        return self.excluded if self.excluded.any() else None

    def column(self, name: str) -> Tensor:
        """Returns one reward function's unweighted score for each response, [N] float32.

        The scores are NaN until they are written.
        """
        # The dtype must be explicit. With precision=bf16-true, a model pass in another thread
        # changes torch's default dtype.
        unscored = torch.full((len(self.prompts),), torch.nan, dtype=torch.float32)
        return self.values.setdefault(name, unscored)

    def keep(self, indices: Sequence[int]) -> None:
        """Keeps only the responses at `indices`. The others must not have been scored."""
        rows = torch.tensor(indices, dtype=torch.long)
        texts = ("texts", "messages", "transcripts", "answers", "logged_texts")
        failures = ("failed_episodes", "failed_parts", "stopped_in_thought")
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
    """Calls an object's `close` method if it has one. An exception is only logged."""
    if callable(method := getattr(instance, "close", None)):
        with warn_on_error(f"{type(instance).__name__}.close"):
            wait_for(method())
