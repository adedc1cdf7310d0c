"""A stored run chooses no server, variable or isolation, unless the user repeats the setting."""

import argparse
import re
import shlex

import pytest
import yaml

import rlzoo
from rlzoo.cli.evaluate import configuration
from rlzoo.config.import_guard import StoredRun, parse_with_untrusted
from rlzoo.config.repeated import NotRepeated, check_repeated_arguments, repeated_in_evaluation
from rlzoo.errors import UserError
from rlzoo.logs.run_settings import stored_settings
from rlzoo.utils.conf_folder import conf_dir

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


@pytest.mark.parametrize("target", [JUDGE["_target_"], "mine.Grader"])
@pytest.mark.parametrize("variable", ["OPENAI_API_KEY", "JUDGE_KEY"])
def test_former_default_key_variable_counts_as_unset(target, variable):
    def migrated(model):
        judge = JUDGE | {"_target_": target, "api_key_variable": variable}
        settings = stored_settings({"model": model, "reward": {"parts": {"judge": judge}}}, "")
        return settings["reward"]["parts"]["judge"]["api_key_variable"]

    assert migrated({"path": "tiny"}) == (None if variable == "OPENAI_API_KEY" else variable)
    for file in ("model/hf.yaml", "model/tiny.yaml"):
        assert migrated(yaml.safe_load((conf_dir() / file).read_text())["model"]) == variable
