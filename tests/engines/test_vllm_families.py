"""vLLM has the trainer's weights for families with other weights than parameters, with experts, or
that also take images. Each engine has a process of its own.

The modules of vLLM for images import torchvision, which only the CUDA environment has.
"""

import json
from contextlib import nullcontext

import pytest
import torch
import torch.multiprocessing as mp

from rlzoo.engines.transformers import TransformersEngine
from rlzoo.engines.vllm import VLLMEngine
from rlzoo.models.logprobs import sequence_logprobs
from rlzoo.models.lora import merged_weights
from rlzoo.servers.vllm_server import VLLMServerEngine
from tests.engines.gpu_engines import make_engine, one_gpu
from tests.engines.vllm_families import make_policy
from tests.engines.vllm_policies import CUDA, GAP
from tests.helpers.forked import forks_for_spawn

pytestmark = pytest.mark.vllm


def measure_mismatch(rank: int, family: str, folder: str) -> None:
    policy, engine = make_policy(family, folder), make_engine(folder)
    engine.wake()
    engine.load_weights(merged_weights(policy), 0)
    sequences = [[5, 6, 7, 8, 9, 10, 11, 12, 13, 14], [3, 4, 5]]
    trainer = sequence_logprobs(policy, sequences, torch.device("cpu"))
    pairs = zip(engine.score(sequences), trainer, strict=True)
    torch.save(torch.cat([(x - y).abs() for x, y in pairs]), f"{folder}/mismatch.pt")
    engine.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    "family",
    [
        "gemma4_text",
        "qwen3_moe",
        *(pytest.param(x, marks=one_gpu) for x in ("gemma4", "gemma3", "qwen3_5")),
    ],
)
def test_vllm_has_all_weights_of_the_family(family, tmp_path, record_property):
    arguments = (family, str(tmp_path))
    with nullcontext() if CUDA else forks_for_spawn():
        mp.start_processes(measure_mismatch, arguments, nprocs=1, start_method="spawn")
    mismatch = torch.load(tmp_path / "mismatch.pt", weights_only=True)
    record_property(f"gap_{family}", float(mismatch.mean()))
    assert mismatch.mean() < GAP if CUDA else mismatch.max() < 1e-4


def test_engine_of_transformers_gets_buffers(tmp_path):
    policy = make_policy("gemma4_text", tmp_path)
    engine = TransformersEngine(lambda: make_policy("gemma4_text", tmp_path), [0], 1, device="cpu")
    for name, buffer in policy.named_buffers():
        if name.endswith("layer_scalar"):
            buffer.fill_(1.3)
    engine.load_weights(merged_weights(policy), 0)
    sequences = [[5, 6, 7, 8, 9, 10]]
    expected = sequence_logprobs(policy, sequences, torch.device("cpu"))
    torch.testing.assert_close(engine.score(sequences), expected)


def test_vllm_builds_the_class_of_the_trainer(tmp_path):
    """Of Qwen3.5, which also takes images, transformers trains the text model alone."""
    weights = dict(merged_weights(make_policy("qwen3_5", tmp_path)))
    lengths = {"max_prompt_tokens": 8, "max_response_tokens": 8}
    engine = VLLMEngine(str(tmp_path), [0], **lengths)
    assert engine.shapes == {name: weight.shape for name, weight in weights.items()}
    assert engine._arguments()["hf_overrides"] == {"architectures": ["Qwen3_5ForCausalLM"]}
    assert engine.architectures == ["Qwen3_5ForCausalLM"]
    server = VLLMServerEngine(str(tmp_path), [0], addresses=["http://localhost:1"], **lengths)
    assert f"--hf-overrides '{json.dumps(engine.hf_overrides)}'" in server.replicas.start_command


def test_multimodal_model_starts_without_its_processor(tmp_path):
    """The processor would refuse an engine that has no tokenizer."""
    make_policy("qwen3_5", tmp_path)
    lengths = {"max_prompt_tokens": 8, "max_response_tokens": 8}
    assert VLLMEngine(str(tmp_path), [0], **lengths)._arguments()["language_model_only"] is True
    server = VLLMServerEngine(str(tmp_path), [0], addresses=["http://localhost:1"], **lengths)
    assert "--language-model-only" in server.replicas.start_command.split()
