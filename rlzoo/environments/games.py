"""Games: classes with Gymnasium's `reset` and `step`, whose observations and actions are text."""

import math
from collections.abc import Callable, Sequence
from typing import Any, NamedTuple

from rlzoo.data.environment_targets import is_for_gymnasium
from rlzoo.environments.chat import ToolFormat
from rlzoo.errors import UserError
from rlzoo.rewards.calling import close
from rlzoo.rewards.threads import wait_for
from rlzoo.utils.rng import derive_seed
from rlzoo.utils.signatures import call_signature

SEED_RANGE = 2**31


class Step(NamedTuple):
    observation: str
    reward: float
    is_done: bool


class Game:
    """Adapts a Gymnasium-style game to rlzoo's environment interface, for one episode.

    Attributes:
        env: the instance of the user's class.
        observation: the latest observation.
        rewards: the reward of each step so far.
    """

    def __init__(self, env: Any) -> None:
        self.env = env
        self.observation = ""
        self.rewards: list[float] = []

    def __getattr__(self, name: str) -> Any:
        """Returns an attribute of the user's instance, for rewards that take `environments`."""
        if name == "env" or name.startswith("__"):
            raise AttributeError(name)
        return getattr(self.env, name)

    def reset(self, **row: Any) -> str:
        """Resets the game, and returns its first observation as text to append to the question.

        The game's `reset` gets the row as `options`. Its `seed` is the row's column `seed`, or else
        a hash of the row.
        """
        seed = row.get("seed")
        if seed is None:
            seed = derive_seed(repr(sorted(row.items()))) % SEED_RANGE
        arguments = {"seed": seed, "options": row}
        parameters = call_signature(self.env.reset).parameters
        if not any(each.kind is each.VAR_KEYWORD for each in parameters.values()):
            arguments = {name: value for name, value in arguments.items() if name in parameters}
        returned = wait_for(self.env.reset(**arguments))
        observation = returned[0] if isinstance(returned, tuple) and returned else returned
        self.observation = self._text(observation, "reset")
        return f"\n\n{self.observation}"

    def play(self, action: str) -> Step:
        """Passes an action to the game's `step`, then checks and records the result."""
        returned = wait_for(self.env.step(action))
        is_step = isinstance(returned, tuple) and len(returned) in (4, 5)
        if not is_step or not is_finite(returned[1]):
            raise UserError(
                f"environment: {type(self.env).__name__}.step returned {returned!r:.80}. Return"
                " (observation, reward, terminated, truncated, info), with a finite reward."
            )
        observation, reward, *ends, _ = returned
        self.rewards.append(float(reward))
        if not any(ends):
            self.observation = self._text(observation, "step")
        return Step(self.observation, float(reward), any(ends))

    def get_reward(self) -> float:
        return math.fsum(self.rewards)

    def close(self) -> None:
        close(self.env)

    def _text(self, observation: Any, method: str) -> str:
        if not isinstance(observation, str):
            raise UserError(
                f"environment: {type(self.env).__name__}.{method} returned the observation"
                f" {observation!r:.60}, but the policy reads and writes text. Wrap the class so"
                " that observations and actions are text, or run the game inside an agent."
            )
        return observation


def is_finite(reward: Any) -> bool:
    try:
        return math.isfinite(reward)
    except TypeError:
        return False


def create_instance(target: Callable[[], Any]) -> Any:
    """Creates an instance of an environment class.

    If the class has Gymnasium's methods, the instance is wrapped in a `Game`.
    """
    instance = target()
    return Game(instance) if is_for_gymnasium(type(instance)) else instance


class GameFormat(ToolFormat):
    """The chat format of games, which writes each observation as a user message."""

    def _results_problem(self) -> str:
        return "is not asked for tools, since a game has none"

    def messages(self, results: Sequence[tuple[str, str]]) -> list[dict[str, str]]:
        return [{"role": "user", "content": text} for _, text in results]
