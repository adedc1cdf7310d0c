"""How an agent's end becomes its reward, and that its faults harm no other episode."""

import asyncio
import itertools
import json
import logging
import sys
import threading

import numpy as np
import pytest

from rlzoo.agents import Agent, set_reward
from rlzoo.config.choices import tool_choice
from rlzoo.errors import UserError
from rlzoo.rewards.base import Verdict
from tests.agents.scripted import RIGHT, ScriptedEngine, ask, is_right, play, say


def by_response(prompts, texts, truncated):
    return is_right(prompts, texts, truncated)


by_response.by_response = True


@pytest.mark.parametrize("reward", [is_right, by_response])
@pytest.mark.parametrize(
    ("returned", "turn_reward", "wanted", "is_correct"),
    [
        (RIGHT, None, 1.0, True),
        ("other", None, 0.0, False),
        (RIGHT, -0.25, 0.75, True),
        (None, None, 1.0, True),  # the last answer is scored
        (None, 0.5, 0.5, False),
        (0, 0.5, 0.0, False),
        (True, None, 1.0, True),
        (np.float32(2.5), None, 2.5, True),
    ],
)
def test_what_is_returned_gives_the_reward(reward, returned, turn_reward, wanted, is_correct):
    def agent(client):
        say(client, "Hi")
        set_reward(client, turn_reward)
        return returned

    rollouts = play(agent, reward=reward)
    assert rollouts.rewards.tolist() == [wanted] * 2
    assert rollouts.correct.tolist() == [is_correct] * 2


def test_a_reward_that_is_not_called_is_named(caplog):
    with caplog.at_level(logging.WARNING):
        play(lambda client: len(say(client, "Hi")))
    assert "is_right is not called" in caplog.text


@pytest.mark.parametrize("returned", [float("nan"), {"reward": 1}, [1.0]])
def test_other_values_are_refused(returned):
    with pytest.raises(UserError, match="Return the final answer as text"):
        play(lambda client: say(client, "Hi") and returned)


def outage(client):
    say(client, "Hi")
    raise ConnectionResetError("the search is down")


def loop(client):
    while True:
        say(client, "Hi")


RELEASE = threading.Event()
FAULTS = {  # an agent, and what its episode says; None: it does not train
    "outage": (outage, None),
    "no call": (lambda client: RIGHT, None),
    "raises before a call": (lambda client: 1 / 0, None),
    "cannot parse the answer": (lambda client: json.loads(say(client, "Hi")), "JSONDecodeError"),
    "exits": (lambda client: sys.exit(say(client, "Hi")), "SystemExit"),
    "loops": (loop, "max_turns"),
    "hangs": (lambda client: say(client, "Hi") and RELEASE.wait(5), "seconds"),
    "overflows": (lambda client: say(client, say(client, "Hi") * 500), "context"),
}


@pytest.mark.parametrize("reward", [is_right, by_response])
@pytest.mark.parametrize("name", FAULTS)
def test_a_fault_is_no_way_out_of_a_low_reward_and_harms_no_other_episode(name, reward):
    fault, reason = FAULTS[name]
    numbers = itertools.count()

    def agent(client):
        number = next(numbers)
        return fault(client) if number == 1 else say(client, "Hi") and [-3.0, None, -1.0][number]

    seconds = 0.3 if name == "hangs" else 60
    rollouts = play(agent, count=3, reward=reward, max_turns=3, seconds=seconds, max_episodes=1)
    episode = rollouts.episodes[1]
    assert rollouts.rewards[[0, 2]].tolist() == [-3.0, -1.0]
    if reason is None:
        assert episode.failed and rollouts.verdicts[1] == Verdict.UNVERIFIABLE
    else:
        assert reason in f"{episode.limit} {episode.error}" and episode.failed is None
        assert (rollouts.rewards[1], rollouts.verdicts[1]) == (-3.0, Verdict.WRONG)
        assert rollouts.lengths[1] > 0


def test_a_limit_of_tokens_ends_an_episode():
    rollouts = play(loop, "12345", count=1, max_tokens=10)
    assert (rollouts.episodes[0].limit, rollouts.episodes[0].turns) == ("max_tokens", 2)


@pytest.mark.slow
def test_a_coroutine_that_blocks_the_loop_harms_no_other_episode():
    async def agent(client, question):
        await ask(client, question)
        if "557" in question:
            RELEASE.wait(5)
        await asyncio.sleep(0.05)
        return (await ask(client, "Again")).choices[0].message.content

    engine = ScriptedEngine(lambda text, seed: RIGHT)
    rollouts = play(agent, engine, count=1, questions=3, seconds=1.0)
    assert [episode.limit for episode in rollouts.episodes] == ["seconds", None, None]
    assert rollouts.rewards.tolist() == [0.0, 1.0, 1.0]
    assert len(engine.calls) == 5


def test_an_agent_that_always_fails_stops_the_run_with_its_error():
    with pytest.raises(UserError, match=r"10 of 10 .* ZeroDivisionError.*test_agent_faults.py"):
        play(lambda client: 1 / 0, count=10)


def test_an_agent_gets_the_columns_that_it_names():
    def agent(client, level, question):
        return say(client, f"{level} {question}")

    assert play(agent, row={"level": 3, "other": 1}).correct.all()
    with pytest.raises(UserError, match="'level'.*columns: question, answer, prompt, other"):
        play(agent, row={"other": 1})


def generator(client):
    yield client


@pytest.mark.parametrize(
    ("agent", "message"),
    [(dict, "no function"), (lambda: 1, "takes no client"), (generator, "yields")],
)
def test_what_is_no_agent_is_refused(agent, message):
    with pytest.raises(UserError, match=message):
        Agent(agent)


def test_an_agent_beside_an_environment_is_refused():
    with pytest.raises(UserError, match="Leave out environment="):
        tool_choice((), "calculator", loop)
