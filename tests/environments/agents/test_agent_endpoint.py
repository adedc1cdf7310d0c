"""What an agent can ask of the endpoint, in memory and through its socket."""

import json
import logging
import resource
import time
import urllib.error
import urllib.request

import openai
import pytest

from rlzoo.environments.agents import set_reward
from rlzoo.environments.agents.endpoint import MAX_BODY_BYTES
from rlzoo.models.tokenizer import load_tokenizer
from tests.environments.agents.scripted import (
    RIGHT,
    TOKENIZER,
    ScriptedEngine,
    ask,
    play,
    say,
    user,
)

pytestmark = pytest.mark.slow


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
    assert sorted(named) == ["temperature", "tool_choice"]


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

    (*refused, (status, reply)), rollouts = result_of(send)
    assert [status for status, _ in refused] == [400, 400, 400, 400, 404, 401, 413]
    assert rollouts.episodes[0].refused_calls == 6, "all that had its key"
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


def test_a_path_may_have_a_slash_too_many():
    """`client.base_url` ends with one, and scripts write "$OPENAI_BASE_URL/chat/completions"."""
    (status, _), _ = result_of(lambda c: post(c, {"messages": [user("Hi")]}, "/chat/completions"))
    assert status == 200


@pytest.mark.parametrize("stream", [False, True])
def test_a_frameworks_client_waits_beyond_its_timeout(stream):
    """verifiers#2304: else the longest answers end as outages, and escape their reward."""

    def send(client):
        http_client = openai.DefaultHttpxClient(trust_env=False)
        options = {"timeout": 2.5, "max_retries": 0, "http_client": http_client}
        with openai.OpenAI(base_url=client.base_url, api_key=client.api_key, **options) as own:
            reply = ask(own, "Hi", stream=stream)
            return [*reply][0].choices[0].delta if stream else reply.choices[0].message

    message, _ = result_of(send, lambda text, seed: time.sleep(3) or RIGHT)
    assert message.content == RIGHT


def test_there_are_enough_file_descriptors_for_all_episodes():
    before = soft, hard = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (min(soft, 1024), hard))  # the default of Linux
    try:
        limit, _ = result_of(lambda client: resource.getrlimit(resource.RLIMIT_NOFILE)[0])
    finally:
        resource.setrlimit(resource.RLIMIT_NOFILE, before)
    assert limit >= min(hard, 2 * 1024 + 100), "both ends of a connection are in this process"


def test_a_long_prompt_gets_no_warning_of_transformers(caplog, monkeypatch):
    tokenizer = load_tokenizer("tiny")
    tokenizer.model_max_length = 2512
    monkeypatch.setattr(logging.getLogger("transformers"), "propagate", True)
    engine = ScriptedEngine(lambda text, seed: RIGHT, tokenizer)
    play(lambda client: say(client, "1 " * 3000), engine, count=1)
    assert "maximum context length" in caplog.text and "Token indices" not in caplog.text


def test_a_request_sets_arguments_of_the_chat_template(caplog):
    """llama_index#18635. As vLLM does, it passes over those that the template does not read."""
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template += "{% if enable_thinking is false %}<think></think>{% endif %}"
    engine = ScriptedEngine(lambda text, seed: RIGHT, tokenizer)

    def agent(client):
        for arguments in ({"enable_thinking": False}, {"effort": 1, "chat_template": "x"}):
            say(client, "Hi", extra_body={"chat_template_kwargs": arguments})

    play(agent, engine, count=1)
    without_thoughts, plain = (tokenizer.decode(read) for read, *_ in engine.calls)
    assert "Hi" in plain and without_thoughts == f"{plain}<think></think>"
    named = [message.split("=")[0].split()[-1] for message in caplog.messages]
    assert named == ["chat_template_kwargs.effort", "chat_template_kwargs.chat_template"]


ODD_ARGUMENTS = {
    "half a character": r'{"a": "\ud83d"}',
    "deep": '{"a": ' + "[" * 300 + "]" * 300 + "}",
    "deeper": '{"a": ' + "[" * 5000 + "]" * 5000 + "}",
    "no number": '{"a": NaN}',
    "no object": "[1]",
    "no JSON": "{",
}


@pytest.mark.parametrize("by_policy", [True, False])
@pytest.mark.parametrize("name", ODD_ARGUMENTS)
def test_no_arguments_of_a_tool_stop_the_run(name, by_policy):
    arguments = ODD_ARGUMENTS[name]
    tools = [{"type": "function", "function": {"name": "f"}}]
    call = {"id": "1", "function": {"name": "f", "arguments": arguments}}

    def agent(client):
        message = ask(client, "Hi", tools=tools).choices[0].message
        if not by_policy:
            message = {"role": "assistant", "tool_calls": [call]}
        return say(client, [user("Hi"), message, {"role": "tool", "content": "1"}], tools=tools)

    answer = f'<tool_call>{{"name": "f", "arguments": {arguments}}}</tool_call>'
    rollouts = play(agent, answer if by_policy else RIGHT, count=1, limit=20_000)
    assert rollouts.episodes[0].failed is None
    assert rollouts.episodes[0].error is None or not by_policy


@pytest.mark.parametrize(
    "properties",
    [None, [], {"a": True}, {"a": {"type": None}}, {"a": {"anyOf": [True], "enum": 1}}],
)
def test_no_schema_of_a_tool_stops_the_run(properties):
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = (
        "{{ tools | tojson }}{% for m in messages %}{{ m.content }}"
        "{% for c in m.tool_calls or [] %}<function={{ c.function.name }}>{% endfor %}{% endfor %}"
    )
    answer = "<function=f><parameter=a>1</parameter></function>"
    tool = {"type": "function", "function": {"name": "f", "parameters": {"properties": properties}}}
    engine = ScriptedEngine(lambda text, seed: answer, tokenizer)
    body = {"messages": [user("Hi")], "tools": [tool]}
    (status, _), _ = result_of(lambda client: post(client, body), engine)
    assert status == (200 if isinstance(properties, dict) else 400)


@pytest.mark.parametrize("n", [1, 3, 4])
def test_reward_of_a_request_counts_once_for_all_choices(n):
    def agent(client):
        ask(client, "Hi", n=n)
        set_reward(client, 0.25)

    assert play(agent, count=1).rewards.tolist() == [0.25]
