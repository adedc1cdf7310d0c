"""The public names of the base class are those of docs/extending.md."""

import re
from pathlib import Path

import pytest
from lightning import LightningModule

from rlzoo import GRPO, PolicyAlgorithm
from rlzoo.compatibility.moved_methods import MovedMethods
from rlzoo.compatibility.old_names import DECLARATIONS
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
        "fuses_bfloat16_norms",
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
    own = public(dir(PolicyAlgorithm)) - {*dir(LightningModule), *dir(MovedMethods), *DECLARATIONS}
    assert own - documented_names() == set()
    assert {"select", "frozen_groups", "traits"} <= own


def test_base_class_defines_no_deprecated_name():
    for cls in PolicyAlgorithm.__mro__:
        assert cls is MovedMethods or not public(vars(cls)) & public(vars(MovedMethods))


def test_attributes_are_arguments_or_parts():
    own = public(vars(PolicyAlgorithm("tiny"))) - {*vars(LightningModule())}
    arguments = constructor_signature(PolicyAlgorithm).parameters.keys()
    assert own - arguments - documented_names() == PARTS


@pytest.mark.filterwarnings("error::rlzoo.compatibility.OldNameWarning")
def test_algorithm_may_use_a_former_name_for_its_own_attribute():
    algo = GRPO("tiny")
    algo.model_name = "mine"
    assert algo.model_name == "mine"
