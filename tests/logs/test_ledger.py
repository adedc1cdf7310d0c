import sys
from types import ModuleType, SimpleNamespace

import pytest
import torch

from rlzoo.logs.ledger import Ledger, gpu_peak
from rlzoo.logs.limits import Limits
from rlzoo.utils.rng import STREAMS, response_seed, uniforms
from rlzoo_bench.runs.resume import seconds_of


def test_pilots_count_towards_the_limits_and_validation_does_not():
    ledger = Ledger()
    ledger.record_responses("train", [3, 4])
    ledger.record_responses("pilot", [5])
    ledger.record_responses("val", [100])
    assert (ledger.responses, ledger.tokens) == (3, 12)
    assert ledger.row()["responses/val"] == 1 and ledger.row()["tokens/val"] == 100


def test_nested_phases_count_a_second_once(clock):
    ledger = Ledger()
    with ledger.phase("outer"):
        clock.sleep(0.02)
        with ledger.phase("inner"):
            clock.sleep(0.05)
    assert ledger.phases == pytest.approx({"inner": 0.05, "outer": 0.02})
    assert ledger.seconds == pytest.approx(0.07)


def test_every_second_is_in_exactly_one_phase(clock):
    ledger = Ledger()
    with ledger.phase("planning"):
        with ledger.phase("sampling/pilot"):
            clock.sleep(0.03)
        clock.sleep(0.01)
    with ledger.phase("verifying/pilot"), ledger.phase("sampling/train"):
        clock.sleep(0.01)
        spent = ledger.spent()  # a phase in progress counts too
    row = ledger.row()
    times = {name: v for name, v in row.items() if name.startswith("time/")}
    assert times.pop("time/seconds") == pytest.approx(sum(times.values()), abs=1e-9)
    assert times.keys() == {f"time/{name}" for name in (*ledger.phases, "other")}
    expected = {"planning": 0.01, "sampling/pilot": 0.03, "sampling/train": 0.01}
    assert spent == pytest.approx(expected | {"verifying/pilot": 0, "other": 0})
    pilots = row["time/sampling/pilot"] + row["time/verifying/pilot"]
    assert (
        ledger.time_share("pilot") == pytest.approx(pilots / ledger.seconds) == pytest.approx(0.6)
    )
    assert ledger.time_share("planning") < ledger.time_share("pilot")


def test_seconds_of_old_checkpoints_are_still_counted(clock):
    ledger = Ledger()
    phases = {"sampling": 30.0, "training": 5.0}
    ledger.load_state_dict({"counts": {}, "phases": phases, "seconds": 40.0})
    with ledger.phase("sampling/train"):
        clock.sleep(0.01)
    spent = ledger.spent()
    phases = {"sampling": 30, "sampling/train": 0.01, "training": 5, "other": 5}
    assert spent == pytest.approx(phases)
    assert ledger.seconds == pytest.approx(40.01)


def test_a_resumed_ledger_goes_on_counting():
    ledger, resumed = Ledger(), Ledger()
    ledger.record_responses("train", [3])
    ledger.record_update(None)
    resumed.load_state_dict(ledger.state_dict() | {"seconds": 50.0})
    resumed.record_responses("train", [4])
    resumed.record_update("empty")
    assert (resumed.responses, resumed.updates) == (2, 1)
    assert resumed.counts["skipped/empty"] == 1 and resumed.seconds >= 50


@pytest.mark.parametrize("name", ["max_responses", "max_tokens", "max_updates"])
def test_each_limit_stops_when_it_is_reached_and_not_before(name):
    ledger = Ledger()
    assert ledger.exceeded(Limits(**{name: 2})) is None
    ledger.record_responses("train", [1])
    ledger.record_update(None)
    assert ledger.exceeded(Limits(**{name: 2})) is None
    ledger.record_responses("pilot", [1])
    ledger.record_update(None)
    assert ledger.exceeded(Limits(**{name: 2})) == f"limits.{name}=2"


def test_no_two_responses_share_a_seed():
    seeds = [
        response_seed(run, stream, step, round_, prompt, index)
        for run in (0, 1)
        for stream in STREAMS
        for step in (0, 1)
        for round_ in (0, 1)
        for prompt in ("1", "11")
        for index in (0, 1, 11)
    ]
    assert len(set(seeds)) == len(seeds) and 0 <= min(seeds) and max(seeds) < 2**63


def test_random_numbers_of_a_response_ignore_its_length():
    assert uniforms(7, 100)[:10].tolist() == uniforms(7, 10).tolist()
    assert uniforms(7, 10).tolist() != uniforms(8, 10).tolist()


def test_the_resume_bench_adds_up_seconds_and_no_counts():
    row = {
        "time/planning": "0.5",
        "time/sampling/pilot": "0.25",
        "tokens/pilot": "735",
        "time/x": "",
    }
    assert seconds_of(row, "planning") == 0.75


GB = 10**9


def test_memory_that_a_sleeping_vllm_has_unmapped_is_not_counted(monkeypatch: pytest.MonkeyPatch):
    """PyTorch counts 70 GB; vLLM has unmapped its cache of 40 GB, but not its weights of 10 GB."""
    allocations = {
        0: SimpleNamespace(handle=(0, 40 * GB, 0, 0), is_asleep=True),
        1: SimpleNamespace(handle=(0, 10 * GB, 1, 0), is_asleep=False),
    }
    module = ModuleType("vllm.device_allocator.cumem")
    vars(module)["CuMemAllocator"] = SimpleNamespace(
        instance=SimpleNamespace(pointer_to_data=allocations)
    )
    monkeypatch.setitem(sys.modules, module.__name__, module)
    monkeypatch.setattr(torch.cuda, "max_memory_allocated", lambda: 70 * GB)
    assert gpu_peak() == 30 * GB


def test_ledger_that_resumes_itself_counts_its_time_once(monkeypatch):
    now = [0.0]
    monkeypatch.setattr("time.perf_counter", lambda: now[0])
    ledger = Ledger()
    ledger.record_responses("train", [3])
    now[0] = 50.0
    ledger.load_state_dict(ledger.state_dict())
    now[0] = 57.0
    assert ledger.seconds == 57.0


def test_waits_before_and_between_fits_do_not_count(clock):
    ledger = Ledger()
    for _ in range(2):
        clock.sleep(1000)
        ledger.start()
        with ledger.phase("training"):
            clock.sleep(2)
    assert ledger.spent() == pytest.approx({"training": 4, "other": 0})
