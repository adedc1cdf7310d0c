"""Processor time of the endpoint beside `environment=calculator`, and beside a step of SmolLM2.

    python -m experiments.agents.endpoint_time

An engine that answers at once leaves only the time around it. In each episode it calls the
calculator, and then answers. `socket` is the agent with a client of its own, as in a framework.
"""

import json
import ssl
import time
from collections.abc import Callable, Sequence
from contextlib import closing
from functools import partial
from statistics import median
from typing import Any

import lightning
import openai
import torch

import rlzoo
from experiments.agents.results import OUTPUTS, add_result, short
from rlzoo import as_reward
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import Request, Response, SamplingParams
from rlzoo.environments import Environment
from rlzoo.environments.agents import Agent
from rlzoo.environments.examples import calculator
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from rlzoo_bench.helpers._interleaved import interleaved

MODEL = "HuggingFaceTB/SmolLM2-135M-Instruct"
TOKENIZER = load_tokenizer(MODEL)
SCHEMAS = Environment(tools=[calculator]).schemas
CALL = '<tool_call>{"name": "calculator", "arguments": {"expression": "557 + 583"}}</tool_call>'
GROUP_SIZE = 8
CERTIFICATES = ssl.create_default_context()  # each new client would load them again


class InstantEngine:
    dtype = "float32"

    def generate(
        self,
        requests: Sequence[Request],
        params: SamplingParams,
        version: int,
        on_response: Callable[[int, int, Response], None],
        follow_ups: Any,
    ) -> None:
        start = 0
        text = CALL
        while requests:
            ids = torch.tensor([*TOKENIZER.encode(text), TOKENIZER.eos_token_id])
            for i, request in enumerate(requests, start):
                for k in range(len(request.seeds)):
                    on_response(i, k, Response(ids, -torch.ones(len(ids)), False, 0))
            start += len(requests)
            text = r"\boxed{1140}"
            requests = follow_ups.take("all")


def solve(client: openai.OpenAI, prompt: list[Any]) -> str:
    while True:
        reply = client.chat.completions.create(model="policy", messages=prompt, tools=SCHEMAS)
        message = reply.choices[0].message
        if not message.tool_calls:
            return message.content
        (call,) = message.tool_calls
        result = calculator(**json.loads(call.function.arguments))
        prompt += [message, {"role": "tool", "tool_call_id": call.id, "content": result}]


def solve_through_socket(client: openai.OpenAI, prompt: list[Any]) -> str:
    http_client = openai.DefaultHttpxClient(verify=CERTIFICATES, trust_env=False)
    options = {"base_url": client.base_url, "api_key": client.api_key, "max_retries": 0}
    with openai.OpenAI(http_client=http_client, timeout=600, **options) as own:
        return solve(own, prompt)


def generate(create: Callable[[], Any], num_episodes: int) -> None:
    environment = create()
    environment.max_context_tokens = 1024
    template = PromptTemplate()
    environment.prepare(template, TOKENIZER, [TOKENIZER.eos_token_id])
    prompts = [Prompt(f"{i}", f"What is {i} + 583?", "") for i in range(num_episodes // GROUP_SIZE)]
    prompts = template.encode(prompts, TOKENIZER, 512)
    params = SamplingParams(1.0, 512)
    bars = ProgressBars(enabled=False)
    generator = RolloutGenerator(
        InstantEngine(), as_reward(short), TOKENIZER, params, Ledger(), bars, 0, environment
    )
    with closing(environment), closing(generator.reward):
        rollouts = generator.generate(prompts, [GROUP_SIZE] * len(prompts), "train", 0)
    assert {(each.turns, each.calls) for each in rollouts.episodes} == {(2, 1)}


def seconds_of_smollm2() -> float:
    """Processor seconds for each response of a rollout step with `environment=calculator`."""

    class Clock(lightning.Callback):
        def on_train_epoch_start(self, *arguments: object) -> None:
            self.start = time.process_time()

        def on_train_epoch_end(self, *arguments: object) -> None:
            self.seconds = time.process_time() - self.start

    clock = Clock()
    sizes = {"prompts_per_epoch": 4, "responses_per_step": 32, "max_responses": 32}
    rlzoo.train(
        model=MODEL,
        environment="calculator",
        reward=["math", short],
        sampler="uniform",
        lr=1e-6,
        max_response_tokens=64,
        run_dir=str(OUTPUTS / "endpoint-time"),
        callbacks=[clock],
        num_threads=1,
        report=False,
        **{f"callbacks.{name}": None for name in ("validation", "export", "checkpoint")},
        **sizes,
    )
    return clock.seconds / sizes["responses_per_step"]


def main() -> None:
    ways = {
        "environment": partial(Environment, tools=[calculator]),
        "agent": partial(Agent, solve),
        "socket": partial(Agent, solve_through_socket),
    }
    step = seconds_of_smollm2()
    for num_episodes in (104, 1024):
        runs = {name: partial(generate, create, num_episodes) for name, create in ways.items()}
        seconds = interleaved(runs, repeats=3, clock=time.process_time)
        each = {name: median(values) / num_episodes for name, values in seconds.items()}
        for name, value in each.items():
            row = {
                "way": name,
                "episodes": num_episodes,
                "ms_per_episode": round(1000 * value, 2),
                "ms_per_response_of_smollm2": round(1000 * step),
                "added_share_of_step": round((value - each["environment"]) / step, 4),
            }
            add_result("endpoint_time", row)


if __name__ == "__main__":
    main()
