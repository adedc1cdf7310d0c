"""With `head_dtype=float32`, all that reads a head gets the unrounded product of its factors in
half precision. `make gpu-check` runs these tests on a GPU, which has a kernel for it."""

import itertools

import pytest
import torch
from transformers import Qwen2Config, Qwen2VLConfig

from rlzoo.algos.distillation.divergence import (
    Comparison,
    TeacherStates,
    frozen_head,
    token_divergence,
    vocabulary_divergence,
)
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.engines.vllm.overrides import with_float32_head
from rlzoo.models.gradnorms import head_gradient_norms
from rlzoo.models.logit_transform import PLAIN, LogitTransform
from rlzoo.models.logprobs import token_scores, use_tiles
from rlzoo.models.probe import detached_head
from rlzoo.models.vocabulary import use_float32_output
from tests.conftest import make_tiny_model
from tests.helpers.devices import on_each_device

TEMPERATURE = 0.7
CAPPED = LogitTransform(scale=0.5, cap=30.0)
EXACT = 2e-4  # nats; logits in bfloat16 are off by over 100 times as much


def inputs(device, has_bias=True, seed=0):
    """A head, hidden states and tokens. bfloat16 holds their values, but not the large logits."""
    torch.manual_seed(seed)
    head = torch.nn.Linear(16, 50, bias=has_bias).requires_grad_(False)
    for parameter in head.parameters():
        parameter.copy_((torch.randn_like(parameter) + 3).bfloat16())
    hidden = (0.5 * torch.randn(9, 16) + 0.5).bfloat16().float()
    use_float32_output(head, True)
    return head.to(device).requires_grad_(), hidden.to(device), torch.arange(9, device=device)


def exact_logprobs(head, hidden, transform=PLAIN):
    return (transform(head(hidden)) / TEMPERATURE).log_softmax(-1)


def assert_same_gradients(actual, expected, leaves):
    """The backward pass has products in bfloat16."""
    gradients = (torch.autograd.grad(x.sum(), leaves) for x in (actual, expected))
    for one, other in zip(*gradients, strict=True):
        assert (one - other).norm() < 0.05 * other.norm()


@on_each_device
def test_logprobs_are_those_of_unrounded_logits(device):
    for has_bias, transform, path in itertools.product(
        (False, True), (PLAIN, CAPPED), ("tiles", "frozen", "plain", "probe")
    ):
        head, hidden, tokens = inputs(device, has_bias)
        head.requires_grad_(path != "frozen")
        use_tiles(head, path != "plain")
        hidden.requires_grad_()
        scored = detached_head(head) if path == "probe" else head
        expected = exact_logprobs(head, hidden, transform).gather(1, tokens[:, None])[:, 0]
        with torch.autocast(device, torch.bfloat16):
            actual = token_scores(hidden, scored, tokens, TEMPERATURE, False, transform).logprobs
            use_float32_output(head, False)
            rounded = token_scores(hidden, head, tokens, TEMPERATURE, False, transform).logprobs
        assert (actual - expected).abs().max() < EXACT < (rounded - expected).abs().max() / 20
        has_weights = path in ("tiles", "plain")
        assert_same_gradients(
            actual, expected, [hidden, *(head.parameters() if has_weights else ())]
        )


class Model(torch.nn.Module):
    def __init__(self, head):
        super().__init__()
        self.head = head

    def get_output_embeddings(self):
        return self.head


@on_each_device
def test_divergence_is_that_of_unrounded_logits(device):
    head, hidden, positions = inputs(device)
    teacher, teacher_hidden, _ = inputs(device, seed=1)
    hidden.requires_grad_()
    expected = token_divergence(
        exact_logprobs(head, hidden), exact_logprobs(teacher, teacher_hidden).detach()
    )
    with torch.autocast(device, torch.bfloat16):
        states = TeacherStates(teacher_hidden, frozen_head(Model(teacher), TEMPERATURE))
        comparisons = [Comparison(positions, [states])]
        actual = vocabulary_divergence(Model(head), hidden, comparisons, TEMPERATURE)
    assert (actual - expected).abs().max() < EXACT
    assert_same_gradients(actual, expected, [hidden, *head.parameters()])


@on_each_device
def test_gradient_norm_is_that_of_unrounded_logits(device):
    head, hidden, _ = inputs(device)
    logprobs = exact_logprobs(head, hidden)
    tokens = logprobs.argmax(-1)
    totals = logprobs.gather(1, tokens[:, None])
    gradients = [torch.autograd.grad(x, head.weight, retain_graph=True)[0] for x in totals]
    expected = torch.stack([x.norm() for x in gradients])
    arguments = hidden.split(1), head.weight, tokens.split(1), TEMPERATURE, head.bias
    with torch.autocast(device, torch.bfloat16):
        actual, rounded = (head_gradient_norms(*arguments, PLAIN, x) for x in (True, False))
    assert (actual / expected - 1).abs().max() < 5e-3 < (rounded / expected - 1).abs().max() / 5


@on_each_device
def test_engine_samples_from_unrounded_logits(device):
    engine = TransformersEngine(make_tiny_model, [0], 1, device=device, precision="bf16-mixed")
    engine.load_weights(engine.weights.items(), 0)
    prompt = (3, 4, 5)
    hidden = engine.model.model(torch.tensor([prompt], device=device)).last_hidden_state[0, -1]
    expected = (engine.model.lm_head.weight.float() @ hidden.float()).log_softmax(-1).cpu()
    errors = []
    for enabled in (True, False):
        engine.use_float32_head(enabled)
        (group,) = engine.generate([Request(prompt, (0, 1, 2, 3))], SamplingParams(1.0, 1), 0)
        errors.append(max((x.logprobs - expected[x.token_ids]).abs().item() for x in group))
    assert errors[0] < 1e-5 < errors[1] / 10


@pytest.mark.parametrize("config", [Qwen2Config, Qwen2VLConfig])
def test_vllm_gets_the_head_in_each_configuration(config):
    others = {"text_config": {"sliding_window": 3}} if config is Qwen2VLConfig else {}
    overrides = with_float32_head(others, config())
    assert overrides.pop("head_dtype") == "float32"
    assert overrides == {key: x | {"head_dtype": "float32"} for key, x in others.items()}
