"""QLoRA: a policy in 4 bits is the policy of its dequantized weights, wherever it is used."""

from functools import partial

import pytest
import torch
from lightning.pytorch.strategies import DDPStrategy
from peft import PeftModel, prepare_model_for_kbit_training

import rlzoo
from rlzoo import GRPO, PPO, RolloutDataModule
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.export import export
from rlzoo.memory.forecast import forecast_line
from rlzoo.models.flops import trunk_flops
from rlzoo.models.loaded import check_all_quantized, merged_copy
from rlzoo.models.lora.adapters import engine_weights, merged_weights, model_name
from rlzoo.models.policy import load_policy
from rlzoo.models.quantization import quantized_layers
from rlzoo_bench.families._tiny_image_models import save_model
from tests.helpers import warm
from tests.helpers.forked import forks_for_spawn
from tests.helpers.parity_runs import by_parity
from tests.models.loaded_models import (
    TOKENS,
    gpt2,
    load_in_4_bits,
    logits,
    tiny,
    with_trained_adapters,
)
from tests.models.saved_policies import (
    FEW,
    LORA,
    SIZES,
    SMALL_STEP,
    SaveLogprobs,
    assert_same_logprobs,
    checkpoint_of,
    directory,
    fit,
    load,
    load_adapter,
    logprobs,
    random_model,
    updated,
)

pytestmark = pytest.mark.slow

QLORA = {"lora": LORA, "quantization": "nf4"}


def after_a_pass(model):
    logits(model.eval())  # on some CPUs, bitsandbytes reorders the weights for it
    return model


def reloaded(path):
    return load(directory(load_in_4_bits(path), f"{path}-4bit"), device_map="cpu")


LOADED = {
    "plain": load_in_4_bits,
    "fp4": partial(load_in_4_bits, bnb_4bit_quant_type="fp4"),
    "double": partial(load_in_4_bits, bnb_4bit_use_double_quant=True),
    "storage": partial(load_in_4_bits, bnb_4bit_quant_storage="bfloat16"),
    "skipped": partial(load_in_4_bits, llm_int8_skip_modules=["lm_head", "up_proj"]),
    "prepared": lambda path: prepare_model_for_kbit_training(load_in_4_bits(path, "bfloat16")),
    "used": lambda path: after_a_pass(load_in_4_bits(path)),
    "used double": lambda path: after_a_pass(load_in_4_bits(path, bnb_4bit_use_double_quant=True)),
    "from 4-bit files": reloaded,
}


def algorithm_for(case, folder):
    """A policy in 4 bits, and the model that was quantized."""
    model = random_model(0, hidden_size=64, intermediate_size=128, tie_word_embeddings=True)
    model = {"gpt2": gpt2(353), "blocks across rows": tiny()}.get(case, model)
    path = directory(model, folder / "model")
    if case in LOADED:
        return GRPO(LOADED[case](path), lora=LORA), model
    if case == "peft":
        return GRPO(with_trained_adapters(load_in_4_bits(path), lora_alpha=0.1)), model
    return GRPO(path, **QLORA), model


@pytest.mark.sweep("name")
@pytest.mark.parametrize("case", ["name", "gpt2", "blocks across rows", "peft", *LOADED])
def test_engine_and_saved_files_have_the_policy(case, tmp_path):
    algo, original = algorithm_for(case, tmp_path)
    policy = updated(algo).policy
    for name, weight in merged_weights(policy):  # 4 bits change a weight by about a tenth
        expected = original.get_parameter(name)
        assert (weight - expected).norm() <= 0.2 * expected.norm()
    engine = TransformersEngine(algo.policy_source.engine_factory, [0], 1, device="cpu")
    for shares in (False, True, True):
        if shares:
            engine.follow(policy)
        engine.load_weights(engine_weights(updated(algo), "auto"), 0)
        (scores,) = engine.score(TOKENS.tolist())
        torch.testing.assert_close(scores, logprobs(policy), atol=1e-4, rtol=0)
    addresses = {x.data_ptr() for x in policy.parameters()}
    copies = [x for x in engine.model.parameters() if x.data_ptr() not in addresses]
    assert len(copies) == (1 if case == "skipped" else 0)  # a plain layer with its adapter merged
    algo.save_pretrained(tmp_path / "saved")
    export(checkpoint_of(algo, tmp_path / "a.ckpt"), tmp_path / "exported", str(tmp_path / "model"))
    for folder in (tmp_path / "saved", tmp_path / "exported"):
        assert_same_logprobs(load(folder), policy)
        assert_same_logprobs(load_adapter(folder / "adapter"), policy)


