"""Trains examples/calculator.py as an agent and with `environment=calculator`, and compares them.

    python -m experiments.agents.calculator

To be equal, the agent also treats invalid calls and long results as the environment does.
"""

import json
from typing import Any

import openai
import pandas as pd
import torch

import rlzoo
from examples.calculator import UPDATES, examples
from experiments.agents.results import OUTPUTS, add_result
from rlzoo.environments import Environment
from rlzoo.environments.chat import Call, ToolFormat
from rlzoo.environments.examples import calculator
from rlzoo.environments.tools import ToolResult
from rlzoo.models.tokenizer import load_tokenizer

TOOLS = Environment(tools=[calculator])
TOKENIZER = load_tokenizer("tiny")
FORMAT = ToolFormat(TOKENIZER, TOOLS.schemas, {}, [TOKENIZER.eos_token_id])


def solve(client: openai.OpenAI, prompt: list[Any]) -> str:
    text = ""
    results: list[ToolResult] = []
    for _ in range(TOOLS.max_turns):
        reply = ask(client, prompt, results)
        if reply is None:
            results = [TOOLS.shorten(result) for result in results]
            reply = ask(client, prompt, results)
        if reply is None:
            break
        prompt += [result.message() for result in results]
        message = reply.choices[0].message
        text = message.content or ""
        calls = [
            Call(call.function.name, json.loads(call.function.arguments))
            for call in message.tool_calls or ()
        ]
        calls = calls or FORMAT.parse(text)  # invalid ones arrive as text
        if not calls or reply.choices[0].finish_reason == "length":
            break
        results = [TOOLS.run_tool(TOOLS.tools, call) for call in calls]
        prompt.append(message)
    return text


def ask(client: openai.OpenAI, history: list[Any], results: list[ToolResult]) -> Any:
    """The policy's reply to the results of tools; None if the conversation is too long."""
    messages = [*history, *(result.message() for result in results)]
    try:
        return client.chat.completions.create(
            model="policy", messages=messages, tools=TOOLS.schemas
        )
    except openai.BadRequestError:
        return None


def taught_policy() -> str:
    """The directory of the tiny policy after the supervised stage of the example."""
    start = OUTPUTS / "calculator-start"
    if not (start / "policy").exists():
        settings = {"lr": 3e-3, "num_warmup_steps": 20, "batch_size": 32, "max_prompt_tokens": 256}
        data = examples(4096)
        rlzoo.train(algo="sft", data=data, max_updates=UPDATES, run_dir=str(start), **settings)
    return str(start / "policy")


def main() -> None:
    ways = {"environment": {"environment": "calculator"}, "agent": {"agent": solve}}
    runs = [
        rlzoo.train(
            model=taught_policy(),
            run_dir=str(OUTPUTS / f"calculator-{name}"),
            sampler="auto",
            lr=2e-4,
            data="arithmetic",
            families=["long_sums"],
            levels=[1],
            num_val=16,
            describe=False,
            max_response_tokens=160,
            responses_per_step=256,
            max_responses=1024,
            **way,
        )
        for name, way in ways.items()
    ]
    tokens = [response_ids(f"calculator-{name}") for name in ways]
    weights = [run.model.state_dict() for run in runs]
    result = {
        "responses": len(tokens[0]),
        "equal_responses": sum(a == b for a, b in zip(*tokens, strict=False)),
        "equal_weights": all(torch.equal(x, weights[1][name]) for name, x in weights[0].items()),
    }
    add_result("calculator", result)


def response_ids(name: str) -> list[list[int]]:
    files = sorted((OUTPUTS / name / "rollouts").glob("step_*"))
    return [ids.tolist() for file in files for ids in pd.read_parquet(file)["response_ids"]]


if __name__ == "__main__":
    main()
