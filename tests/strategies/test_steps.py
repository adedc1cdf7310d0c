"""Every strategy on two gloo ranks makes the very update that one process without one makes."""

import os
from collections.abc import Collection
from dataclasses import replace
from pathlib import Path

import pytest
import torch
from torch import Tensor

from tests.helpers.forked import Ranks
from tests.strategies.steps import (
    ALL_CASES,
    CASES,
    FACTOR,
    FAMILY_CASES,
    HALF,
    LEAVES,
    STRATEGIES,
    TRUNCATED,
    Case,
    cases_of,
    make_family,
    one_step,
    policy_folder,
)
from tests.strategies.weight_changes import moved

pytestmark = pytest.mark.slow


def run_ranks(folder: Path, tried: Collection[tuple[str, Case]]) -> None:
    """Has two ranks leave in the folder what each strategy makes of each case."""
    for tied, seed in ((False, 0), (True, 0), (False, 1)):
        policy_folder(folder, tied, seed)
    for family in {case.family for _, case in tried if case.family}:
        make_family(family).save_pretrained(folder / family)
    arguments = [f"{strategy}:{ALL_CASES.index(case)}" for strategy, case in tried]
    variables = os.environ | {"DS_ACCELERATOR": "cpu"}
    command = ("tests.strategies.steps", [str(folder), *arguments], folder / "said.txt")
    ranks = Ranks(*command, variables=variables)
    assert ranks.wait(timeout=1800) == 0, ranks.communicate()[0][-6000:]


@pytest.fixture(scope="module")
def tried(request: pytest.FixtureRequest) -> dict[tuple[str, Case], None]:
    """Strategies and cases of the tests that were selected."""
    here = [item for item in request.session.items if item.path == request.path]
    found = [item.callspec.params for item in here if "folder" in item.fixturenames]
    return {(each["strategy"], each.get("case", CASES[0])): None for each in found}


@pytest.fixture(scope="module")
def folder(tried, tmp_path_factory: pytest.TempPathFactory) -> Path:
    folder = tmp_path_factory.mktemp("strategies")
    run_ranks(folder, tried)
    return folder


@pytest.fixture(scope="module")
def alone(folder: Path, tried) -> dict[str, dict[str, Tensor]]:
    """By case, the update of one process that leaves no pass out."""
    cases = {case.name: replace(case, every_response=True) for _, case in tried}
    return {name: one_step(case, "auto", 1, folder) for name, case in cases.items()}


@pytest.mark.sweep(
    "ddp-algo=grpo,parts=4",
    "fsdp-algo=grpo,parts=4",
    "zero3-algo=grpo,parts=4",
    f"zero3-{FAMILY_CASES[0].name}",
    f"zero3-{LEAVES.name}",
    f"zero3-{TRUNCATED[0].name}",
)
@pytest.mark.deepspeed
@pytest.mark.parametrize(
    "strategy, case",
    [(strategy, case) for strategy in STRATEGIES for case in cases_of(strategy)],
    ids=lambda it: getattr(it, "name", it),
)
def test_two_ranks_make_the_update_of_one_process(case, strategy, folder, alone):
    found, expected = torch.load(folder / f"{strategy}.pt")[case.name], alone[case.name]
    assert found["counts"].tolist() == expected["counts"].tolist()
    ours, theirs = moved(found, case), moved(expected, case)
    if case.rights == 0:  # nothing to learn from: skipped, decay and momentum too
        assert not ours.any() and not theirs.any()
        return
    warming_up = "critic_warmup" in dict(case.changes)
    assert bool(theirs.any()) != warming_up
    # In recurrent layers and Gemma's norms, the second update amplifies the first one's rounding.
    rtol = 1e-4 if case in FAMILY_CASES else 1e-5
    assert (ours - theirs).norm() <= rtol * theirs.norm()
    for name in (name for name in expected if name.startswith("critic.")):
        torch.testing.assert_close(found[name], expected[name], rtol=1e-4, atol=1e-6)
    torch.testing.assert_close(found["grad_norms"], expected["grad_norms"], rtol=rtol, atol=1e-6)
    if case.episodes:
        torch.testing.assert_close(found["head_norms"], expected["head_norms"], rtol=1e-4, atol=0)


@pytest.mark.deepspeed
@pytest.mark.parametrize("strategy", STRATEGIES)
def test_gradient_norms_and_weights_are_read_whole_from_shards(strategy, folder, alone):
    for name, found in torch.load(folder / f"{strategy}.pt").items():
        expected = alone[name]
        torch.testing.assert_close(
            found["head_norms"], expected["head_norms"], rtol=1e-4, atol=1e-5
        )
        assert list(found) == list(expected)


# --- half precision -----------------------------------------------------------------------------


@pytest.fixture(scope="module")
def half(tmp_path_factory: pytest.TempPathFactory) -> dict[str, dict[str, Tensor]]:
    """By strategy."""
    folder = tmp_path_factory.mktemp("half")
    run_ranks(folder, [(strategy, HALF) for strategy in STRATEGIES])
    return {name: torch.load(folder / f"{name}.pt")[HALF.name] for name in STRATEGIES}


@pytest.mark.heavy
@pytest.mark.deepspeed
def test_microbatches_are_added_up_in_float32_except_by_zero1(half):
    lost = 31 * FACTOR / (1 + 31 * FACTOR)  # which zero1 says
    for strategy, found in half.items():
        share = float(found["grad_norms"][0] / half["ddp"]["grad_norms"][0])
        expected = 1 - lost if strategy == "zero1" else 1
        assert share == pytest.approx(expected, abs=0.02), strategy


@pytest.mark.heavy
@pytest.mark.deepspeed
def test_reference_with_equal_weights_has_no_kl(half):
    for strategy, found in half.items():  # k3 of a gap of rounding alone, squared
        assert found["ref_kl"] < 1e-7, strategy


def test_objects_travel_over_one_gloo_group_beside_nccl(tmp_path):
    """In every life of a process group."""
    run_ranks(tmp_path, [])
    for rank in range(2):
        for life, found in enumerate(torch.load(tmp_path / f"talked_{rank}.pt")):
            assert found.pop("heard") == 2 * [[(life, 0), (life, 1)]]
            assert found == {"apart": True, "over": True, "backend": "gloo", "seconds": 77.0}
