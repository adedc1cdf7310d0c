"""The keys of `rlzoo curate` and `rlzoo evaluate`: an invalid value is refused by its name, and a
valid one reaches the stage or the suite that reads it."""

from functools import partial

import pytest
from omegaconf import OmegaConf

from rlzoo.cli import evaluate
from rlzoo.cli.curate import __main__ as curate
from rlzoo.config.signatures import signature_of
from rlzoo.config.texts import text
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.introspection import constructor_arguments
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import build
from tests.helpers.every_setting import Setting

pytestmark = pytest.mark.slow

CURATE = ["data=arithmetic"]
EVALUATE = ["eval=arithmetic", "model.path=tiny"]
REQUIRED = {"labelled": "value=a", "mix": "counts={a: 1}", "pass_rate": "model=tiny"}


def keys_in(file):
    values = OmegaConf.to_container(OmegaConf.load(conf_dir() / file))
    return {
        key: value
        for key, value in leaves(values)
        if key not in ("defaults", "eval") and not key.endswith("_")
    }


STAGE_KEYS = [
    (file.stem, name)
    for file in sorted((conf_dir() / "curate").glob("*.yaml"))
    if "_target_" in file.read_text()
    for name in keys_in(file)
]


@pytest.mark.sweep("between-column")
@pytest.mark.parametrize("stage, name", STAGE_KEYS)
def test_setting_of_a_stage_is_checked_and_passed(stage, name):
    overrides = [*CURATE, f"curate={stage}"]
    if stage in REQUIRED:
        overrides.append(f"curate.{stage}.{REQUIRED[stage]}")
    node = OmegaConf.to_container(curate.configuration(overrides).curate[stage], resolve=True)
    key = f"curate.{stage}.{name}"
    setting = Setting("", key, "", None, signature_of(node).arguments[name], node[name])
    others = [x for x in overrides if not x.startswith(f"{key}=")]
    with pytest.raises(UserError, match=key):
        curate.configuration([*others, f"{key}={text(setting.invalid)}"])
    built = build(curate.configuration([*others, f"{key}={text(setting.valid)}"]).curate[stage])
    arguments = built.keywords if isinstance(built, partial) else constructor_arguments(built)
    assert arguments[name] == setting.valid


@pytest.mark.parametrize("key", keys_in("curate.yaml"))
def test_invalid_setting_of_curate_is_refused(key):
    with pytest.raises(UserError, match=key):
        curate.configuration([*CURATE, f"{key}=-1"])


@pytest.mark.sweep("k", "stored")
@pytest.mark.parametrize("key", keys_in("evaluate.yaml"))
def test_invalid_setting_of_evaluate_is_refused(key):
    with pytest.raises(UserError, match=key):
        evaluate.configuration([*EVALUATE, f"{key}=-1"])


@pytest.mark.sweep("k")
@pytest.mark.parametrize("name", evaluate.SHARED_SETTINGS)
def test_setting_of_all_suites_reaches_each(name):
    value = Setting("", name, "", None, evaluate.EVALUATE[name], None).valid
    cfg = evaluate.configuration([*EVALUATE, f"{name}={text(value)}"])
    assert cfg.eval.arithmetic[name] == value


@pytest.mark.parametrize(
    "key", [x for x in keys_in("evaluate.yaml") if x.startswith("datamodule.")]
)
def test_setting_that_evaluate_overwrites_is_refused(key):
    with pytest.raises(UserError, match=key):
        evaluate.configuration([*EVALUATE, f"{key}=64"])
