"""Says which settings would help a run, from the result of its trial."""

import json
from collections.abc import Iterator, Mapping
from enum import Enum, auto
from pathlib import Path
from typing import NamedTuple

from omegaconf import DictConfig

from rlzoo.cli.partial_gain import trial_advice
from rlzoo.cli.staleness_trial import staleness_advice
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_signal import SMALL_IMAGE, YOURS, Basis, Signal
from rlzoo.data.prompt_log import MANY_IMAGE_TOKENS
from rlzoo.logs.progress import format_count
from rlzoo.memory.workload import on_gpu
from rlzoo.rewards.incentives.watch import describe_harm

FOLDER = "trial"  # The trial writes to this folder of the run directory.
ENOUGH_ENDED = 0.7  # With a smaller share of complete responses, a higher limit is advised.
LITTLE = 0.5  # Below this `Signal.worth`, other templates are tried.
CLEARLY = 1.5  # Another template must be so many times as good, or as short, to be advised.
SMALL_STEP = 64  # A short run on a CPU has at most so many responses in a step.

Values = Mapping[str, str | int | None]


class Syntax(Enum):
    """How the caller of a trial writes settings."""

    COMMAND = auto()
    PYTHON = auto()

    def write(self, values: Values) -> str:
        """Returns settings as the caller would type them. They have the names of `rlzoo.train`."""
        if self is Syntax.PYTHON:
            literals = {k: json.dumps(x) if isinstance(x, str) else x for k, x in values.items()}
            return ", ".join(f"{name}={value}" for name, value in literals.items())
        texts = {k: x if isinstance(x, str) else json.dumps(x) for k, x in values.items()}
        names = {"template": "data/template"}
        return " ".join(f"{names.get(name, name)}={text}" for name, text in texts.items())


class Advice(NamedTuple):
    """Settings to add, which may be none, and the reason."""

    values: Values
    reason: str


def advice_lines(
    cfg: DictConfig, trial: TrialResult, hours: float, syntax: Syntax
) -> Iterator[str]:
    """Yields each reason, and then all advised settings in one line."""
    values: dict[str, str | int | None] = {}
    for item in advice(cfg, trial, hours, syntax):
        values |= item.values
        yield f"- {item.reason}"
    if values:
        label = "Add" if syntax is Syntax.COMMAND else "Pass to rlzoo.train"
        yield f"{label}: {syntax.write(values)}"


def advice(cfg: DictConfig, trial: TrialResult, hours: float, syntax: Syntax) -> Iterator[Advice]:
    """Yields what would help the run."""
    yours = trial.signals[YOURS]
    if yours.fact:  # Such rewards and times say nothing about a run whose episodes work.
        return
    for incentive in trial.incentive_watch.harmful() if trial.incentive_watch else ():
        yield Advice({}, describe_harm(incentive, Path(cfg.run_dir) / FOLDER))
    name = best_template(trial.signals, trial.basis, counts_tokens=not on_gpu(cfg))
    best = trial.signals[name]
    if name != YOURS:
        yield template_advice(name, best, syntax)
    longer = length_advice(cfg, trial, best)
    if longer:
        yield longer
    is_explained = longer and best.ended < 0.5 and not best.is_mostly_correct
    if not is_explained and (reason := why_few_teach(best, trial.basis, syntax)):
        yield Advice({}, reason)
    if yours.image_tokens >= MANY_IMAGE_TOKENS and not on_gpu(cfg):
        reason = f"The images of a prompt take {yours.image_tokens:,.0f} tokens, which is slow."
        yield Advice({"max_image_pixels": SMALL_IMAGE}, reason)
    if against_waiting := waiting_advice(cfg, trial):
        yield Advice(*against_waiting)
    if hours > 1 and not on_gpu(cfg):
        yield short_run_advice(cfg, 0 if longer else best.longest_correct)


