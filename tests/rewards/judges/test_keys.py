"""Which API key a judge receives. Only the tests' own server on 127.0.0.1 is contacted."""

import pytest

from rlzoo.errors import UserError
from rlzoo.rewards.judges.judge import Judge
from rlzoo.rewards.judges.keys import choose_key_variable
from rlzoo.types import Prompt
from tests.rewards.judges.judge_server import server as server

GATEWAY = "https://gateway.example/team/openai"


@pytest.mark.parametrize(
    ("address", "base_url"),
    [
        ("https://api.openai.com/v1", None),
        ("https://API.OpenAI.com:443/v1/", ""),
        ("https://eu.api.openai.com/v1", GATEWAY),
        (GATEWAY, f"{GATEWAY}/"),
        (f"{GATEWAY}/v1", GATEWAY),
        ("http://localhost:80/v1", "http://localhost/v1"),
    ],
)
def test_openai_key_goes_to_openai_and_its_base_url(address, base_url):
    assert choose_key_variable(address, None, base_url) == "OPENAI_API_KEY"
    assert choose_key_variable(address, "MINE", base_url) == "MINE"


@pytest.mark.parametrize(
    ("address", "base_url"),
    [
        ("http://localhost:8000/v1", None),
        ("http://localhost:8000/v1", ""),
        ("http://localhost:8000/v1", "http://localhost:8001/v1"),
        ("http://localhost:8000/v1", "http://localhost:port"),
        ("http://api.openai.com/v1", None),
        ("https://api.openai.com:8443/v1", None),
        ("https://api.openai.com.other.example/v1", None),
        ("https://myapi.openai.com/v1", None),
        ("https://api.openai.com@other.example/v1", None),
        ("https://other.example\\@api.openai.com/v1", None),
        ("https://other.example/api.openai.com/v1", None),
        ("http://gateway.example/team/openai", GATEWAY),
        ("https://gateway.example/team/other", GATEWAY),
        (f"{GATEWAY}2", GATEWAY),
        (f"{GATEWAY}/../other", GATEWAY),
    ],
)
def test_other_judges_get_only_a_named_key(address, base_url):
    assert choose_key_variable(address, None, base_url) is None
    assert choose_key_variable(address, "OPENAI_API_KEY", base_url) == "OPENAI_API_KEY"


def ask(server, **settings):
    judge = Judge(f"http://127.0.0.1:{server.server_port}/v1", "model", **settings)
    judge([Prompt("a", "What is 1 + 2?", "3")], ["good"], [False])


def test_local_judge_gets_openai_key_only_as_base_url(server, monkeypatch):
    monkeypatch.setenv("OPENAI_API_KEY", "made-up")
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    ask(server)
    assert server.keys == {None: 1}
    monkeypatch.setenv("OPENAI_BASE_URL", f"http://127.0.0.1:{server.server_port}/v1/")
    ask(server)
    assert server.keys == {None: 1, "Bearer made-up": 1}


@pytest.mark.parametrize("variable", [None, "sk-made-up"])
def test_401_without_a_key_names_the_setting(server, monkeypatch, variable):
    monkeypatch.delenv("OPENAI_BASE_URL", raising=False)
    server.status = 401
    with pytest.raises(UserError, match="401.*No API key was sent.*api_key_variable") as error:
        ask(server, api_key_variable=variable)
    assert "sk-made-up" not in str(error.value)
