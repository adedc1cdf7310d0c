"""Caches and closes the custom rewards that an algorithm passes to `generator.generate`."""

from collections.abc import Callable, Iterable, Iterator, Mapping
from dataclasses import dataclass
from types import MethodType
from typing import Any

from rlzoo.rewards.declaration import declared
from rlzoo.rewards.inputs import copy_containers
from rlzoo.rewards.threads import wait_for
from rlzoo.rewards.weighted import WeightedReward, add_rewards, to_weighted
from rlzoo.utils.cleanup import warn_on_error


@dataclass(eq=False)
class OpenReward:
    # The value that the algorithm passed as `reward=`. If it passed a list, this is one item of the
    # list.
    given: Any
    # A mapping in `given` is copied here, because the algorithm may change it later.
    choice: Any
    reward: WeightedReward
    # Whether the reward was built in the current rollout step.
    is_new: bool = True
    # Whether the reward was used in the current rollout step.
    is_used: bool = True

    @property
    def kind(self) -> tuple[str, ...]:
        """The names of the classes and functions that make up this reward.

        A rollout step that uses a new reward with the same names, instead of this one, replaces it
        in the cache.
        """
        return tuple(part.name for part in self.reward.parts.values())

    def is_for(self, choice: Any) -> bool:
        # Each access to a method creates a new object.
        by_value = isinstance(choice, str | Mapping | MethodType)
        return self.choice is choice or (by_value and self.choice == choice)


class CallRewards:
    """Caches the custom rewards that an algorithm passes to `generator.generate`.

    A reward stays cached until a rollout step uses a new one of the same classes and functions
    instead.

    So a verifier or a reward model starts only once, even if some steps do not use it. Objects that
    the hook creates anew in every step do not accumulate.

    Args:
        run_reward: the run's main reward. The run closes its parts, so they are never closed here,
            even if calls use them.
    """

    def __init__(
        self, run_reward: WeightedReward, make_reward: Callable[[Any], WeightedReward] = to_weighted
    ) -> None:
        self.make_reward = make_reward
        self.run_reward = run_reward
        self.entries: list[OpenReward] = []
        self.latest: WeightedReward | None = None

    def get(self, choice: Any) -> WeightedReward:
        """Returns `make_reward(choice)`, reusing the rewards that earlier calls have built."""
        if isinstance(choice, list | tuple):
            self.latest = add_rewards([*map(self.get, choice)])
            return self.latest
        entry = next((x for x in self.entries if x.is_for(choice)), None)
        if entry is None:
            entry = OpenReward(choice, copy_containers(choice), self.make_reward(choice))
            self.entries.append(entry)
        entry.is_used = True
        self.latest = entry.reward
        return self.latest

    def end_step(self, algo: object) -> None:
        """Closes the cached rewards that the algorithm has replaced in this step.

        A reward counts as replaced if the step did not use it, but built a new one of the same
        classes and functions.

        A reward that the algorithm still holds in an attribute stays open.
        """
        new_kinds = {x.kind for x in self.entries if x.is_new}
        if replaced := [x for x in self.entries if not x.is_used and x.kind in new_kinds]:
            held = {*map(id, attribute_values(algo))}
            self.remove([x for x in replaced if id(x.given) not in held or not x.is_for(x.given)])
        for entry in self.entries:
            entry.is_new = False
            entry.is_used = False

    def close(self) -> None:
        # After an error, a thread may still be scoring with the most recent reward. Abandon any
        # such calls.
        if self.latest is not None:
            self.latest.calls.abandon()
        self.remove(self.entries)

    def remove(self, entries: list[OpenReward]) -> None:
        """Removes `entries` from the cache, and closes their reward objects.

        An object stays open if another reward still uses it.
        """
        self.entries = [x for x in self.entries if x not in entries]
        shared = close_methods([self.run_reward, *(x.reward for x in self.entries)])
        for close, name in close_methods(x.reward for x in entries).items():
            if close not in shared:
                with warn_on_error(f"Closing the reward {name}"):
                    wait_for(close())


def close_methods(rewards: Iterable[WeightedReward]) -> dict[Callable[[], object], str]:
    """Returns {`close` method: name} for the reward objects that make up `rewards`."""
    parts = (part for reward in rewards for part in reward.parts.values())
    return {close: x.name for x in parts if callable(close := declared(x.reward, "close"))}


def attribute_values(owner: object) -> Iterator[object]:
    """Yields an object's attribute values, and the items of any list, tuple or dict among them."""
    for value in vars(owner).values():
        yield value
        if isinstance(value, list | tuple | dict):
            yield from value.values() if isinstance(value, dict) else value
