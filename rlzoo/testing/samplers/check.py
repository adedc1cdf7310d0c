"""`check_sampler` finds the common mistakes in a user's sampler, on simulated responses."""

import inspect
import io
import pickle
import traceback
from collections.abc import Callable, Iterable, Iterator, Sequence
from contextlib import contextmanager, suppress
from copy import deepcopy
from dataclasses import replace
from difflib import get_close_matches
from functools import partial
from itertools import islice
from typing import Any

import numpy as np
import torch

from rlzoo.errors import UserError, describe_raised
from rlzoo.loop.checks.mistakes.hook_names import MIN_SIMILARITY
from rlzoo.models.serialization.loading import RefusedObject, load_safely
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers.base import Sampler, Uniform
from rlzoo.testing.findings import BrokenLaw
from rlzoo.testing.runs import quiet_process
from rlzoo.testing.samplers.simulation import SimulatedRun, StepSizes
from rlzoo.testing.samplers.trials import (
    Decisions,
    Trial,
    example_prompts,
    mixed_pass_rates,
)
from rlzoo.testing.state import comparable_members, differing_attributes
from rlzoo.types import Prompt
from rlzoo.utils.overriding import added_classes
from rlzoo.utils.used_names import names_used_by
from rlzoo.utils.values import AtLeast1

HOOKS = [name for name, x in vars(Sampler).items() if inspect.isfunction(x) and name[0] != "_"]
PROMPTS_PER_STEP = 16
STEPS_PER_EPOCH = 2
# The prompts last for this many epochs, and then come up again.
EPOCHS_PER_PASS = 2


def check_sampler(
    sampler: Sampler | Callable[[], Sampler],
    *,
    responses_per_prompt: AtLeast1 = 8,
    responses_per_step: AtLeast1 | None = None,
    prompts: Sequence[Prompt] | None = None,
) -> None:
    """Runs a sampler on simulated responses, and checks it for common mistakes.

    It checks that the budgets and weights are valid, that all ranks would agree, that a resumed
    sampler continues identically, and that the sampler copes with prompts that are always or never
    solved. No model is loaded and no Trainer runs, so Lightning's hooks are not called.

    Args:
        sampler: a subclass of `Sampler`, or an instance, which is copied and stays unchanged. To
            pass arguments and also check the constructor, use `functools.partial`.
        responses_per_prompt: the mean number of responses to a prompt.
        responses_per_step: the rollout batch size. None gives a step 16 prompts.
        prompts: your own prompts, for a sampler that reads their text or `row`. There must be
            enough for two steps. None uses simple sums.

    Raises:
        AssertionError: lists the mistakes, each with what to change.
    """
    __tracebackhide__ = True  # pytest then shows the caller's line instead of this function.
    with quiet_process():
        trial = make_trial(sampler, responses_per_prompt, responses_per_step, prompts)
        name = type(trial.build()).__name__
        mistakes = find_mistakes(trial)
    if mistakes:
        lines = [f"{name} fails these checks:", *(f"- {x}" for x in mistakes)]
        raise AssertionError("\n".join(lines)) from mistakes[0].__cause__


def make_trial(
    sampler: Sampler | Callable[[], Sampler],
    responses_per_prompt: int,
    responses_per_step: int | None,
    prompts: Sequence[Prompt] | None,
) -> Trial:
    """Checks the arguments of `check_sampler`, and returns the trial that the checks vary."""
    build = partial(deepcopy, sampler) if isinstance(sampler, Sampler) else sampler
    if not callable(build) or not isinstance(build(), Sampler):
        raise UserError(
            f"check_sampler got {sampler!r:.60}, but needs a subclass of Sampler or an instance of"
            " one, as in check_sampler(GVM) or check_sampler(GVM(pilots=2))."
        )
    if responses_per_step is None:
        responses_per_step = PROMPTS_PER_STEP * responses_per_prompt
    if not 1 <= responses_per_prompt <= responses_per_step or (
        responses_per_step % responses_per_prompt
    ):
        raise UserError(
            f"check_sampler got responses_per_step={responses_per_step} and"
            f" responses_per_prompt={responses_per_prompt}. Both must be positive, and the first a"
            " multiple of the second."
        )
    prompts_per_epoch = STEPS_PER_EPOCH * responses_per_step // responses_per_prompt
    tokenizer = load_tokenizer("tiny")
    if prompts is None:
        prompts = example_prompts(EPOCHS_PER_PASS * prompts_per_epoch, tokenizer)
    if len({prompt.id for prompt in prompts}) < max(len(prompts), prompts_per_epoch):
        raise UserError(
            f"check_sampler needs at least {prompts_per_epoch} prompts, all with different ids."
            " Pass more prompts, or lower responses_per_step."
        )
    sizes = StepSizes(responses_per_step, responses_per_prompt, prompts_per_epoch)
    return Trial(build, sizes, tokenizer, prompts, mixed_pass_rates(len(prompts)))


