"""The measurements of a trial, from which its report, time estimate and advice are derived."""

from collections import defaultdict
from dataclasses import dataclass, field

from rlzoo.cli.trial_signal import Basis, Signal, Sources
from rlzoo.rewards.incentives.watch import IncentiveWatch
from rlzoo.samplers.base import Sampler


@dataclass
class TrialResult:
    """The measurements of a trial.

    The first rollout step includes start-up costs, so it is timed only if it is the only step.

    Attributes:
        algorithm: the name of the algorithm's class.
        signals: the statistics of the responses for each prompt template, the run's own template
            first.
        seconds: the mean seconds per timed step, by phase.
        counts: the mean of each `Ledger` counter (responses, tokens, updates) per timed step.
        start_seconds: the start-up time, which a run spends only once.
        step_responses: the `responses_per_step` of the trial.
        step_pilots: the number of pilot responses that one step of the trial generates.
        max_tokens: the length at which the trial truncates all responses; None if it uses the run's
            limits.
        response_room: the tokens that the model's context leaves for a response after a prompt of
            `max_prompt_tokens`; None if the context is not limited.
        val_lengths: the lengths, in tokens, of some responses that represent those of validation.
        num_validated: the number of questions in the run's validation split.
        incentive_watch: looks for rewards that favour wrong responses. One step may fill its whole
            window of recent groups, whereas a real run takes only a smaller sample of each step.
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
    incentive_watch: IncentiveWatch | None = None
