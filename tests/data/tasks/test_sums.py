"""`data=sums`, its reward, and the score without sampling noise."""

from collections import Counter

import pytest
import torch

from experiments.sums.parts import answer_probabilities
from rlzoo.data.tasks.splits import SPLITS
from rlzoo.data.tasks.sums import EXAMPLE, SumPrompts
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.parts import leading_number
from rlzoo.types import Prompt


def test_sums_are_right_distinct_and_in_equal_shares():
    source = SumPrompts(num_train=200, num_val=40, num_test=40)
    prompts = [prompt for split in SPLITS for prompt in source.load(split)]
    assert len({prompt.id for prompt in prompts}) == len({p.question for p in prompts}) == 280
    assert Counter(prompt.row["level"] for prompt in prompts) == {1: 70, 2: 70, 3: 70, 4: 70}
    for prompt in prompts:
        terms = prompt.question.removeprefix(EXAMPLE).removesuffix(" =").split(" + ")
        assert sum(map(int, terms)) == int(prompt.answer) < 1000


def test_seed_alone_decides_the_sums():
    few = SumPrompts(num_train=8).load("train")
    assert few == SumPrompts(num_train=16).load("train")[:8]
    assert few != SumPrompts(num_train=8, seed=1).load("train")


@pytest.mark.slow
def test_other_levels_fill_up_for_one_without_new_sums():
    assert len(SumPrompts(num_val=300, levels=(1, 3)).load("val")) == 300
    with pytest.raises(UserError, match=r"num_val=300, but only \d+ .*levels=\[1\]"):
        SumPrompts(num_val=300, levels=(1,)).load("val")


def test_only_the_leading_number_counts():
    rewards = {" 62\n7": 1, "62": 1, " 62 ": 1, " 620": 0, " 6 2": 0, "-62": 0, "x 62": 0, "": 0}
    prompts = [Prompt("a", "37 + 25 =", "62")] * len(rewards)
    scores = leading_number(prompts, [*rewards], [False] * len(rewards))
    assert scores.rewards.tolist() == [*rewards.values()]


@pytest.mark.slow
@pytest.mark.heavy
@torch.no_grad()
def test_probability_of_the_answer_is_that_of_the_plain_forward():
    name = "HuggingFaceTB/SmolLM2-135M-Instruct"
    policy, tokenizer = load_policy(name), load_tokenizer(name)
    source = SumPrompts(num_val=4)
    prompts = source.template.encode(source.load("val"), tokenizer, 64)
    digits = tokenizer.encode("0123456789")
    for prompt, found in zip(
        prompts, answer_probabilities(policy, tokenizer, prompts), strict=True
    ):
        ids = torch.tensor(tokenizer.encode(prompt.question + prompt.solution))
        distributions = policy(ids[None]).logits[0].softmax(-1)
        of_tokens = distributions[:-1].gather(1, ids[1:, None])[len(prompt.token_ids) - 1 :]
        expected = of_tokens.prod() * (1 - distributions[-1, digits].sum())
        assert float(found) == pytest.approx(float(expected), rel=1e-3)