def find_mistakes(trial: Trial) -> list[BrokenLaw]:
    """Runs the checks. Those that compare runs are left out if a run fails or does not repeat."""
    mistakes: list[BrokenLaw] = []

    def passes(check: Callable[[Trial], None]) -> bool:
        try:
            check(trial)
        except BrokenLaw as mistake:
            mistakes.append(mistake)
            return False
        return True

    passes(check_hooks_are_called)
    if passes(check_decisions):
        if passes(check_repeats):
            passes(check_ranks)
            passes(check_resume)
        passes(partial(check_pass_rate, rate=0.0))
        passes(partial(check_pass_rate, rate=1.0))
        passes(check_without_limit)
    return mistakes


@contextmanager
def explaining_errors(situation: str, advice: str = "") -> Iterator[None]:
    """Turns an error of the sampler into a `BrokenLaw` that names the hook that raised it."""
    try:
        yield
    except BrokenLaw:
        raise
    except Exception as error:  # The sampler may raise any exception.
        frames = (frame for frame, _ in traceback.walk_tb(error.__traceback__))
        names = [x.f_code.co_name for x in frames if isinstance(x.f_locals.get("self"), Sampler)]
        if isinstance(error, UserError):
            problem = f"the run stopped: {error}"
        else:
            problem = f"{f'`{names[0]}`' if names else 'the run'} raised {describe_raised(error)}."
        raise BrokenLaw(f"{situation}, {problem} {advice}".strip()) from error


# --- the checks -----------------------------------------------------------------------------------


def check_hooks_are_called(trial: Trial) -> None:
    """Finds methods that are meant as hooks, but that no run would call."""
    sampler = trial.build()
    classes = [x for x in added_classes(sampler) if not x.__module__.startswith("rlzoo.")]
    used = {name for cls in classes for name in names_used_by(cls)}
    defined = {name for x in classes for name, value in vars(x).items() if callable(value)}
    missing_hooks = [hook for hook in HOOKS if hook not in defined]
    inherited = {name for x in type(sampler).__mro__ if x not in classes for name in vars(x)}
    for name in sorted(defined - used - inherited):
        for hook in get_close_matches(name, missing_hooks, n=1, cutoff=MIN_SIMILARITY):
            raise BrokenLaw(
                f"`{name}` is not a hook, so it is never called. Rename it to `{hook}`."
            )
    if "done" in defined - used and sampler.max_rounds == 1 and sampler.max_oversampling == 1:
        raise BrokenLaw("`done` is never called, since a step has one round. Set max_rounds = 2.")


def check_decisions(trial: Trial) -> None:
    """Checks what the stream itself accepts, but what no sampler can mean."""
    with explaining_errors("With prompts of all difficulties"):
        steps = trial.decisions
    check_weights(steps)
    if not any(weight > 0 for step in steps for weight in step.weights):
        raise BrokenLaw("No response would ever train. Check the results of `keep` and `weigh`.")
    run = trial.start()
    # These two are defaults, which promise nothing about a subclass's own `allocate`.
    if type(run.data.sampler).bounds in (Sampler.bounds, Uniform.bounds):
        return
    least, most = run.bounds
    for budget in {budget for step in steps for budget in step.budgets}:
        if not least <= budget <= most:
            raise BrokenLaw(
                f"A prompt got {budget} responses, but `bounds` promises {least} to {most}. Keep"
                " the budgets within these limits, for example with round_to_total(shares, total,"
                " low, high)."
            )


def check_weights(steps: Sequence[Decisions]) -> None:
    weights = np.array([weight for step in steps for weight in step.weights])
    if len(invalid := weights[~np.isfinite(weights) | (weights < 0)]):
        raise BrokenLaw(
            f"`weigh` gave a response the weight {invalid[0]:.3g}. Weights must be finite and at"
            " least 0, even if all responses to a prompt are correct or all are wrong."
        )


