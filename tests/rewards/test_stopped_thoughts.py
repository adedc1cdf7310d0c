"""Responses that a stop string ends inside a thought are counted, and cause a warning."""

from dataclasses import replace

import pytest
import torch

from rlzoo.callbacks.rollout_log import rollout_metrics
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.engines.base import Response, Responses, SamplingParams
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.inputs import is_stopped_in_thought
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt

PLAIN = Prompt("p", "?", "1", token_ids=(3, 4))
THINKING = replace(PLAIN, opens_think=True)


@pytest.mark.parametrize(
    ("prompt", "text", "expected"),
    [
        (THINKING, "The Question:", True),
        (PLAIN, "<think>The Question:", True),
        (PLAIN, "<think>A.</think> B.\n<think>The Question:", True),
        (THINKING, "Easy.</think>1\nQuestion:", False),
        (THINKING, "It is cut off by the length", False),
        (PLAIN, "1\nQuestion:", False),
        (THINKING, "Easy.</think>", False),
        (replace(THINKING, thought_end="[done]"), "Easy.[done]1\nQuestion:", False),
    ],
)
def test_only_an_open_thought_counts(prompt, text, expected):
    stop = ["</think>"] if text.endswith("</think>") else ["Question:"]
    assert is_stopped_in_thought(prompt, text, stop) == expected


@pytest.mark.slow
def test_stopped_thoughts_are_counted_and_reported(caplog):
    tokenizer = load_tokenizer("tiny")

    class Engine:
        dtype = "float32"

        def generate(self, requests, params, version, on_response=None):
            responses = Responses(requests, on_response)
            for k, text in enumerate(["1 = 1</think>1", "1</think>1 = 1"]):
                ids = torch.tensor(tokenizer.encode(text, add_special_tokens=False))
                responses.add(0, k, Response(ids, torch.zeros(len(ids)), False, 0))
            return responses.groups()

    params = SamplingParams(1.0, 64)._replace(stop=StopStrings(["="], tokenizer))
    reward = as_reward(lambda solution_str: 1.0)
    bars = ProgressBars(enabled=False)
    generator = RolloutGenerator(Engine(), reward, tokenizer, params, Ledger(), bars, seed=0)
    rollouts = generator.generate([THINKING], [2], "train", 0)
    assert rollouts.stopped_in_thought.tolist() == [True, False]
    assert rollout_metrics(rollouts)["stopped_in_thought"] == 0.5
    assert "A stop string ended 1 of 2 responses inside a thought" in caplog.text
