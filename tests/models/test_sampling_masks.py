"""With top-p and top-k, the trainer differentiates the distribution that the engine sampled."""

import itertools
from dataclasses import replace
from types import SimpleNamespace

import pytest
import torch
from lightning.pytorch.plugins.precision import Precision
from transformers import TopKLogitsWarper, TopPLogitsWarper

from rlzoo.algos import GRPO
from rlzoo.learning import scoring
from rlzoo.loop import prepare_updates
from rlzoo.memory import formulas
from rlzoo.models import truncation
from rlzoo.models.logit_transform import MEASURED, LogitTransform
from rlzoo.models.logprobs import response_hidden, response_scores
from rlzoo.models.vocabulary import TILE_ELEMENTS
from rlzoo.rollouts.gradient_norms import gradient_norms
from rlzoo.types import BatchRow, Prompt, Rollouts, collate
from rlzoo.types.truncation import SamplingMask, Truncation
from rlzoo_bench.helpers._live import peak_bytes
from tests.conftest import VOCABULARY, make_tiny_model
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.recorded_episodes import recorded_episodes
from tests.helpers.zoo import build, calm_model, flat, prepared, split

PROMPT = (2, 3)
FILTERS = [Truncation(5, 1.0), Truncation(512, 0.8), Truncation(7, 0.6)]


def kept_tokens(logits, filters):
    """Returns the mask of transformers' sampler, [positions, V] bool."""
    logits = TopKLogitsWarper(filters.top_k)(None, logits.detach())
    return TopPLogitsWarper(filters.top_p)(None, logits).isfinite()


def logprobs_within(logits, kept, tokens):
    kept = kept.scatter(1, tokens[:, None], True)
    return logits.masked_fill(~kept, -torch.inf).log_softmax(-1).gather(1, tokens[:, None])[:, 0]


def logits_of(model, batch):
    return model.get_output_embeddings()(response_hidden(model, batch))


def flat_gradient(value, model):
    gradients = torch.autograd.grad(value, [*model.parameters()], retain_graph=True)
    return torch.cat([gradient.flatten() for gradient in gradients])


def later_updates(algo, rollouts, parts=1):
    """Prepares a step after the run's first, in which the first update may find its own masks."""
    algo.trainer = SimpleNamespace(world_size=1, global_rank=0, precision_plugin=Precision())
    split(algo, rollouts, parts)
    return prepare_updates(replace(rollouts, rollout_step=1), algo)


# --- the expected gradient ----------------------------------------------------------------------


def enumerable_model():
    model = make_tiny_model(spread=0.1)
    model.resize_token_embeddings(5)
    return model


def all_responses(model, filters):
    """Returns each possible response of two tokens, with its differentiable probability."""
    probabilities = {}
    for response in itertools.product(range(5), repeat=2):
        logits = model(torch.tensor([PROMPT + response])).logits[0, -3:-1]
        probs = logits.masked_fill(~kept_tokens(logits, filters), -torch.inf).softmax(-1)
        if (probability := probs[[0, 1], response].prod()) > 0:
            probabilities[response] = probability
    return probabilities


def expected_gradient_error(name, trained_with):
    """Trains on every possible group, weighted by its probability at a top-p of 0.8.

    Returns the relative distance from the exact gradient of the expected reward.
    """
    model = enumerable_model().double()
    model.set_attn_implementation("eager")
    probabilities = all_responses(model, Truncation(512, 0.8))
    assert 4 < len(probabilities) < 25
    rewards = {response: float(sum(response) % 2) for response in probabilities}
    exact = flat_gradient(sum(rewards[x] * p for x, p in probabilities.items()), model)

    # Each of GRPO's pairs stands for both of its orders, so it counts twice below. Pairs with equal
    # rewards have no gradient.
    if name == "grpo":
        options = {"scale_by_std": False}
        pairs = itertools.product(probabilities, repeat=2)
        groups = [pair for pair in pairs if rewards[pair[0]] > rewards[pair[1]]]
    else:
        options = {"rejected": "zero"}
        groups = [(response,) for response in probabilities]
    responses = [response for group in groups for response in group]
    chances = [torch.stack([probabilities[x] for x in group]).prod().item() for group in groups]
    group_ids = torch.arange(len(groups)).repeat_interleave(len(groups[0]))
    rollouts = Rollouts(
        prompts=[Prompt(str(i), "", "", token_ids=PROMPT) for i in range(len(groups))],
        group_ids=group_ids,
        responses=[*map(torch.tensor, responses)],
        engine_logprobs=[torch.zeros(2)] * len(responses),
        truncated=torch.zeros(len(responses), dtype=torch.bool),
        rewards=torch.tensor([rewards[x] for x in responses]),
        verdicts=torch.tensor([rewards[x] for x in responses], dtype=torch.int8),
        policy_version=0,
        rollout_step=0,
        replayed=True,
        weights=torch.tensor(chances)[group_ids],
        **trained_with,
    )
    algo = build(name, enumerable_model, aggregation="seq_mean_token_sum", **options)
    (update,) = later_updates(algo, rollouts)
    loss = algo.training_step(update, 0) * update.microbatches[0].divisor
    estimate = -flat_gradient(loss, algo.policy) * len(groups[0])
    return float((estimate - exact).norm() / exact.norm())


