"""The stored form of settings, and of messages, has no secrets."""

import logging

import pytest
from omegaconf import OmegaConf

from rlzoo.config.schema import check_values
from rlzoo.config.secrets import protect_secrets, storable
from rlzoo.errors import UserError, one_line
from rlzoo.logs.shared_settings import shared_settings
from rlzoo.records.comparison import compare, uncompared_keys
from rlzoo.records.record import Record
from rlzoo.redaction import is_masked, redacted_logs, without_passwords
from rlzoo.rewards.judges.judge import Judge

KEY = "sk-made-up-5d0c7e11"
REFERENCE = "${oc.env:GRADER_KEY}"
JUDGE = "rlzoo.rewards.judges.judge.Judge"
OWN = {"_target_": f"{__name__}.graded"}


def graded(completions, label=""):
    return [0.0] * len(completions)


class OwnJudge(Judge):
    def __init__(self, token="", **settings):
        super().__init__(**settings)


@pytest.fixture(autouse=True)
def variables(monkeypatch):
    monkeypatch.setattr("rlzoo.redaction._variables", {})
    monkeypatch.setenv("GRADER_KEY", KEY)
    monkeypatch.setenv("FOLDER", "/scratch/somebody")
    monkeypatch.setenv("SIZE", "12")


@pytest.mark.parametrize(
    "settings",
    [
        {"reward": OWN | {"label": REFERENCE}},
        {"reward": OWN | {"label": {"headers": [f"Bearer {REFERENCE}"]}}},
        {"reward": OWN | {"label": "${mine.key}"}, "mine": {"key": REFERENCE}},
        {"reward": OWN | {"label": "${.other}", "other": REFERENCE}},
        {"reward": OWN | {"label": "${oc.select:key,none}"}, "key": REFERENCE},
        {"reward": OWN | {"label": f"${{oc.decode:{REFERENCE}}}"}},
        {"reward": OWN | {"label": REFERENCE}, "data": {"copy": "${reward}"}},
        {"reward": {"_target_": f"{__name__}.OwnJudge", "token": REFERENCE}},
        {"reward": {"_target_": JUDGE, "address": f"https://me:{REFERENCE}@host/v1"}},
        {"reward": {"_target_": JUDGE, "options": {"user": REFERENCE}}},
        {"environment": {"_target_": "rlzoo.x.Y", "tools": [OWN | {"label": REFERENCE}]}},
        {"logger": {"a": {"_target_": "lightning.pytorch.loggers.CometLogger", "b": REFERENCE}}},
    ],
)
def test_reference_is_stored_and_gives_the_same_values(settings):
    cfg = OmegaConf.create(settings)
    stored = storable(cfg)
    assert KEY not in str(stored)
    assert OmegaConf.to_object(OmegaConf.create(stored)) == OmegaConf.to_object(cfg)


def test_own_paths_and_sizes_are_stored_resolved():
    size = "${oc.decode:${oc.env:SIZE}}"
    judge = {"_target_": f"{__name__}.OwnJudge", "max_tokens": size, "weight": size}
    judge["token"] = "${run_dir}/token"
    stored = storable(OmegaConf.create({"run_dir": "${oc.env:FOLDER}/a", "reward": judge}))
    assert stored["run_dir"] == "/scratch/somebody/a"
    assert [*stored["reward"].values()][1:] == [12, 12, "/scratch/somebody/a/token"]


def test_reference_survives_the_conversion_of_its_value():
    arguments = {"pin": "${oc.decode:${oc.env:SIZE}.0}", "keys": ["${key}"]}
    cfg = OmegaConf.create({"reward": OWN | arguments, "key": REFERENCE})
    check_values(cfg, [("reward.pin", int), ("reward.keys", list[str])], {})
    assert not OmegaConf.is_interpolation(cfg.reward, "pin")
    assert storable(cfg)["reward"] == OWN | arguments | {"keys": [REFERENCE]}


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("https://me:p@ss:w@host:80/a@b", "https://me:***@host:80/a@b"),
        ("redis://:pw@host", "redis://:***@host"),
        ("https://token@host/x", "https://***@host/x"),
        ("a=[http://one:1,http://me:pw@two]", "a=[http://one:1,http://me:***@two]"),
        ("https://${oc.env:USER}:pw@host", "https://${oc.env:USER}:***@host"),
        ("https://token:@host", "https://***@host"),
        ("postgresql://me:a/b+c=@host/db", "postgresql://me:***@host/db"),
        ("postgresql://me:1234@host/db", "postgresql://me:***@host/db"),
        ("smtp://me@example.org:pw@host:25", "smtp://me@example.org:***@host:25"),
        ("redis://host?db=1&password=pw&ssl=1", "redis://host?db=1&password=***&ssl=1"),
    ],
)
def test_password_of_a_url_is_masked(text, expected):
    assert without_passwords(text) == expected == without_passwords(expected)
    assert is_masked(expected) and not is_masked(text)


