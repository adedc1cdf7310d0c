"""Trains rlzoo's tiny policy on a game that an OpenEnv server hosts.

    python examples/openenv.py [ADDRESS]

Without an address, the script starts a small server that speaks OpenEnv's protocol. An OpenEnv
server keeps an episode as long as its WebSocket is open, so each response of a rollout step has its
own connection. A server from the package `openenv` must allow that many connections:
create_app(..., max_concurrent_envs=512).

The tiny policy has never seen a tool, so it first learns to call one from games with random
guesses. Both training stages are short: they demonstrate the connection, and do not produce a
strong player.
"""

import json
import random
import socket
import sys
import threading
from typing import Any

import aiohttp
from aiohttp import web

import rlzoo

RULES = " I think of a number from 1 to 7. Find it with at most 3 guesses."


class NumberGame:
    """A client for the game server, written as a TRL-style environment class."""

    address = ""

    async def reset(self, seed: int, **row: Any) -> str:
        self.reward = 0.0
        self.session = aiohttp.ClientSession()
        self.socket = await self.session.ws_connect(f"{self.address}/ws")
        return await self._send("reset", {"seed": seed})

    async def guess(self, number: int) -> str:
        """
        Guesses the number.

        Args:
            number: From 1 to 7.
        """
        return await self._send("step", {"number": number})

    async def _send(self, kind: str, data: dict[str, Any]) -> str:
        await self.socket.send_json({"type": kind, "data": data})
        message = await self.socket.receive()
        if message.type != aiohttp.WSMsgType.TEXT:
            raise ConnectionError("the server has closed the connection")
        reply = message.json()
        if reply["type"] == "error":
            raise ValueError(reply["data"]["message"])
        self.reward = max(self.reward, reply["data"]["reward"] or 0.0)
        return str(reply["data"]["observation"]["text"])

    def get_reward(self) -> float:
        return self.reward

    async def close(self) -> None:
        await self.session.close()


async def play(request: web.Request) -> web.WebSocketResponse:
    """Runs one episode of the game on the server, over one WebSocket connection."""
    connection = web.WebSocketResponse()
    await connection.prepare(request)
    number = guesses = 0
    async for message in connection:
        call = message.json()
        if call["type"] == "reset":
            number = random.Random(call["data"]["seed"]).randint(1, 7)
            guesses = 0
            text = RULES
        else:
            guess = call["data"]["number"]
            guesses = guesses + 1
            text = "correct" if guess == number else "higher" if guess < number else "lower"
        reward = float(text == "correct" and guesses <= 3)
        data = {"observation": {"text": text}, "reward": reward, "done": text == "correct"}
        await connection.send_json({"type": "observation", "data": data})
    return connection


def start_server() -> str:
    """Starts the game server in a thread, and returns the server's URL."""
    listener = socket.create_server(("127.0.0.1", 0))
    app = web.Application()
    app.router.add_get("/ws", play)
    options = {"sock": listener, "handle_signals": False, "print": None}
    threading.Thread(target=web.run_app, args=(app,), kwargs=options, daemon=True).start()
    return f"http://127.0.0.1:{listener.getsockname()[1]}"


def examples(games: int) -> list[dict[str, Any]]:
    """Plays games with random guesses, and returns one supervised example per turn."""
    rows = []
    for seed in range(games):
        choice = random.Random(f"example {seed}")
        number = choice.randint(1, 7)
        messages = [{"role": "user", "content": f"{seed}.{RULES}"}]
        for guess in choice.sample(range(1, 8), 3):
            call = {"name": "guess", "arguments": {"number": guess}}
            answer = f"<tool_call>{json.dumps(call)}</tool_call>"
            rows.append({"question": list(messages), "solution": answer, "answer": number})
            hint = "correct" if guess == number else "higher" if guess < number else "lower"
            result = f"<tool_response>\n{hint}\n</tool_response>"
            messages += [{"role": "assistant", "content": answer}]
            messages += [{"role": "user", "content": result}]
            if guess == number:
                break
        rows.append({"question": messages, "solution": "Done.", "answer": number})
    return rows


if __name__ == "__main__":
    NumberGame.address = sys.argv[1] if len(sys.argv) > 1 else start_server()
    start = rlzoo.train(
        algo="sft",
        data=examples(1000),
        lr=3e-3,
        max_updates=150,
        num_warmup_steps=20,
        batch_size=16,
        max_prompt_tokens=512,
    )
    run = rlzoo.train(
        # The prompt is the question alone, as in the supervised examples.
        "data/template=plain",
        model=start.policy_path,
        data=[{"question": f"{seed}.", "seed": seed} for seed in range(2000, 4000)],
        environment=NumberGame,
        # The prompt need not describe the tool, since the supervised examples have shown it.
        describe=False,
        lr=3e-4,
        max_response_tokens=320,
        responses_per_step=128,
        max_responses=1024,
        val_prompts=32,
    )
    print(run.metrics[["rollout_step", "accept_rate", "tools/calls"]])
