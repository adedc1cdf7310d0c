"""A sampler that is built in Python equals the one that its name selects."""

import inspect
import warnings

import pytest
import yaml
from hydra.utils import get_class

import rlzoo.callbacks
import rlzoo.samplers
from rlzoo.samplers import GRESO
from tests.helpers.warm import ROOT

FILES = {path.stem: yaml.safe_load(path.read_text()) for path in ROOT.glob("conf/sampler/*.yaml")}


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted(name for name in FILES if "_target_" in FILES[name]))
def test_constructor_defaults_equal_the_conf_file(name):
    settings = dict(FILES[name])
    parameters = inspect.signature(get_class(settings.pop("_target_"))).parameters
    if settings.get("seed") == "${seed}":
        settings["seed"] = None  # both stand for the seed of the run
    assert {key: parameter.default for key, parameter in parameters.items()} == settings


def test_seed_follows_seed_everything_unless_given(monkeypatch):
    monkeypatch.delenv("PL_GLOBAL_SEED", raising=False)
    assert GRESO().seed == 0
    monkeypatch.setenv("PL_GLOBAL_SEED", "7")
    assert GRESO().seed == 7
    assert GRESO(seed=0).seed == 0


def test_gvm_is_a_callback_without_a_warning(monkeypatch):
    monkeypatch.delitem(vars(rlzoo.callbacks), "GVM", raising=False)
    with warnings.catch_warnings():
        warnings.simplefilter("error")
        from rlzoo.callbacks import GVM
    assert GVM is rlzoo.samplers.GVM
