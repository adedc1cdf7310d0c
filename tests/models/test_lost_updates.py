"""Half precision loses neither the updates of a loaded model, nor those of an earlier LoRA run."""

from functools import partial

import pytest
import torch
from lightning import Trainer

from rlzoo import GRPO, RolloutDataModule
from rlzoo.algos.distillation.teachers import load_teacher
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_frozen, load_policy
from rlzoo.models.saving import write_template
from tests.helpers import warm
from tests.helpers.parity_runs import by_parity
from tests.models.saved_policies import (
    FEW,
    LORA,
    SMALL_STEP,
    checkpoint_of,
    directory,
    fit,
    load,
)

pytestmark = pytest.mark.slow


def projections(model):
    weights = model.named_parameters()
    chosen = (x for name, x in weights if "_proj" in name and "lora" not in name and x.dim() == 2)
    return torch.cat([weight.detach().float().flatten() for weight in chosen])


def parity_data():
    sizes = FEW | SMALL_STEP | {"max_response_tokens": 4}
    return RolloutDataModule("arithmetic", reward=by_parity, temperature=3.0, **sizes)


def built(algo, **options):
    """Builds the policy as a Trainer with these options would."""
    algo.trainer = Trainer(accelerator="cpu", logger=False, **options)
    algo.configure_callbacks()
    algo.configure_model()
    return algo.policy


@pytest.fixture(scope="module")
def published(tmp_path_factory):
    """The tiny policy, stored in bfloat16."""
    return directory(load(TINY, dtype=torch.bfloat16), tmp_path_factory.mktemp("published"))


def test_loaded_bfloat16_model_trains_like_its_name(published, tmp_path):
    algos = [GRPO(policy, lr=1e-6, scheduler=None) for policy in (load(published), published)]
    for algo in algos:
        fit(algo, tmp_path, parity_data())
    loaded, named = (projections(algo.policy) for algo in algos)
    assert (loaded != projections(load(published))).float().mean() > 0.9
    assert torch.equal(loaded, named)


@pytest.mark.parametrize("is_function", [False, True])
@pytest.mark.parametrize(
    "precision, lora, dtype",
    [
        ("32-true", None, "float32"),
        ("bf16-mixed", None, "float32"),
        ("bf16-true", None, "bfloat16"),
        ("bf16-mixed", LORA, "bfloat16"),
    ],
)
def test_dtype_of_a_loaded_model(published, is_function, precision, lora, dtype):
    algo = GRPO(partial(load, published) if is_function else load(published), lora=lora)
    policy = built(algo, precision=precision)
    assert policy.get_input_embeddings().weight.dtype == getattr(torch, dtype)
    algo.policy_source.find_path()
    assert algo.policy_source.options["dtype"] == dtype


def test_resumed_run_keeps_bfloat16(published, tmp_path):
    first = fit(GRPO(load(published)), tmp_path, parity_data(), precision="bf16-true")
    first.save_checkpoint(tmp_path / "a.ckpt")
    algo = GRPO(load(published))
    fit(algo, tmp_path, parity_data(), ckpt_path=tmp_path / "a.ckpt")
    assert algo.policy.dtype == torch.bfloat16


def test_own_optimizer_may_not_lose_its_updates(published):
    policy = load(published)
    with warm.process_kept():
        steps = parity_data().rollouts(policy)
        next(steps)
        with pytest.raises(UserError, match="lr=1e-06 are rounded to 0 .* dtype=torch.float32"):
            torch.optim.AdamW(policy.parameters(), lr=1e-6).step()
        steps.close()
        steps = parity_data().rollouts(policy)
        next(steps)
        torch.optim.AdamW(policy.parameters(), lr=1e-2).step()
        steps.close()
    assert policy.dtype == torch.bfloat16


@pytest.fixture(scope="module")
def first_stage(published, tmp_path_factory):
    """A folder with the policy and the checkpoint of a LoRA run that has learned very little."""
    folder = tmp_path_factory.mktemp("first_stage")
    algo = GRPO(published, lora=LORA)
    torch.manual_seed(0)
    for name, weight in built(algo).named_parameters():
        if "lora_B" in name:
            weight.data.normal_(std=1e-5)
    algo.save_pretrained(folder / "policy")
    state = torch.load(checkpoint_of(algo, folder / "a.ckpt"), weights_only=False)
    torch.save(state | {"lora": algo.policy.lora}, folder / "a.ckpt")
    return folder


def fraction_kept(model, published, first_stage):
    """Returns how much of the first stage's update a pass in bfloat16 uses."""
    base = projections(load(published))
    update = projections(load(first_stage / "policy")) - base
    return float((projections(model).bfloat16().float() - base) @ update / (update @ update))


@pytest.mark.parametrize("start", ["policy", "policy/adapter", "a.ckpt"])
@pytest.mark.parametrize("use", ["evaluation", "bf16-mixed", "bf16-true", "full"])
def test_lora_update_survives_bfloat16(published, first_stage, start, use):
    path = str(first_stage / start)
    weights = {"path": published, "init_from": path} if start == "a.ckpt" else {"path": path}
    if use == "evaluation":
        model = load_frozen(**weights, dtype="bfloat16")
    elif use == "full":
        model = built(GRPO(partial(load_policy, **weights)), precision="bf16-mixed")
    else:
        model = built(GRPO(partial(load_policy, **weights), lora=LORA), precision=use)
    assert fraction_kept(load(first_stage / "policy"), published, first_stage) < 0.5
    assert fraction_kept(model, published, first_stage) == pytest.approx(1, abs=0.05)


def test_lora_run_teaches_with_its_update(published, first_stage):
    teacher = load_teacher(str(first_stage / "policy"), torch.float32, is_mixed=True)
    assert fraction_kept(teacher, published, first_stage) == pytest.approx(1, abs=0.05)


def test_second_stage_in_float32_is_exact(first_stage):
    policy = built(GRPO(first_stage / "policy", lora=LORA))
    assert torch.equal(projections(policy), projections(load(first_stage / "policy")))


def test_qlora_quantizes_the_exact_weights_of_a_lora_run(first_stage):
    path = str(first_stage / "policy")
    models = (load_frozen(path, dtype, quantization="nf4") for dtype in ("bfloat16", "float32"))
    half, exact = (model.model.layers[0].mlp.up_proj.weight for model in models)
    assert torch.equal(half.data, exact.data)
    assert torch.equal(half.quant_state.absmax, exact.quant_state.absmax)


def test_second_quantization_is_refused(tmp_path):
    path = directory(load(TINY), tmp_path)
    qlora = partial(GRPO, path, lora=LORA, quantization="nf4")
    qlora().policy_source.check_initial_weights()
    write_template(tmp_path, {}, quantization="nf4")
    built(GRPO(path, lora=LORA))
    with pytest.raises(UserError, match="model.quantization=nf4 would erase"):
        built(qlora())
