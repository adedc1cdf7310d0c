"""Settings as people write them: environment variables, dashes, and text like numbers."""

import pytest

from rlzoo.config.composition import compose_config, expand_choices, flags_first
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from rlzoo.records.comparison import compare
from rlzoo.records.record import Record


def check(*overrides: str) -> str:
    """The run directory that a run with these overrides would use."""
    cfg = compose_config(overrides, "train")
    check_settings(cfg)
    return str(cfg.run_dir)


@pytest.mark.slow
def test_environment_variables_in_paths_are_expanded(monkeypatch):
    monkeypatch.setenv("SCRATCH", "/big")
    assert check("run_dir='$SCRATCH/x'") == "/big/x"
    assert check("run_dir='runs/${oc.env:SCRATCH}'") == "runs//big"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("override", "words"),
    {
        "run_dir='$NOWHERE/x'": "$NOWHERE is not set in the environment",
        "run_dir='${HOME}/x'": "environment variable, use ${oc.env:HOME}",
        "run_dir=2026_12_22": "\"key='1e5'\"",
        "tokenizer=123e456": "\"key='1e5'\"",
    }.items(),
)
def test_error_says_how_to_write_a_path(override, words):
    with pytest.raises(UserError) as raised:
        check(override)
    assert words in str(raised.value)


@pytest.mark.parametrize(
    ("arguments", "words"),
    [
        (["--lr=1e-5"], "as lr=1e-5"),
        (["--lr", "1e-5"], "as lr=1e-5"),
        (["--lr"], "as lr=VALUE"),
        (["--plan", "lr=1"], "as plan=VALUE"),
        (["-m", "--a=b"], "as a=b"),
    ],
)
def test_setting_with_dashes_is_explained(arguments, words):
    with pytest.raises(UserError, match=words):
        flags_first(arguments)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("overrides", "words"),
    [
        (["algo=examples.taught.Taught", "algo.teecher=x"], "Did you mean algo.teacher=x"),
        (["callbacks.mine=my.Callback"], "write +callbacks.mine._target_=my.Callback"),
    ],
)
def test_settings_of_own_classes_are_suggested(overrides, words):
    with pytest.raises(UserError) as raised:
        compose_config(overrides, "train")
    assert words in str(raised.value)


@pytest.mark.parametrize("path", ["'rows (1).jsonl'", '"d/part[0-3].csv"', "'lr=1,seed=0/a.txt'"])
def test_quoted_path_may_have_any_sign(path):
    assert [*expand_choices([f"data={path}"])] == ["data=file", f"data.path={path}"]
    sweep = [f"data={path},{path}"]
    assert [*expand_choices(sweep)] == sweep


@pytest.mark.parametrize(
    ("config", "given", "is_change"),
    [({"tokens": 512}, 512, False), ({"tokens": 512}, 256, True), (None, None, True)],
)
def test_auto_equals_the_value_that_it_chose(config, given, is_change):
    automatic = Record({"tokens": "auto"}, config=config)
    explicit = Record({"tokens": given}, config=config and {"tokens": given})
    assert bool(compare(automatic, explicit)) == is_change
    assert bool(compare(explicit, automatic)) == is_change
