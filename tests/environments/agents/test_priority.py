"""Calls of earlier episodes go first: with tools, in games, with agents, and to servers."""

import asyncio
import contextlib

import pytest

from rlzoo.engines.base import Request
from rlzoo.engines.servers.http import Replicas
from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.environments.priority import episode_priorities
from rlzoo_bench.generation.episode_cache import ChattingAgent, EndlessGame
from tests.environments.agents.scripted import ScriptedEngine, play

TURNS = 3
CALL = '<tool_call>{"name": "calculator", "arguments": {"expression": "1 + 1"}}</tool_call>'
KINDS = {
    "tools": lambda: Environment(tools=[calculator], max_turns=TURNS),
    "game": lambda: Environment(EndlessGame, max_turns=TURNS),
    "agent": lambda: ChattingAgent(TURNS),
}


class RecordingEngine(ScriptedEngine):
    def __init__(self):
        super().__init__(lambda text, seed: CALL)
        self.priorities = []

    def respond(self, request, seed):
        self.priorities.append(request.priority)
        return super().respond(request, seed)


@pytest.mark.slow
@pytest.mark.parametrize("kind", KINDS)
def test_each_call_has_the_position_of_its_episode(kind):
    engine = RecordingEngine()
    play(KINDS[kind](), engine, count=2, questions=3, limit=1024)
    shared_first_calls = [0, 0, 2, 2, 4, 4]
    assert engine.priorities == shared_first_calls + [0, 1, 2, 3, 4, 5] * (TURNS - 1)


def test_episodes_that_are_expected_to_be_long_go_first():
    requests = [Request((1,), (0, 1), expected=10), Request((2,), (2,), expected=90)]
    assert episode_priorities(requests) == {(1, 0): 0, (0, 0): 1, (0, 1): 2}


def test_follow_up_overtakes_requests_that_wait_for_a_server():
    sent = []
    has_follow_up = asyncio.Event()

    class OneSlot(Replicas):
        @contextlib.asynccontextmanager
        async def session(self):
            self.loop = asyncio.get_running_loop()
            yield None

        async def request(self, session, url, body, *_):
            await has_follow_up.wait()
            sent.append(body["name"])
            return body["name"]

    def more_bodies():
        yield [{"name": "follow-up", "priority": 0}]
        replicas.loop.call_soon_threadsafe(has_follow_up.set)
        yield None

    replicas = OneSlot(["http://server"], 600, None, "")
    replicas.alive = list(replicas.addresses)
    bodies = [{"name": name, "priority": i} for i, name in enumerate(["first", "second", "third"])]
    results = replicas.post_all("/generate", bodies, 1, take_more=more_bodies().__next__)
    assert sent == ["first", "follow-up", "second", "third"]
    assert results == ["first", "second", "third", "follow-up"]
