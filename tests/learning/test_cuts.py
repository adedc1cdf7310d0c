"""An episode is one response, however many sequences it has: only forward passes know its cuts."""

import pytest
import torch

from rlzoo.learning.scoring import count_tokens
from rlzoo.models.logprobs import response_scores
from rlzoo.types import collate
from tests.conftest import make_tiny_model
from tests.recorded import recorded_rollouts
from tests.recorded_episodes import Call, call_tokens, recorded_episodes, unmerged, with_calls
from tests.zoo import build, each_kind, gradient

ATTENTIONS = ("packed_shared_prompts", "packed", "sdpa")
HINTED = ("opsd", "sdpo", "hdpo")  # each sequence gets a hint, so merging changes their teacher


def assert_same(actual, expected):
    assert expected.norm() > 1e-4
    assert (actual - expected).norm() < 1e-5 * expected.norm()


def call_logprobs(model, read, written):
    """Of one call, from transformers' own pass."""
    logits = model(torch.tensor([read + written])).logits[0, len(read) - 1 : -1]
    return logits.log_softmax(-1)[range(len(written)), written]


def logprobs_by_call(model, rollouts, i):
    """[L] of an episode, from one pass for each call."""
    logprobs = torch.zeros(len(rollouts.responses[i]))
    for turn, ids in zip(rollouts.turns[i], call_tokens(rollouts, i), strict=True):
        logprobs[turn.start : turn.stop] = call_logprobs(model, *ids)
    return logprobs


def gradient_of(model, logprobs):
    return torch.cat([x.flatten() for x in torch.autograd.grad(logprobs.sum(), model.parameters())])


def read_tokens(model):
    """A list that gets the number of tokens of each pass of the model."""
    counts = []
    embedding = model.get_input_embeddings()
    embedding.register_forward_pre_hook(lambda _, inputs: counts.append(inputs[0].numel()))
    return counts


@pytest.mark.parametrize("seed, attention", [*enumerate(ATTENTIONS)])
def test_logprobs_and_gradient_are_those_of_one_pass_for_each_call(seed, attention):
    rollouts = recorded_episodes(seed=seed)
    model = make_tiny_model(spread=0.1, attention=attention)
    expected = [logprobs_by_call(model, rollouts, i) for i in range(len(rollouts))]
    expected = torch.nn.utils.rnn.pad_sequence(expected, batch_first=True)
    logprobs = response_scores(model, collate(rollouts.rows(), 1), 1.0).logprobs
    assert_same(logprobs, expected)
    assert_same(gradient_of(model, logprobs), gradient_of(model, expected))


@each_kind
def test_merged_sequences_have_the_gradient_of_a_sequence_for_each_call(name):
    algo, rollouts = build(name), recorded_episodes()
    expected = gradient(algo, rollouts if name in HINTED else unmerged(rollouts), drift=0.001)
    assert_same(gradient(algo, rollouts, drift=0.001), expected)
    algo.tokens_per_microbatch = 16  # less than most episodes have
    assert_same(gradient(algo, rollouts, drift=0.001), expected)


def test_equal_prompts_of_any_sequences_are_computed_once():
    rollouts = recorded_rollouts((2,))
    prompt = list(rollouts.prompts[0].token_ids)
    first = [Call(None, [], [3]), Call(0, [7, 8, 9], [4]), Call(1, [7, 8, 9], [5, 6])]
    rollouts = with_calls(rollouts, [first, [Call(0, [7, 8, 9], [3]), Call(1, prompt, [4])]])
    model = make_tiny_model()
    counts = read_tokens(model)
    response_scores(model, collate(rollouts.rows()), 1.0)
    assert counts == [len(prompt) + 3 + 6] == [count_tokens(rollouts, [[[0, 1]]])]


@pytest.mark.parametrize("attention", ATTENTIONS)
def test_episodes_without_a_token_have_no_scores_and_change_no_others(attention):
    rollouts = with_calls(recorded_rollouts((3,)), [[], [Call(0, [7, 8], [3, 4])], []])
    model = make_tiny_model(attention=attention)
    logprobs = response_scores(model, collate(rollouts.rows()), 1.0).logprobs
    assert not logprobs[[0, 2]].any()
    assert_same(logprobs[1], logprobs_by_call(model, rollouts, 1))
    alone = response_scores(model, collate(rollouts.rows([0])), 1.0).logprobs
    assert not gradient_of(model, alone).any()
