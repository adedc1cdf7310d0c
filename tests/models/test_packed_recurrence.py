"""Packed rows of gated delta networks have the log-probs and gradients of padded ones."""

import copy
import sys
from functools import partial

import pytest
import torch

from rlzoo.models import packed_recurrence
from rlzoo.models.attention import is_packed, shares_prompts
from rlzoo.models.fused import place_of_function
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_policy
from rlzoo.types import BatchRow, collate
from tests.engines.transformers.state_models import FAMILIES
from tests.helpers.devices import on_each_device
from tests.models.families import saved
from tests.models.packed_batches import batch, scores_and_gradient
from tests.models.path_choices import AUTOCAST, choose

pytestmark = pytest.mark.slow

QWEN = "qwen3_5_text"


def save(folder, family=QWEN):
    return str(saved(folder, family, **FAMILIES[family], max_position_embeddings=256))


def random_rows(seed):
    """Some rows are shorter than the convolution, and others span several chunks."""
    chance = torch.Generator().manual_seed(seed)
    lengths = [2, 3, *torch.randint(4, 150, (4,), generator=chance).tolist()]
    ids = [torch.randint(3, 60, (n,), generator=chance) for n in lengths]
    order = torch.randperm(len(ids), generator=chance)
    return collate([BatchRow(ids[i][:1].tolist(), ids[i][1:]) for i in order])


def unwrap_functions(model, monkeypatch):
    """Gives a model's family its own functions back, as it has them in a new process."""
    family = sys.modules[type(model).__module__]
    for function in packed_recurrence.WRAPPERS:
        owner, name = place_of_function(family, function)
        monkeypatch.setattr(owner, name, getattr(owner, name).args[0])


@pytest.mark.sweep("qwen3_5_text-1-True")
@pytest.mark.parametrize(("seed", "checkpointing"), [(0, False), (1, True)])
@pytest.mark.parametrize("family", [QWEN, "qwen3_5_moe_text", "qwen3_next", "olmo_hybrid"])
def test_packed_rows_equal_padded_rows(tmp_path, family, seed, checkpointing):
    folder = save(tmp_path, family)
    packed = load_policy(folder)
    assert is_packed(packed) and not shares_prompts(packed)
    rows = random_rows(seed)
    computed = []
    embeddings = packed.get_input_embeddings()
    embeddings.register_forward_pre_hook(lambda _, args: computed.append(args[0].numel()))

    scores, gradient = scores_and_gradient(packed, checkpointing, rows)
    padded = load_policy(folder, attention="sdpa")
    expected_scores, expected_gradient = scores_and_gradient(padded, checkpointing, rows)

    assert computed == [rows.read_sequences().lengths.sum()]
    torch.testing.assert_close(scores, expected_scores, rtol=1e-4, atol=1e-5)
    error = (gradient - expected_gradient).norm() / expected_gradient.norm()
    print(f"The gradient differs by {error:.1e} of its norm.")
    assert error < 1e-5


@on_each_device
def test_installed_kernels_pass_the_check_of_fast_paths(tmp_path, device):
    policy = load_policy(save(tmp_path)).to(device)
    autocast = partial(torch.autocast, device, torch.bfloat16)
    assert choose(policy, precision=autocast)[1] == []
    assert is_packed(policy)


def test_copy_in_a_new_process_keeps_its_rows_apart(tmp_path, monkeypatch):
    policy = load_policy(save(tmp_path))
    expected = response_scores(policy, batch(), 1.0).logprobs
    unwrap_functions(policy, monkeypatch)
    assert torch.equal(response_scores(copy.deepcopy(policy), batch(), 1.0).logprobs, expected)


def test_microbatch_without_rows_has_a_backward_pass(tmp_path):
    _, gradient = scores_and_gradient(load_policy(save(tmp_path)), rows=collate([]))
    assert not gradient.any()


@pytest.mark.parametrize("function", packed_recurrence.WRAPPERS)
def test_kernel_that_ignores_the_rows_falls_back_to_padding(tmp_path, function, monkeypatch):
    policy = load_policy(save(tmp_path))

    def ignore_rows(original, *arguments, **options):
        return original(*arguments, **options)

    unwrap_functions(policy, monkeypatch)
    monkeypatch.setitem(packed_recurrence.WRAPPERS, function, ignore_rows)
    assert choose(policy, precision=AUTOCAST)[1] == ["packing"]
    assert not is_packed(policy)
