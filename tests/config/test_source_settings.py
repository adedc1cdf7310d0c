"""The sources of a mixture on the command line and in files of settings."""

import pytest

from rlzoo.config.composition import compose_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.schema import check_settings
from rlzoo.config.source_nodes import data_nodes, reward_nodes
from rlzoo.errors import UserError

pytestmark = pytest.mark.slow

YAML = """
data:
  "a, <b>/${c}": {data: gsm8k, weight: 0.7}
  programs:
    path: mine.jsonl
    weight: 0.3
    reward: code
    reward.isolation: limits
    template: {system: 'Use ${1 \\over 2}$.'}
"""


def settings(*arguments: str):
    cfg = compose_config(["run_dir=unused", *expand_config_file(arguments)], "train")
    check_settings(cfg)
    return cfg


def test_file_of_settings_names_sources(tmp_path):
    (tmp_path / "run.yaml").write_text(YAML)
    cfg = settings("--config", str(tmp_path / "run.yaml"), "data.sources.programs.weight=0.1")
    first, second = data_nodes(cfg).items()
    assert (first[0], first[1].path) == ("a, <b>/${c}", "openai/gsm8k")
    assert second[1].path == "mine.jsonl" and second[1].template.system.startswith("Use $")
    assert [source.weight for source in cfg.data.sources.values()] == [0.7, 0.1]
    own = reward_nodes(cfg)
    assert own[first[0]] is None and own["programs"].parts.code.isolation == "limits"


def test_settings_of_the_run_reach_sources_without_their_own():
    cfg = settings(
        "data=[a.jsonl,b.jsonl,code]",
        "data.weights=[3,2,1]",
        "question_column=problem",
        "data.val_path=[v.jsonl,null,null]",
        "system=Hello",
        "reward.truncated=wrong",
        "data.sources.b.question_column=text",
        "data.sources.b.template=number",
    )
    a, b, _ = data_nodes(cfg).values()
    assert (a.question_column, a.val_path, a.template.system) == ("problem", "v.jsonl", "Hello")
    assert (b.question_column, b.val_path) == ("text", None) and "number" in b.template.system
    code = reward_nodes(cfg)["code"]  # which data=code brings
    assert (code.verdict, code.truncated) == ("code", "wrong")


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        ("data=mixture", "has no sources"),
        ("data=[a.jsonl,a.jsonl]", "Two sources have the name 'a'"),
        ("data=[a.jsonl,b.jsonl] data.weights=[1]", "one weight for each source"),
        ("data=[a.jsonl,b.jsonl] data.weights=[1,-1]", "weight of source 'b' must be a number"),
        ("data=[a.jsonl,b.jsonl] data.sources.a.weight=1", "Source 'b' has no weight"),
        ("data=[a.jsonl] data.sources.a.fraction=1", "fraction=1 is called weight"),
        ("data=[a.jsonl] data.sources.x.reward=code", "Source 'x': it has no data"),
        ("data=[a.jsonl] data.sources.a.questoin_column=q", "Source 'a': .*question_column"),
        ("data=[a.jsonl] data.sources.a.environment=python", "applies to the whole run"),
        ("data=[a.jsonl] data.sources.a.max_response_tokens=8", "applies to the whole run"),
        ("data=[a.jsonl] data.sources.a.algo.kl_coef=1", "applies to the whole run"),
        ("data=[a.jsonl] data.num_train=8", "no source has this setting"),
        ("data=[a.jsonl,b.jsonl] data.val_path=v.jsonl", "one path for each of the 2 sources"),
    ],
)
def test_wrong_settings_of_sources_are_refused(arguments, message):
    with pytest.raises(UserError, match=message):
        settings(*arguments.split())
