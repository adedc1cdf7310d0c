"""What a request demands of the reply reaches the policy in its prompt."""

import datetime
from typing import Literal

import pytest
from pydantic import BaseModel, Field

from rlzoo.environments.agents.chat_api import ChatRequest, ResponseFormat
from rlzoo.environments.agents.reply_format import format_instruction
from tests.environments.agents.scripted import (
    TOKENIZER,
    ScriptedEngine,
    ask,
    num_sequences,
    play,
    user,
)

ADD = {"type": "function", "function": {"name": "add"}}


class Person(BaseModel):
    name: str
    age: int


class Team(BaseModel):
    """Who plays."""

    members: list[Person]
    title: str = Field(description="Short.", max_length=9)
    kind: Literal["red", "blue"]
    founded: datetime.date | None = None


class Tree(BaseModel):
    children: list[Tree]


class Directory(BaseModel):
    people: dict[str, Person]


def prompts_of(agent, answer="{}", **settings):
    engine = ScriptedEngine(lambda text, seed: answer)
    rollouts = play(agent, engine, count=1, **settings)
    return [TOKENIZER.decode(prompt) for prompt, _, _ in engine.calls], rollouts


def instruction(schema):
    return format_instruction(ResponseFormat(type="json_schema", json_schema={"schema": schema}))


def extract(client):
    # Older versions of openai have `parse` only among their beta features.
    chat = client.chat if hasattr(client.chat.completions, "parse") else client.beta.chat
    reply = chat.completions.parse(model="m", messages=[user("Ann")], response_format=Person)
    return reply.choices[0].message.parsed.age / 100


def test_schema_of_parse_is_in_the_prompt(caplog):
    (prompt,), rollouts = prompts_of(extract, '{"name": "Ann", "age": 50}')
    assert '{"name": <string>, "age": <integer>}' in prompt
    assert rollouts.rewards.tolist() == [0.5] and "is ignored" not in caplog.text


def test_describe_format_false_leaves_the_prompt():
    assert "age" not in prompts_of(extract, describe_format=False)[0][0]


def test_form_has_all_keywords_of_a_schema():
    assert instruction(Team.model_json_schema()).partition(": ")[2] == (
        '{"members": [{"name": <string>, "age": <integer>}, ...],'
        ' "title": <string> (Short.; maxLength: 9), "kind": "red" or "blue",'
        ' "founded": <string> (format: "date") or <null> (default: null) (optional)} (Who plays.)'
    )


@pytest.mark.parametrize(
    "schema",
    [
        Tree.model_json_schema(),
        Directory.model_json_schema(),
        {"$ref": "other.json#/a", "$defs": {}},
        {"type": "array", "items": [{"type": "string"}], "$defs": {}},
    ],
)
def test_schema_without_a_form_is_shown_whole(schema):
    assert '"$defs"' in instruction(schema)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("options", "expected"),
    [
        ({"response_format": {"type": "json_object"}}, "JSON object"),
        ({"tools": [ADD], "tool_choice": "required"}, "call of a function"),
        ({"tools": [ADD], "tool_choice": ADD}, "call of the function add"),
        ({"tools": [ADD], "response_format": {"type": "json_object"}}, "JSON object"),
    ],
)
def test_demand_is_read_once_in_one_sequence(options, expected):
    def agent(client):
        answer = ask(client, "Hi", **options).choices[0].message.model_dump()
        ask(client, [user("Hi"), answer, user("Again")], **options)

    prompts, rollouts = prompts_of(agent)
    assert [prompt.count(expected) for prompt in prompts] == [1, 1]
    assert num_sequences(rollouts) == [1]


def test_text_format_changes_neither_prompt_nor_seed():
    def calls(**options):
        engine = ScriptedEngine(lambda text, seed: "Hi")
        play(lambda client: ask(client, "Hi", **options) and 1, engine, count=1)
        return engine.calls

    assert calls(response_format={"type": "text"}) == calls()


def test_required_may_be_a_flag():
    schema = {"type": "object", "properties": {"a": {"type": "string"}}, "required": True}
    assert '"a"' in format_instruction(
        ResponseFormat(type="json_schema", json_schema={"schema": schema})
    )


@pytest.mark.parametrize("mode", ["auto", "required"])
def test_allowed_tools_force_a_call_by_their_mode(mode):
    choice = {"type": "allowed_tools", "allowed_tools": {"mode": mode, "tools": [ADD]}}
    request = ChatRequest(messages=[user("?")], tools=[ADD], tool_choice=choice)
    assert request.forces_call == (mode == "required")
