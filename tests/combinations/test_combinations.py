"""Every two features train together, and keep the invariants of a run."""

import functools
import json
from dataclasses import replace
from pathlib import Path

import pandas as pd
import pytest
import torch
from transformers import AutoModelForCausalLM, AutoModelForImageTextToText, LlamaConfig

from rlzoo_bench.families._tiny_image_models import noise, save_model
from tests.combinations.cases import FEATURES, case_id, pairs_in, pairwise_cases, required_pairs
from tests.combinations.runs import NUM_STEPS, Job, probe_logits
from tests.helpers.other_model import make_other_tokenizer
from tests.helpers.trained_prompts import assert_figures_match_files

CASES = pairwise_cases()
SMALL_MICROBATCHES = 16  # tokens
GRADIENT_ROUNDING = {"float32": 1e-4, "bf16_mixed": 0.05, "bf16_true": 0.05}  # of its norm


def test_cases_have_every_pair_and_follow_the_seed():
    values = [x for values in FEATURES.values() for x in values]
    assert len(values) == len({*values})
    assert set().union(*map(pairs_in, CASES)) == required_pairs()
    assert pairwise_cases() == CASES


def write_questions(folder, name, has_images):
    rows = [{"question": f"{name} {i}?", "answer": "1"} for i in range(32)]
    for i, row in enumerate(rows[::2] if has_images else []):
        row["image"] = str(folder / f"{name}{i}.png")
        noise(i).save(row["image"])
    file = folder / f"{name}.jsonl"
    file.write_text("".join(json.dumps(row) + "\n" for row in rows))
    return str(file)


def write_text_model(folder):
    """A random model that ends a response with a probability of about a quarter at each token."""
    tokenizer = make_other_tokenizer()
    config = LlamaConfig(
        **{"hidden_size": 64, "intermediate_size": 64, "num_hidden_layers": 1},
        **{"num_attention_heads": 2, "num_key_value_heads": 1, "max_position_embeddings": 512},
        vocab_size=len(tokenizer),
        bos_token_id=tokenizer.bos_token_id,
        eos_token_id=tokenizer.eos_token_id,
    )
    with torch.random.fork_rng(devices=[]):
        torch.manual_seed(0)
        model = AutoModelForCausalLM.from_config(config)
    model.get_input_embeddings().weight.data[:, 0] = 0.15  # in all hidden states, then
    model.get_output_embeddings().weight.data[tokenizer.eos_token_id, 0] = 0.8
    model.save_pretrained(folder)
    tokenizer.save_pretrained(folder)
    return str(folder)


def load_model(path, has_images):
    kind = AutoModelForImageTextToText if has_images else AutoModelForCausalLM
    return kind.from_pretrained(path)


@pytest.fixture(scope="module")
def make_inputs(tmp_path_factory):
    @functools.cache
    def make(has_images):
        folder = tmp_path_factory.mktemp("inputs")
        write_model = functools.partial(save_model, "idefics3") if has_images else write_text_model
        model = write_model(folder / "model")
        teacher = load_model(write_model(folder / "teacher"), has_images)
        teacher.get_output_embeddings().weight.data *= 1.5
        teacher.save_pretrained(folder / "teacher")
        questions = [write_questions(folder, "a", has_images), write_questions(folder, "b", False)]
        return {"model": model, "teacher": str(folder / "teacher"), "questions": questions}

    return make


def check_counts(run, folder):
    """Engine, ledger, metrics and rollout files count the same tokens."""
    counts = run["counts"]
    metrics = run["metrics"]
    assert metrics["rollout_step"] == NUM_STEPS
    streams = {name: counts.get(f"tokens/{name}", 0) for name in ("train", "pilot", "val")}
    assert sum(streams.values()) == run["engine_tokens"]
    assert metrics["tokens"] == streams["train"] + streams["pilot"]
    tables = [pd.read_parquet(file) for file in sorted(folder.glob("rollouts/step_*.parquet"))]
    assert len(tables) == NUM_STEPS
    table = pd.concat(x for x in tables if len(x))
    is_episode = "generated" in table
    lengths = table["generated"].map(sum) if is_episode else table["response_ids"].map(len)
    assert lengths.sum() + counts.get("fate/unfinished", 0) == streams["train"]
    num_open = metrics.get("partial/unfinished", 0) + metrics.get("partial/waiting", 0)
    assert len(table) + num_open == counts["responses/train"]
    assert_figures_match_files(run["prompts"], folder)


def check_export(run, job):
    """transformers alone reads the policy that trained, up to a small part of its change."""
    has_images = job.case["rollouts"] == "images"
    initial = load_model(job.inputs["model"], has_images)
    if job.case["precision"] == "bf16_true":
        initial.bfloat16()
    exported = load_model(f"{job.folder}/policy", has_images)
    change = (run["logits"] - probe_logits(initial)).norm()
    error = (run["logits"] - probe_logits(exported)).norm()
    rounds_adapters = {"bf16_true", "lora"} <= {*job.case.values()}  # when it merges them
    assert error < (0.5 if rounds_adapters else 0.01) * change


def check_resume(run, resumed):
    assert torch.equal(resumed["weights"], run["weights"])
    assert resumed["prompts"] == run["prompts"]
    for name in {*run["counts"], *resumed["counts"]}:
        if not name.endswith("/val"):  # Lightning skips the validation before a checkpoint
            assert resumed["counts"].get(name, 0) == run["counts"].get(name, 0), name


def check_microbatches(run, split, precision):
    """The first gradient after the resume is the same; the optimizer magnifies later errors."""
    for step, updates in split["gradients"].items():
        for (num_parts, gradient), (num_whole, expected) in zip(
            updates, run["gradients"][step], strict=True
        ):
            if expected.any():
                assert num_parts > num_whole
                assert (gradient - expected).norm() < GRADIENT_ROUNDING[precision] * expected.norm()
                return
    pytest.fail("No update after the resume has a gradient.")


def parameter(case):
    marks = [pytest.mark.vllm] if case["engine"] == "vllm" else []
    return pytest.param(case, id=case_id(case), marks=marks)


@pytest.mark.slow
@pytest.mark.sweep("usual")  # a case with vLLM on two ranks takes a minute
@pytest.mark.parametrize("case", [parameter(case) for case in CASES])
def test_invariants_hold(case, make_inputs, tmp_path):
    job = Job(case, make_inputs(case["rollouts"] == "images"), str(tmp_path / "whole"))
    run = job.run()
    assert run["ranks_agree"] and run["weights"].isfinite().all()
    assert not torch.equal(run["weights"], run["initial_weights"])
    check_counts(run, Path(job.folder))
    check_export(run, job)

    checkpoint = job.checkpoint(1 if case["resume"] == "within_epoch" else 2)
    resumed = replace(job, folder=str(tmp_path / "resumed"), ckpt_path=checkpoint)
    check_resume(run, resumed.run())
    split = replace(resumed, folder=str(tmp_path / "split"))
    split.tokens_per_microbatch = SMALL_MICROBATCHES
    check_microbatches(run, split.run(), case["precision"])
