"""Two real `vllm serve` replicas on loopback: spread, weights, one that dies."""

import re
import urllib.error
import urllib.request
from pathlib import Path

import pytest
import torch

from rlzoo.engines.base import Response, SamplingParams, ServerError
from rlzoo.engines.servers.weight_transfer import Replica, sync_client
from rlzoo.engines.stop_strings import StopStrings
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from tests.engines import interruptions
from tests.engines.conversations import converse
from tests.engines.servers.running_servers import (
    NCCL,
    OPTIONS,
    PARAMS,
    QUICK_START,
    drawn_tokens,
    kill,
    make,
    requests,
    served,
)
from tests.engines.stops import check_requests_that_join, check_stop_strings
from tests.helpers.forked import free_port

pytestmark = [pytest.mark.vllm, pytest.mark.slow]


@pytest.fixture(scope="module")
def policy_path() -> str:
    return str(Path(__file__).parents[3] / "rlzoo" / "models" / "tiny")


@pytest.fixture(scope="module")
def replicas(policy_path, tmp_path_factory):
    """{address: process}, both answering, both with a key; only the first was started for the nccl
    transfer, and the second has room for few responses."""
    options = [(*OPTIONS, *NCCL), (*OPTIONS, "--max-num-seqs", str(interruptions.MAX_ROWS))]
    folder = tmp_path_factory.mktemp("servers")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("VLLM_API_KEY", "a key")  # of the servers, and of the engines in these tests
        with served(policy_path, folder, options, **QUICK_START) as found:
            yield found


def test_real_server_accepts_the_calls_of_a_transfer(replicas, policy_path):
    """All of it but nccl itself, which needs GPUs."""
    engine = make(policy_path, list(replicas))
    engine.wake()
    assert engine.transfer == "folder" or torch.cuda.is_available()
    first, second = engine.replicas.call_all(engine._describe_transfer).values()
    for replica, backend in ((first, "nccl"), (second, None)):
        assert replica == Replica(replica.address, backend, 1)

    client = sync_client(first.address, 60.0, "a key")
    client.shutdown_weight_transfer_engine()  # as at every start, when there is nothing to end
    client.start_weight_update()
    with pytest.raises(RuntimeError, match="NCCL weight transfer not initialized"):
        client.update_weights({"names": [], "dtype_names": [], "shapes": []})
    client.start_weight_update()
    client.finish_weight_update()
    with pytest.raises(RuntimeError, match="weight_transfer_config"):
        sync_client(second.address, 60.0, "a key").start_weight_update()


@pytest.mark.skipif(torch.cuda.is_available(), reason="with CUDA, test_vllm_gpu.py sends weights")
def test_nccl_sync_uses_vllms_transfer_and_reports_failures(
    replicas, policy_path, tmp_path, monkeypatch
):
    address, log_file = list(replicas)[0], tmp_path / "vllm.log"
    monkeypatch.setattr(torch.cuda, "is_available", lambda: True)  # it is not, as both ends find
    engine = make(policy_path, [address], transfer="nccl", log_file=str(log_file))
    engine.wake()
    assert engine.transfer == "nccl"
    for version in range(2):  # a failure leaves nothing behind that the next sync trips over
        with pytest.raises(RuntimeError, match="to the servers failed: .*(accelerator|driver)"):
            engine.load_weights(load_policy("tiny").named_parameters(), version)
    engine.close()
    assert "Creating weight transfer trainer engine: NCCLTrainer" in log_file.read_text()


def test_conversation_has_the_tokens_of_transformers(replicas, policy_path):
    engine = make(policy_path, list(replicas))
    other = TransformersEngine(lambda: load_policy("tiny"), [0], 1, device="cpu")
    for each in (engine, other):
        each.wake()
        each.load_weights(load_policy("tiny").named_parameters(), 0)
    wanted = requests(4, 1)
    assert converse(engine, wanted, 0) == converse(other, wanted, 0)
    engine.close()


