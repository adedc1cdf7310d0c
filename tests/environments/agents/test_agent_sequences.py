"""The policy trains on exactly what it read and sampled, and an episode is one response."""

import asyncio
import json
import random
import re
import time
import uuid
from concurrent.futures import ThreadPoolExecutor
from types import SimpleNamespace

import pytest

from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.environments.tools import make_schema
from rlzoo.learning.advantages import group_stats
from rlzoo.models.tokenizer import load_tokenizer
from tests.environments.agents.scripted import (
    RIGHT,
    ScriptedEngine,
    ask,
    num_sequences,
    play,
    recorded_calls,
    say,
    user,
)

MOVES = ("continue", "summarize", "branch", "edit", "sub_agent", "two_choices", "repeat")
NO_FOLLOW_UPS = SimpleNamespace(take=lambda wait_for: [])


def numbered(text, seed):
    return f"What is {seed % 1000}"


def random_agent(seed):
    """An agent that continues, rewrites and forks its history at random."""

    def agent(client, prompt):
        rng = random.Random(seed)
        messages = prompt
        for move in rng.choices(MOVES, k=6):
            reply = ask(client, messages, n=2 if move == "two_choices" else None)
            text = reply.choices[-1].message.content
            answer = {"role": "assistant", "content": text}
            if move == "summarize":
                messages = [user(f"Summary: {text}")]
            elif move == "edit":
                messages = [*messages, answer | {"content": text[:-1]}, user("Edited.")]
            elif move == "sub_agent":
                messages = [*messages, answer, user(say(client, f"Help: {text}"))]
            elif move != "repeat":
                if move == "branch":
                    say(client, [*messages, answer, user("Aside.")])
                messages = [*messages, answer, user("Go on.")]
        return text

    return agent


@pytest.mark.quick("0")
@pytest.mark.parametrize("seed", range(8))
def test_each_call_trains_once_on_what_it_read(seed):
    """AReaL#647, slime#2338, agent-lightning#74: no call is repaired, masked or lost."""
    engine = ScriptedEngine(numbered)
    rollouts = play(random_agent(seed), engine, limit=2000)
    assert sorted(recorded_calls(rollouts)) == sorted(call[:2] for call in engine.calls)
    assert int(rollouts.lengths.sum()) == sum(len(ids) for _, ids, _ in engine.calls)
    assert sum(episode.turns for episode in rollouts.episodes) == len(engine.calls)
    assert len({seed for *_, seed in engine.calls}) == len(engine.calls)


def chat(client, prompt):
    for _ in range(4):
        prompt += [ask(client, prompt).choices[0].message, user("Go on.")]
    return 1.0


def test_own_messages_keep_their_tokens():
    """AReaL#647: the engine spells its answers, so encoding them again would break the chain."""
    assert num_sequences(play(chat, numbered)) == [1, 1]


def with_template(written):
    """The tiny tokenizer, with a template that writes an assistant's text `x` in this way."""
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template = (
        "{% for m in messages %}{% set x = m.content %}{% if m.role == 'assistant' %}"
        f"<|assistant|>{{{{ {written} }}}}{{{{ eos_token }}}}"
        "{% else %}<|user|>{{ x }}{% endif %}{% endfor %}"
        "{% if add_generation_prompt %}<|assistant|>{% endif %}"
    )
    return tokenizer


@pytest.mark.slow
@pytest.mark.parametrize(
    ("written", "answer", "sequences"),
    [
        ("x | trim", " padded \n", 1),
        ("x.split('</think>')[-1]", "<think>\n\n</think>no thoughts", 1),
        ("x.split('</think>')[-1]", "<think>hm</think>so", 4),
    ],
)
def test_only_a_template_that_drops_text_begins_sequences(written, answer, sequences):
    """slime#2288: layout is no reason for a sequence; dropped thoughts are."""
    engine = ScriptedEngine(lambda text, seed: answer, with_template(written))
    rollouts = play(chat, engine, count=1)
    assert num_sequences(rollouts) == [sequences]
    assert recorded_calls(rollouts) == [call[:2] for call in engine.calls]
    assert "hm" not in engine.tokenizer.decode(engine.calls[-1][0])


