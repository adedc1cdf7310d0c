"""Hashes an algorithm's initial and teacher weights, and tells whether a resume needs them."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from rlzoo.learning.traits import needs_reference_model
from rlzoo.models.paths import is_address
from rlzoo.models.weight_digests import weight_digests
from rlzoo.records.digests import INITIAL_WEIGHTS, model_digests, weights_key
from rlzoo.records.record import Record
from rlzoo.utils.overriding import overrides
from rlzoo.utils.plain_values import value_at

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def policy_digests(
    algo: PolicyAlgorithm, path: str, init_from: str | None, resumed: Record | None = None
) -> dict[str, Any]:
    """Returns the digests of the initial policy, which is also the KL reference model."""
    if init_from is None:
        return model_digests(path, path)
    if resumed is not None and is_init_from_replaced(algo, resumed):
        tensors = resumed.digests.get(INITIAL_WEIGHTS)
    else:
        tensors = weight_digests(init_from)
    return model_digests(path, None) | ({INITIAL_WEIGHTS: tensors} if tensors else {})


def teacher_digests(algo: PolicyAlgorithm) -> dict[str, Any]:
    """Returns the weight digests of the teacher models that are given as a path or hub name."""
    digests = {}
    for name, model in getattr(algo.teachers, "models", {}).items():
        if isinstance(model, str) and not is_address(model) and (tensors := weight_digests(model)):
            digests[weights_key(f"algo.{name.replace('/', '.', 1)}")] = tensors
    return digests


def why_init_from_is_needed(algo: PolicyAlgorithm) -> str | None:
    """Explains why a resume needs the initial weights, or returns None if it does not.

    They are needed if they are the reference model, or if the user's code builds the models.
    Otherwise the checkpoint overwrites them.
    """
    source = algo.policy_source
    if not source.loads_by_name or overrides(algo, "build_models"):
        return "your own code builds the models"
    if needs_reference_model(algo) and source.options["lora"] is None:
        return "they are used as the reference model"
    return None


def is_init_from_replaced(algo: PolicyAlgorithm, resumed: Record) -> bool:
    """Returns whether a resumed run can skip loading the weights that `init_from` names.

    It can if `init_from` is unchanged and the run no longer needs its initial weights.
    """
    init_from = algo.policy_source.options.get("init_from")
    is_repeated = init_from == value_at(resumed.settings, "model.init_from")
    return init_from is not None and is_repeated and why_init_from_is_needed(algo) is None
