"""A stored run chooses no server, variable or isolation, unless the user repeats the setting."""

import argparse
import re
import shlex

import pytest
import yaml

import rlzoo
from rlzoo.cli.evaluate import configuration
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.import_guard import StoredRun, parse_with_untrusted
from rlzoo.config.repeated import NotRepeated, check_repeated_arguments, repeated_in_evaluation
from rlzoo.config.settings import to_yaml
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import read_settings
from rlzoo.migration import SCHEMA, SCHEMA_KEY
from rlzoo.migration.records import migrated_record

JUDGE = {"_target_": "rlzoo.rewards.judges.judge.Judge", "address": "http://127.0.0.1:1/v1"}
OWN = {"_target_": f"{__name__}.graded"}
NODES = {
    "address": JUDGE,
    "variable": JUDGE | {"api_key_variable": "HF_TOKEN"},
    "isolation": {"_target_": "rlzoo.rewards.code.CodeReward", "isolation": "limits"},
    "secret": OWN | {"label": "${oc.env:GRADER_KEY}"},
    "nested": OWN | {"label": {"headers": ["Bearer ${oc.env:GRADER_KEY}"]}},
}


def graded(completions, label="", address=""):
    return [0.0] * len(completions)


def advice_of(run: StoredRun) -> str:
    with pytest.raises(NotRepeated) as error:
        run.component("reward")
    return str(error.value)


@pytest.mark.quick("ask", "load")
@pytest.mark.parametrize("name", NODES)
@pytest.mark.parametrize("interface", ["ask", "load", "evaluate"])
def test_printed_advice_opens_the_run(interface, name, tmp_path, monkeypatch):
    monkeypatch.setenv("GRADER_KEY", "made-up")
    reward = {"parts": {"mine": NODES[name]}}
    (tmp_path / "config.yaml").write_text(yaml.safe_dump({"reward": reward}))
    run = rlzoo.load(tmp_path)._stored
    advice = advice_of(run)
    arguments = shlex.split(re.search("your command: (.*)", advice)[1])
    if interface == "load":
        run = eval(re.search(r"rlzoo\.load\(.*\)", advice)[0])._stored
    elif interface == "ask":
        run = run.repeating(parse_with_untrusted(argparse.ArgumentParser(), arguments).repeated)
    else:
        cfg = configuration(["model.path=tiny", "eval=arithmetic", *arguments])
        run = run.repeating(repeated_in_evaluation(cfg))
    assert run.component("reward") == reward


def test_each_setting_has_to_be_repeated_and_the_users_value_applies():
    run = StoredRun({"reward": NODES["variable"]}, repeated={"reward.address": "http://mine/v1"})
    assert "command: stored.reward.api_key_variable=HF_TOKEN\n" in advice_of(run)
    run = run.repeating({**run.repeated, "reward.api_key_variable": None})
    assert run.component("reward") == {
        **JUDGE,
        "address": "http://mine/v1",
        "api_key_variable": None,
    }


def test_own_reward_needs_no_option():
    reward = OWN | {"address": "12 High Street"}
    assert StoredRun({"reward": reward}).component("reward") == reward


def test_checkpoint_of_a_data_module_chooses_no_judge():
    stored = {"reward": "judge", "reward.parts.judge.address": JUDGE["address"]}
    with pytest.raises(UserError, match="load_from_checkpoint.*reward.parts.judge.address"):
        check_repeated_arguments(stored, {})
    check_repeated_arguments(stored, stored)


def test_checkpoint_of_a_data_module_chooses_no_inference_server():
    stored = {"engine": "vllm_server", "engine.addresses": ["127.0.0.1:1"]}
    with pytest.raises(UserError, match="load_from_checkpoint.*engine.addresses"):
        check_repeated_arguments(stored, {})
    check_repeated_arguments(stored | {"engine.addresses": []}, {})


@pytest.mark.parametrize("target", [JUDGE["_target_"], "mine.Grader"])
@pytest.mark.parametrize("variable", ["OPENAI_API_KEY", "JUDGE_KEY"])
@pytest.mark.parametrize("is_old", [False, True])
def test_former_default_key_variable_counts_as_unset(target, variable, is_old, tmp_path):
    """The settings alone don't tell their age, since `--config` copies those of an old run."""
    judge = JUDGE | {"_target_": target, "api_key_variable": variable}
    settings = {name: {"_target_": "mine.Class"} for name in ("algo", "model", "trainer")}
    settings["reward"] = {"parts": {"judge": judge}}
    expected = None if is_old and variable == "OPENAI_API_KEY" else variable
    file = tmp_path / "config.yaml"
    file.write_text(yaml.safe_dump(settings) if is_old else to_yaml(settings))
    record = migrated_record({"config": settings} | ({} if is_old else {"schema": SCHEMA}))
    for read in (read_settings(file), record["config"]):
        assert read.keys() == settings.keys()
        assert read["reward"]["parts"]["judge"]["api_key_variable"] == expected
    overrides = str(expand_config_file(["--config", str(file)]))
    assert (variable in overrides) == bool(expected) and SCHEMA_KEY not in overrides
