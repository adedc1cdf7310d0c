"""Settings with unusual names, places and forms mean what the usual ones mean."""

import pickle
from functools import partial
from unittest.mock import Mock

import pytest
from omegaconf import OmegaConf

from rlzoo.cli.evaluate import command_overrides, configuration
from rlzoo.cli.study.metric import why_not_validated
from rlzoo.config.choices import reward_choice, tool_choice
from rlzoo.config.composition import UnknownKeys, compose_config
from rlzoo.config.config_file import expand_config_file, repeated_settings
from rlzoo.config.placeholders import num_validated
from rlzoo.config.python_overrides import set_values
from rlzoo.errors import UserError
from rlzoo.evaluation import runner
from rlzoo.records import local
from rlzoo.records.comparison import compare, with_action
from rlzoo.records.effects import REFUSE, WARN, Caller
from rlzoo.records.record import make_record
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.utils.own_files import write_text


class Verifier(MathReward): ...


class Sum(WeightedReward): ...


class Maze:
    def __init__(self, size=3, walls=1): ...


def short(completions, limit=3):
    return [float(len(text) < limit) for text in completions]


def test_error_of_unknown_keys_can_leave_a_worker_process():
    error = pickle.loads(pickle.dumps(UnknownKeys({"a=1": "No a."}, ["b"])))
    assert (str(error), error.messages, error.keys) == ("No a.", {"a=1": "No a."}, ["b"])


def test_keyword_with_a_space_is_refused():
    with pytest.raises(UserError, match="'max updates' is not a known setting"):
        set_values(OmegaConf.create({"lr": 1}), {"max updates": 1})


@pytest.mark.parametrize(("own", "total"), [(40, 4000), (40, 8), (None, 40), (40, None)])
def test_the_limit_on_own_responses_decides_the_size_of_validation(own, total):
    # A study records the size while `max_responses` still has the default that `own` replaces.
    datamodule = {"responses_per_step": 8, "val_responses": 4}
    limits = {"max_own_responses": own, "max_responses": total}
    cfg = OmegaConf.create({"datamodule": datamodule, "limits": limits})
    assert num_validated(256, _root_=cfg) == 10


@pytest.mark.parametrize("name", ["reward", "reward_0", "environment"])
def test_tool_may_have_the_name_of_another_argument(name):
    def tool(): ...

    tool.__name__ = name
    environment = partial(Maze)
    with local.owned_by({}):
        chosen = tool_choice([tool], environment)
        reward_choice(partial(short))
        reward_choice([partial(short)])
        assert local.object_at(*chosen["environment.tools"]) is tool
        assert local.object_at(chosen["environment.target"]) is environment


def test_class_differs_from_a_partial_with_arguments():
    bare, empty, large = (
        make_record({"environment": {"target": target}}, Caller.EXACT)
        for target in (Maze, partial(Maze), partial(Maze, size=9))
    )
    assert not compare(bare, empty)
    for pair in ((bare, large), (large, bare)):
        (change,) = with_action(compare(*pair), Caller.EXACT, WARN)
        assert change.key == "environment.target.size"


@pytest.mark.parametrize("key", ["suites.file.path", "model", "folder"])
def test_curation_follows_its_inputs_in_its_own_folder(key, tmp_path):
    records = []
    for content in "ab":
        (tmp_path / "file").write_text(content)
        settings = {"curate": {"stage": {key: str(tmp_path / "file")}}}
        records.append(make_record(settings, Caller.STORED_RESULT, run_dir=str(tmp_path)))
    assert bool(with_action(compare(*records), Caller.STORED_RESULT, REFUSE)) == (key != "folder")


@pytest.mark.parametrize(
    ("suite", "run", "is_logged"),
    [
        ({}, {}, False),
        ({"k": 1}, {}, True),
        ({"temperature": 0}, {}, True),
        ({}, {"val_top_k": 1}, True),
        ({"temperature": 1}, {"val_temperature": 0}, False),
    ],
)
def test_suite_has_avg_at_1_only_with_one_response(suite, run, is_logged):
    datamodule = {"responses_per_step": 8, "val_responses": 4, "temperature": 1} | run
    cfg = OmegaConf.create({"datamodule": datamodule, "eval": {"mine": suite}})
    assert (why_not_validated("val/mine/avg_at_1", cfg) is None) == is_logged


def test_saved_suite_without_a_path_gets_no_reference_to_one():
    saved = {"trainer": {}, "eval": {"mine": {"data": {"test_path": None}}}}
    assert repeated_settings(saved)["eval"]["mine"]["data"]["test_path"] is None


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize(
    ("stored", "typed", "expected"),
    [
        (None, [], 2),
        ({"processes": 1}, [], 2),
        ({}, [], None),
        ({}, ["+reward.parts.custom.processes=2"], 2),
    ],
)
def test_evaluation_gives_a_reward_its_parents_settings_unless_it_began_without(
    stored, typed, expected, tmp_path, monkeypatch
):
    target = f"{__name__}.Verifier"
    if stored is not None:
        settings = {
            "reward": {"parts": {"custom": {"_target_": target, **stored}}},
            "rescore": None,
        }
        write_text(tmp_path, "config.yaml", OmegaConf.to_yaml(settings))
    arguments = ["model=tiny", f"reward={target}", "trainer.devices=2", f"run_dir={tmp_path}"]
    cfg = configuration(command_overrides([*arguments, *typed]))
    monkeypatch.setattr(runner, "load_tokenizer", Mock(side_effect=InterruptedError))
    with pytest.raises(InterruptedError):
        runner.evaluate_model(cfg)
    assert cfg.reward.parts.custom.get("processes") == expected


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize(
    ("node", "command"),
    [
        (
            "short, limit: 2, truncated: drop",
            "reward={}.short +reward.parts.custom.limit=2 reward.truncated=drop",
        ),
        ("Sum", "reward._target_={}.Sum"),
    ],
)
def test_reward_node_of_a_file_means_what_the_command_line_means(node, command, tmp_path):
    (tmp_path / "file").write_text(f"reward: {{_target_: {__name__}.{node}}}")
    from_file, typed = (
        compose_config([*expand_config_file(arguments), "run_dir=unused"], "train").reward
        for arguments in ([f"--config={tmp_path}/file"], command.format(__name__).split())
    )
    assert from_file == typed
