"""rlzoo's models avoid kernels that are built for each shape, unless the user chooses them."""

import os
from contextlib import nullcontext
from importlib import metadata

import pytest
from torch.backends.cuda import cudnn_sdp_enabled, enable_cudnn_sdp
from torch.nn.attention import SDPBackend, sdpa_kernel
from torch.nn.modules.module import register_module_forward_pre_hook

from rlzoo import GRPO, RolloutDataModule
from rlzoo.engines.base import SamplingParams
from rlzoo.engines.transformers.decoding import CachedDecoder, RecomputingDecoder
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.engines.vllm.base import isolated
from rlzoo.models import kernel_defaults as module
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.policy import load_policy
from rlzoo.rewards.classifier import Classifier
from tests.api.plain_trainers import plain_trainer
from tests.conftest import make_tiny_model
from tests.engines.sample_requests import requests
from tests.rewards.classifiers import save_classifier
from tests.simulated_gpu.short_runs import by_parity


@pytest.fixture
def versions(monkeypatch):
    """Returns the versions of packages that seem to be installed, for a test to change."""
    installed = {"triton": "3.7.1", "fla-core": "0.5.2"}

    def version(name):
        if installed[name] is None:
            raise metadata.PackageNotFoundError(name)
        return installed[name]

    monkeypatch.setattr(module, "version", version)
    monkeypatch.delenv("FLA_TILELANG", raising=False)
    module.fla_accepts_triton.cache_clear()
    yield installed
    module.fla_accepts_triton.cache_clear()


@pytest.mark.parametrize(
    ("changed", "given", "expected"),
    [
        ({}, None, "0"),
        ({"triton": "3.10.0+git1", "fla-core": "0.6.2"}, None, "0"),
        ({}, "1", "1"),
        ({"triton": "3.7.0"}, None, None),
        ({"fla-core": "0.5.1"}, None, None),
        ({"fla-core": None}, None, None),
    ],
)
def test_tilelang_is_off_if_triton_is_accepted(changed, given, expected, versions, monkeypatch):
    versions |= changed
    if given is not None:
        monkeypatch.setenv("FLA_TILELANG", given)
    with kernel_defaults():
        assert os.environ.get("FLA_TILELANG") == expected
    assert os.environ.get("FLA_TILELANG") == given


@pytest.fixture
def passes(versions):
    """Records the state of both defaults at each call of an attention layer."""
    states = []

    def record(layer, inputs):
        if type(layer).__name__.endswith("Attention"):
            states.append((cudnn_sdp_enabled(), os.environ.get("FLA_TILELANG")))

    was_enabled = cudnn_sdp_enabled()
    enable_cudnn_sdp(True)
    with register_module_forward_pre_hook(record):
        yield states
    enable_cudnn_sdp(was_enabled)


def fit(folder):
    policy = load_policy("tiny", gradient_checkpointing=True)
    sizes = {"prompts_per_epoch": 2, "responses_per_prompt": 4, "responses_per_step": 8}
    data = RolloutDataModule(reward=by_parity, max_response_tokens=2, num_val=1, **sizes)
    trainer = plain_trainer(folder, max_epochs=1, limit_val_batches=0, enable_checkpointing=False)
    trainer.fit(GRPO(policy, updates=1), datamodule=data)


def generate_and_score(folder):
    engine = TransformersEngine(make_tiny_model, [0], 1)
    engine.version = 0
    for decoder in (CachedDecoder, RecomputingDecoder):
        engine.decoder = decoder
        engine.generate(requests(2, 1), SamplingParams(max_response_tokens=3), 0)
    engine.score([[2, 3, 4]])


def classify(folder):
    Classifier(save_classifier(folder), "positive").score([[2, 3]])


@pytest.mark.slow
@pytest.mark.parametrize("work", [fit, generate_and_score, classify])
def test_every_pass_has_the_defaults_and_restores(work, passes, tmp_path):
    work(tmp_path)
    assert set(passes) == {(False, "0")}
    assert cudnn_sdp_enabled() and "FLA_TILELANG" not in os.environ


@pytest.mark.parametrize("choice", ["variable", "context", "inner context"])
def test_users_cudnn_attention_stays(choice, passes, monkeypatch, tmp_path):
    if choice == "variable":
        monkeypatch.setenv("TORCH_CUDNN_SDPA_AVOID_RECOMPILE", "1")
    own = sdpa_kernel([SDPBackend.CUDNN_ATTENTION, SDPBackend.MATH])
    run = kernel_defaults() if choice == "inner context" else nullcontext()
    with run, nullcontext() if choice == "variable" else own, kernel_defaults():
        with isolated(tmp_path / "vllm.log"):
            enable_cudnn_sdp(False)  # vLLM's import does this.
        assert cudnn_sdp_enabled()


def test_defaults_last_until_the_last_block_ends(passes):
    first, second = kernel_defaults(), kernel_defaults()  # Two threads may interleave like this.
    first.__enter__()
    second.__enter__()
    first.__exit__(None, None, None)
    assert not cudnn_sdp_enabled()
    second.__exit__(None, None, None)
    assert cudnn_sdp_enabled()