@pytest.mark.parametrize("name", ["grpo", "raft"])
def test_expected_gradient_is_exact(name):
    errors = [expected_gradient_error(name, x) for x in ({"top_k": 512, "top_p": 0.8}, {})]
    print(f"Relative errors with and without the mask: {errors}")
    assert errors[0] < 1e-6 and errors[1] > 0.05


# --- response_scores ----------------------------------------------------------------------------


def mixed_batch(filters):
    """Returns a plain response, one with a tool's reply, and one that the policy didn't sample."""
    rows = [
        BatchRow(PROMPT, torch.tensor([5, 6, 7])),
        BatchRow([4], torch.arange(5, 12), generated=torch.arange(7) % 3 != 1),
        BatchRow([4], torch.tensor([9, 8]), {"given_tokens": torch.ones(2)}),
    ]
    return collate([row._replace(truncation=filters) for row in rows])


@pytest.mark.parametrize("has_entropy_gradient", [False, True])
@pytest.mark.parametrize("filters", FILTERS, ids=str)
def test_scores_are_those_of_masked_logits(filters, has_entropy_gradient, monkeypatch):
    monkeypatch.setitem(TILE_ELEMENTS, "cpu", 3 * VOCABULARY)
    monkeypatch.setattr(truncation, "MIN_BLOCK", 1)
    model = make_tiny_model(tied=has_entropy_gradient)
    transform = vars(model)[MEASURED] = LogitTransform(0.9, cap=4.0)
    batch = mixed_batch(filters)
    mask = batch.response_mask
    logits = transform(logits_of(model, batch)) / 0.7
    kept = kept_tokens(logits, filters) | batch.given_mask[mask, None]
    logprobs = logprobs_within(logits, kept, batch.response_ids[mask])
    entropy = torch.special.entr(logits.softmax(-1)).sum(-1)
    pull = torch.randn_like(logprobs)
    expected = flat_gradient(pull @ (logprobs + has_entropy_gradient * entropy), model)
    # The first call finds the mask, and the second reads it from the batch.
    for _ in range(2):
        scores = response_scores(model, batch, 0.7, entropy_gradient=has_entropy_gradient)
        torch.testing.assert_close(scores.logprobs[mask], logprobs)
        torch.testing.assert_close(scores.entropy[mask], entropy)
        actual = flat_gradient(pull @ (scores.logprobs + scores.entropy)[mask], model)
        torch.testing.assert_close(actual, expected, atol=1e-4, rtol=1e-4)


@pytest.mark.slow
def test_memory_does_not_grow_with_tokens_times_vocabulary(monkeypatch):
    vocabulary = 2048
    monkeypatch.setitem(TILE_ELEMENTS, "cpu", 128 * vocabulary)
    model = make_tiny_model()
    model.set_output_embeddings(torch.nn.Linear(8, vocabulary))
    length = 4096
    batch = collate([BatchRow([1], torch.arange(length) % vocabulary, truncation=FILTERS[0])])
    hidden = torch.randn(length, 8, requires_grad=True)

    def update():
        response_scores(model, batch, 0.7, hidden).logprobs.sum().backward()

    assert peak_bytes(update) < length * vocabulary * 4 / 4


@pytest.mark.slow
def test_memory_estimate_covers_the_restricted_head(monkeypatch):
    vocabulary, width, length = 2048, 512, 256
    monkeypatch.setitem(TILE_ELEMENTS, "cpu", 64 * vocabulary)
    monkeypatch.setitem(formulas.TILE, "cpu", 4 * 64 * vocabulary)
    monkeypatch.setattr(truncation, "MIN_BLOCK", 1)
    model = make_tiny_model()
    model.set_output_embeddings(torch.nn.Linear(width, vocabulary, bias=False))
    batch = collate([BatchRow([1], torch.arange(length), truncation=Truncation(50, 1.0))])
    hidden = torch.randn(length, width, requires_grad=True)
    shape = formulas.shape_of(model.config, model)._replace(vocabulary=vocabulary, width=width)
    setting = formulas.Setting(compute_dtype="float32", device="cpu", mask_size=50)
    estimate = formulas.training(shape, setting, formulas.Activations(0, 0), length)["logits"]

    def update():
        response_scores(model, batch, 0.7, hidden).logprobs.sum().backward()

    assert 0.7 * estimate < peak_bytes(update) < estimate


