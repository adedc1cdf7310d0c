"""vLLM samples from the trainer's prompts with images: in the process, and as a server."""

import os
from contextlib import closing, nullcontext

import pytest
import torch

from rlzoo.data.templates import PromptTemplate
from rlzoo.data.vision.training import prepare_models
from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.servers.command import serve_command
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.stop_strings import make_stop_strings
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.errors import UserError
from rlzoo.models.logprobs import response_scores
from rlzoo.models.lora.adapters import merged_weights
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import BatchRow, collate
from rlzoo_bench.families._tiny_image_models import save_model
from tests.data.vision.image_models import mixed_prompts
from tests.engines.servers.running_servers import OPTIONS, QUICK_START, kill, wait_for
from tests.helpers.forked import Program, free_port

pytestmark = [pytest.mark.slow, pytest.mark.vllm]
pytest.importorskip("vllm")

LENGTHS = {"max_prompt_tokens": 200, "max_response_tokens": 16}
PARAMS = SamplingParams(max_response_tokens=6)


def requests_of(path, max_pixels=None):
    """Two responses to each prompt, and one that continues an unfinished response."""
    template = PromptTemplate(max_image_pixels=max_pixels)
    prompts = template.encode(mixed_prompts(), load_tokenizer(path), 200)
    requests = [
        Request(p.token_ids, (1, 2), media_hash=p.media_hash, images=p.images) for p in prompts
    ]
    return [*requests, requests[0]._replace(token_ids=(*requests[0].token_ids, 40, 41))]


def mismatch(engine, policy, requests, params=PARAMS):
    """The largest difference between the log-probs of engine and trainer."""
    groups = engine.generate(requests, params, engine.version)
    pairs = [(x, response) for x, group in zip(requests, groups, strict=True) for response in group]
    batch = collate(
        [
            BatchRow(x.token_ids, y.token_ids, media_hash=x.media_hash, images=x.images)
            for x, y in pairs
        ]
    )
    with torch.no_grad():
        expected = response_scores(policy, batch, 1.0).logprobs[batch.response_mask]
    return float((torch.cat([y.logprobs for _, y in pairs]) - expected).abs().max())


def check_two_syncs(engine, path):
    """Returns the policy. Its second weights have another tower, whose features vLLM must not take
    from its cache (verl-project/verl#6523); it starts with dummy weights (verl#1710)."""
    for version in range(2):
        policy = load_policy(path, images=True)
        for weight in policy.parameters():
            weight.data *= 1 + 0.3 * version
        prepare_models(torch.nn.Module(), policy, {}, nullcontext, path)
        engine.follow(policy)
        engine.wake()
        engine.load_weights(merged_weights(policy), version)
        assert mismatch(engine, policy, requests_of(path)) < 1e-3
    return policy


def test_vllm_in_the_process_agrees_after_each_sync(tmp_path):
    path = save_model("idefics3", tmp_path / "model")
    options = {"dtype": "float32", "kv_cache_gb": 0.1, "log_file": tmp_path / "vllm.log"}
    with closing(VLLMEngine(path, [1], **LENGTHS, **options)) as engine:
        first, *_ = requests = requests_of(path, max_pixels=32**2)
        with pytest.raises(UserError, match="model.images=true"):
            engine.check_images(first)
        policy = check_two_syncs(engine, path)
        assert mismatch(engine, policy, requests) < 1e-3  # StarsfieldAI/R1-V#73
        images = first.images._replace(unexpanded_ids=first.token_ids, num_added_tokens=0)
        with pytest.raises(UserError, match="differ from the trainer's"):  # huggingface/trl#6294
            engine.generate([first._replace(images=images)], PARAMS, 1)


@pytest.mark.heavy
def test_vllm_server_agrees_after_each_sync(tmp_path):
    path = save_model("idefics3", tmp_path / "model")
    logs = tmp_path / "logs"
    logs.mkdir()
    port = free_port()
    module, *arguments = serve_command(path, port, 256, *OPTIONS, images=True)[2:]
    variables = os.environ | QUICK_START | {"VLLM_SERVER_DEV_MODE": "1"}
    server = Program(module, arguments, logs / "server.log", variables=variables)
    try:
        address = f"http://127.0.0.1:{port}"
        wait_for(address, server, logs)
        engine = VLLMServerEngine(path, [1], addresses=[address], folder=tmp_path, **LENGTHS)
        policy = check_two_syncs(engine, path)
        streamed = PARAMS._replace(stop=make_stop_strings(["a"], load_tokenizer(path)))
        assert mismatch(engine, policy, requests_of(path), streamed) < 1e-3
        with pytest.raises(UserError, match="--mm-processor-kwargs .*longest_edge.: 32"):
            engine.generate(requests_of(path, max_pixels=32**2), PARAMS, 1)
    finally:
        kill(server)
