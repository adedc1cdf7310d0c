"""Runs an agent against a policy whose answer is a function of what it reads."""

from contextlib import closing

import torch

from rlzoo import as_reward
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import Response, SamplingParams
from rlzoo.environments.agents import Agent
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt, turn_tokens

TOKENIZER = load_tokenizer("tiny")
RIGHT = r"\boxed{1140}"


class ScriptedEngine:
    """Spells each answer letter by letter, which encoding its text again would not.

    Attributes:
        calls: what each call has read and sampled, and its seed.
    """

    dtype = "float32"

    def __init__(self, answer, tokenizer=TOKENIZER):
        self.answer = answer
        self.tokenizer = tokenizer
        self.calls = []
        self.batch_sizes = []

    def generate(self, requests, params, version, on_response, follow_ups):
        start = 0
        while requests:
            self.batch_sizes.append(sum(len(request.seeds) for request in requests))
            for i, request in enumerate(requests, start):
                for k, seed in enumerate(request.seeds):
                    on_response(i, k, self.respond(request, seed))
            start += len(requests)
            requests = follow_ups.take("all")

    def respond(self, request, seed):
        text = self.answer(self.tokenizer.decode(request.token_ids), seed)
        letters = self.tokenizer([*text], add_special_tokens=False).input_ids if text else []
        whole = [*(token for ids in letters for token in ids), self.tokenizer.eos_token_id]
        ids = whole[: request.max_tokens]
        self.calls.append((list(request.token_ids), ids, seed))
        return Response(torch.tensor(ids), -torch.ones(len(ids)), ids != whole, 0)


def play(agent, answer=RIGHT, count=2, questions=1, reward=None, limit=512, row=None, **settings):
    """The rollouts of an agent, or of an environment. `answer`: a text, a function, an engine."""
    reward = reward or is_right
    stop_ids = settings.pop("stop_ids", None)
    stream = settings.pop("stream", "train")
    template = settings.pop("template", PromptTemplate())
    fields = {"row": row or {}, "source": settings.pop("source", None)}
    engine = answer
    if not hasattr(answer, "generate"):
        engine = ScriptedEngine(answer if callable(answer) else lambda text, seed: answer)
    tokenizer = getattr(engine, "tokenizer", TOKENIZER)
    environment = agent if hasattr(agent, "prepare") else Agent(agent, **settings)
    environment.max_context_tokens = 2000 + limit
    environment.prepare(template, tokenizer, stop_ids or [tokenizer.eos_token_id])
    texts = [f"What is {557 + i} + {583 - i}?" for i in range(questions)]
    prompts = [Prompt(f"p{i}", text, "1140", **fields) for i, text in enumerate(texts)]
    prompts = template.encode(prompts, tokenizer, 4000)
    params = SamplingParams(1.0, limit)
    bars = ProgressBars(enabled=False)
    generator = RolloutGenerator(
        engine, as_reward(reward), tokenizer, params, Ledger(), bars, 0, environment
    )
    with closing(environment), closing(generator.reward):
        return generator.generate(prompts, [count] * questions, stream, 0)


def is_right(prompts, texts, truncated):
    """A reward without the verifier's processes."""
    return [float(text == RIGHT) for text in texts]


def user(text):
    return {"role": "user", "content": text}


def ask(client, messages, **options):
    messages = [user(messages)] if isinstance(messages, str) else messages
    return client.chat.completions.create(model="policy", messages=messages, **options)


def say(client, messages, **options):
    return ask(client, messages, **options).choices[0].message.content


def recorded_calls(rollouts):
    """What each turn of each episode has read and sampled, according to the rollouts."""
    return [
        turn_tokens(rollouts.prompts[group].token_ids, response, turn)
        for group, response, turns in zip(
            rollouts.group_ids.tolist(), rollouts.responses, rollouts.turns, strict=True
        )
        for turn in turns
    ]


def num_sequences(rollouts):
    return [len({turn.context for turn in turns}) for turns in rollouts.turns]
