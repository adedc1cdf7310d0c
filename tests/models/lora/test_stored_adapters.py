"""A peft adapter that is given as the model loads as the model that peft computes."""

import os
import shutil
from functools import partial

import peft
import pytest
import torch
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from rlzoo import GRPO
from rlzoo.algos.distillation.teachers import load_teacher
from rlzoo.cli.evaluate import configuration
from rlzoo.errors import UserError
from rlzoo.evaluation.runner import evaluate_model
from rlzoo.models import adapter_paths
from rlzoo.models.loading import load_config, load_model
from rlzoo.models.lora.adapters import initial_policy
from rlzoo.models.policy import load_policy
from rlzoo.models.saving import save_policy
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.models.weight_digests import are_same_weights, weight_digests
from tests.models import published_layouts as layouts
from tests.models.lora import sft_adapters as sft
from tests.models.lora.sft_adapters import ATTENTION, fine_tune, logprobs

pytestmark = pytest.mark.slow

CONTINUE = {"continue": True}
TEXT_CLASS = {"auto": AutoModelForCausalLM}
NEW_TOKEN = {"num_rows": 354}
WITH_TOWER = {"target_modules": ["q_proj", "in_proj_qkv", "qkv"], "modules_to_save": ["merger"]}
# Maps the name of each case to its base model and the arguments of `fine_tune`.
CASES = {
    "plain": (sft.tied, {"target_modules": "all-linear"}),
    "dora": (sft.untied, ATTENTION | {"use_dora": True}),
    "rslora": (sft.tied, ATTENTION | {"use_rslora": True, "layers_to_transform": [1]}),
    "pissa": (sft.tied, ATTENTION | {"init_lora_weights": "pissa"}),
    "biases": (sft.untied, ATTENTION | {"bias": "all", "lora_bias": True}),
    "saved_norm": (sft.tied, ATTENTION | {"modules_to_save": ["norm"]}),
    "saved_head": (sft.tied, ATTENTION | {"modules_to_save": ["lm_head"]}),
    "saved_embedding": (sft.tied, ATTENTION | {"modules_to_save": ["embed_tokens"]}),
    "saved_tied": (
        sft.tied,
        ATTENTION | {"modules_to_save": ["embed_tokens"], "ensure_weight_tying": True},
    ),
    "adapted_head": (sft.tied, {"target_modules": ["lm_head", "q_proj"]}),
    "adapted_embedding": (sft.tied, {"target_modules": ["embed_tokens", "q_proj"]}),
    "adapted_tied": (sft.tied, {"target_modules": ["embed_tokens"], "ensure_weight_tying": True}),
    "resized": (sft.tied, ATTENTION | NEW_TOKEN),
    "shrunk": (sft.untied, ATTENTION | {"num_rows": 352}),
    "token_rows": (sft.tied, ATTENTION | NEW_TOKEN | {"trainable_token_indices": [21, 353]}),
    "rows_and_head": (
        sft.untied,
        ATTENTION
        | NEW_TOKEN
        | {"trainable_token_indices": {"embed_tokens": [21]}, "modules_to_save": ["lm_head"]},
    ),
    "conv1d": (layouts.without_prefix, TEXT_CLASS | {"target_modules": ["c_attn", "c_proj"]}),
    "experts": (layouts.mixture, {"target_modules": ["q_proj", "gate_proj", "up_proj"]}),
    "whole_class": (layouts.nested, {"target_modules": r".*language_model.*\.(q_proj|out_proj)"}),
    "text_class": (layouts.nested, TEXT_CLASS | {"target_modules": r"model\.layers.*\.q_proj"}),
    "patterns": (
        layouts.nested,
        ATTENTION
        | {"rank_pattern": {"v_proj": 2}, "alpha_pattern": {"language_model.*q_proj": 64}},
    ),
    "tower": (layouts.nested, WITH_TOWER),
    "nested_by_prefix": (layouts.nested_by_prefix, {"target_modules": ["q_proj", "lm_head"]}),
    "nested_experts": (
        layouts.nested_mixture,
        ATTENTION | {"target_parameters": ["mlp.experts.gate_up_proj", "mlp.experts.down_proj"]},
    ),
}