# --- a rollout step -----------------------------------------------------------------------------


class ReferenceFirst(GRPO):
    """Runs another model before the policy, which must not decide the mask."""

    def policy_scores(self, batch):
        with torch.no_grad():
            response_scores(make_tiny_model(seed=2), batch, self.temperature)
        return super().policy_scores(batch)


def truncated_step(has_episodes=False):
    rollouts = recorded_episodes() if has_episodes else recorded_rollouts((3, 1, 4, 2))
    rollouts = judged(rollouts, (torch.arange(len(rollouts)) % 2).float())
    return replace(rollouts, scores={}, replayed=True, top_k=7, top_p=0.6)


@pytest.mark.quick("grpo-two_updates", "raft-two_updates", "grpo-reference", "grpo-episodes")
@pytest.mark.parametrize(
    "name, changes, has_episodes",
    [
        pytest.param("grpo", {"updates": 2}, False, id="grpo-two_updates"),
        pytest.param("raft", {"updates": 2}, False, id="raft-two_updates"),
        pytest.param("raft", {"passes": 2}, False, id="raft-two_passes"),
        pytest.param("grpo", {"updates": 2, "old_logprobs": "engine"}, False, id="grpo-engine"),
        pytest.param("grpo", {"kl_coef": 0.1}, False, id="grpo-reference"),
        pytest.param("grpo", {"kl_coef": 0.1}, True, id="grpo-episodes"),
        pytest.param("ppo", {"updates": 2}, False, id="ppo"),
        pytest.param("grpo", {"_target_": f"{__name__}.ReferenceFirst"}, False, id="custom"),
    ],
)
def test_masks_are_those_of_the_weights_that_sampled(name, changes, has_episodes):
    algo = build(name, **changes)
    reference = algo.frozen["ref"] = make_tiny_model(seed=1)
    sampler = calm_model()
    rollouts = truncated_step(has_episodes)
    for update in later_updates(algo, rollouts, parts=8 if has_episodes else 2):
        for batch in update.microbatches:
            mask = batch.response_mask
            kept = kept_tokens(logits_of(sampler, batch), rollouts.truncation)
            scores = {algo.policy: algo.logprob_passes.forward_scores(batch)["logprobs"]}
            if "ref_logprobs" in algo.scores:
                scores[reference] = batch.ref_logprobs
            for model, actual in scores.items():
                expected = logprobs_within(logits_of(model, batch), kept, batch.response_ids[mask])
                torch.testing.assert_close(actual[mask], expected, atol=1e-4, rtol=0)
        # This stands for an update that changes all masks.
        algo.policy.load_state_dict(make_tiny_model(seed=3).state_dict())


def test_ranks_exchange_masks_one_microbatch_at_a_time(monkeypatch):
    sizes = []

    def all_gather(item):
        sizes.append(len(item[0].values))
        return [item]

    monkeypatch.setattr(scoring, "all_gather", all_gather)
    masks = {i: SamplingMask(torch.arange(i + 1), torch.tensor([i + 1])) for i in range(3)}
    # Another rank has a third microbatch, so this one must take part in a third exchange.
    gathered = scoring.gather_masks([{0: masks[0], 1: masks[1]}, {2: masks[2]}], num_rounds=3)
    assert sizes == [3, 3, 0]
    torch.testing.assert_close(gathered, masks)


@pytest.mark.parametrize("name", ["opd", "sdpo"])
def test_distillation_compares_full_vocabularies(name):
    rollouts = truncated_step()
    truncated = prepared(build(name), rollouts)
    full = prepared(build(name), replace(rollouts, scores={}, top_k=0, top_p=1.0))
    assert truncated[0].advantages.any()
    torch.testing.assert_close(truncated[0].advantages, full[0].advantages, atol=1e-5, rtol=0)


def test_single_update_needs_no_scoring_pass():
    (batch,) = flat(later_updates(build("grpo"), truncated_step()))
    assert batch.truncation == (7, 0.6) and batch.sampling_mask is None


@pytest.mark.parametrize("norm_of", ["head", "lm_head"])
def test_gradient_norms_are_those_of_masked_logits(norm_of):
    model = make_tiny_model()
    rollouts = truncated_step()
    expected = []
    for row in rollouts.rows(range(4)):
        batch = collate([row])
        logits = logits_of(model, batch) / 0.7
        kept = kept_tokens(logits, rollouts.truncation)
        total = logprobs_within(logits, kept, row.response_ids).sum()
        expected.append(torch.autograd.grad(total, model.lm_head.weight)[0].norm())
    options = {"temperature": 0.7, "max_tokens": 64, "norm_of": norm_of}
    actual = gradient_norms(model, rollouts, [*range(4)], **options)
    torch.testing.assert_close(actual, torch.stack(expected), atol=1e-4, rtol=1e-4)
