"""Warns of algorithm arguments that have no effect, given the other arguments.

A constructor declares such a dependency with `Needs`:

    def __init__(self, kl_coef: float = 0.0, kl_in: Annotated[str, Needs("kl_coef")] = "loss")
"""

import inspect
import logging
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass
from typing import Any

from rlzoo.declarations import Declaration
from rlzoo.utils.introspection import constructors, declared_by, running_calls
from rlzoo.utils.values import value_text

log = logging.getLogger(__name__)

CLIP_SETTINGS = ("clip_low", "clip_high", "dual_clip")
# These settings control the importance weights, which multiply the advantages.
TIS_SETTINGS = ("tis_cap", "tis_mode", "tis_min")
# These settings take effect in `shape_rewards`.
SHAPING_SETTINGS = ("reward_scale", "overlong_buffer", "kl_in")
REMOVE = "Remove the setting."


@dataclass(frozen=True)
class Needs(Declaration):
    """Declares that an argument only has an effect if another argument is set.

    Args:
        setting: the name of the other argument.
        values: the values of `setting` that enable the argument. If empty, any number above 0 does.
    """

    setting: str
    values: tuple[str, ...] = ()

    def __str__(self) -> str:
        condition = f"={' or '.join(self.values)}" if self.values else " above 0"
        return f"algo.{self.setting}{condition}"

    def is_met_by(self, value: Any) -> bool:
        return value in self.values if self.values else bool(value)


def ignores[Method: Callable[..., object]](
    *names: str, unless: Needs | None = None
) -> Callable[[Method], Method]:
    """Marks inherited arguments as unused by a `policy_loss` or `compute_advantages` method.

    The mark does not apply to a subclass that overrides the decorated method or `policy_loss`,
    since the override may read these arguments.
    """

    def declare(method: Method) -> Method:
        vars(method)["ignored_arguments"] = dict.fromkeys(names, unless)
        return method

    return declare


def declared_needs(algorithm: type) -> dict[str, Needs | None]:
    """Returns the `Needs` declarations of an algorithm's arguments, by argument name.

    A `Needs` names another setting without which the argument has no effect. The value is None for
    an argument that the algorithm always ignores.
    """
    needs: dict[str, Needs | None] = {}
    for cls in reversed(algorithm.__mro__[:-1]):
        if inspect.isfunction(vars(cls).get("__init__")):
            needs |= declared_by(vars(cls)["__init__"], Needs)
    for hook in hooks_in_use(algorithm):
        ignored = getattr(hook, "ignored_arguments", {})
        # A distillation that keeps the policy gradient clips and weights it with any divergence.
        if getattr(algorithm, "keeps_policy_gradient", False):
            ignored = {name: need for name, need in ignored.items() if need is None}
        needs |= ignored
    return needs


def hooks_in_use(algorithm: type) -> Iterator[object]:
    """Yields the algorithm's methods that may declare unused arguments with `@ignores`.

    The decorator is read only on `compute_advantages` and `policy_loss`.

    `compute_advantages` is left out if a subclass of the class that defines it overrides the loss.
    """
    for cls in algorithm.__mro__:
        if "compute_advantages" in vars(cls) or "policy_loss" in vars(cls):
            yield vars(cls).get("compute_advantages")
            break
    yield getattr(algorithm, "policy_loss", None)


def warn_of_unmet_needs(algo: Any) -> None:
    """Warns of each argument that has no effect. Call it while the algorithm's constructor runs."""
    arguments: dict[str, Any] = {}
    for _, named in running_calls(algo):
        # If several constructors in the class hierarchy take the same argument, use the value that
        # the subclass passed on to its base class.
        arguments = named | arguments
    class_name = type(algo).__name__
    problems = {}
    for name, need in declared_needs(type(algo)).items():
        if need is None:
            problems[name] = f"{class_name}, whose loss does not depend on it. {REMOVE}"
        elif need.setting in arguments and not need.is_met_by(arguments[need.setting]):
            problems[name] = f"{setting_text(need.setting, arguments)}. Set {need}."
    if not algo.traits.uses_rewards:
        problem = f"{class_name}, whose advantages do not depend on the reward's value. {REMOVE}"
        problems |= dict.fromkeys(SHAPING_SETTINGS, problem)
    warn_if_set(type(algo), arguments, problems)


def warn_if_set(algorithm: type, values: Mapping[str, Any], problems: Mapping[str, str]) -> None:
    """Warns that each argument in `problems` has no effect, unless it is default or None.

    Args:
        problems: maps each argument's name to the text that follows "has no effect with".
    """
    defaults: dict[str, Any] = {}
    for parameters in constructors(algorithm):
        defaults = {x.name: x.default for x in parameters if x.default is not x.empty} | defaults
    for name, problem in problems.items():
        if values.get(name) not in (None, defaults.get(name)):
            log.warning(f"{setting_text(name, values)} has no effect with {problem}")


def setting_text(name: str, values: Mapping[str, Any]) -> str:
    value = values[name]
    return f"algo.{name}={value if isinstance(value, str) else value_text(value)}"
