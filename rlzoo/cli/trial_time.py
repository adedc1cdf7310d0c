"""Extrapolates the number of rollout steps and the duration of a run from its trial."""

from bisect import bisect_left
from collections.abc import Iterator

from omegaconf import DictConfig

from rlzoo.cli.plan_work import Work, count_work, uncounted_validations
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_signal import YOURS
from rlzoo.config.assembly.memory import val_response_tokens
from rlzoo.logs.limits import MAX_STEPS, AddedResponses
from rlzoo.logs.progress import format_count, format_duration

# The run time estimate assumes that the duration of these phases does not depend on the size of a
# rollout step.
FIXED_PHASES = ("weight_sync", "offload", "other")
# The kinds of responses that the sampler requests: "train" to train on, and "pilot" to estimate a
# prompt's difficulty.
GENERATED = ("train", "pilot")


def sampled_share(trial: TrialResult) -> float:
    """Returns a trial's actual training responses per step divided by `responses_per_step`.

    It differs from 1 if the sampler replaces prompts or stops early.
    """
    return trial.counts["responses/train"] / trial.step_responses


def added_responses(trial: TrialResult) -> AddedResponses:
    """Returns the number and length of the responses that `extend_rollouts` generated.

    Both are relative to the ordinary training responses. Responses that the hook generated but did
    not return are included.
    """
    counts = trial.counts
    if not counts["responses/added"]:
        return AddedResponses()
    number = counts["responses/added"] / counts["responses/train"]
    return AddedResponses(number, counts["tokens/added"] / counts["tokens/train"] / number)


def run_work(cfg: DictConfig, trial: TrialResult) -> Work:
    """Counts the run's steps and responses until it reaches a limit, including `max_seconds`."""

    def work_of(steps: int | None) -> Work:
        return count_work(
            cfg,
            trial.signals[YOURS].tokens,
            trial.num_validated,
            trial.updates_per_step,
            added_responses(trial),
            sampler=trial.sampler,
            sampled=sampled_share(trial),
            val_lengths=trial.val_lengths,
            steps=steps,
        )

    def seconds_before_last_validation(steps: int) -> float:
        work = work_of(steps)
        share = 1 - 1 / max(1, work.validations)
        return work_seconds(cfg, trial, work._replace(validated=round(share * work.validated)))

    work = work_of(None)
    limit = cfg.limits.max_seconds
    if limit is None:
        return work
    candidates = range(1, work.steps if work.ended_by else MAX_STEPS)
    steps = 1 + bisect_left(candidates, limit, key=seconds_before_last_validation)
    if work.ended_by and steps == work.steps:
        return work
    return work_of(steps)._replace(ended_by=f"limits.max_seconds={limit:,}")


def run_hours(cfg: DictConfig, trial: TrialResult) -> float:
    """Estimates how many hours the full run would take on this machine."""
    return work_seconds(cfg, trial, run_work(cfg, trial)) / 3600


def generation_seconds_per(trial: TrialResult, unit: str) -> float:
    """Returns the generation and grading seconds per response or per token, as `unit` says."""
    seconds = sum(s for name, s in trial.seconds.items() if name.partition("/")[2] in GENERATED)
    count = sum(trial.counts[f"{unit}/{stream}"] for stream in GENERATED)
    # The count can be 0, since the user's agent program may finish without generating a token.
    return seconds / max(1.0, count)


def work_seconds(cfg: DictConfig, trial: TrialResult, work: Work) -> float:
    """Estimates the seconds for the steps and responses in `work`, at the trial's speed."""
    seconds = {k: s for k, s in trial.seconds.items() if k.partition("/")[2] not in GENERATED}
    per_step = sum(seconds.pop(name, 0.0) for name in FIXED_PHASES)
    per_pilot = seconds.pop("planning", 0.0) / trial.step_pilots if trial.step_pilots else 0.0
    generation = generation_seconds_per(trial, "responses")
    per_response = generation + sum(seconds.values()) / trial.counts["responses/train"]
    steps = work.steps * per_step + work.responses * per_response
    pilots = work.pilots * per_pilot + (work.pilots - work.reused) * generation
    validated_tokens = work.validated * work.validated_length * work.mean
    validation = validated_tokens * generation_seconds_per(trial, "tokens")
    return trial.start_seconds + steps + pilots + validation


def time_lines(cfg: DictConfig, trial: TrialResult, hours: float) -> Iterator[str]:
    """Yields report lines with the run's estimated duration and what the estimate omits."""
    work = run_work(cfg, trial)
    sampled = sampled_share(trial)
    if sampled != 1:
        budget = cfg.datamodule.responses_per_step
        yield (
            f"With this sampler, a rollout step generates about {sampled * budget:,.0f} responses "
            f"instead of {budget:,}. This number will change as the policy learns."
        )
    if number := added_responses(trial).number:
        yield f"For each of these responses, the algorithm generates {number:.3g} more."
    steps = format_count(work.steps, "rollout step")
    ended_by = work.ended_by or ""
    is_estimate = sampled != 1 or ended_by.startswith(("limits.max_seconds", "limits.max_tokens"))
    subject = "The run" if ended_by else "The run has no stopping condition. An epoch"
    length = f"about {steps}" if is_estimate else steps
    duration = format_duration(3600 * hours, decimals=1)
    yield f"{subject} has {length} and takes about {duration} on this machine."
    yield from lower_bound_notes(cfg, trial, ended_by)
    if cfg.pipeline != "none":
        yield (
            "The trial doesn't overlap generation with training, so the pipelined run may be "
            "faster."
        )
    for name in ("partial_rollout_tokens", "max_staleness"):
        if value := cfg.datamodule[name]:
            yield f"The trial's steps are on-policy, so with {name}={value} the run may be faster."


def lower_bound_notes(cfg: DictConfig, trial: TrialResult, ended_by: str) -> Iterator[str]:
    """Yields the reasons why the run may take longer than estimated."""
    ended = trial.signals[YOURS].ended
    limit = cfg.datamodule.max_response_tokens
    if (cut := trial.max_tokens) is not None:
        val_limit = val_response_tokens(cfg) if cfg.callbacks.get("validation") else 0
        if limit > cut and ended < 1:
            yield (
                f"This is a lower bound: {1 - ended:.0%} of the responses reach the trial's limit"
                f" of {cut} tokens, and the run allows {limit:,}."
            )
        elif val_limit > cut and max(trial.val_lengths) >= cut:
            yield (
                f"This is a lower bound: validation responses reach the trial's limit of {cut} "
                f"tokens, and the run allows {val_limit:,}."
            )
    if names := uncounted_validations(cfg, trial.num_validated):
        yield f"This excludes validation on {', '.join(names)}."
    skipped = sum(n for name, n in trial.counts.items() if name.startswith("skipped/"))
    if skipped and ended_by.startswith("limits.max_updates"):
        share = skipped / (skipped + trial.counts["updates"])
        yield (
            f"The run may take longer: the trial skipped {share:.0%} of its updates, and skipped "
            "updates don't count toward max_updates."
        )