def test_gradient_is_that_of_the_dequantized_model():
    quantized = updated(GRPO("tiny", **QLORA))
    plain = updated(GRPO(merged_copy(load_policy("tiny", **QLORA)), lora=LORA))
    adapters = [[x for x in algo.parameters() if x.requires_grad] for algo in (quantized, plain)]
    for source, target in zip(*adapters, strict=True):
        target.data.copy_(source)
    for algo in (quantized, plain):
        algo.policy(TOKENS, labels=TOKENS).loss.backward()
    torch.testing.assert_close(*([x.grad for x in each] for each in adapters))
    assert model_name(quantized.policy) == model_name(plain.policy)
    assert trunk_flops(quantized.policy, TOKENS[0]) == trunk_flops(plain.policy, TOKENS[0])


@pytest.mark.parametrize("make", [tiny, partial(gpt2, 353)], ids=["tiny", "gpt2"])
def test_other_weights_are_loaded_with_their_scales(make, tmp_path):
    path = directory(make(), tmp_path / "model")
    full = updated(GRPO(path))
    full.save_pretrained(tmp_path / "full")
    expected = load_policy(str(tmp_path / "full"), **QLORA)
    started = load_policy(path, init_from=str(checkpoint_of(full, tmp_path / "a.ckpt")), **QLORA)
    resumed = load_policy(path, **QLORA)
    resumed.load_state_dict(expected.state_dict())
    assert all(torch.equal(logits(x), logits(expected)) for x in (started, resumed))


def test_settings_that_cannot_work_are_refused(tmp_path):
    for arguments in ({"policy": "tiny", "quantization": "nf4"}, {"policy": load_in_4_bits()}):
        with pytest.raises(UserError, match="needs adapters"):
            GRPO(**arguments)
    with pytest.raises(UserError, match="already loaded"):
        GRPO(tiny(), **QLORA)
    with pytest.raises(UserError, match="nf4"):
        GRPO("tiny", lora=LORA, quantization="int8")
    file = checkpoint_of(updated(GRPO("tiny", **QLORA)), tmp_path / "a.ckpt")
    with pytest.raises(UserError, match="saved with quantization=nf4"):
        updated(GRPO("tiny", lora=LORA)).on_load_checkpoint(torch.load(file))
    with pytest.raises(UserError, match="would quantize these layers"):
        rlzoo.train(model=LOADED["skipped"](), run_dir=str(tmp_path), lora=LORA)
    with pytest.raises(UserError, match="quantize any layer of Falcon"):
        load_policy(directory(random_model(0, "falcon"), tmp_path / "falcon"), **QLORA)
    for strategy in ("fsdp", "deepspeed_zero2"):
        options = ("model.quantization=nf4", "+model.lora.r=2", f"strategy={strategy}")
        assert "strategy=ddp" in warm.refused(tmp_path / strategy, *options)


# --- training -------------------------------------------------------------------------------------


def short_data():
    sizes = SIZES | {"max_response_tokens": 6, "temperature": 3.0}
    sizes |= {"responses_per_prompt": 4, "responses_per_step": 16}
    return RolloutDataModule("arithmetic", reward=by_parity, **FEW, **sizes)