def test_baselines_and_groups_count_episodes():
    """slime#2302, slime#2062, rllm#512: one episode has three sequences, the other has one."""
    turns = iter([3, 1, 3, 1])

    def agent(client):
        count = next(turns)
        for i in range(count):
            say(client, f"Call {i}")
        return float(count == 3)

    rollouts = play(agent, questions=2, max_episodes=1)
    assert num_sequences(rollouts) == [3, 1, 3, 1]
    assert rollouts.group_ids.tolist() == [0, 0, 1, 1]
    assert len(rollouts.rows()) == 4
    means = group_stats(rollouts.rewards, rollouts.group_ids).mean
    assert means.unique().tolist() == [0.5]


def in_threads(client, question):
    with ThreadPoolExecutor(3) as pool:
        return " ".join(pool.map(lambda i: say(client, f"{i}: {question}"), range(3)))


async def in_tasks(client, question):
    replies = await asyncio.gather(*(ask(client, question) for _ in range(3)))
    return " ".join(reply.choices[0].message.content for reply in replies)


@pytest.mark.slow
@pytest.mark.parametrize("agent", [in_threads, in_tasks])
def test_parallel_calls_give_the_same_run(agent):
    runs = [play(agent, numbered, count=3) for _ in range(3)]
    first, *others = ([response.tolist() for response in run.responses] for run in runs)
    assert others == [first, first]
    assert len({tuple(ids) for _, ids in recorded_calls(runs[0])}) == 9


def with_calculator(client, prompt):
    while True:
        message = ask(client, prompt, tools=[make_schema(calculator)]).choices[0].message
        if not message.tool_calls:
            return message.content
        prompt.append(message)
        for call in message.tool_calls:
            result = calculator(**json.loads(call.function.arguments))
            prompt.append({"role": "tool", "tool_call_id": call.id, "content": result})


@pytest.mark.slow
def test_an_agent_with_a_tool_has_the_tokens_and_seeds_of_the_environment():
    def answer(text, seed):
        if len(re.findall(r"<tool_response>\n\d", text)) > seed % 2:
            return RIGHT
        return '<tool_call>{"name":"calculator", "arguments":{"expression":"557+583"}}</tool_call>'

    engines = [ScriptedEngine(answer), ScriptedEngine(answer)]
    as_agent = play(with_calculator, engines[0], count=4, limit=800, describe=False)
    as_tools = play(Environment(tools=[calculator], describe=False), engines[1], count=4, limit=800)
    assert engines[0].calls == engines[1].calls
    assert as_agent.turns == as_tools.turns
    assert [x.tolist() for x in as_agent.responses] == [x.tolist() for x in as_tools.responses]
    assert as_agent.correct.all()


def test_calls_that_a_coroutine_makes_together_join_one_batch():
    async def busy_then_ask(client, text):
        time.sleep(0.02)  # the engine could start with the calls so far
        return await ask(client, text)

    async def agent(client):
        await asyncio.gather(*(busy_then_ask(client, text) for text in "abc"))

    engine = ScriptedEngine(lambda text, seed: "1")
    play(agent, engine, count=2)
    assert engine.batch_sizes == [6]


THINKING = "('<think>' + m.reasoning_content + '</think>' if m.reasoning_content else '') + x"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("sent", "sequences"),
    [
        ({"content": "<think>\n\nhm\n\n</think>so"}, 1),  # as pydantic-ai sends it
        ({"content": "so", "reasoning_content": "hm"}, 1),
        ({"content": "so", "reasoning_content": "ah"}, 2),
        ({"content": "so"}, 2),
    ],
)
def test_thoughts_may_come_back_in_another_form(sent, sequences):
    def agent(client):
        say(client, "Hi")
        return say(client, [user("Hi"), {"role": "assistant"} | sent, user("Go on.")])

    engine = ScriptedEngine(lambda text, seed: "<think>\nhm\n</think>\nso", with_template(THINKING))
    assert num_sequences(play(agent, engine, count=1)) == [sequences]
    assert ("hm" in engine.tokenizer.decode(engine.calls[-1][0])) == (sequences == 1)


