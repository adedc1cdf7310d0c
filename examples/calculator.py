"""Trains the tiny policy to use a calculator for sums that it cannot do alone.

    python examples/calculator.py

The tiny policy has never seen a tool, so supervised examples first show it two behaviours: calling
the calculator, and answering at once, which is mostly wrong. Reinforcement learning then teaches it
to use the calculator. Larger models know the format of tool calls, and need only the second stage.
"""

import json
import random

import rlzoo

UPDATES = 250  # length of the supervised stage, in optimizer steps
RESPONSES = 4096  # length of the RL stage, in responses


def examples(count: int, seed: int = 0) -> list[dict[str, object]]:
    """Returns supervised conversations that end in a calculator call or in an answer."""
    rows = []
    for i, pair in enumerate(random.Random(seed).sample(range(900**2), count)):
        a = 100 + pair // 900
        b = 100 + pair % 900
        question = {"role": "user", "content": f"What is {a} + {b}?"}
        solution = f"\\boxed{{{a + b}}}"
        if i % 4 == 0:
            rows.append({"question": [question], "solution": solution, "answer": a + b})
            continue
        arguments = json.dumps({"name": "calculator", "arguments": {"expression": f"{a} + {b}"}})
        call = {"role": "assistant", "content": f"<tool_call>{arguments}</tool_call>"}
        result = {"role": "user", "content": f"<tool_response>\n{a + b}\n</tool_response>"}
        rows.append({"question": [question], "solution": call["content"], "answer": a + b})
        rows.append({"question": [question, call, result], "solution": solution, "answer": a + b})
    return rows


if __name__ == "__main__":
    start = rlzoo.train(
        algo="sft",
        data=examples(4096),
        lr=3e-3,
        max_updates=UPDATES,
        num_warmup_steps=20,
        batch_size=32,
        max_prompt_tokens=256,
    )
    run = rlzoo.train(
        model=start.policy_path,
        lr=2e-4,
        data="arithmetic",
        families=["long_sums"],
        levels=[1],  # Level 1 has sums of two numbers.
        num_val=64,
        environment="calculator",
        # The prompt need not describe the tool, since the supervised examples have shown it.
        describe=False,
        max_response_tokens=160,
        responses_per_step=256,
        max_responses=RESPONSES,
    )
    print(run.metrics[["rollout_step", "accept_rate", "tools/calls"]])