@pytest.mark.sweep("GRPO-bfloat16-bf16-mixed")
@pytest.mark.parametrize(
    "algorithm, dtype, precision",
    [
        (GRPO, "float32", "bf16-mixed"),
        (GRPO, "bfloat16", "bf16-mixed"),
        (GRPO, "bfloat16", "32-true"),
        (GRPO, "float32", "bf16-true"),
        (PPO, "float32", "32-true"),
    ],
)
def test_adapters_train_in_every_precision(algorithm, dtype, precision, tmp_path, caplog):
    policy = partial(load_policy, "tiny", dtype, gradient_checkpointing=True)
    algo = algorithm(policy, lr=1e-3, kl_coef=0.1, updates=2, **QLORA)
    data = short_data()
    fit(algo, tmp_path, data, precision=precision)
    assert all(x.any() for name, x in algo.policy.named_parameters() if "lora_B" in name)
    assert data.engine.shared_policy is algo.policy and len(quantized_layers(algo.policy)) == 28
    forecast = data.resolved.forecast
    if precision != "bf16-true" and algorithm is GRPO:  # with float32 adapters and no critic
        measured = sum(x.nbytes for x in algo.state_dict().values())
        assert forecast.training["weights"] == pytest.approx(measured, rel=0.1)
    assert forecast.inputs.engine.weights < 0.25 * forecast.training["weights"]
    assert "fast path" not in caplog.text and "KV cache" not in caplog.text


@pytest.mark.heavy
def test_loaded_model_trains_on_two_ranks(tmp_path):
    algo = GRPO(load_in_4_bits(), lr=1e-3, lora=LORA)
    strategy = DDPStrategy(start_method="forkserver")
    fit(algo, tmp_path, callbacks=[SaveLogprobs()], devices=2, strategy=strategy)
    algo.save_pretrained(tmp_path / "out")
    expected = torch.load(tmp_path / "1.pt")
    assert not torch.allclose(expected, logprobs(load_policy("tiny", **QLORA)), atol=1e-3)
    model = PeftModel.from_pretrained(load_in_4_bits(), tmp_path / "out" / "adapter").train()
    torch.testing.assert_close(logprobs(model), expected, atol=2e-4, rtol=0)


@pytest.mark.heavy
def test_run_resumes_and_is_not_quantized_again(tmp_path):
    settings = {"lr": 1e-3, "model.lora": LORA, "reward": by_parity, "temperature": 3.0}
    settings |= {"logger": "csv", "report": False, "sampler": "uniform", "num_val": 2}
    settings |= SIZES | {"max_response_tokens": 6, "max_responses": 64}

    def train(name, **changes):
        with warm.process_kept():
            return rlzoo.train(run_dir=str(tmp_path / name), **settings | changes)

    whole = train("whole", quantization="nf4")
    train("parts", model=load_in_4_bits(), max_responses=32)
    parts = train("parts", model=load_in_4_bits(), ckpt_path="last")
    assert torch.equal(logits(parts.model), logits(whole.model))
    for start in ("policy", "checkpoints/last.ckpt"):
        with pytest.raises(UserError, match="was trained with 4-bit quantization"):
            train("again", init_from=str(whole.path / start), quantization="nf4")


def test_engine_in_another_process_has_a_whole_copy(tmp_path):
    data = RolloutDataModule("arithmetic", **FEW, **SMALL_STEP | {"engine": "transformers_process"})
    with forks_for_spawn():
        trainer = fit(GRPO("tiny", updates=1, **QLORA), tmp_path, data)
    assert trainer.callback_metrics["logprob_gap/mean"] < 1e-4
    assert "unquantized copy" in forecast_line(data.resolved.forecast)


@pytest.mark.sweep("mamba")
@pytest.mark.parametrize("family", ["mamba", "falcon_mamba"])
def test_mamba_trains_in_4_bits(family, tmp_path):
    path = directory(random_model(0, family, initializer_range=0.1), tmp_path / "model")
    algo = GRPO(path, lora=LORA | {"target_modules": ["in_proj"]}, quantization="nf4")
    trainer = fit(algo, tmp_path)
    assert [*quantized_layers(algo.policy)] == ["backbone.layers.0.mixer.in_proj.base_layer"]
    assert trainer.callback_metrics["logprob_gap/mean"] < 1e-4


def test_skipped_vision_tower_is_accepted(tmp_path):
    model = load_policy(save_model("llava", tmp_path), **QLORA)
    assert "model.vision_tower" in model.config.quantization_config.llm_int8_skip_modules
    check_all_quantized(model)
    model.get_decoder().layers[0].mlp.up_proj = torch.nn.Linear(1, 1)
    with pytest.raises(UserError, match="would quantize these layers"):
        check_all_quantized(model)