@pytest.fixture
def make(tmp_path):
    """Returns a function that writes base/ and adapter/, and returns the peft model."""

    def write(case, **changes):
        write_base, options = CASES[case]
        write_base(tmp_path / "base")
        return fine_tune(tmp_path / "base", tmp_path / "adapter", **options | changes)

    return write


@pytest.fixture
def adapter(tmp_path):
    return tmp_path / "adapter"


def assert_same(model, other):
    torch.testing.assert_close(logprobs(model), logprobs(other), atol=2e-5, rtol=0)


def edit_weights(folder, change):
    file = folder / "adapter_model.safetensors"
    save_file(change({name: x.clone() for name, x in load_file(file).items()}), file)


@pytest.mark.parametrize("case", CASES)
def test_merged_model_equals_peft(case, make, adapter):
    tuned = make(case)
    model = load_model(str(adapter), dtype=torch.float32)
    assert_same(model, tuned)
    assert all(weight.requires_grad for weight in model.parameters())
    config = load_config(str(adapter)).get_text_config()
    head, embedding = model.get_output_embeddings(), model.get_input_embeddings()
    assert config.vocab_size == len(embedding.weight)
    assert config.tie_word_embeddings == (head.weight is embedding.weight)


@pytest.mark.parametrize("case", ["text_class", "tower"])
def test_multimodal_class_gets_the_adapter(case, make, adapter):
    tuned = make(case)
    model = load_model(str(adapter), dtype=torch.float32, images=True)
    assert_same(model, tuned)
    if case == "tower":
        expected = tuned.merge_and_unload().model.visual.state_dict()
        torch.testing.assert_close(model.model.visual.state_dict(), expected)


@pytest.mark.filterwarnings("ignore:Found unexpected adapter keys")  # those of the text class
@pytest.mark.parametrize("lora", [None, CONTINUE], ids=["merged", "continued"])
def test_saved_model_has_the_merged_tower(lora, make, adapter, tmp_path):
    tuned = make("tower")
    GRPO(adapter, lora=lora).save_pretrained(tmp_path / "saved")
    saved = [sft.load(tmp_path / "saved")]
    if lora:
        base = sft.load(tmp_path / "saved/adapter/base")
        assert sft.named_base(tmp_path / "saved/adapter") == base.name_or_path
        saved.append(peft.PeftModel.from_pretrained(base, tmp_path / "saved/adapter"))
    expected = tuned.merge_and_unload()
    for model in saved:
        assert_same(model, expected)
        tower = next(x for name, x in model.named_modules() if name.endswith(".visual"))
        torch.testing.assert_close(tower.state_dict(), expected.model.visual.state_dict())


@pytest.mark.parametrize("dtype", ["float32", "bfloat16"])
@pytest.mark.parametrize("case", ["whole_class", "nested_by_prefix"])
def test_untrained_tower_layers_need_no_copy_of_the_base(case, dtype, make, adapter, tmp_path):
    """SFT on text with `all-linear` adds LoRA layers to the tower, but leaves their B at zero."""

    def is_untrained(name):
        return "lora_B" in name and "language_model" not in name

    make(case, target_modules=["q_proj", "qkv"])
    assert any(map(is_untrained, load_file(adapter / "adapter_model.safetensors")))
    edit_weights(
        adapter,
        lambda weights: {name: 0 * x if is_untrained(name) else x for name, x in weights.items()},
    )
    policy = load_policy(str(adapter), lora=CONTINUE, dtype=dtype)
    save_policy(policy, load_tokenizer(str(adapter)), tmp_path / "saved")
    assert sft.named_base(tmp_path / "saved/adapter") == str(tmp_path / "base")
    assert not (tmp_path / "saved/adapter/base").exists()


