"""The parts of the estimate in which layouts differ: the scheduler, and communication."""

import random
from collections import Counter

import pytest

from rlzoo.memory import communication, formulas, speed
from rlzoo.memory.formulas import Setting, Shape
from rlzoo.memory.scheduler import Request, response_lengths, schedule
from rlzoo.models.gpu_specs import GPUS, find_gpu

H100 = GPUS["h100"]
LLAMA_8B = Shape(
    parameters=8_030_261_248,
    linear=6_979_321_856,
    largest=525_336_576,
    layers=32,
    width=4096,
    queries=4096,
    keys=1024,
    heads=32,
    inner=14336,
    vocabulary=128256,
    tied=False,
)


def test_full_cache_preempts_the_last_request():
    """Both run for 5 steps. The first then overwrites 3 of the second's tokens, and ends."""
    steps, recomputed = schedule([Request(0, 8), Request(0, 9)], capacity=10, rows=2)
    assert (steps, recomputed) == (Counter({2: 5, 1: 3 + 4}), 3)


def test_schedule_generates_each_token_once():
    generator = random.Random(0)
    for _ in range(100):
        count = generator.randint(1, 12)
        requests = [
            Request(generator.randint(0, 9), generator.randint(1, 30)) for _ in range(count)
        ]
        rows = generator.randint(1, 12)
        steps, _ = schedule(requests, generator.randint(-10, 150), rows)
        assert sum(batch * n for batch, n in steps.items()) == sum(x.new for x in requests)
        assert max(steps) <= rows
        steps, recomputed = schedule(requests, sum(map(sum, requests)) + count, count)
        assert (steps.total(), recomputed) == (max(x.new for x in requests), 0)


@pytest.mark.parametrize("mean", [1000, 2000, 4000])
def test_lengths_have_the_mean_within_the_limit(mean):
    lengths = response_lengths(256, mean, 4000)
    assert sum(lengths) / 256 == pytest.approx(mean, abs=1) and max(lengths) == 4000


def test_decoding_step_is_the_published_one():
    assert speed.batch_seconds(LLAMA_8B, H100, devices=1, batch=1) == pytest.approx(6.44e-3, 0.01)


def test_tensor_parallelism_pays_for_its_link():
    def seconds(gpu, devices):
        work = speed.GenerationWork(responses=64 * devices, prompt=100, mean=500, longest=500)
        return speed.decoding_seconds(work, LLAMA_8B, gpu, devices=devices, cache=1e12, rows=512)

    over_pcie = H100._replace(nvlink=None)
    assert seconds(H100, 1) == seconds(over_pcie, 1)
    assert seconds(H100, 1) / 2 < seconds(H100, 4) < seconds(H100, 1) < seconds(over_pcie, 4)


@pytest.mark.parametrize(
    ("sharding", "nodes", "gpu", "expected"),
    [
        ("zero3", 1, "h100", 6 * 7 / 8 / 360),
        ("zero3", 1, "a6000", 6 * 7 / 8 / 20),
        ("zero3", 2, "h100", 6 * 15 / 16 / 40),
        ("zero2", 1, "h100", 4 * 7 / 8 / 360),
        ("fsdp", 1, "h100", 0.2 * 8 * 7 / 8 / 360),
        ("ddp", 1, "h100", 0),
    ],
)
def test_seconds_of_a_microbatch_for_a_billion_weights(sharding, nodes, gpu, expected):
    setting = Setting(sharding, ranks=8 * nodes, compute_dtype="half", nodes=nodes)
    traffic = communication.trainer_traffic(LLAMA_8B._replace(parameters=10**9), setting)
    size = traffic.forward + traffic.backward
    assert communication.waiting_seconds(size, 10, setting, GPUS[gpu]) == pytest.approx(expected)


@pytest.mark.parametrize(
    ("is_mixed", "stored", "summed"), [(True, 4, 4), (True, 2, 4), (False, 2, 2)]
)
def test_fsdp_sums_in_float32_and_syncs_stored_weights(is_mixed, stored, summed):
    setting = Setting("fsdp", 8, "half", bytes_per_weight=stored, is_mixed=is_mixed)
    traffic = communication.trainer_traffic(LLAMA_8B._replace(parameters=1), setting)
    assert traffic == communication.Traffic(forward=2, backward=2 + summed, weight_sync=stored)


@pytest.mark.parametrize("sharding", ["zero1", "zero2", "zero3"])
def test_small_model_gets_deepspeeds_whole_bucket(sharding):
    small = LLAMA_8B._replace(parameters=10**8)
    setting = Setting(sharding, 2, "half")
    without = formulas.exchange(small, setting._replace(bucket=1)) - 2
    assert formulas.exchange(small, setting) - without == 1e9
    assert formulas.exchange(small, setting._replace(device="cpu")) - without == 2e8


def test_ranks_of_an_engine_repeat_its_python(monkeypatch):
    def seconds(devices):
        work = speed.GenerationWork(responses=8, prompt=10, mean=50, longest=50)
        return speed.decoding_seconds(work, LLAMA_8B, H100, devices=devices, cache=1e12, rows=512)

    alone, shared = seconds(1), seconds(4)
    monkeypatch.setattr(speed, "HOST_TOKEN_SECONDS", speed.HOST_TOKEN_SECONDS + 1)
    assert (seconds(1) - alone, seconds(4) - shared) == pytest.approx((0, 6 * 50))


def test_only_boards_with_nvlink_count_as_having_it():
    boards = ("H100 80GB HBM3", "A100-SXM4-80GB", "H200", "B200")
    cards = ("H100 PCIe", "H100 NVL", "H200 NVL", "A100 80GB PCIe", "A100-PCIE-40GB", "RTX A6000")
    assert [name for name in boards + cards if find_gpu(f"NVIDIA {name}").nvlink] == [*boards]