@pytest.mark.parametrize(
    "text",
    [
        "http://host:80/a@b",
        "http://[::1]:80/a@b",
        "http://host:${port}/a@b",
        "http://host:80?mailto=me@example.org",
        "https://host?mailto=me@example.org",
        '{"url":"http://host:80","user":"me@example.org"}',
        "hf://datasets/a/b@main",
        "ssh://git@host:22/a@main",
        "docker://python:3.14@sha256:0f3a",
        "postgresql://me:@host",
    ],
)
def test_url_without_a_password_is_kept(text):
    assert without_passwords(text) == text


def test_prompt_text_keeps_its_url():
    settings = {"data": {"template": {"system": "Parse https://me:pw@host"}}}
    assert storable(OmegaConf.create(settings)) == settings


def test_masked_password_is_asked_for():
    with pytest.raises(UserError, match="Set reward.label to the complete URL"):
        protect_secrets(OmegaConf.create({"reward": OWN | {"label": "https://me:***@host"}}))


def test_messages_lose_secrets_but_not_own_paths(caplog):
    arguments = {"label": REFERENCE, "file": "${oc.env:FOLDER}/b"}
    protect_secrets(OmegaConf.create({"run_dir": "${oc.env:FOLDER}/a", "reward": OWN | arguments}))
    error = ValueError(f"{KEY} at https://me:pw@host in /scratch/somebody")
    assert one_line(error) == "<GRADER_KEY> at https://me:***@host in /scratch/somebody"
    with redacted_logs():
        logging.getLogger("mine").error("got %s", KEY, exc_info=error)
    assert KEY not in caplog.text and caplog.text.count("<GRADER_KEY>") == 2


@pytest.mark.parametrize(
    ("old", "new", "is_accepted"),
    [
        (REFERENCE, "${oc.env:OTHER}", True),
        (KEY, REFERENCE, True),
        (REFERENCE, KEY, True),
        ("https://me:pw@host", "https://me:***@host", True),
        ([{"key": KEY, "size": 1}], [{"key": REFERENCE, "size": 1}], True),
        ([{"key": KEY, "size": 1}], [{"key": REFERENCE, "size": 2}], False),
        ("https://me:***@host", "https://me:***@other", False),
        (REFERENCE, None, False),
    ],
)
def test_records_are_compared_without_their_secrets(old, new, is_accepted):
    records = [Record({"reward": OWN | {"label": label}}) for label in (old, new)]
    assert (not compare(*records)) == is_accepted
    assert uncompared_keys(*records) == ["reward.label"]


def test_uploads_omit_the_arguments_of_users_components():
    judge = {"_target_": JUDGE, "address": f"http://me:{KEY}@host", "options": {"user": KEY}}
    parts = {"judge": judge, "own": OWN | {"weight": 0.5, "label": KEY, "size": 3}}
    settings = {
        "reward": {"parts": parts},
        "data": {"template": {"_target_": "mine.Template", "system": "Hello", "key": KEY}},
        "environment": {"tools": [{"_target_": "rlzoo.records.local.tool", "key": KEY}]},
        "algo_fixed": {"key": KEY},
        "key": KEY,
        "seed": 3,
    }
    for keep_numbers in (False, True):
        shared = shared_settings(settings, keep_numbers)
        assert KEY not in str(shared)
        assert (shared["seed"], shared["data"]["template"]["system"]) == (3, "Hello")
        numbers = {"size": 3} if keep_numbers else {}
        assert shared["reward"]["parts"]["own"] == OWN | {"weight": 0.5} | numbers
