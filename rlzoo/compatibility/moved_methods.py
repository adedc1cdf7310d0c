"""Former members of `PolicyAlgorithm` that have moved to functions or to its helper objects.

Using such a member still works, and warns. Overriding a `MovedMethod` also works, with a warning
(`rlzoo.utils.old_overrides`). Overriding a `Moved` member only warns, except that the value of a
trait such as `uses_rewards` is copied into `traits`.
"""

import pkgutil
import warnings
from collections.abc import Callable
from functools import partial
from operator import attrgetter, call
from types import MethodType
from typing import Any

from rlzoo.compatibility.deprecation import OldNameWarning


def own_submodule(algo: object, name: str) -> Any:
    """Returns an algorithm's submodule of this name, or None.

    PyTorch looks for a submodule only if the class has no such member, so a deprecated member would
    hide it.
    """
    return vars(algo)["_modules"].get(name)


class MovedMethod:
    """A descriptor for a deprecated method: it warns, then calls the function at the name `path`.

    That function must be decorated with `@honors_override`.
    """

    def __init__(self, path: str) -> None:
        self.path = path

    def __set_name__(self, owner: type, name: str) -> None:
        def method(algo: object, /, *args: Any, **kwargs: Any) -> Any:
            message = f"PolicyAlgorithm.{name}(...) is now {self.path}(algo, ...)."
            warnings.warn(message, OldNameWarning, stacklevel=2)
            return pkgutil.resolve_name(self.path).__wrapped__(algo, *args, **kwargs)

        # These two flags describe a method that computes the loss. The deprecated method only
        # forwards to built-in code, so it gets the flags of the built-in loss. Only a subclass's
        # override may add terms to the loss.
        vars(method)["zero_without_advantage"] = True
        vars(method)["token_level"] = True
        self.name = name
        self.method = method

    def __get__(self, algo: object, owner: type) -> Any:
        if algo is None:
            return self.method
        submodule = own_submodule(algo, self.name)
        return MethodType(self.method, algo) if submodule is None else submodule


class Moved:
    """A descriptor for a moved attribute or method: it warns, then returns the replacement.

    An algorithm may still use the name for an attribute of its own.

    Args:
        new: what to write instead.
        read: returns the member's value for an algorithm. With None, `new` is read as a dotted
            attribute of the algorithm.
    """

    def __init__(self, new: str, read: Callable[[Any], Any] | None = None) -> None:
        self.new = new
        self.read = read or attrgetter(new)

    def __set_name__(self, owner: type, name: str) -> None:
        self.name = name

    def __get__(self, algo: object, owner: type) -> Any:
        if algo is None:
            return self
        if (submodule := own_submodule(algo, self.name)) is not None:
            return submodule
        message = f"PolicyAlgorithm.{self.name} is now {self.new}."
        warnings.warn(message, OldNameWarning, stacklevel=2)
        return self.read(algo)


class MovedFactory(Moved):
    """The descriptor for the former `policy_factory`, which a program may also assign to."""

    def __set__(self, algo: Any, factory: object) -> None:
        message = f"PolicyAlgorithm.{self.name} is now policy_source.factory."
        warnings.warn(message, OldNameWarning, stacklevel=2)
        algo.policy_source.factory = factory


def moved_call(path: str, read: Callable[[Any, Any], Any]) -> Moved:
    """Returns a deprecated attribute that forwards to the function at the dotted name `path`.

    It is a `Moved` whose value is `read(function, algo)`.
    """
    return Moved(path, lambda algo: read(pkgutil.resolve_name(path), algo))


class MovedMethods:
    """Deprecated members of `PolicyAlgorithm`, kept for old programs and `super()` calls."""

    begin_step = MovedMethod("rlzoo.loop.updates.begin_step")
    training_groups = MovedMethod("rlzoo.loop.updates.training_groups")
    credit = MovedMethod("rlzoo.loop.updates.compute_advantages")
    score = MovedMethod("rlzoo.loop.updates.compute_scores")
    plan_updates = MovedMethod("rlzoo.loop.updates.make_updates")
    training_flops = MovedMethod("rlzoo.algos.base.flops.training_flops")
    configured_lr = Moved("lr_choice.configured")
    has_default_lr = Moved("lr_choice.is_default")
    declared_lr = Moved("lr_choice.declared")
    default_lr = Moved("lr_choice.default")
    fix_default_lr = Moved("lr_choice.fix")
    take_lr = Moved(
        "update_watch.take_lr",
        lambda algo: partial(algo.update_watch.take_lr, algo.trainer.optimizers[0]),
    )
    model_name = moved_call("rlzoo.models.lora.adapters.model_name", lambda f, algo: f(algo.policy))
    pass_flops = MovedMethod("rlzoo.algos.base.flops.pass_flops")
    has_separate_critic = Moved("traits.has_separate_critic")
    responses_per_unit = Moved("traits.responses_per_unit")
    teacher_models = Moved("traits.teacher_models")
    uses_rewards = Moved("traits.uses_rewards")
    splits_kl = Moved("traits.splits_kl")
    supports_auto_lr = Moved("traits.supports_auto_lr")
    needs_reference_model = moved_call("rlzoo.learning.traits.needs_reference_model", call)
    kl_in_reward = moved_call("rlzoo.learning.traits.kl_in_reward", call)
    updates_per_step = moved_call("rlzoo.learning.traits.updates_per_step", call)
    # If True, one prompt's responses are spread over the optimizer steps of a rollout step, as in
    # rlzoo's first releases.
    splits_groups = False
    connect = MovedMethod("rlzoo.config.assembly.connection.connect")
    microbatch_loss = MovedMethod("rlzoo.algos.base.microbatch.microbatch_loss")
    correct_off_policy = MovedMethod("rlzoo.algos.base.microbatch.corrected_batch")
    forward_scores = Moved("logprob_passes.forward_scores")
    named_scores = Moved("logprob_passes.named_scores")
    pads = Moved("logprob_passes.pads")
    excluded = moved_call(
        "rlzoo.learning.selection.excluded_responses",
        lambda f, algo: partial(f, overlong_filter=algo.overlong_filter),
    )
    kl_penalties = moved_call(
        "rlzoo.learning.shaping.kl_penalties",
        lambda f, algo: partial(f, coef=algo.kl_coef, estimator=algo.kl_estimator),
    )
    add_teachers = moved_call("rlzoo.algos.base.teachers.add_teachers", partial)
    model_path = Moved("policy_source.path")
    grad_norms = Moved("update_watch.grad_norms")
    in_training = Moved("trainer.precision_plugin.forward_context")
    side_models = Moved("frozen.values()", lambda algo: list(algo.frozen.values()))
    check_update = Moved(
        "update_watch.check",
        lambda algo: partial(algo.update_watch.check, divisor=algo.divisor, ledger=algo.ledger),
    )
    named_weights = moved_call(
        "rlzoo.models.lora.adapters.merged_weights",
        lambda f, algo: partial(f, algo.policy, algo.device),
    )
    policy_factory = MovedFactory("policy_source.build")
