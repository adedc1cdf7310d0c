"""The numbers of prompts that a plan assumes are those that a run would load."""

import itertools
import json

import pytest
from omegaconf import OmegaConf

from rlzoo.cli import plan_data
from rlzoo.cli.plan_work import count_work
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import build
from tests.config.composed import compose


def test_presets_on_the_hub_have_sizes():
    presets = {file.stem: OmegaConf.load(file) for file in (conf_dir() / "data").glob("*.yaml")}
    on_hub = {name: data for name, data in presets.items() if data.get("path")}
    unknown = {name for name, data in on_hub.items() if not plan_data.hub_size(data, "train")}
    assert unknown == {"numina_dpo", "numina_ppo"}


@pytest.mark.slow
@pytest.mark.parametrize(
    ("settings", "train", "val"),
    [
        ("data=gsm8k", 7099, 374),
        ("data=gsm8k data.val_split=test data.val_prompts=null", 7473, 1319),
        ("data=gsm8k data.val_path=HuggingFaceH4/MATH-500", 7473, 500),
        ("data=math_lighteval data.subset=algebra", None, 512),
        ("data=gsm8k data.path=owner/name data.val_prompts=null", None, None),
        ("data=sums", 1024, 128),
        ("data=code", 40, 10),
    ],
)
def test_sizes_follow_the_settings(settings, train, val):
    cfg = compose("limits.max_responses=null", *settings.split())
    assert plan_data.num_training_prompts(cfg) == train
    assert plan_data.num_validation_prompts(cfg) == val


@pytest.mark.slow
def test_declared_splits_are_near_the_loaded_ones(tmp_path, monkeypatch):
    file = tmp_path / "rows.jsonl"
    file.write_text("\n".join(json.dumps({"question": f"{i}?", "answer": i}) for i in range(1000)))
    monkeypatch.setitem(plan_data.HUB_SPLITS, (str(file), None), {"train": 1000})
    data = compose("data=file", f"data.path={file}").data
    keys = ("val_fraction", "test_fraction", "max_prompts", "val_prompts")
    for values in itertools.product((0.001, 0.3), (0.0, 0.3), (None, 100), (None, 50)):
        data.update(dict(zip(keys, values, strict=True)))
        source = build(data)
        for split in ("train", "val"):
            loaded = len(source.load(split))
            assert plan_data.declared_size(data, split) == pytest.approx(loaded, rel=0.15), values


def test_pattern_is_local_if_it_matches(tmp_path):
    data = OmegaConf.create({"path": str(tmp_path / "*.jsonl")})
    assert not plan_data.is_local(data)
    (tmp_path / "rows.jsonl").touch()
    assert plan_data.is_local(data)


def test_benchmark_with_its_own_interval_adds_validations():
    work = count_work(compose("val_every=0", "eval=gsm8k", "eval.gsm8k.every=1"), 10)
    assert work.validations == work.steps + 1 > 2


@pytest.mark.slow
def test_validation_is_counted_as_the_callback_is_set():
    cfg = compose("callbacks.validation.every=1", "eval=gsm8k", "eval.gsm8k.split=val")
    work = count_work(cfg, 10)
    assert work.validations == work.steps + 1
    assert plan_data.num_questions("gsm8k", cfg.eval.gsm8k) == 374
