"""Warns during training if a reward function favours wrong responses (docs/why.md)."""

from __future__ import annotations

import logging
import shlex
from collections.abc import Callable, Mapping
from pathlib import Path
from typing import TYPE_CHECKING, Any

from rlzoo.logs.scores import AGENT
from rlzoo.rewards.incentives.analysis import LEVEL, Analysis, Incentive
from rlzoo.rewards.incentives.sample import WHOLE, Window, sample_rollouts
from rlzoo.utils.warn_once import WarnOnce

if TYPE_CHECKING:
    from rlzoo.types import Rollouts

# The early rollout steps after which recent responses are checked for rewards that favour wrong
# answers.
FIRST_LOOKS = (1, 2, 3, 4, 6, 8, 12, 16, 24)
# After the steps in `FIRST_LOOKS`, the rewards are analysed once every this many rollout steps.
LOOK_EVERY = 16
# One rollout step may fill at most this fraction of the sliding window of recent groups.
STEP_SHARE = 1 / LOOK_EVERY

log = logging.getLogger(__name__)


def look_level(step: int) -> float:
    """Returns the significance level for a step's reward analysis; 0 if no analysis is due.

    Analysis k gets LEVEL / (k (k + 1)), so the probability of a false warning in a whole run is at
    most LEVEL.
    """
    if step in FIRST_LOOKS:
        number = FIRST_LOOKS.index(step) + 1
    elif step > FIRST_LOOKS[-1] and step % LOOK_EVERY == 0:
        number = len(FIRST_LOOKS) + step // LOOK_EVERY - FIRST_LOOKS[-1] // LOOK_EVERY
    else:
        return 0.0
    return LEVEL / (number * (number + 1))


class IncentiveWatch:
    """Keeps a window of recent groups, and searches it for rewards that favour wrong responses.

    It never changes the rollouts. The window is not saved, so a resumed run starts with an empty
    one.

    Args:
        parts: the reward's parts by name, each with a `weight`.
        decode: returns the text of token ids.
        step_share: the fraction of the window that one rollout step may fill.
    """

    def __init__(
        self,
        parts: Mapping[str, Any],
        decode: Callable[[list[int]], Any],
        step_share: float = STEP_SHARE,
    ) -> None:
        self.parts = parts
        self.decode = decode
        self.step_share = step_share
        self.window = Window()
        self.warn_once = WarnOnce(log)  # warns once for each reward function

    def add(self, rollouts: Rollouts) -> None:
        """Adds a sample of a rollout step's groups to the window of recent groups.

        The step is used only if reward and correctness can disagree in its groups. They cannot if
        no response is called correct or wrong, or if the reward has no separate parts and at most
        two different values.
        """
        if rollouts.judged.any() and (rollouts.parts or len(rollouts.rewards.unique()) > 2):
            self.window.extend(sample_rollouts(rollouts, self.decode, self.step_share))

    def harmful(self, level: float = LEVEL) -> list[Incentive]:
        """Finds reward functions (parts) that favour wrong responses, unless already reported.

        For each such part, it returns the strongest harmful `Incentive`.
        """
        groups = [*self.window.groups]
        if not groups:
            return []
        columns = {name for group in groups for name in group[0].parts}
        weights = {AGENT: 1.0} | {name: part.weight for name, part in self.parts.items()}
        weights = {name: weight for name, weight in weights.items() if name in columns}
        analysis = Analysis(groups, weights or {WHOLE: 1.0}, level)
        suspects = [
            x for x in analysis.scores if x not in self.warn_once and not analysis.is_verdict(x)
        ]
        incentives: dict[str, Incentive] = {}
        for incentive in analysis.search(suspects):
            if incentive.is_harmful:
                incentives.setdefault(incentive.part, incentive)
        return [*incentives.values()]

    def check(self, rollouts: Rollouts, run_dir: Path | None = None) -> None:
        """Samples a step's groups; warns if a reward function (part) favours wrong responses.

        Each part causes at most one warning.

        Args:
            run_dir: the run directory, which the warning names; None if the run writes no rollout
                files.
        """
        self.add(rollouts)
        level = look_level(rollouts.rollout_step + 1)
        for incentive in self.harmful(level) if level else ():
            self.warn_once(describe_harm(incentive, run_dir), kind=incentive.part)


def describe_harm(incentive: Incentive, run_dir: Path | None) -> str:
    examples = f"; `rlzoo why {shlex.quote(str(run_dir))}` shows examples" if run_dir else ""
    return (
        f"The reward works against correctness. {incentive.sentence} This is a correlation within"
        f" groups{examples}."
    )
