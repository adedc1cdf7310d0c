"""What is saved, loaded by transformers or peft alone, is the policy that was trained."""

import json
import shutil
from functools import partial
from types import SimpleNamespace

import pytest
import torch
from peft import PeftModel
from transformers import AutoTokenizer, GenerationConfig, pipeline

import rlzoo
from rlzoo import GRPO, RolloutDataModule
from rlzoo.algos.base.pretrained import policy_origin
from rlzoo.callbacks import Export
from rlzoo.config.import_guard import StoredRun
from rlzoo.errors import UserError
from rlzoo.export import export
from rlzoo.export.conversion import complete_origin
from rlzoo.models.loading import TINY
from rlzoo.models.origin import trained_tokenizer
from rlzoo.models.policy import load_policy
from rlzoo.models.source import PolicySource
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.own_files import reserve
from rlzoo_bench.families._tiny_models import tiny_model
from tests.helpers import warm
from tests.helpers.covering import covering_cases
from tests.models.loaded_models import tiny, with_trained_adapters
from tests.models.saved_policies import (
    FEW,
    LORA,
    SMALL_STEP,
    assert_same_logprobs,
    checkpoint_of,
    directory,
    fit,
    load,
    load_adapter,
    random_model,
    updated,
)


def contents(folder):
    return {file: file.read_bytes() for file in folder.rglob("*") if file.is_file()}


# --- every two choices together -------------------------------------------------------------------


@pytest.fixture(scope="module")
def used_folder(tmp_path_factory):
    """Another model in shards with its tokenizer, adapters, and a file of the user."""
    folder = tmp_path_factory.mktemp("used")
    tokenizer = AutoTokenizer.from_pretrained(TINY)
    tokenizer.chat_template = {"default": "old", "tool_use": "old"}
    directory(random_model(7), folder, tokenizer, max_shard_size=10_000)
    for path in (folder, folder / "adapter"):
        with_trained_adapters(random_model(7)).save_pretrained(path)
    (folder / "special_tokens_map.json").write_text('{"eos_token": "<|user|>"}')
    (folder / "notes.txt").write_text("mine")
    return folder


def policy_of(origin, dtype, is_tied, tokenizer, folder):
    """What a user passes as the policy. A loaded model gets rows for added tokens in memory."""
    is_loaded = origin in ("loaded", "merged")
    settings = {"tie_word_embeddings": is_tied} | (
        {} if is_loaded else {"vocab_size": len(tokenizer)}
    )
    path = directory(random_model(0, **settings).bfloat16().float(), folder / "model")
    if origin == "name":
        return partial(load_policy, path, dtype)
    if origin == "init_from":
        other = directory(random_model(1, **settings), folder / "other")
        return partial(load_policy, path, dtype, init_from=other)
    model = load(path, dtype=dtype)
    if origin == "merged":
        model = with_trained_adapters(model).merge_and_unload().requires_grad_(True)
    model.resize_token_embeddings(len(tokenizer), mean_resizing=False)
    return model


CASES = covering_cases(
    ["name", "loaded", "merged", "init_from"],
    ["full", "lora"],
    ["float32", "bfloat16"],
    ["same", "added"],
    ["untied", "tied"],
    ["new", "used"],
    first=[
        ("name", "lora", "float32", "same", "untied", "new"),
        ("merged", "lora", "bfloat16", "added", "tied", "used"),
        # Each of these has another reason to save the base beside the adapters, or not to.
        ("loaded", "lora", "bfloat16", "same", "tied", "new"),
        ("loaded", "lora", "float32", "added", "untied", "used"),
        ("merged", "lora", "float32", "same", "untied", "new"),
        ("name", "lora", "bfloat16", "added", "tied", "new"),
    ],
)


