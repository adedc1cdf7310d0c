"""Trains an LLM agent with two model calls: one writes a note, one answers from it.

The second call sees only the note.

    python examples/agent.py    # SmolLM2-135M-Instruct, a few minutes on a CPU

Only the second call's answer is checked, so the first call learns what is worth writing down.
"""

import random

from openai import OpenAI

import rlzoo

NAMES = ["Ann", "Bob", "Tom", "Sue", "Max", "Eva", "Joe", "Kim", "Sam", "Amy", "Ben", "Zoe"]
PETS = ["cats", "dogs", "birds", "fish", "hens", "cows"]
SETTINGS = {
    "model": "HuggingFaceTB/SmolLM2-135M-Instruct",
    "template": "plain",
    # Without a chat template, the model simply continues each text.
    "apply_chat_template": False,
    "lr": 2e-5,
    "responses_per_step": 32,
    "max_responses": 768,
    "max_response_tokens": 8,
}


def solve(client: OpenAI, question: str, answer: str) -> float:
    def ask(text: str, max_tokens: int) -> str:
        messages = [{"role": "user", "content": text}]
        reply = client.chat.completions.create(
            model="policy", messages=messages, max_tokens=max_tokens
        )
        return reply.choices[0].message.content

    note = ask(question, max_tokens=3)
    number = ask(f'The note says "{note.strip()}". The number in it is ', max_tokens=1)
    return float(number == answer)


def records(count: int, names: list[str] = NAMES, seed: int = 0) -> list[dict[str, str]]:
    rng = random.Random(seed)
    rows = {}
    while len(rows) < count:
        a, b = rng.sample(names, 2)
        x, y = rng.sample(range(2, 10), 2)
        rows[f"{a} has {x} {rng.choice(PETS)}, {b} has {y}.\nIn short: {b}"] = str(y)
    return [{"question": question, "answer": answer} for question, answer in rows.items()]


if __name__ == "__main__":
    run = rlzoo.train(agent=solve, data=records(320), **SETTINGS)
    print(run.metrics[["rollout_step", "accept_rate"]])
