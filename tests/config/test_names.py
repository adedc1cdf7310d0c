"""A misspelt key is told from conf/ alone, which must never refuse an argument that exists."""

from pathlib import Path

import pytest
import yaml
from omegaconf import OmegaConf

from rlzoo.config.algorithm_nodes import class_files, class_node
from rlzoo.config.composition import compose_config
from rlzoo.config.names import full_name, is_misspelt
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.signatures import signature_of
from rlzoo.utils.conf_folder import conf_dir


def nodes(value):
    if isinstance(value, dict):
        if value.get("_target_", "???") != "???":
            yield value
        for child in value.values():
            yield from nodes(child)


@pytest.mark.slow
def test_no_argument_of_a_target_counts_as_misspelt():
    refused = set()
    files = [yaml.load(x.read_text(), yaml.CSafeLoader) for x in conf_dir().rglob("*.yaml")]
    for content in (*files, *map(class_node, class_files())):
        for node in nodes(content):
            config = OmegaConf.create(dict.fromkeys(node) | {"_target_": node["_target_"]})
            names = signature_of(node).arguments
            refused |= {(node["_target_"], name) for name in names if is_misspelt(config, name)}
    assert not refused, f"Add these to conf/: {sorted(refused)}"


@pytest.mark.parametrize("target", ["rlzoo.algos.GRPO", "lightning.Trainer"])
def test_near_miss_of_a_key_is_misspelt(target):
    assert is_misspelt(OmegaConf.create({"_target_": target, "devices": 1}), "devics")


@pytest.mark.slow
def test_keywords_take_paths_lists_and_mappings_of_any_depth():
    settings = {
        "eval": Path("it's.jsonl"),
        "logger": ["csv", "tensorboard"],
        "optimizer.eps": 0.5,
        "data.template.arguments": {"a": {"b": 1}},
        "limits": {},
        "datamodule": {},
    }
    with configured_by(["run_dir=unused"], settings) as cfg:
        assert cfg.eval.file.path == "it's.jsonl"
        assert {*cfg.logger} == {"csv", "tensorboard"}
        assert cfg.algo.optimizer.eps == 0.5
        assert cfg.data.template.arguments == {"a": {"b": 1}}
        assert cfg.limits.max_responses and cfg.datamodule.responses_per_step


@pytest.mark.slow
@pytest.mark.parametrize(
    ("choices", "expected"),
    [
        ([], None),
        (["engine=vllm_server"], "engine.timeout"),
        (["strategy=ddp"], "strategy.timeout"),
    ],
)
def test_default_strategy_leaves_timeout_to_others(choices, expected):
    assert full_name(compose_config(choices, "train"), "timeout") == expected
