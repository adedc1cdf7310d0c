"""Weights are identified by all their values, and a file is read once."""

import os
import random
import threading
import time
from concurrent.futures import ThreadPoolExecutor

import pytest
import torch
from safetensors.torch import save_file

from rlzoo.models import digest_cache
from rlzoo.models import weight_digests as module
from rlzoo.models.weight_digests import are_same_weights, weight_digests
from rlzoo.records.comparison import are_same_digests
from rlzoo.records.digests import file_digest

SHAPES = [(), (5000,), (90, 70), (90, 70), (3, 40, 50), (1100, 1000)]


@pytest.fixture(autouse=True)
def own_cache(tmp_path, monkeypatch):
    monkeypatch.setenv("HF_ASSETS_CACHE", str(tmp_path / "cache"))


@pytest.fixture
def weights():
    generator = torch.Generator().manual_seed(0)
    return {f"w{i}": torch.randn(shape, generator=generator) for i, shape in enumerate(SHAPES)}


def digests_of(weights, file):
    if file.suffix == ".safetensors":
        save_file(weights, file)
    else:
        torch.save({"state_dict": weights} if file.suffix == ".ckpt" else weights, file)
    os.utime(file, (0, 0))  # as a copy that preserves times
    return weight_digests(str(file))


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(len(SHAPES)))
def test_any_value_counts_and_no_name_or_format_does(seed, weights, tmp_path):
    rng = random.Random(seed)
    file, other = (tmp_path / f"model{x}" for x in rng.sample(module.WEIGHT_FILES, 2))
    before = digests_of(weights, file)
    renamed = {f"base.{name}": x.bfloat16() for name, x in weights.items()}
    assert are_same_weights(before, digests_of(renamed | {"buffer": torch.ones(3)}, other))
    values = weights[f"w{seed}"].view(-1)
    values[-1 - rng.randrange(min(len(values), 500))] += 1
    assert not are_same_weights(before, digests_of(weights, file))


def test_swapped_tensors_and_adapters_are_other_weights(weights, tmp_path):
    file = tmp_path / "model.safetensors"
    before = digests_of(weights, file)
    of_study = file_digest(file)
    swapped = {"w2": weights["w3"], "w3": weights["w2"]}
    for change in (swapped, {"q.lora_B.default.weight": torch.ones(2)}):
        assert not are_same_weights(before, digests_of(weights | change, file))
        assert not are_same_digests(of_study, file_digest(file))


def test_concurrent_and_later_calls_read_a_file_once(weights, tmp_path, monkeypatch):
    reads = []
    read = module.stored_tensors

    def slow_read(file):
        reads.append(file)
        time.sleep(0.05)
        return read(file)

    monkeypatch.setattr(module, "stored_tensors", slow_read)
    save_file(weights, tmp_path / "model.safetensors")
    with ThreadPoolExecutor(4) as pool:
        results = [*pool.map(weight_digests, [str(tmp_path / "model.safetensors")] * 8)]
    assert len(reads) == 1 and results[0] and results == [results[0]] * 8


def test_nodes_read_their_own_copies_once_and_in_parallel(tmp_path, monkeypatch):
    rank = threading.local()
    all_nodes_read = threading.Barrier(4, timeout=10)
    reads = []
    monkeypatch.setattr(digest_cache, "file_version", lambda path: rank.node)

    def read(path):
        reads.append(rank.node)
        all_nodes_read.wait()
        return {"w": rank.node}

    def ask(node):
        rank.node = node
        return digest_cache.cached_digests(tmp_path / "model.safetensors", read)["w"]

    with ThreadPoolExecutor(16) as pool:
        assert "".join(pool.map(ask, "abcd" * 4)) == "abcd" * 4
    assert sorted(reads) == [*"abcd"]


def test_damaged_or_unwritable_cache_changes_nothing(tmp_path, monkeypatch):
    expected = weight_digests("tiny")
    (entry,) = tmp_path.rglob("*.json")
    entry.write_bytes(entry.read_bytes()[:100])
    assert weight_digests("tiny") == expected
    monkeypatch.setenv("HF_ASSETS_CACHE", str(entry))
    assert weight_digests("tiny") == expected
