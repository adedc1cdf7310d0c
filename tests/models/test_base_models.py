"""A base model, texts as prompts and a reward that is a number, with nothing else set."""

import csv
import re
import runpy
import shutil
from pathlib import Path

import pyarrow.parquet
import pytest
import torch
from transformers import AutoTokenizer, GPT2Config, GPT2LMHeadModel

import rlzoo
from rlzoo.api.trained_run import TrainedRun
from rlzoo.models.loading import TINY
from tests.rewards.classifiers import save_classifier

pytestmark = pytest.mark.slow

STARTS = ["It a", "It b", "This film a", "This film b", "This film c"]
# What only fits answers that are correct or wrong
JUDGING = re.compile(r"wrong|no answer|correct|avg@|accept_rate|not improved", re.IGNORECASE)


def share_of_vowels(completions, **columns):
    return [sum(letter in "aeiou" for letter in text) / (1 + len(text)) for text in completions]


@pytest.fixture(scope="module")
def base_model(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A random GPT-2 with a context of 48 tokens, and a tokenizer without chat template."""
    folder = tmp_path_factory.mktemp("base")
    for file in TINY.glob("*token*"):
        shutil.copy(file, folder)
    tokenizer = AutoTokenizer.from_pretrained(folder)
    torch.manual_seed(0)
    ids = {"bos_token_id": tokenizer.eos_token_id, "eos_token_id": tokenizer.eos_token_id}
    config = GPT2Config(
        vocab_size=len(tokenizer), n_positions=48, n_embd=32, n_layer=1, n_head=2, **ids
    )
    GPT2LMHeadModel(config).save_pretrained(folder)
    return folder


@pytest.fixture(scope="module")
def run(base_model, tmp_path_factory, request) -> tuple[TrainedRun, str]:
    """The run, and what it printed."""
    capture = request.config.pluginmanager.getplugin("capturemanager")
    capture.read_global_capture()
    run = rlzoo.train(
        model=base_model,
        data=STARTS,
        reward=share_of_vowels,
        num_threads=1,
        run_dir=str(tmp_path_factory.mktemp("runs") / "run"),
    )
    return run, capture.read_global_capture()[0]


def test_sizes_follow_data_and_model(run):
    run, _ = run
    data, longest = run.config.datamodule, max(map(len, STARTS))
    assert data.prompts_per_epoch == 4  # one of five is for validation
    assert data.responses_per_step == data.responses_per_prompt == 8
    assert data.max_prompt_tokens + data.max_response_tokens == 48
    assert data.max_prompt_tokens <= longest
    assert run.summary["responses"] == 3 * 4 * 8


def test_prompts_are_the_texts_alone(run):
    run, _ = run
    table = pyarrow.parquet.read_table(run.path / "rollouts" / "step_000000.parquet")
    assert {run.tokenizer.decode(ids) for ids in table["prompt_ids"].to_pylist()} <= {*STARTS}


def test_nothing_is_called_correct_or_wrong(run):
    run, output = run
    assert "validation" in output and not JUDGING.search(output)
    names = [*run.metrics.columns]
    assert "val/reward" in names
    assert not any(JUDGING.search(name.replace("_at_", "@")) for name in names)
    table = pyarrow.parquet.read_table(run.path / "rollouts" / "step_000000.parquet")
    assert table["verdict"].null_count == len(table)


def test_best_checkpoint_has_the_highest_reward(run):
    run, _ = run
    rows = csv.DictReader((run.path / "metrics.csv").open())
    rewards = {int(row["rollout_step"]): float(row["val/reward"] or "-inf") for row in rows}
    del rewards[0]  # before training
    best = max(rewards, key=rewards.__getitem__)
    assert (run.path / "checkpoints" / "best.ckpt").resolve().name == f"weights_{best:06d}.ckpt"


def test_trained_model_continues_and_is_evaluated(run, tmp_path):
    run, _ = run
    assert isinstance(run.generate("This film is", max_new_tokens=4), str)
    (tmp_path / "held_out.txt").write_text("That day\nOnce upon a time\n\nThey\n")
    result = run.evaluate(str(tmp_path / "held_out.txt"), k=2, max_response_tokens=4)
    assert result["questions"].tolist() == [3]
    assert 0 <= result["reward"].item() <= 1 and "avg_at_2" not in result


def test_the_example_trains(base_model, tmp_path, monkeypatch, capsys):
    """examples/sentiment.py, with random models and one update."""
    train, reward = rlzoo.train, save_classifier(tmp_path / "classifier")
    smaller = {"model": base_model, "reward": reward, "max_responses": 8, "max_response_tokens": 4}
    smaller |= {"num_threads": 1, "report": False, "run_dir": str(tmp_path / "run")}
    monkeypatch.setattr(rlzoo, "train", lambda **settings: train(**settings | smaller))
    example = runpy.run_path(str(Path(__file__).parents[2] / "examples" / "sentiment.py"))
    metrics = example["run"].metrics
    assert metrics["val/reward"].count() == 2  # before and after the update
    assert metrics["val/reward"].between(0, 1).sum() == 2
    assert capsys.readouterr().out.splitlines()[-1].startswith("The acting in this film")