def generated_tokens(address: str) -> float:
    request = urllib.request.Request(f"{address}/metrics", None, {"Authorization": "Bearer a key"})
    metrics = urllib.request.urlopen(request, timeout=20).read().decode()
    return float(re.search(r"(?m)^vllm:generation_tokens_total\S* (\S+)", metrics)[1])


def test_stop_strings_end_responses_and_abort_requests(replicas, policy_path):
    address = list(replicas)[0]
    engine = make(policy_path, [address])
    policy = load_policy("tiny")
    policy.model.norm.weight.data *= 0.05  # any token may follow, so responses are long
    engine.wake()
    engine.load_weights(policy.named_parameters(), 0)
    check_stop_strings(engine, 0)
    check_requests_that_join(engine, 0)

    stop = StopStrings([*"0123456789aeiou"], load_tokenizer("tiny"))
    before = generated_tokens(address)
    engine.generate(requests(1, 8), SamplingParams(1.0, 100, stop=stop), 0)
    engine.load_weights(policy.named_parameters(), 1)  # needs an unused cache
    assert generated_tokens(address) - before < 8 * 100 / 2
    engine.close()


@pytest.mark.parametrize(
    "check",
    [
        interruptions.check_each_part_has_the_logprobs_of_its_weights,
        interruptions.check_cut_responses_begin_as_uncut_ones_with_stop_strings,
        interruptions.check_interrupted_engine_leaves_nothing_running,
    ],
)
def test_server_can_be_interrupted(check, replicas, policy_path):
    engine = make(policy_path, [list(replicas)[1]], concurrency=interruptions.MAX_ROWS + 2)
    engine.wake()
    check(engine, interruptions.make_policies())
    engine.close()


def test_a_real_server_lets_nobody_in_without_its_key(replicas, policy_path, monkeypatch):
    for address in replicas:
        for path in ("/collective_rpc", "/inference/v1/generate", "/server_info", "/version"):
            with pytest.raises(urllib.error.HTTPError, match="401"):
                urllib.request.urlopen(f"{address}{path}", data=b"{}", timeout=20)
    monkeypatch.delenv("VLLM_API_KEY")
    with pytest.raises(UserError, match="status 401"):
        make(policy_path, list(replicas)).wake()


def test_server_with_weights_of_another_run_is_refused(replicas, policy_path, tmp_path):
    address, policy = list(replicas)[0], load_policy("tiny")
    engine, other = make(policy_path, [address]), make(policy_path, [address])
    for each in (engine, other):
        each.wake()
        each.load_weights(policy.named_parameters(), 0)
    with pytest.raises(UserError, match=f"{address}.*restarted, or another run"):
        engine.generate(requests(2, 2), PARAMS, 0)
    engine.load_weights(policy.named_parameters(), 1)
    assert len(drawn_tokens(engine, requests(2, 2), 1)) == 2