def test_experts_of_transformers_4_are_merged(make, adapter, tmp_path):
    make("experts", **ATTENTION)
    sft.edit_config(adapter, target_modules=["q_proj", "v_proj", "down_proj"])
    merged = load_model(str(adapter), dtype=torch.float32)
    extra = {}
    for layer in range(2):
        for expert in range(2):
            a, b = torch.randn(4, 8), torch.randn(32, 4)
            name = f"base_model.model.model.layers.{layer}.mlp.experts.{expert}.down_proj"
            extra |= {f"{name}.lora_A.weight": a, f"{name}.lora_B.weight": b}
            merged.model.layers[layer].mlp.experts.down_proj.data[expert] += 2 * b @ a
    edit_weights(adapter, lambda weights: weights | extra)
    assert_same(load_model(str(adapter), dtype=torch.float32), merged)


@pytest.mark.parametrize("case", ["plain", "rslora", "rows_and_head", "whole_class", "conv1d"])
def test_continued_adapter_is_the_reference(case, make, adapter):
    tuned = make(case)
    policy = load_policy(str(adapter), lora=CONTINUE)
    assert_same(policy, tuned)
    trained = {name: x for name, x in policy.named_parameters() if x.requires_grad}
    assert len(trained) == sum(".lora_" in name for name, _ in tuned.named_parameters())
    for weight in trained.values():
        weight.data.zero_()
    with initial_policy(policy):
        assert_same(policy, tuned)


@pytest.mark.parametrize(
    ("case", "lora", "cause"),
    [
        ("dora", CONTINUE, "use_dora"),
        ("pissa", CONTINUE, "pissa"),
        ("nested_experts", CONTINUE, "target_parameters"),
        ("plain", CONTINUE | {"r": 8}, "Remove r"),
    ],
)
def test_continuing_rejects_what_would_change(case, lora, cause, make, adapter):
    make(case)
    with pytest.raises(UserError, match=rf"model\.lora\.continue.*{cause}"):
        GRPO(adapter, lora=lora)


@pytest.mark.parametrize("name", ["model.layers.7.mlp.up_proj.lora_A.weight", "score.weight"])
def test_weight_without_a_layer_is_an_error(name, make, adapter):
    make("whole_class")
    edit_weights(adapter, lambda x: x | {f"base_model.model.{name}": torch.ones(4, 32)})
    with pytest.raises(UserError, match=r"model\.base_model") as error:
        load_model(str(adapter), dtype=torch.float32)
    assert name.removesuffix(".lora_A.weight") in str(error.value)


def test_files_of_other_tools_load(make, adapter):
    tuned = make("plain")
    (adapter / "pytorch_model_fsdp.bin").touch()
    sft.edit_config(adapter, unsloth_training_method="lora")
    name = "base_model.model.model.layers.0.self_attn.unused_proj"
    idle = {f"{name}.lora_A.weight": torch.ones(4, 32), f"{name}.lora_B.weight": torch.zeros(32, 4)}
    edit_weights(adapter, lambda weights: weights | idle)
    assert_same(load_policy(str(adapter)), tuned)
    sft.edit_config(adapter, peft_version="99.0")
    with pytest.raises(UserError, match="Install peft 99"):
        load_policy(str(adapter))
    sft.edit_config(adapter, lora_alpha=0)
    with pytest.raises(UserError, match="lora_alpha of 0"):
        load_config(str(adapter))


def test_4_bits_leave_an_adapted_tower_unquantized(adapter, tmp_path):
    tower = {"hidden_size": 16, "num_hidden_layers": 1, "num_attention_heads": 2}
    tower |= {"intermediate_size": 16, "image_size": 8, "patch_size": 2}
    sections = {"text_config": layouts.TEXT, "vision_config": tower, "mm_tokens_per_image": 4}
    layouts.write(tmp_path / "base", "gemma3", **sections)
    tuned = fine_tune(tmp_path / "base", adapter, **ATTENTION).merge_and_unload()
    policy = load_policy(str(adapter), lora=CONTINUE, quantization="nf4")
    towers = [model.model.vision_tower.state_dict() for model in (policy, tuned)]
    torch.testing.assert_close(*towers)


def test_adapter_of_a_wider_model_is_an_error(make, adapter, tmp_path):
    make("plain")
    layouts.write(tmp_path / "other", "llama", **layouts.TEXT | {"hidden_size": 16})
    with pytest.raises(UserError, match="match no layer"):
        load_policy(str(adapter), base_model=str(tmp_path / "other"))


