"""Finds wrong names: methods that were meant as hooks, and an attribute that is rlzoo's."""

import inspect
import re
from collections.abc import Iterator
from difflib import get_close_matches
from types import CodeType

from lightning import LightningModule

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.loop.hook_checks import user_classes
from rlzoo.loop.mistakes import Mistake, warn_of_mistake

MICROBATCH_HOOKS = ("score_batch", "policy_scores", "total_loss", "policy_loss", "auxiliary_loss")
HOOKS = (
    *("check_options", "default_optimizer", "default_scheduler", "build_models"),
    *("parameter_groups", "extend_rollouts", "estimate_added", "stored_responses", "select"),
    *("add_scores", "shape_rewards", "compute_advantages", *MICROBATCH_HOOKS, "frozen_groups"),
    *("setup", "training_step", "optimizer_step"),
    *(name for name in dir(LightningModule) if name.startswith(("on_", "configure_"))),
)
OTHER_NAMES = {
    # of TRL's GRPOTrainer
    "compute_loss": "policy_loss",
    "_generate_and_score_completions": "extend_rollouts",
    "_get_per_token_logps": "policy_scores",
    "_get_per_token_logps_and_entropies": "policy_scores",
    "_calculate_rewards": "shape_rewards",
    "create_optimizer": "default_optimizer",
    "create_scheduler": "default_scheduler",
    # shorter and longer forms
    "aux_loss": "auxiliary_loss",
    "param_groups": "parameter_groups",
    "select_responses": "select",
    "select_rollouts": "select",
}
MIN_SIMILARITY = 0.87  # of difflib: one wrong letter in eight


def warn_of_own_temperature(algo: PolicyAlgorithm, temperature: float) -> None:
    """Called before an algorithm gets the data module's temperature in place of 1."""
    is_replaced = "temperature" in algo.from_data and algo.temperature not in (1.0, temperature)
    if is_replaced and not algo.is_built:  # else it has that of an earlier fit
        warn_of_mistake(
            algo,
            Mistake("hooks", "temperature"),
            f"{type(algo).__name__} sets self.temperature={algo.temperature}, which rlzoo replaces"
            f" by the sampling temperature, {temperature}. Give the attribute another name.",
        )


def warn_of_misnamed_hooks(algo: PolicyAlgorithm) -> None:
    for name, hook in misnamed_hooks(algo).items():
        warn_of_mistake(
            algo,
            Mistake("hooks", name),
            f"{type(algo).__name__}.{name} is not a hook, so rlzoo never calls it. Did you mean"
            f" `{hook}`? help(rlzoo.PolicyAlgorithm.{hook}) has its arguments.",
        )


def misnamed_hooks(algo: PolicyAlgorithm) -> dict[str, str]:
    """The likely hook for each method with a similar name, unless the method may be a helper: its
    classes use it, or its class or a subclass defines that hook too."""
    classes = user_classes(algo)
    included = [cls for cls in type(algo).__mro__ if cls not in classes]
    used = {name for cls in classes for name in names_used_by(cls)}
    misnamed = {}
    for cls in classes:
        for name, member in vars(cls).items():
            is_new = not any(name in vars(base) for base in included)
            if not inspect.isfunction(member) or not is_new or name in used:
                continue
            hook = similar_hook(name)
            if hook and not any(hook in vars(x) for x in classes if issubclass(x, cls)):
                misnamed[name] = hook
    return misnamed


def similar_hook(name: str) -> str | None:
    hooks = {stem(other): hook for other, hook in OTHER_NAMES.items()}
    hooks |= {stem(hook): hook for hook in HOOKS}
    matches = get_close_matches(stem(name), hooks, n=1, cutoff=MIN_SIMILARITY)
    return hooks[matches[0]] if matches else None


def stem(name: str) -> str:
    """A name without its underscores, a verb such as `compute`, and the plural's s."""
    return re.sub(r"^(compute|calculate|get)|s$", "", name.lower().replace("_", ""))


def names_used_by(cls: type) -> Iterator[str]:
    """The attributes and strings in the methods of a class. A method's own name does not count,
    since it may call `super()`."""
    for name, member in vars(cls).items():
        function = member.fget if isinstance(member, property) else member
        if callable(function) and (code := getattr(inspect.unwrap(function), "__code__", None)):
            yield from {*names_in(code)} - {name}


def names_in(code: CodeType) -> Iterator[str]:
    yield from code.co_names
    for constant in code.co_consts:
        if isinstance(constant, CodeType):
            yield from names_in(constant)
        elif isinstance(constant, str):
            yield constant