def test_two_replicas_lose_no_response_if_one_dies(replicas, policy_path, caplog):
    engine, policy = make(policy_path, list(replicas)), load_policy("tiny")
    engine.wake()
    for version in range(2):  # weights as they are, then others
        engine.load_weights(policy.named_parameters(), version)
        sequences = [list(range(3, 40)), list(range(60, 90))]
        for scores, sequence in zip(engine.score(sequences), sequences, strict=True):
            with torch.no_grad():
                logprobs = policy(torch.tensor([sequence])).logits[0].log_softmax(-1)
            expected = logprobs[torch.arange(len(sequence) - 1), sequence[1:]]
            assert (scores - expected).abs().max() < 1e-4
        for parameter in policy.parameters():
            parameter.data += 0.02 * torch.randn_like(parameter)
    wanted, told = requests(12, 4), {}
    drawn = engine.generate(wanted, PARAMS, 1, lambda i, k, r: told.update({(i, k): r}))
    assert [len(group) for group in drawn] == [4] * 12 and len(told) == 48
    assert all(told[i, k] is r for i, group in enumerate(drawn) for k, r in enumerate(group))
    before = [[response.token_ids.tolist() for response in group] for group in drawn]

    victim = list(replicas)[0]
    engine.concurrency = 4
    seen = []

    def kill_in_the_middle(request: int, index: int, _: Response) -> None:
        seen.append((request, index))
        if len(seen) == 10:
            kill(replicas[victim])

    again = engine.generate(wanted, PARAMS, 1, kill_in_the_middle)
    assert [len(group) for group in again] == [4] * 12 and len(seen) == len(set(seen)) == 48
    flat = [r.token_ids.tolist() for group in again for r in group]
    kept = sum(a == b for a, b in zip(flat, sum(before, []), strict=True))
    assert kept >= 40  # seeds are the responses' own; other batches may move a last bit
    assert engine.replicas.alive == [a for a in replicas if a != victim]
    assert f"{victim} stopped responding" in caplog.text

    engine.load_weights(policy.named_parameters(), 2)  # goes on with the one that is left
    assert len(drawn_tokens(engine, wanted, 2)) == 12
    kill(replicas[list(replicas)[1]])
    with pytest.raises(ServerError, match="engine.addresses=.* is responding"):
        engine.generate(wanted, PARAMS, 2)


def test_unreachable_address_is_an_error_with_the_start_command(policy_path):
    engine = make(policy_path, [f"http://127.0.0.1:{free_port()}"], timeout=0.5)
    with pytest.raises(UserError, match="engine.timeout=0.5 .* rlzoo serve model="):
        engine.wake()


GOOD = {
    "vllm": "0.32.0",
    "version": -1,
    "weights_id": "",
    "architectures": ["Qwen2ForCausalLM"],
    "max_model_len": 128,
    "logprobs_mode": "processed_logprobs",
    "dtype": "float32",
    "head_dtype": "float32",
}


@pytest.mark.parametrize(
    "other, words",
    [
        ({"vllm": "0.31.1"}, "vllm is 0.31.1, not >=0.32,<0.37"),
        ({"vllm": "0.37.0"}, "vllm is 0.37.0, not"),
        ({"hidden_size": 99}, "hidden_size is 99, not"),
        ({"max_model_len": 64}, "max_model_len is below 128.*max_prompt_tokens=64"),
        ({"logprobs_mode": "raw_logprobs"}, "not processed_logprobs.*rlzoo serve"),
    ],
)
def test_a_server_of_another_kind_is_named_with_its_fix(policy_path, other, words):
    engine = make(policy_path, ["http://localhost:1"])
    names = ("hidden_size", "num_hidden_layers", "vocab_size")
    described = GOOD | {name: getattr(engine.config, name) for name in names}
    engine._check_replica("http://localhost:1", described)
    engine._check_replica("http://localhost:1", described | {"vllm": "0.36.0"})
    engine._check_replica("http://localhost:1", described | {"kv_cache_dtype": "fp8"})
    assert engine.kv_cache_dtype == "fp8"
    with pytest.raises(UserError, match=words):
        engine._check_replica("http://localhost:1", described | other)


@pytest.mark.parametrize(
    ("wanted", "told", "fix"),
    [
        (True, {"head_dtype": "bfloat16"}, "algo.head_dtype=float32"),
        (False, {"head_dtype": "float32"}, "algo.head_dtype=model"),
        (True, {"head_dtype": "float32"}, ""),
        (False, {"head_dtype": "bfloat16"}, ""),
        (True, {"dtype": "float32"}, ""),
    ],
)
def test_server_with_another_head_is_named(policy_path, wanted, told, fix, caplog):
    engine = make(policy_path, ["http://localhost:1"])
    engine.use_float32_head(wanted)
    names = ("hidden_size", "num_hidden_layers", "vocab_size")
    described = GOOD | {name: getattr(engine.config, name) for name in names}
    engine._check_replica("http://localhost:1", described | {"dtype": "bfloat16"} | told)
    assert fix in caplog.text and bool(fix) == bool(caplog.text)
