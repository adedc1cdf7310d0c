"""Limits that only long runs, long responses and many servers reach, against mock servers."""

import resource
import time

import lightning
import pytest
import torch
from safetensors.torch import load_file

import rlzoo
from rlzoo.engines.base import SamplingParams
from rlzoo.engines.servers import http
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo_bench.helpers._mock_server import mock_servers
from tests.engines.servers.recording_server import Server, recorder, synced
from tests.engines.servers.running_servers import requests
from tests.simulated_gpu.short_runs import by_parity


@pytest.fixture
def few_files():
    limits = resource.getrlimit(resource.RLIMIT_NOFILE)
    resource.setrlimit(resource.RLIMIT_NOFILE, (1024, limits[1]))
    yield
    resource.setrlimit(resource.RLIMIT_NOFILE, limits)


@pytest.mark.slow
@pytest.mark.heavy
def test_late_step_trains_with_2048_running_responses(uniform_model, few_files, tmp_path):
    class LateStart(lightning.Callback):
        def on_train_start(self, trainer, algo):
            data.rollout_step = 100_000

    sizes = {"prompts_per_epoch": 32, "responses_per_prompt": 64, "responses_per_step": 256}
    sizes |= {"max_response_tokens": 2, "max_staleness": 7, "sampler": "uniform"}
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    with mock_servers(4, uniform_model, "--hold=512") as addresses:  # none answers fewer
        servers = {"engine": "vllm_server", "engine.addresses": addresses, "engine.timeout": 20}
        data = rlzoo.RolloutDataModule("arithmetic", reward=by_parity, **sizes, **servers)
        trainer = lightning.Trainer(
            max_epochs=1, callbacks=[LateStart()], default_root_dir=tmp_path, devices=1, **quiet
        )
        trainer.fit(rlzoo.GRPO(str(uniform_model), lr=1e-8), datamodule=data)
    assert data.rollout_step == 100_008 and data.engine.replicas.alive == addresses


def test_low_hard_limit_means_fewer_requests(monkeypatch, caplog):
    monkeypatch.setattr(resource, "getrlimit", lambda kind: (1024, 1024))
    monkeypatch.setattr(resource, "setrlimit", lambda kind, limits: None)
    replicas = http.Replicas([f"localhost:{port}" for port in range(1, 5)], 60, None, "")
    replicas.find_alive()
    assert 0 < 4 * replicas.fit_open_files(512) < 1024 and "ulimit -Hn" in caplog.text


@pytest.mark.slow
def test_time_counts_from_the_last_token(tmp_path, monkeypatch):
    monkeypatch.setattr(http, "MAX_TIMEOUTS", 1)
    with mock_servers(1, TINY, "--rate=640") as addresses:
        engine = synced(addresses, tmp_path)
        engine.replicas.timeout = 2
        began = time.monotonic()
        ((response,),) = engine.generate(requests(1, 1), SamplingParams(1.0, 3200), 0)
    assert len(response.token_ids) == 3200 and time.monotonic() - began > 4


@pytest.mark.slow
def test_tokens_come_in_bundles_without_stop_strings(tmp_path):
    with recorder(Server(1).answer) as server:
        engine = synced([server.address], tmp_path)
        for stop in (None, StopStrings(["x"], load_tokenizer("tiny"))):
            engine.generate(requests(1, 1), SamplingParams(stop=stop), 0)
    bodies = [body for path, body in server.heard if path.endswith("/generate")]
    assert [body["sampling_params"]["stream_interval"] for body in bodies] == [32, 1]


@pytest.mark.slow
def test_only_weights_that_a_server_rounds_are_sent_rounded(tmp_path):
    weights = dict(load_policy("tiny").named_parameters())
    router_size = min(weight.numel() for weight in weights.values() if weight.dim() == 2)
    sent = {}

    def answer(path, body):
        if body.get("method") == "rlzoo_load":
            sent.update(load_file(body["args"][0]))
        return Server(1).answer(path, body)

    with recorder(answer) as server:
        engine = synced([server.address], tmp_path)
        engine.dtype = "bfloat16"
        engine.descriptions = {
            server.address: {"dtype": "bfloat16", "largest_float32": router_size}
        }
        engine.load_weights(weights.items(), 1)
    for name, weight in weights.items():
        expected = weight.bfloat16() if weight.numel() > router_size else weight
        torch.testing.assert_close(sent[name], expected, rtol=0, atol=0)
