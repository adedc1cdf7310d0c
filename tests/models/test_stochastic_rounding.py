"""Engine and trainer in half precision keep what the adapters have learned, however small it is."""

import pytest
import torch
from peft import LoraConfig, inject_adapter_in_model
from transformers.pytorch_utils import Conv1D

from rlzoo.models.lora.adapters import PolicyWeights, adapters_off, engine_weights, prepare_adapters
from rlzoo.models.stochastic_rounding import DROPPED_BITS, round_stochastically
from tests.lightning_table.programs import fit, make_algo


def kept_share(actual, change):
    return float((actual * change).sum() / change.square().sum())


@pytest.mark.parametrize("dtype", DROPPED_BITS, ids=str)
@pytest.mark.parametrize("size", [0.01, 0.1, 10])
def test_change_survives_in_the_mean(dtype, size):
    torch.manual_seed(0)
    base = torch.randn(1024, 1024).to(dtype).float()
    change = size * torch.finfo(dtype).eps * torch.randn(1024, 1) * torch.randn(1024)
    rounded = round_stochastically(base + change, dtype, seed=0).float()
    assert kept_share(rounded - base, change) == pytest.approx(1, abs=0.05)
    assert torch.equal(round_stochastically(base, dtype, seed=0).float(), base)


@pytest.mark.slow
@pytest.mark.parametrize("autocast", [False, True])
@pytest.mark.parametrize("kind", [torch.nn.Linear, Conv1D])
def test_trainer_keeps_a_small_adapter_and_has_pefts_gradient(kind, autocast):
    torch.manual_seed(0)
    base = kind(128, 96).requires_grad_(False)
    model = torch.nn.Sequential(base if autocast else base.bfloat16())
    config = LoraConfig(target_modules=["0"], fan_in_fan_out=kind is Conv1D)
    (layer,) = inject_adapter_in_model(config, model)
    prepare_adapters(model, {"dropout": 0})
    a, b = layer.lora_A["default"].weight, layer.lora_B["default"].weight
    x = torch.randn(2, 1024, layer.in_features, dtype=base.weight.dtype, requires_grad=True)
    with torch.autocast("cpu", enabled=autocast, cache_enabled=False):
        with adapters_off(model):
            before = layer(x)
        assert torch.equal(layer(x), before)
        torch.nn.init.normal_(b, std=1e-4)
        after, of_peft = layer(x), type(layer).forward(layer, x)
    with torch.no_grad():
        assert kept_share(after - before, x.float() @ a.T @ b.T) == pytest.approx(1, abs=0.05)
    upstream = torch.randn_like(after)
    actual, expected = (torch.autograd.grad(y, (x, a, b), upstream) for y in (after, of_peft))
    torch.testing.assert_close(actual, expected, rtol=0.02, atol=1e-3)


@pytest.mark.slow
def test_engine_gets_the_update_of_a_short_training(tmp_path):
    algo = make_algo(lora={"r": 8}, lr=1e-5)
    algo.configure_model()
    for weight in PolicyWeights.of(algo.policy).frozen.values():  # as published models are
        weight.data.copy_(weight.bfloat16())
    fit(tmp_path, algo=algo, precision="bf16-mixed")
    weights = PolicyWeights.of(algo.policy)
    for_engine = engine_weights(algo, algo.loop.run.engine.dtype)
    base, exact, synced = (
        torch.cat([weight.flatten().float() for _, weight in named])
        for named in (weights.base(), weights.merged(), for_engine)
    )
    assert kept_share(exact.bfloat16() - base, exact - base) < 0.5
    assert kept_share(synced.bfloat16() - base, exact - base) == pytest.approx(1, abs=0.05)


@pytest.mark.parametrize("dtype", [torch.bfloat16, torch.float16])
def test_nans_stay_whatever_their_bits(dtype):
    nans = torch.tensor([[0x7FFFFFFF, 0x7F800001, -1]], dtype=torch.int32).view(torch.float32)
    assert round_stochastically(nans, dtype, 0).isnan().all()