CONTINUE = {"extra_body": {"continue_final_message": True, "add_generation_prompt": False}}


@pytest.mark.parametrize(
    ("fields", "options"), [({}, CONTINUE), ({"prefix": True}, {})], ids=["vllm", "litellm"]
)
def test_an_answer_continues_a_text_of_the_agent(fields, options, caplog):
    """litellm#28580. The text is only read, and the whole answer keeps its tokens."""

    def agent(client):
        begun = {"role": "assistant", "content": "It is"}
        text = say(client, [user("Hi"), begun | fields], **options)
        return say(client, [user("Hi"), begun | {"content": f"It is{text}"}, user("Go on.")])

    engine = ScriptedEngine(lambda text, seed: " what it is", with_template("x"))
    rollouts = play(agent, engine, count=1)
    assert engine.tokenizer.decode(engine.calls[0][0]) == "<|user|>Hi<|assistant|>It is"
    assert recorded_calls(rollouts) == [call[:2] for call in engine.calls]
    assert num_sequences(rollouts) == [1] and not caplog.messages


@pytest.mark.slow
@pytest.mark.parametrize(("added", "sequences"), [("", 1), ("\n", 2), (" Wait", 2)])
def test_an_answer_that_was_cut_off_can_be_continued(added, sequences):
    def agent(client):
        begun = {"role": "assistant", "content": say(client, "Hi", max_tokens=4) + added}
        return say(client, [user("Hi"), begun], **CONTINUE)

    engine = ScriptedEngine(lambda text, seed: "What is it", with_template("x"))
    assert num_sequences(play(agent, engine, count=1)) == [sequences]
    assert engine.tokenizer.decode(engine.calls[1][0]) == f"<|user|>Hi<|assistant|>What{added}"


def test_what_the_policy_does_not_read_changes_no_seed():
    def agent(client):
        name = uuid.uuid4().hex
        call = {"id": name, "function": {"name": "f"}}
        messages = [
            user("Hi") | {"id": name},
            {"role": "assistant", "tool_calls": [call]},
            {"role": "tool", "tool_call_id": name, "content": "1"},
        ]
        return say(client, messages, user=name, metadata={"run": name}, extra_body={"trace": name})

    engines = [ScriptedEngine(numbered), ScriptedEngine(numbered)]
    for engine in engines:
        play(agent, engine)
    assert engines[0].calls == engines[1].calls != []


def test_the_order_of_equal_answers_changes_no_token():
    """Two choices differ only in their spaces, and an engine may finish either one first."""

    class Reversed(ScriptedEngine):
        def generate(self, requests, params, version, on_response, follow_ups):
            first = []
            super().generate(requests, params, version, lambda *x: first.append(x), NO_FOLLOW_UPS)
            for arguments in first[:: self.direction]:
                on_response(*arguments)
            (request,) = follow_ups.take("all")
            on_response(len(requests), 0, self.respond(request, 0))
            follow_ups.take("all")

    def agent(client):
        return say(client, [user("Hi"), ask(client, "Hi", n=2).choices[0].message, user("Go on.")])

    responses = []
    for direction in (1, -1):
        engine = Reversed(lambda text, seed: "so" + " " * (seed % 50))
        engine.direction = direction
        responses.append(play(agent, engine, count=1).responses[0].tolist())
    assert responses[0] == responses[1]


def choose(client):
    return say(client, f"{random.random()} {say(client, 'Hi')} {random.randrange(10**9)}")


async def choose_async(client):
    first = random.random()
    await ask(client, "Hi")
    (second,) = await asyncio.gather(asyncio.to_thread(random.randrange, 10**9))
    await ask(client, f"{first} {RIGHT} {second}")


@pytest.mark.slow
def test_random_depends_on_the_prompt_alone():
    prompts = []
    for agent in (choose, choose_async):
        engine = ScriptedEngine(lambda text, seed: RIGHT)
        play(agent, engine, count=3, questions=2)
        prompts.append({tuple(read) for read, *_ in engine.calls})
    assert prompts[0] == prompts[1] and len(prompts[0]) == 3
