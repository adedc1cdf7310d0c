"""The entropy and the KL divergence from the initial policy that a study reports for each run."""

import json

import pytest
import torch
from omegaconf import OmegaConf
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo.cli.study import drift as study_drift
from rlzoo.evaluation.report.comparison.folders import read_result
from rlzoo.logs.run_settings import latest_settings
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from tests.helpers import number_run

pytestmark = pytest.mark.slow


@torch.no_grad()
def plain_kl(run, rows):
    """Returns KL(trained || initial) over the whole vocabulary, as a mean over response tokens."""
    models = [AutoModelForCausalLM.from_pretrained(x).double() for x in (run / "policy", TINY)]
    temperature = latest_settings(run)["datamodule"]["temperature"]
    divergences = []
    for row in rows:
        input_ids = torch.tensor([[*row.prompt_ids, *row.response_ids]])
        logits = [model(input_ids).logits[0, len(row.prompt_ids) - 1 : -1] for model in models]
        trained, initial = ((x / temperature).log_softmax(-1) for x in logits)
        divergences.append((trained.exp() * (trained - initial)).sum(-1))
    return float(torch.cat(divergences).mean())


def test_drift_is_of_the_prompts_and_responses_that_the_run_has(tmp_path, monkeypatch):
    """With its stop strings, without the prompts that it drops, and in any microbatches."""
    films = [*number_run.FILMS[8:], {"question": "The film was " + "very " * 200}]
    val_path = tmp_path / "val.jsonl"
    val_path.write_text("\n".join(map(json.dumps, films)))
    settings = {"on_too_long": "drop", "max_prompt_tokens": 64, "data.val_prompts": None}
    settings |= {"data": number_run.FILMS[:8], "val_path": str(val_path), "stop": ["="]}
    run = number_run.train(tmp_path / "run", **settings)
    rows = study_drift.validation_rows(run, OmegaConf.create(latest_settings(run)))
    tokenizer = load_tokenizer("tiny")
    texts = [tokenizer.decode(row.response_ids) for row in rows]
    assert len(texts) == 4
    assert any(text.endswith("=") for text in texts)
    assert not any("=" in text[:-1] for text in texts)
    whole = study_drift.measure_drift(run)
    monkeypatch.setattr(study_drift, "MAX_TOKENS", 1)
    in_parts = study_drift.measure_drift(run)
    assert whole["final"]["kl_to_start"] == pytest.approx(plain_kl(run, rows), rel=1e-3)
    assert in_parts["final"] == pytest.approx(whole["final"], abs=1e-5)
    assert in_parts["along"]["2"] == pytest.approx(whole["along"]["2"], abs=1e-5)


@pytest.mark.sweep("0-steps0")
@pytest.mark.parametrize(("every", "steps"), [(0, []), (2, ["1"])])
def test_drift_leaves_out_steps_without_a_rollout_file(tmp_path, every, steps):
    settings = {"callbacks.rollout_log.rollouts_every": every, "max_response_tokens": 4}
    run = number_run.train(tmp_path / "run", **settings)
    drift = study_drift.read_drift(run)
    assert [*drift["along"]] == steps
    assert read_result(run, ("A",)).totals["entropy"] == drift["final"]["entropy"] > 0


def test_drift_begins_at_the_quantized_and_untruncated_policy(tmp_path):
    settings = {"lora": {"r": 2}, "quantization": "nf4", "lr": 1e-9, "max_responses": 16}
    settings |= {"top_k": 2, "allow_truncated_sampling": True, "max_response_tokens": 8}
    drift = study_drift.measure_drift(number_run.train(tmp_path / "run", **settings))
    assert drift["final"]["kl_to_start"] == pytest.approx(0, abs=1e-4)
    assert drift["along"] == {}


class Greeter:
    def reset(self, **row):
        return " hello"

    def greet(self) -> str:
        """Greets."""
        return "hello"


def test_final_drift_is_sampled_in_the_environment(tmp_path):
    settings = {"environment.describe": False, "max_responses": 16, "max_response_tokens": 4}
    settings |= {"reward": study_drift.zero_reward}
    run = number_run.train(tmp_path / "run", environment=Greeter, **settings)
    rows = study_drift.validation_rows(run, OmegaConf.create(latest_settings(run)))
    tokenizer = load_tokenizer("tiny")
    assert {"hello" in tokenizer.decode(row.prompt_ids) for row in rows} == {True}


def test_a_supervised_run_has_a_final_drift(tmp_path):
    """Its chats have no reference answers, and its settings none for sampling."""
    rows = [
        {"messages": [{"role": "user", "content": f"{i}+1"}, {"role": "assistant", "content": "a"}]}
        for i in range(12)
    ]
    settings = {"batch_size": 4, "updates_per_step": 2, "max_updates": 4, "lr": 1e-2}
    settings |= {"num_threads": 1, "logger": "csv", "report": False, "data.val_prompts": 4}
    run = rlzoo.train(algo="sft", data=rows, run_dir=tmp_path / "run", **settings).path
    drift = study_drift.read_drift(run)
    assert drift["along"] == {}
    assert drift["final"]["entropy"] > 0
    assert drift["final"]["kl_to_start"] > 0
    assert read_result(run, ("SFT",)).totals.items() >= drift["final"].items()
