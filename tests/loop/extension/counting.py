"""Rollout steps with `extend_rollouts`, and an engine that counts upwards."""

from types import SimpleNamespace

import torch

from rlzoo import as_reward
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import Response, SamplingParams
from rlzoo.logs.progress import ProgressBars
from rlzoo.loop.extension import extend
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt
from tests.environments.agents.scripted import TOKENIZER
from tests.helpers.zoo import build

LIMIT = 8
END = TOKENIZER.eos_token_id
TEMPLATE = PromptTemplate()
ROW = {"answer": "It is #### 2", "gold": "2", "reward_model": {"ground_truth": 2}, "level": 2}
A, B = TEMPLATE.encode([Prompt(x, "1 + 1", "2", "Two", ROW) for x in "ab"], TOKENIZER, 99)


class Counter:
    """Samples 10, 11, ... up to the limit. Its log-probs show the seed."""

    def generate(self, requests, params, version, on_response, follow_ups=None):
        groups = [[] for _ in requests]
        for i, request in enumerate(requests):
            size = request.max_tokens or params.max_response_tokens
            for k, seed in enumerate(request.seeds):
                logprobs = torch.full((size,), -seed / 2**63)
                groups[i].append(Response(torch.arange(10, 10 + size), logprobs, True, 0))
                on_response(i, k, groups[i][k])
        return groups


def length(prompts, texts, truncated, lengths):
    return [*map(float, lengths)]


def group_size(prompts, texts, truncated, group_ids):
    return [float(list(group_ids).count(group)) for group in group_ids]


class Steps:
    """The part of a run that calls the hook."""

    def __init__(
        self, reward=length, algo=None, tokenizer=TOKENIZER, template=TEMPLATE, limit=LIMIT
    ):
        self.algo = algo or build("grpo", configure=False)
        ledger = self.algo.ledger
        params = SamplingParams(1.0, limit)
        bars = ProgressBars(enabled=False)
        self.inner = RolloutGenerator(
            Counter(), as_reward(reward), tokenizer, params, ledger, bars, 0
        )
        source = SimpleNamespace(template=template)
        data = SimpleNamespace(
            make_reward=as_reward,
            tokenizer=tokenizer,
            params=params,
            max_prompt_tokens=40,
            source=source,
        )
        self.run = SimpleNamespace(generator=self.inner, ledger=ledger, row={})
        self.generator = ResponseGenerator(self.inner, data, lambda: None)

    def step(self, hook=None, prompts=(A, B)):
        """The result of a hook, or of the algorithm's own, for two responses to each prompt."""
        if hook:
            self.algo.extend_rollouts = hook
        own = self.inner.generate([*prompts], [2] * len(prompts), "train", 1)
        rollouts = extend(own, self.algo, self.generator, self.run)
        assert self.inner.lengths.sums.keys() == {x.id for x in prompts}  # which checkpoints hold
        return rollouts


def extended(hook, reward=length, algo=None):
    return Steps(reward, algo).step(hook)