def fraction_kept(weights, base, exact):
    """Projects the change from the base model's weights on the adapter's exact change."""
    changes = [
        torch.cat([(model[name].float() - base[name]).flatten() for name in base])
        for model in (weights, exact)
    ]
    return float(changes[0] @ changes[1] / (changes[1] @ changes[1]))


def test_small_adapter_survives_bfloat16(make, adapter, tmp_path):
    exact = make("plain", size=5e-5).merge_and_unload().state_dict()
    base = sft.load(tmp_path / "base").state_dict()
    assert fraction_kept({name: x.bfloat16() for name, x in exact.items()}, base, exact) < 0.7
    rounded = load_model(str(adapter), dtype=torch.bfloat16)
    assert fraction_kept(rounded.state_dict(), base, exact) == pytest.approx(1, abs=0.05)
    teacher = load_teacher(str(adapter), torch.float32, is_mixed=True)
    torch.testing.assert_close(teacher.state_dict(), rounded.state_dict(), atol=0, rtol=0)


def test_4_bits_need_a_continued_adapter(make, adapter):
    make("plain")
    with pytest.raises(UserError, match=r"model\.lora\.continue=true"):
        load_policy(str(adapter), lora={"r": 2}, quantization="nf4")
    with pytest.raises(UserError, match=r"model\.lora\.continue=true"):
        GRPO(adapter, lora={"r": 2}, quantization="nf4")
    policy = load_policy(str(adapter), lora=CONTINUE, quantization="nf4")
    stored = load_file(adapter / "adapter_model.safetensors")
    layer = policy.model.layers[0].mlp.up_proj
    name = "base_model.model.model.layers.0.mlp.up_proj.lora_B.weight"
    assert torch.equal(layer.lora_B["default"].weight, stored[name])


def test_adapter_tokenizer_wins_unless_one_is_set(make, adapter, tmp_path):
    make("resized")
    sft.add_tokenizer(tmp_path / "base", adapter)
    tokenizer = load_tokenizer(str(adapter))
    assert tokenizer.chat_template == sft.TEMPLATE
    assert eos_token_ids(str(adapter), tokenizer) == [0, 353]
    assert load_tokenizer(str(adapter), tokenizer_path="tiny").chat_template != sft.TEMPLATE
    (adapter / "tokenizer.json").unlink()
    assert load_tokenizer(str(adapter)).chat_template == sft.TEMPLATE


class Payload:
    def __init__(self, file):
        self.file = file

    def __reduce__(self):
        return os.mkdir, (str(self.file),)


def test_monteclora_adapter_is_rejected_by_name(make, adapter):
    make("plain")
    sft.edit_config(adapter, monteclora_config={"num_samples": 8})
    with pytest.raises(UserError, match="sets monteclora_config: a MonteCLoRA adapter"):
        load_model(str(adapter), dtype=torch.float32)


def test_adapter_runs_no_code(make, adapter, tmp_path, monkeypatch):
    tuned = make("plain")
    marker = tmp_path / "ran"
    (tmp_path / "payload.py").write_text(f"open({str(marker)!r}, 'w')")
    monkeypatch.syspath_prepend(tmp_path)
    mapping = {"parent_library": "payload", "base_model_class": "Model"}
    sft.edit_config(adapter, auto_mapping=mapping, task_type=None, megatron_core="payload")
    file = adapter / "adapter_model.safetensors"
    torch.save({name: x.clone() for name, x in load_file(file).items()}, file.with_suffix(".bin"))
    file.unlink()
    read = partial(load_model, str(adapter), dtype=torch.float32)
    assert_same(read(), tuned)
    torch.save({"weight": Payload(marker)}, file.with_suffix(".bin"))
    with pytest.raises(UserError, match=r"adapter_model\.bin"):
        read()
    sft.edit_config(adapter, megatron_config={"size": 1})
    with pytest.raises(UserError, match="megatron_config"):
        read()
    assert not marker.exists()


