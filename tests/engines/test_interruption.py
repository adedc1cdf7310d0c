"""Every engine can be interrupted: it reports the tokens so far, and leaves nothing running.

servers/test_vllm_server.py makes the same checks of a real server.
"""

import random
import time

import pytest
import torch

from rlzoo.engines.base import (
    Request,
    ServerError,
)
from rlzoo.engines.servers import vllm_server
from rlzoo.engines.servers.process import EngineProcess
from rlzoo.engines.transformers import engine as transformers
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.models.loading import TINY
from tests.engines import interruptions
from tests.engines.interruptions import (
    EOS,
    MAX_ROWS,
    PARAMS,
    Calls,
    after_responses,
    generate_in_parts,
    load,
    make_requests,
    never,
    run_calls,
    tiny_policy,
)
from tests.engines.servers.recording_server import UNAVAILABLE, Server, recorder, synced
from tests.engines.servers.running_servers import LENGTHS
from tests.helpers.forked import forks_for_spawn

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def policies():
    return interruptions.make_policies()


@pytest.fixture(
    scope="module",
    params=[
        "transformers",
        pytest.param("transformers_process", marks=pytest.mark.slow),
        pytest.param("vllm", marks=[pytest.mark.slow, pytest.mark.vllm]),
    ],
)
def engine(request, tmp_path_factory, frozen_imports):
    """Each has room for fewer responses than the tests ask for."""
    folder = tmp_path_factory.mktemp("engine")
    if request.param == "vllm":
        options = {"kv_cache_gb": 0.1, "max_num_seqs": MAX_ROWS, "log_file": str(folder / "log")}
        engine = VLLMEngine(str(TINY), [EOS], dtype="float32", **LENGTHS, **options)
    elif request.param == "transformers_process":
        with forks_for_spawn():
            engine = EngineProcess(tiny_policy, [EOS], 0, MAX_ROWS, num_threads=1)
    else:
        engine = TransformersEngine(tiny_policy, [EOS], 0, MAX_ROWS, "cpu")
    engine.wake()
    yield engine
    engine.close()


def test_each_part_has_the_logprobs_of_its_weights(engine, policies):
    interruptions.check_each_part_has_the_logprobs_of_its_weights(engine, policies)


def test_cut_responses_begin_as_uncut_ones_with_stop_strings(engine, policies):
    interruptions.check_cut_responses_begin_as_uncut_ones_with_stop_strings(engine, policies)


def test_interrupted_engine_leaves_nothing_running(engine, policies):
    interruptions.check_interrupted_engine_leaves_nothing_running(engine, policies)


def test_transformers_continues_as_without_the_cut(policies):
    engine = TransformersEngine(tiny_policy, [EOS], 0, MAX_ROWS, "cpu")
    load(engine, policies[0])
    rng = random.Random(1)
    requests = make_requests(rng)
    whole = engine.generate(requests, PARAMS, engine.version)
    for response, (uncut,) in zip(generate_in_parts(engine, requests, rng), whole, strict=True):
        assert torch.equal(response.token_ids, uncut.token_ids)
        assert torch.allclose(response.logprobs, uncut.logprobs, atol=1e-4)
        assert response.truncated == uncut.truncated


def test_transformers_fills_a_free_row_before_any_has_ended(policies):
    engine = TransformersEngine(tiny_policy, [10**6], 0, MAX_ROWS, "cpu")  # no response ends early
    load(engine, policies[0])
    short, _, *long = make_requests(random.Random(0))
    calls = Calls([], after_responses(1))
    batches = iter([long[:3], [short._replace(max_tokens=1)]])
    calls.take = lambda wait_for: next(batches, [])
    engine.generate([], PARAMS, engine.version, calls.add, calls)
    assert all(len(calls.responses[i].token_ids) <= transformers.POLL_STEPS + 2 for i in range(3))


def test_sync_waits_until_a_server_has_aborted_its_requests(tmp_path):
    """A real server is idle too soon to show this."""
    server = Server(1)
    refusals = []

    def answer(path: str, body: dict | None) -> tuple[int, object]:
        if path == "/reset_prefix_cache" and refusals:
            return 200, {"success": refusals.pop()}
        if path.endswith("/generate"):
            return UNAVAILABLE  # so no response ends before the interruption
        if body and body.get("method") == "rlzoo_load":
            assert not refusals
        return server.answer(path, body)

    with recorder(answer) as replica:
        engine = synced([replica.address], tmp_path)
        assert run_calls(engine, make_requests(random.Random(0)), lambda c: not c.waiting) == {}
        refusals += [False, False, True, False]  # from the end
        engine.load_weights(tiny_policy().named_parameters(), 1)
        assert not refusals and engine.version == 1


def test_lost_weights_are_noticed_during_a_long_call(tmp_path, monkeypatch):
    monkeypatch.setattr(vllm_server, "CHECK_SECONDS", 0.01)
    server = Server(1)
    deadline = time.monotonic() + 60

    def restart(wait_for: str) -> list[Request]:
        server.weights_id = ""
        assert time.monotonic() < deadline
        return []

    calls = Calls([Request((5,), (0,))], never)
    calls.take = restart
    with recorder(server.answer) as replica, pytest.raises(ServerError, match="restarted"):
        synced([replica.address], tmp_path).generate([], PARAMS, 0, calls.add, calls)


@pytest.mark.heavy
def test_error_in_a_callback_leaves_no_responses_for_the_next_call(engine):
    engine.load_weights(tiny_policy().named_parameters(), 0)

    def generate(prompt, on_response=None):
        (group,) = engine.generate([Request(prompt, (1, 2))], PARAMS, 0, on_response)
        return [response.token_ids.tolist() for response in group]

    expected = generate((5, 6, 7))
    with pytest.raises(ZeroDivisionError):
        generate((9, 8), lambda *_: 1 / 0)
    assert generate((5, 6, 7)) == expected
