"""Builds the `Record` of a run that starts from settings."""

from __future__ import annotations

from dataclasses import replace
from typing import TYPE_CHECKING, Any

from rlzoo.algos.base.initial_weights import policy_digests, teacher_digests
from rlzoo.algos.base.settings import FIXED_ARGUMENTS
from rlzoo.loop.run_record import OF_OTHER_NODES, algorithm_node, with_adapters
from rlzoo.records.effects import REWARDS, Caller
from rlzoo.records.record import Record, make_record, without_policy
from rlzoo.redaction import is_withheld

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


def command_record(
    config: dict[str, Any], algo: PolicyAlgorithm, resumed: Record | None = None
) -> Record:
    """Returns the settings snapshot for the checkpoints of a run that rlzoo built itself.

    For a user's own Trainer, see `trainer_record`.

    Args:
        resumed: the record in the checkpoint that the run resumes from.
    """
    settings = {"environment": None, REWARDS: {}} | without_policy(config, config["model"])
    settings.pop(FIXED_ARGUMENTS, None)
    listed = {name: x for name, x in settings["algo"].items() if name not in OF_OTHER_NODES}
    secrets = {name: x for name, x in listed.items() if is_withheld(x)}
    settings["algo"] = listed | algorithm_node(algo) | secrets
    settings["model"] = with_adapters(settings["model"], algo)
    record = make_record(settings, Caller.EXACT, run_dir=config["run_dir"])
    model = config["model"]
    record.digests.update(policy_digests(algo, model["path"], model.get("init_from"), resumed))
    record.digests.update(teacher_digests(algo))
    return replace(record, config=config)
