"""Checks that each constructor argument that a user's algorithm adds has an effect.

This is the law `arguments`. Breaking it only causes a warning.

For most arguments, repeating one rollout step with another value (a probe) shows the effect. The
others may act in a hook that probes do not repeat, such as `optimizer_step`, so they are tested in
a whole run.
"""

from dataclasses import replace
from pathlib import Path
from typing import Any, Literal, get_args, get_origin
from unittest import mock

from lightning import Trainer

from rlzoo.algos import PolicyAlgorithm
from rlzoo.algos.base.needs import declared_needs
from rlzoo.loop.extension import seeded_random
from rlzoo.testing import state
from rlzoo.testing.findings import BrokenLaw
from rlzoo.testing.probes import Probe, Step
from rlzoo.testing.run_laws import change_of
from rlzoo.testing.runs import NUM_STEPS, CheckedLoop, Subject
from rlzoo.utils.introspection import annotations_of, constructor_arguments, is_checked
from rlzoo.utils.signatures import call_signature


def other_values(value: object, annotation: object) -> list[Any]:
    """Returns other values to try for an argument.

    They are far enough from `value` to trigger a threshold or a period that the argument sets.
    """
    candidates: list[Any] = []
    if get_origin(annotation) is Literal:
        candidates = [*get_args(annotation)]
    elif isinstance(value, bool):
        candidates = [not value]
    elif isinstance(value, int):
        candidates = [1, 2 * value + 1]
    elif isinstance(value, float):
        candidates = [value / 50, (value + 1) / 2 if value < 1 else 2 * value + 1]
    return [x for x in dict.fromkeys(candidates) if x != value]


def own_arguments(cls: type[PolicyAlgorithm]) -> dict[str, object]:
    """Returns the type annotations of the constructor arguments of a user's subclasses."""
    arguments: dict[str, object] = {}
    for constructor in (vars(x)["__init__"] for x in cls.__mro__ if "__init__" in vars(x)):
        if is_checked(constructor):
            break
        annotations = annotations_of(constructor)
        names = call_signature(constructor).parameters
        arguments = {name: annotations.get(name) for name in names} | arguments
    return arguments


def inherited_arguments(cls: type[PolicyAlgorithm]) -> set[str]:
    """Returns the names of the arguments that rlzoo's base classes of `cls` declare."""
    constructors = (vars(x).get("__init__") for x in cls.__mro__)
    return {name for x in constructors if x and is_checked(x) for name in annotations_of(x)}


def values_to_try(subject: Subject, algo: PolicyAlgorithm) -> dict[str, list[Any]]:
    """Maps each constructor argument of a user's algorithm to alternative values to test.

    An argument is skipped if `Needs` declares that it has no effect with the current settings.
    """
    values = constructor_arguments(algo)
    needs = declared_needs(subject.cls)
    inactive = {
        name
        for name, need in needs.items()
        if need is not None and not need.is_met_by(values.get(need.setting))
    }
    others = {
        name: other_values(values.get(name), annotation)
        for name, annotation in own_arguments(subject.cls).items()
        if name not in inactive
    }
    return {name: candidates for name, candidates in others.items() if candidates}


def with_argument(subject: Subject, name: str, value: object) -> Subject:
    return replace(subject, arguments={**subject.arguments, name: value})


def changed_attributes(subject: Subject, other: Subject) -> dict[str, Any]:
    """Builds the algorithm from `subject` and from `other`; returns differing attributes.

    Only numbers and strings count. The values are those that `other`'s arguments give.
    """
    before, after = (state.attributes(x.build()) for x in (subject, other))
    return {
        name: value
        for name, value in after.items()
        if isinstance(value, int | float | str) and value != before.get(name)
    }


def probe_results(probe: Probe, attributes: dict[str, Any]) -> object:
    """Sets `attributes` on the algorithm, and repeats the tested rollout step.

    Returns the step's gradients, scores, metrics and logs.
    """
    probe.snapshot.restore()
    vars(probe.algo).update(attributes)
    with mock.patch.object(type(probe.algo), "log") as log, seeded_random(0):
        losses = Step(probe.algo, probe.rollouts, scores_singly=False).whole
    logged = [(call.args, call.kwargs) for call in log.call_args_list]
    return state.plain([losses.gradients, losses.scores, losses.metrics, logged])


class ComparingLoop(CheckedLoop):
    """A loop that stops as soon as its weights differ from those of an earlier run."""

    def __init__(self, earlier: CheckedLoop) -> None:
        super().__init__()
        self.earlier = earlier

    def save_and_stop(self, trainer: Trainer) -> None:
        super().save_and_stop(trainer)
        if self.checksums != self.earlier.checksums[: len(self.checksums)]:
            self.run.ended_by = "the check"


class ArgumentCheck:
    """Tests whether each constructor argument has an effect, by trying other values.

    It first tries them on one rollout step, and then in training runs.

    Attributes:
        suspects: maps each argument that showed no effect on the single step to the values that
            were tried.
    """

    def __init__(self, subject: Subject) -> None:
        self.subject = subject
        self.suspects: dict[str, list[Any]] = {}

    def find_suspects(self, probe: Probe) -> None:
        to_try = values_to_try(self.subject, probe.algo)
        expected = probe_results(probe, {}) if to_try else None
        for name, values in to_try.items():
            if not any(self.changes_probe(probe, expected, name, x) for x in values):
                self.suspects[name] = values

    def changes_probe(self, probe: Probe, expected: object, name: str, value: object) -> bool:
        try:
            attributes = changed_attributes(self.subject, with_argument(self.subject, name, value))
            if name in attributes and name in inherited_arguments(self.subject.cls):
                return True  # The class passes the argument on to its parent.
            return bool(attributes) and probe_results(probe, attributes) != expected
        except Exception:
            # If a value makes the class raise an error, the class evidently uses the argument.
            return True

    def check_in_runs(self, run: CheckedLoop, folder: Path) -> None:
        """Raises if a constructor argument has no effect on a whole training run.

        Only the arguments that had no effect on a single step are tested.

        These arguments are in `suspects`.
        """
        if not self.suspects or change_of(run, "self.policy") == 0:
            return
        unused = [
            f"{name}={' or '.join(map(repr, values))}"
            for name, values in self.suspects.items()
            if not any(self.changes_run(run, folder, name, x) for x in values)
        ]
        if unused:
            raise BrokenLaw(
                f"{NUM_STEPS} rollout steps gave identical results with"
                f" {', and with '.join(unused)}. Use each argument, or pass it on to"
                " super().__init__. If an argument only takes effect later or together with other"
                " arguments, test with values that activate it, or declare the dependency with"
                " `Needs`."
            )

    def changes_run(self, run: CheckedLoop, folder: Path, name: str, value: object) -> bool:
        """Returns whether setting the argument to `value` changes a run's weights or state."""
        other = with_argument(self.subject, name, value)
        initial = (state.comparable_attributes(x.build()) for x in (self.subject, other))
        set_by_value = state.differing_attributes(*initial)
        repeated = ComparingLoop(run)
        try:
            repeated.fit(other, other.build(), folder)
        except Exception:
            # If a value makes the run fail, the class evidently uses the argument.
            return True
        differing = state.differing_attributes(run.final_attributes, repeated.final_attributes)
        return repeated.checksums != run.checksums or not {*differing} <= {*set_by_value}
