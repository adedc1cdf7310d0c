"""Every public constructor checks its arguments by their annotations, and keeps them."""

import copy
import inspect
import math
import pickle
import pydoc
import re
import sys
import weakref
from collections.abc import Mapping, Sequence
from functools import partial
from pathlib import Path

import numpy as np
import pytest
import torch
from omegaconf import OmegaConf
from transformers import get_linear_schedule_with_warmup

import rlzoo
from rlzoo import GRPO, GVM, RolloutDataModule, Sampler
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.schema import check_settings
from rlzoo.config.signatures import signature_of
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.data.templates import PromptTemplate
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.models.lora.adapters import lora_settings
from rlzoo.records.local import path_of
from rlzoo.utils.introspection import (
    VARIADIC,
    constructor_arguments,
    constructor_signature,
    is_checked,
)
from rlzoo.utils.values import (
    PathText,
    convert_argument,
    fits,
    mentions,
    takes_objects,
    takes_only_numbers,
)
from tests.config.composed import compose

ROOT = Path(rlzoo.__file__).parent
UNCHECKED = {
    "TrainedRun",  # a result
    "TensorBoard",  # has the arguments of Lightning's class
}
LIMITS = {  # may be infinite
    *("clip_high", "dual_clip", "tis_cap", "value_clip", "max_logprob_gap", "max_skipped_updates"),
}


def public_classes():
    files = (ROOT / "conf").rglob("*.yaml")
    paths = {x for file in files for x in re.findall(r"_target_: (rlzoo[\w.]+)", file.read_text())}
    paths |= {f"rlzoo.{x}" for x in re.findall(r" as (\w+)", (ROOT / "__init__.pyi").read_text())}
    paths |= class_files().keys()
    classes = {x for x in map(pydoc.locate, paths) if isinstance(x, type)} | {Limits}
    return sorted((x for x in classes if x.__name__ not in UNCHECKED), key=lambda x: x.__name__)


PUBLIC_CLASSES = public_classes()


@pytest.mark.slow
@pytest.mark.parametrize("cls", PUBLIC_CLASSES, ids=lambda cls: cls.__name__)
def test_every_number_and_choice_is_checked(cls):
    parameters = [
        x for x in constructor_signature(cls).parameters.values() if x.kind not in VARIADIC
    ]
    required = {x.name: valid_value(x) for x in parameters if x.default is x.empty}
    for parameter in parameters:
        is_plain = isinstance(parameter.default, int | float | str)
        if not is_plain or parameter.annotation is inspect.Parameter.empty:
            continue
        if parameter.name in ("data", "engine", "scheduler", "teachers"):  # may be objects
            continue
        with pytest.raises(UserError, match=rf"{cls.__name__}: {parameter.name} must be"):
            cls(**required, **{parameter.name: [[math.nan]]})


class CheckedError(Exception):
    """Ends a constructor whose arguments have passed the check."""


def numeric_arguments(cls):
    """(name, annotation, a valid whole number or None) of each argument that is one number."""
    for name, annotation in signature_of({"_target_": path_of(cls)}).arguments.items():
        if takes_only_numbers(annotation) and not takes_objects(annotation):
            numbers = (4, 1, 0, 64, 4096)
            yield name, annotation, next((x for x in numbers if fits(annotation, x)), None)


def received(cls, name, value):
    """The value of an argument in the body of the first constructor that names it."""
    parameters = constructor_signature(cls).parameters.values()
    is_required = [x for x in parameters if x.default is x.empty and x.kind not in VARIADIC]
    arguments = {x.name: valid_value(x) for x in is_required} | {name: value}
    if cls is RolloutDataModule:  # checks its attributes, which dotted settings may set
        return getattr(cls(**{"allow_truncated_sampling": True} | arguments), name)
    bodies = {inspect.unwrap(x.__init__).__code__ for x in cls.__mro__ if is_checked(x.__init__)}

    def stop_in_body(frame, event, _):
        if frame.f_code in bodies and name in inspect.getargs(frame.f_code).args:
            raise CheckedError(frame.f_locals[name])

    previous = sys.gettrace()
    sys.settrace(stop_in_body)
    try:
        cls(**arguments)
    except CheckedError as error:
        return error.args[0]
    finally:
        sys.settrace(previous)


def owner_of(cls, name):
    """The class whose constructor is the first to name an argument."""
    classes = (x for x in cls.__mro__ if "__init__" in vars(x))
    return next((x for x in classes if name in inspect.signature(x.__init__).parameters), cls)


def is_inherited(cls, name):
    """Whether an argument goes to the same constructor as in a public ancestor."""
    ancestors = (x for x in cls.__mro__[1:] if x in PUBLIC_CLASSES)
    return any(owner_of(x, name) is owner_of(cls, name) for x in ancestors)


@pytest.mark.slow
@pytest.mark.parametrize("cls", PUBLIC_CLASSES, ids=lambda cls: cls.__name__)
def test_every_number_is_converted_or_refused(cls):
    for name, annotation, whole in numeric_arguments(cls):
        if whole is not None and is_inherited(cls, name):  # The ancestor's case has all values.
            value = received(cls, name, np.int64(whole))
            assert value == whole and type(value) in (int, float), name
            continue
        takes_bool = mentions(annotation, bool)
        valid = {np.True_: True, 0: False} if takes_bool and whole is None else {}
        for value, expected in valid.items():
            assert received(cls, name, value) is expected, name
        types = () if whole is None else (float, np.int64, np.float32, np.float64, torch.tensor)
        for kind in types:
            value = received(cls, name, kind(whole))
            assert value == whole, name
            assert type(value) is int or (type(value) is float and fits(annotation, value)), name
        if fits(annotation, 0.25):
            assert type(received(cls, name, np.float32(0.25))) is float, name
        wrong = [math.nan, np.float32("nan"), -math.inf, "many", object()]
        wrong += [] if name in LIMITS else [math.inf]
        wrong += [] if name in ("lr", "critic_lr") else ["4"]
        wrong += [] if takes_bool else [True, np.True_]
        wrong += [] if mentions(annotation, float) else [4.5]
        for value in wrong:
            with pytest.raises(UserError, match=rf"{cls.__name__}: {name} must be"):
                received(cls, name, value)


