"""A value in a checkpoint is read back as it was saved, or the save warns of its key."""

import collections
import dataclasses
import datetime
import fractions
import io
import random
from pathlib import Path

import numpy as np
import pytest
import torch
from lightning.fabric.utilities.data import AttributeDict
from omegaconf import DictConfig, ListConfig, OmegaConf

from rlzoo.errors import UserError
from rlzoo.models.checkpoints import read_state
from rlzoo.models.serialization.loading import RefusedObject, libraries_load_safely, load_safely
from rlzoo.models.serialization.saving import CheckpointPreparer


@dataclasses.dataclass
class Baseline:
    value: object


Pair = collections.namedtuple("Pair", "first second")
NUMBER_CODES = "?" + np.typecodes["AllInteger"] + np.typecodes["AllFloat"]
READABLE = [
    *(np.ones((), code)[()] for code in NUMBER_CODES),
    *(np.arange(6).astype(code).reshape(2, 3) for code in NUMBER_CODES),
    *(np.zeros((0, 2)), np.array(1.5), np.arange(6).reshape(2, 3).T, np.arange(9)[::3]),
    *(np.array(["a", "bc"]), np.str_(""), np.arange(3, dtype=">i4"), np.dtype("f4")),
    np.random.RandomState(0).get_state(),
    np.random.default_rng(0).bit_generator.state,
    {np.int64(3): np.float32(0.1), (1, "a"): None},
    collections.defaultdict(list, a=[np.ones(2)]),
    AttributeDict(a=np.ones(2)),
    collections.Counter("aab"),
    *(b"", {1, 2}, Path("data"), torch.bfloat16, torch.ones(2)),
    OmegaConf.create([0.9, 0.95]),
    OmegaConf.create({"a": {"b": [1, {"c": None}]}, "path": Path("x"), 3: b"x"}),
    OmegaConf.create({"outer": 1, "inner": {"text": "x"}}).inner,
]
REFUSED = [
    *(Baseline(torch.ones(2)), Pair(1, 2), collections.deque([1]), fractions.Fraction(1, 3)),
    *(np.array([None]), np.zeros(1, "i4,f4"), np.random.default_rng(0), random.Random(0)),
    *({datetime.date.min: 1}, {(Pair(1, 2),): 1}, {Pair(1, 2)}, torch.nn.Linear(1, 1), len),
    collections.defaultdict(Baseline),
    OmegaConf.create([fractions.Fraction(1, 3)], flags={"allow_objects": True}),
]
WRAPPERS = (
    lambda x: [0, x],
    lambda x: (x, "a"),
    lambda x: {"key": x},
    lambda x: collections.OrderedDict(key=x),
)


def nested(value, rng):
    for wrap in rng.choices(WRAPPERS, k=rng.randrange(4)):
        value = wrap(value)
    return value


def stream(state):
    file = io.BytesIO()
    torch.save(state, file)
    file.seek(0)
    return file


def assert_same(actual, expected):
    plain_types = {DictConfig: AttributeDict, ListConfig: list}
    if isinstance(expected, np.ndarray | np.generic):
        assert isinstance(actual, np.ndarray) == isinstance(expected, np.ndarray)
        assert isinstance(actual, np.generic) or actual.flags.writeable
        np.testing.assert_array_equal(actual, expected, strict=True)
        return
    assert type(actual) is plain_types.get(type(expected), type(expected))
    if isinstance(actual, dict):
        assert_same(list(actual.items()), list(expected.items()))
    elif isinstance(actual, list | tuple):
        for pair in zip(actual, expected, strict=True):
            assert_same(*pair)
    else:
        assert repr(actual) == repr(expected)


@pytest.mark.parametrize("is_released", [False, True])
def test_settings_and_numbers_survive_two_saves(is_released, caplog):
    rng = random.Random(0)
    for value in READABLE:
        state = {"mine": nested(value, rng)}
        loaded = load_safely(stream(state if is_released else CheckpointPreparer().prepare(state)))
        assert_same(loaded, state)
        assert_same(load_safely(stream(CheckpointPreparer().prepare(loaded))), state)
    assert not caplog.messages


def test_refused_value_is_saved_with_one_warning(caplog):
    rng = random.Random(0)
    for value in REFUSED:
        caplog.clear()
        preparer = CheckpointPreparer()
        preparer.prepare({"mine": []})
        for _ in range(2):
            state = preparer.prepare({"fine": {1}, "mine": nested(value, rng)})
        (message,) = caplog.messages
        assert "checkpoint['mine']" in message and "'fine'" not in message
        with pytest.raises(RefusedObject):
            load_safely(stream(state))
        with libraries_load_safely(is_strict=False):
            assert torch.load(stream(state), weights_only=False).keys() == {"fine", "mine"}
        with libraries_load_safely(is_strict=True), pytest.raises(RefusedObject):
            torch.load(stream(state), weights_only=False)
    assert torch.load is torch.serialization.load


def test_settings_are_saved_as_the_run_saw_them():
    config = OmegaConf.create({"beta": 0.9, "options": {"betas": ["${beta}", 0.95]}})
    state = {"mine": {"options": config.options}}
    saved = torch.load(stream(CheckpointPreparer().prepare(state)), weights_only=True)
    assert saved["mine"] == {"options": {"betas": [0.9, 0.95]}}
    assert state["mine"]["options"] is config.options


def test_reading_resolves_no_reference():
    registered = [DictConfig, ListConfig, np.dtype, dict]
    state = {"mine": OmegaConf.create({"home": ["${oc.env:HOME}"]})}
    with torch.serialization.safe_globals(registered), libraries_load_safely(is_strict=False):
        assert torch.load(stream(state), weights_only=False)["mine"].home == ["${oc.env:HOME}"]
        assert {*registered} <= {*torch.serialization.get_safe_globals()}


def test_allowed_class_is_read_and_its_tensors_are_not_checked(caplog):
    class Untouchable(torch.Tensor):
        def __reduce_ex__(self, protocol):
            raise AssertionError("the check has read a tensor")

    with torch.serialization.safe_globals([Baseline]):
        CheckpointPreparer().prepare({"a": Untouchable(), "b": Baseline(Untouchable())})
        assert_same(load_safely(stream(Baseline(np.ones(2)))).value, np.ones(2))
    assert not caplog.messages


@pytest.mark.parametrize(
    "content, cause",
    [
        (b"", "its 0 bytes"),
        (stream({"a": torch.ones(999)}).read(2000), "its 2,000 bytes are not a whole zip"),
        (stream({"a": Baseline(1)}).read(), "holds a .*Baseline.*add_safe_globals"),
        (stream({"a": np.array([None])}).read(), "dtype object"),
        (stream([1]).read(), "holds a list"),
    ],
    ids=["empty", "cut", "class", "objects", "list"],
)
def test_unreadable_file_is_reported_with_its_cause(content, cause, tmp_path):
    (tmp_path / "last.ckpt").write_bytes(content)
    with pytest.raises(UserError, match=f"last.ckpt.*{cause}"):
        read_state(tmp_path / "last.ckpt")
