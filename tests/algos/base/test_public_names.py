"""The public names of the base class are those of docs/extending.md."""

import re
from pathlib import Path

from lightning import LightningModule

from rlzoo import PolicyAlgorithm
from rlzoo.utils.introspection import constructor_signature

PAGE = Path(__file__).parents[3] / "docs" / "extending.md"
# Attributes of an algorithm that are no arguments: the objects that do its other jobs, and the
# state that they share. A new job gets an object, not a method of the base class.
PARTS = {
    *("auto_lr", "hparams_record", "ledger", "logprob_passes", "loop", "lr_choice", "means"),
    *("mismatch", "optimizer_factory", "scheduler_factory", "teachers", "update_watch"),
    *("divisor", "float_buffers", "from_data", "has_auto_microbatches", "is_built"),
    *(
        "checkpoint_preparer",
        "has_auto_tis_cap",
        "warn_once",
        "part_weights",
        "policy_origin",
        "restored_weights",
    ),
}


def documented_names():
    """The names that begin a piece of inline code, such as `select(rollouts)` or `self.policy`."""
    prose = re.sub(r"```.*?```", "", PAGE.read_text(), flags=re.DOTALL)
    pieces = re.findall(r"`([^`]+)`", prose)
    return {match[1] for x in pieces if (match := re.match(r"(?:self\.)?(\w+)", x))}


def public(names):
    return {name for name in names if not name.startswith("_")}


def test_every_public_name_of_the_class_is_documented():
    own = public(dir(PolicyAlgorithm)) - {*dir(LightningModule)}
    assert own - documented_names() == set()
    assert {"select", "frozen_groups", "traits"} <= own


def test_attributes_are_arguments_or_parts():
    own = public(vars(PolicyAlgorithm("tiny"))) - {*vars(LightningModule())}
    arguments = constructor_signature(PolicyAlgorithm).parameters.keys()
    assert own - arguments - documented_names() == PARTS