@pytest.mark.quick("name-lora-float32-same-untied-new")
@pytest.mark.sweep("merged-lora-bfloat16-added-tied-used")
@pytest.mark.parametrize("origin, training, dtype, tokens, head, target", CASES)
def test_saved_files_give_the_policy(
    origin, training, dtype, tokens, head, target, used_folder, tmp_path
):
    tokenizer = AutoTokenizer.from_pretrained(TINY)
    if tokens == "added":
        tokenizer.add_special_tokens({"eos_token": "<done>"})
    policy = policy_of(origin, dtype, head == "tied", tokenizer, tmp_path)
    algo = updated(GRPO(policy, lora=LORA if training == "lora" else None))
    algo.policy_origin = policy_origin(algo.policy_source, SimpleNamespace(tokenizer=tokenizer))
    out = tmp_path / "out"
    if target == "used":
        shutil.copytree(used_folder, out)
    algo.save_pretrained(out, tokenizer)
    second = tmp_path / "second"
    if target == "used":  # which `export` refuses
        shutil.copytree(used_folder, reserve(second, "policy"))
        trainer = SimpleNamespace(is_global_zero=True, callbacks=[])
        Export(second, tokenizer).on_train_end(trainer, algo)
    else:
        export(checkpoint_of(algo, tmp_path / "last.ckpt"), second)

    saved = {out: load, second / "policy" if target == "used" else second: load}
    for adapter in (out / "adapter", second / "adapter"):
        assert (adapter / "adapter_config.json").exists() == (training == "lora")
        if training == "lora":
            saved[adapter] = load_adapter
    for folder, read in saved.items():
        model = read(folder)
        assert_same_logprobs(model, algo.policy)
        assert tokenizer.eos_token_id in torch.tensor(model.generation_config.eos_token_id)
        loaded = AutoTokenizer.from_pretrained(folder)
        for name in ("vocab", "eos_token", "chat_template"):
            assert getattr(loaded, name) == getattr(tokenizer, name)
        if read is load_adapter and origin != "init_from":
            is_on_disk = origin != "merged" and tokens == "same"
            assert (folder / "base").exists() != is_on_disk


# --- folders --------------------------------------------------------------------------------------


@pytest.mark.slow
def test_files_of_another_model_are_moved_not_deleted(used_folder, tmp_path, caplog):
    shutil.copytree(used_folder, tmp_path, dirs_exist_ok=True)
    before = contents(tmp_path)
    GRPO("tiny").save_pretrained(tmp_path)
    gone = {file for file in before if not file.exists()}
    assert {tmp_path / "adapter_config.json", tmp_path / "model.safetensors.index.json"} < gone
    moved = {tmp_path / "replaced-1" / file.relative_to(tmp_path): before[file] for file in gone}
    assert contents(tmp_path / "replaced-1") == moved and "replaced-1" in caplog.text
    assert (tmp_path / "notes.txt").read_text() == "mine"


@pytest.mark.slow
def test_failed_save_keeps_the_earlier_one(tmp_path):
    algo = updated(GRPO("tiny"))
    algo.save_pretrained(tmp_path)
    before = contents(tmp_path)
    tokenizer = AutoTokenizer.from_pretrained(TINY)
    tokenizer.init_kwargs["unwritable"] = object()
    with pytest.raises(TypeError):
        updated(algo).save_pretrained(tmp_path, tokenizer)
    assert contents(tmp_path) == before


@pytest.mark.slow
@pytest.mark.parametrize("target", ["model", "adapter"])
def test_saving_twice_over_the_files_that_were_loaded(target, tmp_path):
    path = directory(random_model(0), tmp_path / "model")
    with_trained_adapters(load(path), use_rslora=True).save_pretrained(tmp_path / "adapter")
    algo = GRPO(PeftModel.from_pretrained(load(path), tmp_path / "adapter"))
    for _ in range(2):
        updated(algo).save_pretrained(tmp_path / target)
        assert_same_logprobs(load(tmp_path / target), algo.policy)
        assert_same_logprobs(load_adapter(tmp_path / target / "adapter"), algo.policy)


