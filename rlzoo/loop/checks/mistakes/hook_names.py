"""Finds misnamed hooks in a subclass, and attributes whose name rlzoo already uses."""

import inspect
import re
from collections.abc import Iterable
from difflib import get_close_matches

from lightning import Callback, LightningModule

from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
from rlzoo.algos.base.run_warnings import Mistake
from rlzoo.utils.overriding import added_classes
from rlzoo.utils.used_names import names_in_user_code, names_used_by

MICROBATCH_HOOKS = ("score_batch", "policy_scores", "total_loss", "policy_loss", "auxiliary_loss")
HOOKS = (
    *("check_options", "default_optimizer", "default_scheduler", "build_models"),
    *("parameter_groups", "extend_rollouts", "estimate_added", "stored_responses", "select"),
    *("add_scores", "shape_rewards", "compute_advantages", *MICROBATCH_HOOKS, "frozen_groups"),
    *("setup", "training_step", "optimizer_step"),
    *(name for name in dir(LightningModule) if name.startswith(("on_", "configure_"))),
)
OTHER_NAMES = {
    # These are methods of TRL's GRPOTrainer, each with the matching hook of rlzoo.
    "compute_loss": "policy_loss",
    "_generate_and_score_completions": "extend_rollouts",
    "_get_per_token_logps": "policy_scores",
    "_get_per_token_logps_and_entropies": "policy_scores",
    "_calculate_rewards": "shape_rewards",
    "create_optimizer": "default_optimizer",
    "create_scheduler": "default_scheduler",
    # These are shorter or longer spellings of rlzoo's hooks.
    "aux_loss": "auxiliary_loss",
    "param_groups": "parameter_groups",
    "select_responses": "select",
    "select_rollouts": "select",
}
CALLBACK_HOOKS = {
    "on_boundary",
    *(name for name in dir(Callback) if name.startswith("on_") and name not in HOOKS),
}
SAMPLER_HOOKS = ("choose", "allocate", "observe", "keep", "weigh")
# A name counts as a misspelt hook if its difflib similarity to the hook's name is at least this
# high. That allows about one wrong letter in eight.
MIN_SIMILARITY = 0.87


def check_own_temperature(algo: PolicyAlgorithm, temperature: float) -> None:
    """Reports a subclass that sets `self.temperature`, which rlzoo is about to overwrite.

    It is called before the data module's sampling temperature replaces the default of 1.
    """
    is_replaced = "temperature" in algo.from_data and algo.temperature not in (1.0, temperature)
    # The temperature of an algorithm that is already built was set by an earlier fit.
    if is_replaced and not algo.is_built:
        algo.warn_once.report_mistake(
            Mistake("hooks", "temperature"),
            f"{type(algo).__name__} sets self.temperature={algo.temperature}, which rlzoo"
            f" overwrites with the sampling temperature, {temperature}. Rename the attribute.",
        )


def check_hook_names(algo: PolicyAlgorithm, callbacks: Iterable[Callback]) -> None:
    for name, hook in misnamed_hooks(algo, callbacks).items():
        algo.warn_once.report_mistake(
            Mistake("hooks", name),
            f"{type(algo).__name__}.{name} {describe_misnamed(hook)} If the method is not meant"
            " to be a hook, rename it.",
        )


def describe_misnamed(hook: str) -> str:
    if hook in CALLBACK_HOOKS:
        return (
            "is a callback hook, so rlzoo never calls it on an algorithm. Move it to a Callback,"
            " which you can return from `configure_callbacks`."
        )
    if hook in SAMPLER_HOOKS:
        return "is a sampler hook, so rlzoo never calls it on an algorithm. Move it to a sampler."
    return (
        f"is not a hook, so rlzoo never calls it. Did you mean `{hook}`? See"
        f" help(rlzoo.PolicyAlgorithm.{hook}) for its arguments."
    )


def misnamed_hooks(algo: PolicyAlgorithm, callbacks: Iterable[Callback] = ()) -> dict[str, str]:
    """Maps each method that looks like a misnamed hook to the hook that was probably meant.

    Such a method has a name similar to a hook's, or the name of a callback's or sampler's hook. It
    counts as a helper, and is left out, if the classes or a user's callback call it, or if the
    classes also define the real hook.
    """
    owners = [cls for callback in callbacks for cls in added_classes(callback)]
    used_by_callbacks = {name for cls in owners for name in names_in_user_code(cls)}
    classes = added_classes(algo)
    misnamed = {}
    for cls in classes:
        bases = (*cls.__mro__[1:], *PolicyAlgorithm.__mro__)
        for name, member in vars(cls).items():
            is_new = not any(name in vars(base) for base in bases)
            if not inspect.isfunction(member) or not is_new or name in used_by_callbacks:
                continue
            is_of_others = name in CALLBACK_HOOKS or name in SAMPLER_HOOKS
            hook = name if is_of_others else similar_hook(name)
            is_helper = hook != name and any(hook in vars(x) for x in classes if issubclass(x, cls))
            if hook and not is_helper and not is_used(name, cls, classes):
                misnamed[name] = hook
    return misnamed


def is_used(name: str, owner: type, classes: list[type]) -> bool:
    """Returns whether code in `classes` may call the method `name` of the class `owner`.

    A parent class of `owner` can call it only through `self`. So `batch.advantages` in a parent
    does not count as a use of a method `advantages`.
    """
    return any(name in names_used_by(cls, on_self=cls in owner.__mro__[1:]) for cls in classes)


def similar_hook(name: str) -> str | None:
    hooks = {stem(other): hook for other, hook in OTHER_NAMES.items()}
    hooks |= {stem(hook): hook for hook in HOOKS}
    matches = get_close_matches(stem(name), hooks, n=1, cutoff=MIN_SIMILARITY)
    return hooks[matches[0]] if matches else None


def stem(name: str) -> str:
    """Strips underscores, a leading verb such as `compute`, and a plural s from a name."""
    return re.sub(r"^(compute|calculate|get)|s$", "", name.lower().replace("_", ""))
