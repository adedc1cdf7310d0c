"""An agent that lets verifiers play each task, with rlzoo's endpoint as the model's server."""

import asyncio
from collections.abc import Mapping
from contextlib import AsyncExitStack
from functools import partial
from typing import Any

import openai
import verifiers.v1 as vf
from verifiers.v1.configs.client import EvalClientConfig

from examples.verifiers_env import loading
from examples.verifiers_env.results import caught_errors, to_result
from rlzoo.config.environment_class import import_path
from rlzoo.environments.agents import Agent

CLOSE_SECONDS = 30  # how long to wait for the environment's servers to stop


async def play(client: openai.AsyncOpenAI, task: str, agent: VerifiersAgent) -> dict[str, float]:
    """Runs one episode of the task with this key."""
    await agent.start_servers()
    endpoint = agent.endpoint
    receive = endpoint.receivers[client.api_key]
    # verifiers keeps a connection pool for each API key until it stops. So all episodes use the
    # same config without a key, and the id of a trace, which verifiers sends along, serves as one.
    policy = EvalClientConfig(base_url=endpoint.base_url, api_key_var="RLZOO_UNUSED_KEY")
    traces: list[vf.Trace] = []
    errors: list[Exception] = []
    caught_errors.set(errors)

    def connect(trace: vf.Trace) -> None:
        if trace.agent.config.client == policy:
            traces.append(trace)
            endpoint.receivers[trace.id] = receive

    try:
        context = vf.ModelContext("policy", policy)
        episode = await agent.env.run_episode(agent.tasks[task], context, on_trace=connect)
    finally:
        for trace in traces:
            endpoint.revoke(trace.id)
    return to_result(episode, traces, errors)


class VerifiersAgent(Agent):
    """Owns a verifiers environment and its servers. `environment=verifiers` selects it."""

    loaded_code = staticmethod(loading.loaded_code)

    def __init__(
        self,
        id: str,
        settings: Mapping[str, Any] | None = None,
        num_tasks: int | None = None,
        target: str = f"{__name__}.play",
        **kwargs: Any,
    ) -> None:
        super().__init__(partial(import_path(target), agent=self), **kwargs)
        self.name = id
        self.env, self.tasks = loading.load(id, settings, num_tasks)
        self.servers = AsyncExitStack()
        self.startup: asyncio.Task[None] | None = None

    async def start_servers(self) -> None:
        """Starts the servers that all episodes share, unless they already run on this loop."""
        # rlzoo replaces the event loop if an episode blocks it for too long.
        if self.startup is None or self.startup.get_loop() is not asyncio.get_running_loop():
            self.servers = AsyncExitStack()
            self.startup = asyncio.create_task(self.servers.enter_async_context(self.env.serving()))
        await asyncio.shield(self.startup)

    def close(self) -> None:
        try:
            if self.startup is not None and self.loop is not None and not self.loop.is_closed:
                self.loop.submit(self.servers.aclose()).result(CLOSE_SECONDS)
        finally:
            self.startup = None
            super().close()
