"""A changed setting is the same difference on each way in and in a study."""

import typing
from functools import cache

import pytest

from rlzoo import GRPO, GVM, RolloutDataModule
from rlzoo.algos.base.settings import NOT_SETTINGS, OF_DATA_MODULE
from rlzoo.cli.study.changes import variant_record
from rlzoo.cli.study.variants import Variant
from rlzoo.config.signatures import class_signature
from rlzoo.config.texts import text
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.loop.run_record import COMPONENTS, OF_OTHER_NODES
from rlzoo.records.comparison import compare
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.utils.introspection import constructor_signature
from rlzoo.utils.values import fits
from tests.config.assembly.records import record_of, resolve_command, trainer_record

pytestmark = pytest.mark.slow

BASE = {
    **{"data.num_train": 256, "data.num_val": 2, "datamodule.max_response_tokens": 16},
    **{"datamodule.prompts_per_epoch": 8, "datamodule.responses_per_step": 32},
    **{"datamodule.max_prompt_tokens": 128, "datamodule.on_too_long": "error"},
    **{"datamodule.allow_truncated_sampling": True, "datamodule.seed": 0, "algo.seed": 0},
    **{"algo.tis_cap": 8.0, "algo.tis_mode": "token_mask"},
}
CLASSES = {
    "algo": GRPO,
    "datamodule": RolloutDataModule,
    "sampler": GVM,
    "reward.parts.accuracy": MathReward,
    "engine": TransformersEngine,
}
OTHER_GROUPS = {  # arguments that are components, or that the run sets itself
    "algo": {
        *OF_OTHER_NODES,
        *NOT_SETTINGS,
        *OF_DATA_MODULE,
        "teachers",
        "teacher",
        "teacher_coef",
    },
    "datamodule": {*COMPONENTS, "replay"},
    "engine": {"policy", "eos_token_ids", "pad_token_id"},
}
VALUES = {  # where the first value that fits the type does not fit the run; None: there is no other
    "algo.teacher_column": None,
    "datamodule.prompts_per_epoch": 16,
    "datamodule.responses_per_step": 64,
    "datamodule.refresh_every": 1,
    "datamodule.max_prompt_tokens": 100,
    "engine.device": None,
    "datamodule.offload_trainer": False,
    "sampler.n_max": 32,
}
CANDIDATES = (4, 0.5, 0.25, 100, True, False, "end")


def choices(annotation):
    """The values of the `Literal`s in an annotation."""
    if typing.get_origin(annotation) is typing.Literal:
        return [*typing.get_args(annotation)]
    return [value for part in typing.get_args(annotation) for value in choices(part)]


def other_values():
    """Another valid value for each setting of `CLASSES`, by its key."""
    values = {}
    for group, cls in CLASSES.items():
        parameters = constructor_signature(cls).parameters
        for name, annotation in class_signature(cls).arguments.items():
            key = f"{group}.{name}"
            present = BASE.get(key, parameters[name].default)
            valid = (x for x in (*choices(annotation), *CANDIDATES) if fits(annotation, x))
            if name not in OTHER_GROUPS.get(group, ()):
                values[key] = next(x for x in valid if x != present) if key not in VALUES else None
    return {key: value for key, value in (values | VALUES).items() if value is not None}


def in_trainer(folder, settings):
    groups = {"algo": {}, "sampler": {}}
    others = {}
    for key, value in settings.items():
        group, _, name = key.partition(".")
        if group in groups:
            groups[group][name] = value
        else:
            others[key] = value
    data = RolloutDataModule(engine="transformers", **others)
    return trainer_record(folder, GRPO("tiny", **groups["algo"]), data, GVM(**groups["sampler"]))


@cache
def records(folder, *change):
    settings = BASE | dict(change)
    named = ("sampler=gvm", "engine=transformers")
    overrides = (*named, *(f"{key}={text(value)}" for key, value in settings.items()))
    return {
        "command": record_of(resolve_command("grpo", *overrides)),
        "train": record_of(resolve_command("grpo", *named, **settings)),
        "trainer": in_trainer(folder, settings),
        "study": variant_record(Variant((), overrides)),
    }


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("records")


@pytest.mark.sweep("algo.kl_coef", "datamodule.temperature", "sampler.pilots")
@pytest.mark.parametrize("key", other_values())
def test_changed_setting_is_the_same_difference_everywhere(key, folder):
    value = other_values()[key]
    before = records(folder)
    after = records(folder, (key, value))
    ways = ("command", "train", "trainer")
    effects = set()
    for old, new in [("study", "study"), *((old, new) for old in ways for new in ways)]:
        found = {x.key: x for x in compare(before[old], after[new])}
        assert found[key].new == value, (old, new)
        effects.add(found[key].effect)
    assert len(effects) == 1