@pytest.mark.slow
@pytest.mark.parametrize("change", ["config", "deleted", "working directory", "tied by hand"])
def test_adapter_finds_its_base_after_a_change(change, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    options = {"rms_norm_eps": 0.1} if change == "config" else {}
    model = load(directory(random_model(0), "model"), **options)
    if change == "tied by hand":
        model.lm_head.weight = model.model.embed_tokens.weight
    algo = updated(GRPO(model, lora=LORA))
    if change == "deleted":
        shutil.rmtree("model")
    algo.save_pretrained("out")
    monkeypatch.chdir("out")
    assert_same_logprobs(load_adapter("adapter"), model)


@pytest.mark.slow
@pytest.mark.parametrize("family", ["qwen2", "mixtral"])  # whose experts are split when saved
def test_large_model_is_written_in_several_files(family, tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.models.model_files.SHARD_BYTES", 1000)
    path = directory(random_model(0, family, num_hidden_layers=2), tmp_path)
    algo = updated(GRPO(path))
    algo.save_pretrained(tmp_path)
    assert len([*tmp_path.glob("*.safetensors")]) == 4
    assert_same_logprobs(load(tmp_path), algo.policy)


@pytest.mark.slow
def test_adapters_of_a_mixtures_dense_layers_load_in_peft(tmp_path):
    path = directory(tiny_model("glm4_moe"), tmp_path / "model")
    algo = updated(GRPO(path, lora=LORA))
    algo.save_pretrained(tmp_path / "out")
    assert_same_logprobs(load_adapter(tmp_path / "out" / "adapter"), algo.policy)


@pytest.mark.slow
def test_checkpoint_writes_no_file_outside_its_model(tmp_path):
    algo = updated(GRPO("tiny"))
    algo.policy_origin = {"model_files": {str(tmp_path / "outside"): ""}}
    with pytest.raises(UserError, match="damaged"):
        export(checkpoint_of(algo, tmp_path / "last.ckpt"), tmp_path / "out")
    assert not (tmp_path / "outside").exists()


@pytest.mark.slow
def test_bfloat16_adapters_survive_the_other_merges(tmp_path):
    algo = updated(GRPO(tiny(dtype=torch.bfloat16), lora=LORA))
    algo.policy.save_pretrained(tmp_path / "out")
    started = load_policy("tiny", init_from=str(checkpoint_of(algo, tmp_path / "last.ckpt")))
    for model in (load(tmp_path / "out"), started):
        assert_same_logprobs(model, algo.policy)


# --- where responses end --------------------------------------------------------------------------


@pytest.mark.slow
@pytest.mark.parametrize("own_limit, expected", [(2048, 3072), (4096, 4096), (None, None)])
def test_saved_policy_may_respond_as_long_as_in_training(own_limit, expected, tmp_path):
    model = random_model(0)
    model.generation_config.max_new_tokens = own_limit
    algo = updated(GRPO(directory(model, tmp_path / "model")))
    data = SimpleNamespace(max_response_tokens=3072)
    algo.policy_origin = policy_origin(algo.policy_source, data)
    export(checkpoint_of(algo, tmp_path / "last.ckpt"), tmp_path / "out")
    assert GenerationConfig.from_pretrained(tmp_path / "out").max_new_tokens == expected


@pytest.mark.parametrize("stored, expected", [(3072, 3072), ("auto", None)])
def test_older_checkpoint_takes_the_limit_from_its_settings(stored, expected):
    run = StoredRun({"datamodule": {"max_response_tokens": stored}})
    assert complete_origin({}, run, is_model_given=False).get("max_response_tokens") == expected


@pytest.mark.slow
def test_stop_strings_reach_generate_and_the_next_stage(tmp_path):
    algo = GRPO("tiny", lora=LORA, updates=1)
    data = RolloutDataModule("arithmetic", stop=["+"], **FEW, **SMALL_STEP)
    fit(algo, tmp_path, data).save_checkpoint(tmp_path / "last.ckpt")
    export(tmp_path / "last.ckpt", tmp_path / "out")
    chat = [{"role": "user", "content": "What is 12 + 30?"}]
    for model in (load(tmp_path / "out"), load_adapter(tmp_path / "out" / "adapter")):
        generate = pipeline("text-generation", model, tokenizer=str(tmp_path / "out"))
        options = {"tokenizer": generate.tokenizer, "do_sample": False, "return_full_text": False}
        assert generate(chat, **options)[0]["generated_text"].strip().endswith("+")
    for stop, expected in ((None, ["+"]), ([], None)):
        algo = GRPO(tmp_path / "out", updates=1)
        fit(algo, tmp_path, RolloutDataModule("arithmetic", stop=stop, **FEW, **SMALL_STEP))
        algo.save_pretrained(tmp_path / "next")
        assert load(tmp_path / "next").generation_config.stop_strings == expected


@pytest.mark.slow
@pytest.mark.parametrize("eos_token", ["<|system|>", "<|end|>"])
def test_supervised_policy_stops_at_its_end_token(eos_token, tmp_path):
    tokenizer = AutoTokenizer.from_pretrained(TINY, eos_token=eos_token)
    tokenizer.chat_template = tokenizer.chat_template.replace("<|end|>", "<|system|>")
    rows = [{"question": f"What is {i} + 1?", "solution": str(i + 1)} for i in range(20)]
    settings = {"datamodule.batch_size": 4, "updates_per_step": 1, "limits.max_updates": 1}
    settings |= {"run_dir": str(tmp_path), "logger": "csv", "report": False}
    settings |= {"callbacks.validation": None}
    with warm.process_kept():
        rlzoo.train(algo="sft", data=rows, tokenizer=tokenizer, **settings)
    saved = json.loads((tmp_path / "policy" / "generation_config.json").read_text())
    assert saved["eos_token_id"] == tokenizer.convert_tokens_to_ids(["<|end|>", "<|system|>"])


@pytest.mark.parametrize(
    ("name", "value"), [("chat_template", "{{ messages[0].content }}"), ("eos_token", "<|user|>")]
)
def test_origin_keeps_a_change_to_the_models_own_tokenizer(name, value):
    source = PolicySource("tiny", None, None)
    data = SimpleNamespace(tokenizer=load_tokenizer("tiny"))
    assert "tokenizer_files" not in policy_origin(source, data)
    setattr(data.tokenizer, name, value)
    assert getattr(trained_tokenizer(policy_origin(source, data), "tiny", False), name) == value