@pytest.mark.parametrize(
    "override, expected",
    [
        ("limits.max_responses=1e3", 1000),
        ("algo.group_size=4.0", 4),
        ("algo.scale_by_std=0", False),
        ("algo.clip_high=inf", math.inf),
        ("data.levels=[1.0,2]", [1, 2]),
        ("trainer.precision=32.0", 32),
        ("lr='1e-6'", 1e-6),
        ("critic_lr='1e-5'", 1e-5),
    ],
)
@pytest.mark.slow
def test_command_line_converts_as_constructors_do(override, expected):
    cfg = compose(override)
    check_settings(cfg)
    assert repr(OmegaConf.select(cfg, override.partition("=")[0])) == repr(expected)


def test_hyperparameters_and_inherited_arguments_are_converted():
    algo = GRPO("tiny", group_size=4.0, updates=np.float32(2), lora={"r": 4.0})
    values = algo.group_size, algo.updates, algo.hparams.group_size, algo.hparams.updates
    assert repr(values) == "(4, 2, 4, 2)"
    assert repr(lora_settings(algo.policy_source.lora)["r"]) == "4"
    assert repr(Negated("tiny", kl_coef=np.float32(-0.5)).kl_coef) == "0.5"


def test_containers_that_fit_keep_their_types():
    pairs = [("a", np.int64(1))]
    assert repr(convert_argument(Sequence[tuple[str, int]], pairs)) == "[('a', 1)]"
    assert repr(convert_argument(tuple[int, ...], (1.0, 2))) == "(1, 2)"
    assert convert_argument(Mapping[int, str], {1: "a"}) == {1: "a"}
    assert convert_argument(Path, Path("a")) == Path("a")
    assert convert_argument(PathText, Path("a")) == "a"


def valid_value(parameter):
    values = {
        "eos_token_ids": [0],
        "pad_token_id": 0,
        "max_prompt_tokens": 8,
        "max_response_tokens": 8,
        "addresses": ["localhost:1"],
        "parts": {},
        "sources": {},
    }
    return values.get(parameter.name, "tiny")


@pytest.mark.parametrize(
    "build, message",
    [
        (partial(GRPO, "tiny", kl_coef=-1.0), "GRPO: kl_coef must be a number, at least 0"),
        (partial(GRPO, "tiny", clip_low=np.float32(5)), "clip_low must be"),
        (partial(GRPO, "tiny", partial(torch.optim.SGD, lr=-1.0)), "lr of optimizer must be"),
        (partial(GVM, weighting="unbiassed"), "GVM: weighting must be one of"),
        (partial(GVM, pilots=-1), "GVM: pilots must be"),
    ],
)
def test_values_out_of_bounds_are_refused(build, message):
    with pytest.raises(UserError, match=message):
        build()


def test_values_of_programs_are_accepted():
    schedule = partial(get_linear_schedule_with_warmup, num_warmup_steps=2.5, num_training_steps=9)
    GRPO(None, None, kl_coef=torch.tensor(0.1), clip_high=math.inf, scale_by_std=0)
    GRPO("tiny", lr="1e-6", updates=np.int64(2), entropy_coef=1, scheduler=schedule)
    GVM(n_max=np.int64(8), reuse=np.True_)
    Limits(max_tokens=1e6)
    ArithmeticPrompts(levels=OmegaConf.create([1, 2]), families=("sums",))
    template = PromptTemplate(arguments=OmegaConf.create({"tools": [{"name": "a"}]}))
    assert type(template.arguments["tools"][0]) is dict


class Negated(GRPO):
    def __init__(self, policy, kl_coef: float):
        super().__init__(policy, kl_coef=-kl_coef)


class Scaled(GVM):
    def __init__(self, pilots: str = "few", model=None, **shared):
        super().__init__(pilots={"few": 2, "wrong": -1}[pilots], **shared)


class Own(Sampler):
    def __init__(self, size: int = 3):
        self.size = size


def test_an_argument_of_a_subclass_is_checked_when_it_is_passed_on():
    assert Negated("tiny", kl_coef=-0.5).kl_coef == 0.5
    with pytest.raises(UserError, match="Negated: kl_coef must be"):
        Negated("tiny", kl_coef=0.5)
    with pytest.raises(UserError, match="Scaled: pilots must be"):
        Scaled("wrong")


@pytest.mark.slow
def test_objects_keep_their_arguments():
    arguments = constructor_arguments(Scaled(n_max=np.int64(8)))
    assert (arguments["pilots"], arguments["n_max"], arguments["beta"]) == ("few", 8, 2.0)
    assert constructor_arguments(Own()) == {"size": 3}
    assert constructor_arguments(object()) == {}
    data = constructor_arguments(RolloutDataModule(**{"datamodule.temperature": 0.5}))
    assert (data["data"], data["temperature"], data["top_k"]) == ("arithmetic", 0.5, 0)


def test_kept_arguments_hold_no_objects():
    model = torch.nn.Linear(1, 1)
    reference = weakref.ref(model)
    sampler = Scaled(model=model)
    del model
    assert reference() is None
    for other in (copy.deepcopy(sampler), pickle.loads(pickle.dumps(sampler))):
        assert constructor_arguments(other) == constructor_arguments(sampler)