def check_repeats(trial: Trial) -> None:
    with explaining_errors("In a second run"):
        difference = first_difference(trial.decisions, trial.steps(trial.start()))
    if difference:
        raise BrokenLaw(
            f"Two runs with equal seeds and responses have different {difference}, so ranks would"
            " disagree. Give every random generator a fixed seed, don't read the clock, and create"
            " lists and dicts in __init__, since all instances share those of the class body."
        )


def check_ranks(trial: Trial) -> None:
    with explaining_errors("With another global seed"):
        difference = first_difference(trial.decisions, replace(trial, global_seed=1).decisions)
    if difference:
        raise BrokenLaw(
            f"Two copies with different global seeds have different {difference}, so ranks would"
            " disagree. Don't use the global generators of random, NumPy or PyTorch. Seed your own"
            " from a counter that `state_dict` saves, as in np.random.default_rng(self.num_calls)."
        )
    # A sampler that converts some ids to plain strings can't look up salted ones, and passes.
    with suppress(KeyError):
        first, second = (trial.with_hash_salt(salt).decisions for salt in (0, 1))
        difference = first_difference(first, second)
    if difference:
        raise BrokenLaw(
            f"The {difference} depend on the hashes of strings, which differ between processes, so"
            " ranks would disagree. Sort a set before you iterate over it, and replace hash() with"
            " rlzoo.utils.rng.derive_seed."
        )


def check_resume(trial: Trial) -> None:
    """Resumes within an epoch, between two epochs, and late in the run."""
    expected = trial.decisions
    for step in dict.fromkeys([1, len(expected) // 8 * 2, len(expected) * 3 // 4 | 1]):
        original = trial.start()
        list(islice(trial.steps(original), step))
        state = checkpoint_of(original)
        advice = "`load_state_dict` must accept the result of `state_dict`."
        with explaining_errors("In a resume", advice):
            resumed = trial.start()
            resumed.load_state_dict(state)
            lost = differing_attributes(
                comparable_members(original.data.sampler), comparable_members(resumed.data.sampler)
            )
            difference = first_difference(expected[step:], trial.steps(resumed), start=step)
        if difference:
            suspects = [name for name in lost if name != "self.run_usage"]
            hint = f" Not restored: {', '.join(suspects)}." if suspects else ""
            raise BrokenLaw(
                f"A run that is resumed at step {step} has different {difference}. Return"
                " everything that the sampler has learned from `state_dict`, including the state of"
                f" any random generator, and restore it in `load_state_dict`.{hint}"
            )


def checkpoint_of(run: SimulatedRun) -> dict[str, Any]:
    """Returns a run's state as a resumed run would read it from a checkpoint."""
    file = io.BytesIO()
    try:
        torch.save(run.state_dict(), file)
        file.seek(0)
        state: dict[str, Any] = load_safely(file)
    except (pickle.PicklingError, TypeError, RefusedObject) as error:
        raise BrokenLaw(
            "A checkpoint can't hold the result of `state_dict`. Return only tensors, arrays,"
            " numbers, strings, lists and plain dicts."
        ) from error
    return state


def check_without_limit(trial: Trial) -> None:
    """Tries a few steps with `max_responses=None`. A sampler may require a limit, if it says so."""
    advice = "Handle None as the limit in `run_usage`, or raise a ValueError that asks for a limit."
    with (
        explaining_errors("In a run without a limit on responses", advice),
        suppress(ValueError, UserError),
    ):
        run = replace(trial, has_limit=False).start()
        list(islice(trial.steps(run), STEPS_PER_EPOCH * EPOCHS_PER_PASS + 1))


def check_pass_rate(trial: Trial, rate: float) -> None:
    situation = f"When every response is {'correct' if rate else 'wrong'}"
    advice = "Handle pass rates of 0 and 1, for example by falling back to equal budgets."
    with explaining_errors(situation, advice):
        steps = replace(trial, pass_rates=np.full(len(trial.prompts), rate)).decisions
    check_weights(steps)


def first_difference(
    first: Iterable[Decisions], second: Iterable[Decisions], start: int = 0
) -> str | None:
    """Describes where two runs begin to differ, as in "budgets in step 3"."""
    for step, (one, other) in enumerate(zip(first, second, strict=False), start):
        for name, x, y in zip(Decisions._fields, one, other, strict=True):
            if x != y:
                return f"{name.replace('_', ' ')} in step {step}"
    return None