def test_base_code_needs_trust(make, adapter, tmp_path):
    make("plain")
    base = tmp_path / "base"
    auto_map = {"AutoConfig": "custom.Config"}
    layouts.rewrite(base, layouts.read_weights(base), model_type="custom", auto_map=auto_map)
    (base / "custom.py").write_text(f"open({str(tmp_path / 'ran')!r}, 'w')")
    with pytest.raises(UserError, match="trust_remote_code"):
        load_config(str(adapter))
    assert not (tmp_path / "ran").exists()


def test_moved_base_is_found_or_named(make, adapter, tmp_path):
    tuned = make("plain")
    digests = weight_digests(str(adapter))
    assert not are_same_weights(digests, weight_digests(str(tmp_path / "base")))
    moved = shutil.move(tmp_path / "base", tmp_path / "a+b")
    with pytest.raises(UserError, match=r"model\.base_model"):
        load_config(str(adapter))
    assert_same(load_policy(str(adapter), base_model=str(moved)), tuned)
    assert weight_digests(f"{moved}+{adapter}") == digests
    sft.edit_config(adapter, base_model_name_or_path="a+b")
    sft.untied(adapter / "a+b")  # as if another tool had merged the adapter there
    assert_same(load_policy(str(adapter)), tuned)
    with pytest.raises(UserError, match=r"Remove model\.base_model"):
        load_policy("tiny", base_model=str(moved))


def test_hub_adapter_loads_from_the_cache(make, adapter, tmp_path, monkeypatch):
    tuned = make("plain")
    repository = tmp_path / "hub" / "models--owner--sft"
    commit = "a" * 40
    shutil.copytree(adapter, repository / "snapshots" / commit)
    (repository / "refs").mkdir()
    (repository / "refs" / "main").write_text(commit)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_CACHE", str(tmp_path / "hub"))
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    try:
        for name in ("owner/sft", f"owner/sft@{commit}"):
            assert_same(load_policy(name), tuned)
    finally:
        adapter_paths.download_adapter.cache_clear()


def test_adapter_in_a_subfolder_is_refused(make, adapter, tmp_path):
    def check(policy):
        GRPO(policy).policy_source.check_initial_weights()

    tuned = make("plain")
    GRPO(adapter, lora=CONTINUE).save_pretrained(tmp_path / "saved")
    check(tmp_path / "saved")
    sft.edit_config(adapter, base_model_name_or_path=None)
    base = str(tmp_path / "base")
    inner = shutil.move(adapter, tmp_path / "base" / "lora_adapter")
    for policy in (base, partial(load_policy, "tiny", init_from=base)):
        with pytest.raises(UserError, match="model.ignore_adapter=true") as error:
            check(policy)
        assert f"model={base}+{inner}" in str(error.value)
    with pytest.raises(UserError, match="model.ignore_adapter=true"):
        evaluate_model(configuration([f"model.path={base}", "eval=arithmetic"]))
    check(f"{base}+{inner}")
    check(partial(load_policy, base, ignore_adapter=True))
    assert_same(load_policy(str(inner)), tuned)


def test_adapter_that_peft_skipped_is_an_error(make, adapter):
    make("tower", **ATTENTION, modules_to_save=None)
    with pytest.warns(UserWarning, match="missing adapter keys"):
        model = peft.AutoPeftModelForCausalLM.from_pretrained(adapter)
    with pytest.raises(UserError, match="Pass the adapter's folder"):
        GRPO(model).policy_source.build()


def test_tokenizer_eos_does_not_copy_the_base(make, adapter, tmp_path):
    tuned = make("whole_class")
    tokenizer = load_tokenizer(str(adapter))
    tokenizer.eos_token = tokenizer.convert_ids_to_tokens(2)
    tokenizer.save_pretrained(adapter)
    GRPO(adapter, lora=CONTINUE).save_pretrained(tmp_path / "saved")
    saved = tmp_path / "saved" / "adapter"
    assert sft.named_base(saved) == str(tmp_path / "base")
    assert not (saved / "base").exists()
    assert_same(load_policy(str(saved), lora=CONTINUE), tuned)
