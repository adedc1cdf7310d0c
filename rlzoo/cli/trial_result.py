"""Holds what a trial has measured. Its report, time estimate and advice read only this."""

from collections import defaultdict
from dataclasses import dataclass, field

from rlzoo.cli.partial_gain import Gain
from rlzoo.cli.staleness_trial import Outlook
from rlzoo.cli.trial_signal import Basis, Signal, Sources
from rlzoo.rewards.incentives.watch import IncentiveWatch
from rlzoo.samplers.base import Sampler


@dataclass
class TrialResult:
    """The measurements of a trial.

    The timed steps are all but the first, which also starts things; or the first if it is alone.

    Attributes:
        algorithm: the name of the algorithm's class.
        signals: a row for each prompt template. The first is that of the run.
        seconds: the mean seconds of a timed step, by phase of the ledger.
        counts: the mean counts of the ledger in a timed step.
        start_seconds: the time that a run spends only once.
        step_responses: the `responses_per_step` of the trial.
        step_pilots: the pilots that one of its steps generates.
        max_tokens: the length at which the trial cuts off all responses; None if it has the run's
            limits.
        response_room: the longest response that fits into the model's context, if that is limited.
        val_lengths: the tokens of some responses that are as long as those of validation.
        num_validated: the number of questions in the run's validation split.
        episode_seconds: for each step, the time that each episode spent in its tools or its agent.
        gain: the time that partial rollouts would save.
        outlook: the steps for `max_staleness`; None if the run cannot have that setting.
        incentive_watch: has the responses of all steps, which is more than a run's watch keeps.
    """

    algorithm: str = ""
    basis: Basis = Basis.CONTRAST
    signals: dict[str, Signal] = field(default_factory=dict)
    sources: Sources = field(default_factory=Sources)
    seconds: dict[str, float] = field(default_factory=dict)
    counts: defaultdict[str, float] = field(default_factory=lambda: defaultdict(float))
    start_seconds: float = 0.0
    sampler: Sampler | None = None
    step_responses: int = 1
    step_pilots: int = 0
    updates_per_step: int | None = None
    max_tokens: int | None = None
    response_room: int | None = None
    val_lengths: list[int] = field(default_factory=list)
    num_validated: int | None = None
    episode_seconds: list[list[float]] = field(default_factory=list)
    gain: Gain | None = None
    outlook: Outlook | None = None
    incentive_watch: IncentiveWatch | None = None
