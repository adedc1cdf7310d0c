"""The table of figures that show a problem of a run if they cross a threshold."""

import math
from collections.abc import Callable
from statistics import fmean
from typing import Literal, NamedTuple

from rlzoo.evaluation.report.runs import Run
from rlzoo.logs.panels import phase_columns
from rlzoo.migration.results import out_of_context_metric

# The recent value of a metric is its mean over this many rollout steps.
LAST = 5


class Threshold(NamedTuple):
    """A figure of a run, its bounds, and what the report says if it is outside them."""

    level: Literal["bad", "watch"]
    title: str
    # Returns the figure, or NaN if it means nothing for this run.
    measure: Callable[[Run], float]
    evidence: str  # `{}` stands for the figure.
    fix: str  # `{lr}` stands for the setting that decides the learning rate.
    low: float = -math.inf
    high: float = math.inf
    # Whether the problem can explain why a run has not improved.
    is_cause: bool = True
    # Whether the figure says something only if responses end, and episodes have a result.
    needs_results: bool = True

    def is_crossed(self, figure: float) -> bool:
        return figure < self.low or figure >= self.high


def recent(values: list[float]) -> float:
    return fmean(values[-LAST:]) if values else math.nan


def largest(run: Run, name: str) -> float:
    return max(run.values(name), default=0.0)


def shares_without(run: Run, name: str, part: str) -> list[float]:
    """Subtracts the metric `part` from the metric `name` at each rollout step.

    Negative differences become 0.
    """
    shares = run.metrics.get(name, [])
    parts = run.metrics.get(part, [None] * len(shares))
    pairs = zip(shares, parts, strict=True)
    return [max(share - (part or 0.0), 0.0) for share, part in pairs if share is not None]


def cut_off_shares(run: Run) -> list[float]:
    """Returns the fraction of responses whose answer was cut off, for each rollout step.

    Episodes that ran out of context are subtracted. They count as truncated too, although their
    answers may be complete.
    """
    return shares_without(run, "truncated", out_of_context_metric(run.metrics))


def groups_without_signal(run: Run) -> float:
    """Returns the recent share of groups with equal rewards, if these give no training signal.

    They do give one with a teacher, and with a baseline that is not the mean of the group.
    """
    if "divergence" in run.metrics or recent(run.values("wasted_tokens")) < 0.5:
        return math.nan
    return recent(run.values("degenerate_groups"))


def fallen_entropy(run: Run) -> float:
    """Returns the recent entropy, if it has fallen to a fifth while questions remain unsolved."""
    entropies = run.values("entropy")
    has_fallen = entropies and recent(entropies) < 0.2 * entropies[0]
    is_solved = recent(run.values("accept_rate")) >= 0.99
    return recent(entropies) if has_fallen and not is_solved else math.nan


def skipped_share(run: Run, reason: str) -> float:
    skipped = largest(run, f"skipped/{reason}")
    return skipped / max(1.0, skipped + largest(run, "updates"))


def time_share(run: Run, ending: str) -> float:
    """Returns the share of the run's time in the phases whose names have this ending."""
    seconds = {name: sum(run.values(name)) for name in phase_columns(run.metrics)}
    matching = sum(x for name, x in seconds.items() if name.endswith(ending))
    return matching / sum(seconds.values()) if matching else 0.0


def avoidable_idle_share(run: Run) -> float:
    """Returns the recent `time/idle_share`, if the run could overlap its rollout steps."""
    if run.config.get("datamodule.max_staleness") or run.environment.get("staleness_obstacle"):
        return math.nan
    share = recent(run.values("time/idle_share"))
    phases = ("time/sampling/train", "time/verifying/train")
    seconds = sum(recent(run.values(name) or [0.0]) for name in phases)
    # A wait of less than a second is only the overhead of a tiny run.
    return share if share * seconds >= 1 else math.nan


THRESHOLDS = (
    Threshold(
        "bad",
        "Updates are too large",
        lambda run: largest(run, "approx_kl"),
        "The KL divergence within a rollout step reached {:.2g} nats per token.",
        "Lower {lr}, or make fewer updates per rollout step.",
        high=0.1,
        needs_results=False,
    ),
    Threshold(
        "bad",
        "Almost no responses are correct",
        lambda run: recent(run.values("accept_rate")) if run.has_verdicts else math.nan,
        "{:.1%} of recent responses are correct.",
        "Inspect some responses in rollouts/. If they have no answer, change data/template. If "
        "they are wrong, use easier questions, or train with algo=sft first.",
        low=0.01,
    ),
    Threshold(
        "bad",
        "Gradients are NaN or infinite",
        lambda run: skipped_share(run, "non_finite"),
        "{:.0%} of the updates were skipped for this reason.",
        "Lower {lr}.",
        high=0.05,
        needs_results=False,
    ),
    Threshold(
        "watch",
        "The entropy has collapsed",
        fallen_entropy,
        "It fell to {:.3f} nats per token.",
        "Lower {lr}.",
        low=0.02,
    ),
    Threshold(
        "watch",
        "Responses are truncated",
        # If the reward checks no answer, texts may be meant to fill the limit.
        lambda run: recent(cut_off_shares(run)) if run.has_verdicts else math.nan,
        "{:.0%} of recent responses reached the token limit.",
        "Raise datamodule.max_response_tokens, or ask for shorter responses in the prompt.",
        high=0.1,
    ),
    Threshold(
        "watch",
        "Responses are unverifiable",
        lambda run: recent(shares_without(run, "unverifiable", "tools/failed")),
        "The reward could not score {:.0%} of recent responses.",
        "Inspect some responses in rollouts/, and check the reward and the references.",
        high=0.05,
    ),
    Threshold(
        "watch",
        "Most groups have no training signal",
        groups_without_signal,
        "In {:.0%} of recent groups, all rewards are equal.",
        "Use easier or harder prompts, more responses per prompt, or a finer-grained reward.",
        high=0.6,
    ),
    Threshold(
        "watch",
        "Validation is slow",
        lambda run: time_share(run, "/val"),
        "It takes {:.0%} of the time.",
        "Validate less often, on fewer questions, or with fewer responses to each.",
        high=0.4,
        is_cause=False,
    ),
    Threshold(
        "watch",
        "Generating pilot rollouts is slow",
        lambda run: time_share(run, "/pilot"),
        "It takes {:.0%} of the time.",
        "Lower sampler.pilots, unless the pilot rollouts are also trained on (sampler.reuse).",
        high=0.4,
        is_cause=False,
    ),
    Threshold(
        "watch",
        "Checkpointing is slow",
        lambda run: time_share(run, "/checkpointing"),
        "It takes {:.0%} of the time.",
        "Save less often.",
        high=0.4,
        is_cause=False,
    ),
    Threshold(
        "watch",
        "The engine and trainer are often idle",
        avoidable_idle_share,
        "For {:.0%} of a rollout step, they wait for tools, agents or rewards.",
        "Set max_staleness, so that rollout steps overlap. Training is then slightly off-policy.",
        high=0.25,
        is_cause=False,
    ),
)