def best_template(signals: Mapping[str, Signal], basis: Basis, counts_tokens: bool) -> str:
    """Returns the template that leads in `Signal.worth` if it is clearly better than the run's,
    and otherwise `YOURS`. Among equal ones, that with the shortest responses leads.

    Args:
        counts_tokens: whether clearly shorter responses are reason enough, as they are on a CPU.
    """
    yours = signals[YOURS]
    # If the policy knows the answers, a template makes prompts teach only by misleading it.
    least_correct = (yours.correct or 0) if yours.is_mostly_correct else 0
    names = [name for name, signal in signals.items() if (signal.correct or 0) >= least_correct]
    name = max(names, key=lambda x: (signals[x].worth(basis), -signals[x].tokens))
    best = signals[name]
    is_better = best.worth(basis) > CLEARLY * yours.worth(basis)
    is_shorter = best.worth(basis) > 0 and CLEARLY * best.tokens < yours.tokens
    return name if is_better or (counts_tokens and is_shorter) else YOURS


def template_advice(name: str, signal: Signal, syntax: Syntax) -> Advice:
    values = {"template": name}
    if signal.teaching is None:
        result = f"{signal.correct:.0%} of the responses are correct"
    else:
        result = f"{signal.teaching} of {format_count(signal.prompts, 'prompt')} teach"
    length = f"responses have {signal.tokens:.0f} tokens"
    return Advice(values, f"With {syntax.write(values)}, {result}, and {length}.")


def length_advice(cfg: DictConfig, trial: TrialResult, signal: Signal) -> Advice | None:
    """Advises a higher length limit if many responses reach the run's, and the model has room."""
    limit = cfg.datamodule.max_response_tokens
    reaches_runs_limit = trial.max_tokens is None or limit <= trial.max_tokens
    higher = 4 * limit if trial.response_room is None else min(4 * limit, trial.response_room)
    if signal.ended >= ENOUGH_ENDED or not reaches_runs_limit or higher <= limit:
        return None
    reason = f"{1 - signal.ended:.0%} of the responses reach the limit of {limit} tokens."
    return Advice({"max_response_tokens": higher}, reason)


def why_few_teach(signal: Signal, basis: Basis, syntax: Syntax) -> str | None:
    """Returns what to change if few prompts teach. A teacher's signal does not depend on that."""
    if basis is Basis.TEACHER or signal.worth(basis) >= LITTLE / 2:
        return None
    if signal.correct is None and basis is not Basis.CONTRAST:
        return None  # The run's own warning names what the algorithm lacks.
    if signal.correct is None:
        return (
            "The responses to most prompts have equal rewards: use a reward with finer steps, or"
            " other prompts."
        )
    if signal.is_mostly_correct:
        return "Most responses are correct already: choose more difficult questions."
    return (
        f"{'Few responses are' if signal.correct else 'No response is'} correct: choose easier"
        " questions or a larger model, or train on worked solutions first"
        f" ({syntax.write({'algo': 'sft'})})."
    )


def waiting_advice(cfg: DictConfig, trial: TrialResult) -> tuple[Values, str] | None:
    """Advises `max_staleness` or partial rollouts, of which a run can have only one."""
    if trial.outlook and (overlap := staleness_advice(cfg, trial.outlook)):
        return overlap
    return trial_advice(cfg, trial.gain) if trial.gain else None


def short_run_advice(cfg: DictConfig, longest_correct: int) -> Advice:
    """Advises half an hour on a CPU. Its steps divide the run's, so that they fill an epoch too."""
    data = cfg.datamodule
    step = data.responses_per_step
    group = data.responses_per_prompt
    sizes = [size for size in range(group, max(group, SMALL_STEP) + 1, group) if step % size == 0]
    values = {"responses_per_step": sizes[-1]} if sizes and sizes[-1] < step else {}
    values["max_seconds"] = 1800
    if 0 < 2 * longest_correct < data.max_response_tokens:
        values["max_response_tokens"] = 2 * longest_correct
    return Advice(values, "Half an hour with small steps shows whether it learns.")
