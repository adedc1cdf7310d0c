"""What an agent can ask of the endpoint, in memory and through its socket."""

import json
import logging
import urllib.error
import urllib.request

import openai
import pytest

from rlzoo.agents import set_reward
from rlzoo.agents.endpoint import MAX_BODY_BYTES
from tests.agents.scripted import RIGHT, TOKENIZER, ScriptedEngine, ask, play, say, user


def result_of(function, answer=RIGHT, **settings):
    """What a function of the client returns in an episode, and the rollouts."""
    results = []

    def agent(client):
        results.append(function(client))
        return 1.0

    rollouts = play(agent, answer, count=1, **settings)
    assert results, rollouts.episodes
    return results[0], rollouts


def post(client, body, path="chat/completions", **headers):
    """Status and JSON of a request through the socket."""
    data = body if isinstance(body, bytes) else json.dumps(body).encode()
    headers = {"Authorization": f"Bearer {client.api_key}"} | headers
    request = urllib.request.Request(f"{client.base_url}{path}", data, headers)
    try:
        with urllib.request.build_opener(urllib.request.ProxyHandler({})).open(request) as reply:
            return reply.status, json.load(reply)
    except urllib.error.HTTPError as error:
        with error:
            return error.code, json.load(error)


def test_a_reply_has_text_reason_and_usage():
    engine = ScriptedEngine(lambda text, seed: "one two")
    reply, _ = result_of(lambda client: ask(client, "Hi"), engine)
    ((read, sampled, _),) = engine.calls
    assert (reply.choices[0].message.content, reply.choices[0].finish_reason) == ("one two", "stop")
    assert (reply.usage.prompt_tokens, reply.usage.completion_tokens) == (len(read), len(sampled))


@pytest.mark.parametrize(
    ("options", "text", "reason", "trained"),
    [
        ({"max_tokens": 3}, "one", "length", "one"),
        ({"max_completion_tokens": 2}, "on", "length", "on"),
        ({"stop": " t"}, "one", "stop", "one t"),
        ({"stop": ["x", "w"]}, "one t", "stop", "one tw"),
    ],
)
def test_limits_of_a_request_end_its_answer(options, text, reason, trained):
    reply, rollouts = result_of(lambda client: ask(client, "Hi", **options), "one two")
    assert (reply.choices[0].message.content, reply.choices[0].finish_reason) == (text, reason)
    assert TOKENIZER.decode(rollouts.responses[0][rollouts.masks[0]]) == trained
    assert not rollouts.truncated.any(), "the agent has chosen the limit"


def test_a_stream_has_calls_of_tools_and_usage():
    tool = {"type": "function", "function": {"name": "add"}}

    def stream(client):
        options = {"tools": [tool], "stream_options": {"include_usage": True}}
        with client.chat.completions.stream(model="x", messages=[user("Hi")], **options) as events:
            return events.get_final_completion()

    reply, _ = result_of(stream, '<tool_call>{"name": "add", "arguments": {"a": 1}}</tool_call>')
    (call,) = reply.choices[0].message.tool_calls
    assert (call.function.name, json.loads(call.function.arguments)) == ("add", {"a": 1})
    assert reply.choices[0].finish_reason == "tool_calls" and reply.usage.total_tokens


def test_what_is_not_applied_is_named_once(caplog):
    def agent(client):
        options = {"temperature": 0, "response_format": {"type": "json_object"}, "user": "me"}
        return say(client, "Hi", tool_choice="required", **options)

    with caplog.at_level(logging.WARNING):
        play(agent, count=3)
    named = [message.split("=")[0].split()[-1] for message in caplog.messages]
    assert sorted(named) == ["response_format", "temperature", "tool_choice"]


def test_a_context_that_is_too_long_can_be_caught_and_is_counted():
    def summarize(client):
        with pytest.raises(openai.BadRequestError, match="maximum context length") as raised:
            say(client, "1 " * 3000)
        return raised.value.code, say(client, "Shorter")

    result, rollouts = result_of(summarize)
    assert result == ("context_length_exceeded", RIGHT)
    assert (rollouts.episodes[0].turns, rollouts.episodes[0].refused_calls) == (1, 1)


def test_bad_requests_get_errors_in_openais_form():
    image = {"role": "user", "content": [{"type": "image_url", "image_url": {"url": "x"}}]}

    def send(client):
        assert client.base_url.host == "127.0.0.1"
        good = {"messages": [user("Hi")]}
        return [
            post(client, b"{"),
            post(client, {"messages": []}),
            post(client, {"messages": [image]}),
            post(client, good | {"max_tokens": 0}),
            post(client, good, path="responses"),
            post(client, good, Authorization="Bearer other"),
            post(client, b" " * (MAX_BODY_BYTES + 1)),
            post(client, good),
        ]

    (*refused, (status, reply)), _ = result_of(send)
    assert [status for status, _ in refused] == [400, 400, 400, 400, 404, 401, 413]
    assert all(body["error"]["message"] and body["error"]["code"] for _, body in refused)
    assert (status, reply["choices"][0]["message"]["content"]) == (200, RIGHT)


def test_a_key_ends_with_its_episode():
    clients = []
    statuses = []

    def agent(client):
        statuses.extend(post(earlier, {"messages": [user("Hi")]})[0] for earlier in clients)
        clients.append(client)
        return say(client, "Hi")

    assert play(agent, max_episodes=1).correct.all()
    assert statuses == [401]


def test_a_retry_gets_the_same_reply():
    """verifiers#2036: it is not sampled again. A repeated request is."""
    body = {"messages": [user("Hi")]}

    def send(client):
        retry = {"x-stainless-retry-count": "1"}
        return post(client, body), post(client, body, **retry), post(client, body)

    (first, retried, repeated), rollouts = result_of(send, lambda text, seed: str(seed))
    assert first == retried != repeated
    assert (rollouts.episodes[0].turns, rollouts.episodes[0].retries) == (2, 1)


def test_calls_get_rewards_and_states():
    def agent(client):
        first = ask(client, "One")
        ask(client, "Two")
        set_reward(client, 0.25, state="b")
        set_reward(client, 0.5, state="a", reply=first)
        with pytest.raises(openai.BadRequestError, match="no such chat completion"):
            set_reward(client, 1, reply="other")

    rollouts = play(agent, count=1)
    assert [(turn.reward, turn.state) for turn in rollouts.turns[0]] == [(0.5, "a"), (0.25, "b")]
    assert rollouts.rewards.tolist() == [0.75]
