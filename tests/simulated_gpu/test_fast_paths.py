"""A run on a GPU notices a faulty fast path at its start, and makes the right update without it."""

from functools import partial

import pytest
import torch

from rlzoo.models.fast_paths import FastPath
from rlzoo.models.policy import load_policy
from tests.models.families import saved
from tests.models.faults import KINDS, PLACES, planted, recorded_warnings, switched_off
from tests.models.path_choices import choose
from tests.simulated_gpu import run_on_simulated_gpu
from tests.strategies.steps import Case, one_step
from tests.strategies.weight_changes import moved

pytestmark = pytest.mark.slow

CASE = Case("grpo", changes=(("kl_coef", 0.2),), precision="bf16-mixed")
RARE = ("kernel with a window", "kernel with long rows")  # which the update does not have
AUTOCAST = partial(torch.autocast, "cuda", torch.bfloat16)


@pytest.mark.sweep("kernel")
@pytest.mark.parametrize("place", [place for place in PLACES if place not in RARE])
def test_run_with_a_fault_makes_the_right_update(place, tmp_path):
    run_on_simulated_gpu(check_updates, place, KINDS if place == "kernel" else KINDS[:2], tmp_path)


def check_updates(place, kinds, folder):
    expected = moved(one_step(Case("grpo", changes=CASE.changes), "auto", 1, folder), CASE)
    for kind in kinds:
        with planted(place, kind), recorded_warnings() as messages:
            weights = one_step(CASE, "auto", 1, folder, "gpu")
        assert switched_off(messages) == [PLACES[place][0]], (kind, messages)
        update = moved({name: weight.cpu() for name, weight in weights.items()}, CASE)
        assert (update - expected).norm() < 0.03 * expected.norm(), kind


def test_faults_beyond_short_rows_are_noticed(tmp_path):
    run_on_simulated_gpu(check_rare_faults, tmp_path)


def check_rare_faults(folder):
    path = str(saved(folder, "mistral", sliding_window=4096, max_position_embeddings=8192))
    # The simulated GPU turns the compiler off.
    missing = (FastPath.ONEDNN, FastPath.BLOCK_ATTENTION, FastPath.COMPILED_KERNELS)
    on_a_gpu = [x for x in FastPath if x not in missing]
    assert choose(load_policy(path).to("cuda"), precision=AUTOCAST) == (on_a_gpu, [])
    for place in RARE:
        with planted(place, "backward"):
            _, names = choose(load_policy(path).to("cuda"), precision=AUTOCAST)
        assert names == ["flash attention"], place
