"""A run of another version goes on if corrections of rlzoo have changed its prompts."""

import json
import os
from dataclasses import replace

import pytest
import torch
from lightning import Callback

import rlzoo
from rlzoo import GRPO, RolloutDataModule
from rlzoo.data.prompts import FilePrompts
from rlzoo.errors import UserError
from rlzoo.migration import find_data_state
from rlzoo.records.cross_version_prompts import (
    allow_corrections,
    describe_data_files,
    source_digest,
    unexplained_changes,
)
from rlzoo.records.record import Record
from tests.api.plain_trainers import plain_trainer
from tests.helpers import warm

NOTICE = "different version of rlzoo"


@pytest.mark.parametrize(
    ("version", "change", "is_edited", "accepted"),
    [
        ("0.9.0", {}, False, [False, True]),
        ("0.9.0", {}, True, [True]),
        ("0.9.0", {"path": "copy.jsonl"}, False, [True]),
        ("0.9.0", {"path": "other/hub-name"}, False, []),
        ("0.9.0", {"answer_column": "b"}, False, []),
        (rlzoo.__version__, {}, False, []),
    ],
)
def test_only_changes_by_rlzoo_are_accepted(
    version, change, is_edited, accepted, tmp_path, monkeypatch
):
    """`accepted` lists the values of `has_same_ids` with which the run goes on."""
    monkeypatch.chdir(tmp_path)
    times = {"rows.jsonl": 3 if is_edited else 1, "copy.jsonl": 1, "last.ckpt": 2}
    for name, time in times.items():
        (tmp_path / name).touch()
        os.utime(name, (time, time))
    data = {"path": "rows.jsonl", "answer_column": "a"}
    assert accepted_cases(data, data | change, version) == accepted


def accepted_cases(before, now, version="0.9.0", data_files=None):
    record = Record({"data": before}, version=version).to_dict()
    state = {"rollout_step": 1, "fingerprint": {"train": {}}}
    run = {"record": record, "source_digest": source_digest(), "data_files": data_files}
    checkpoint = {"Data": state, "callbacks": {"Loop": run}}
    allow_corrections(checkpoint, "last.ckpt", Record({"data": now}))
    return [x for x in (False, True) if not unexplained_changes(["x"], state, x)]


@pytest.mark.parametrize("name", ["rows.jsonl", "data-0123456789ab.parquet"])
@pytest.mark.parametrize("is_described", [False, True])
def test_copy_of_the_data_counts_as_untouched(name, is_described, tmp_path):
    """An older checkpoint tells that only of saved rows, whose name is a hash of their content."""
    before, now = ({"path": str(tmp_path / folder / name)} for folder in "ab")
    for folder in "ab":
        (tmp_path / folder).mkdir()
        (tmp_path / folder / name).write_text("rows")
    files = describe_data_files(Record({"data": before})) if is_described else None
    is_known = is_described or name.startswith("data-")
    assert (False in accepted_cases(before, now, data_files=files)) == is_known


def test_file_that_changed_during_the_run_counts_as_edited(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    data = {"path": "rows.jsonl"}
    (tmp_path / "rows.jsonl").write_text("rows")
    files = describe_data_files(Record({"data": data}))
    (tmp_path / "rows.jsonl").write_text("other rows")
    (tmp_path / "last.ckpt").touch()
    assert accepted_cases(data, data, data_files=files) == [True]


def test_other_prompts_of_an_own_source_are_refused():
    data = {"_target_": "mine.Source"}
    assert accepted_cases(data, data, data_files=[]) == [True]


CORRECTIONS = {
    "answers": lambda prompts: [replace(x, answer=f"{x.answer}0") for x in prompts],
    "fewer": lambda prompts: prompts[3:],
}
SETTINGS = {"responses_per_prompt": 2, "responses_per_step": 4, "max_response_tokens": 4}
SETTINGS |= {"engine": "transformers", "val_responses": 1, "data.val_prompts": 2}


def by_parity(completions, **row):
    return [float(len(text) % 2) for text in completions]


class StopAt(Callback):
    def __init__(self, step):
        self.step = step

    def on_train_batch_end(self, trainer, *args):
        trainer.should_stop = trainer.datamodule.rollout_step >= self.step


def run_until(way, folder, steps, file, **settings):
    """Trains up to a rollout step, and returns the checkpoint."""
    settings |= SETTINGS | {"data": str(folder / "rows.jsonl"), "reward": by_parity}
    with warm.process_kept():
        if way == "trainer":
            trainer = plain_trainer(folder, max_steps=steps, max_epochs=-1, limit_val_batches=0)
            data = RolloutDataModule(seed=0, **settings)
            trainer.fit(GRPO("tiny", updates=1, seed=0), datamodule=data, ckpt_path=file)
            trainer.save_checkpoint(folder / f"{steps}.ckpt")
            return folder / f"{steps}.ckpt"
        settings |= {
            "algo.updates": 1,
            "report": False,
            "logger": "csv",
            "callbacks": [StopAt(steps)],
        }
        settings |= {"max_responses": 400, "val_every": 0}
        resume = "weights" if way == "weights" else "exact"
        rlzoo.train(run_dir=folder / "run", ckpt_path=file and "last", resume=resume, **settings)
    return (folder / "run" / "checkpoints" / "last.ckpt").resolve()


@pytest.mark.slow
@pytest.mark.sweep("command-fewer", "trainer")
@pytest.mark.parametrize(
    ("way", "correction", "settings"),
    [
        ("command", "fewer", {"sampler": "gvm"}),
        ("command", "answers", {"sampler": "gvm"}),
        ("weights", "fewer", {"max_staleness": 1}),
        ("trainer", "fewer", {"partial_rollout_tokens": 3}),
    ],
)
def test_corrected_run_says_so_once(way, correction, settings, tmp_path, monkeypatch, caplog):
    rows = [{"question": f"What is {i} + 1?", "answer": i + 1} for i in range(10)]
    (tmp_path / "rows.jsonl").write_text("".join(json.dumps(row) + "\n" for row in rows))
    # The run stops within an epoch, which takes all of its training prompts.
    file = run_until(way, tmp_path, 2, None, **settings)
    load = FilePrompts.load

    def load_corrected(self, split):
        prompts = load(self, split)
        return CORRECTIONS[correction]([*prompts]) if split == "train" else prompts

    monkeypatch.setattr(FilePrompts, "load", load_corrected)
    with pytest.raises(UserError, match="the training prompts differ"):
        run_until(way, tmp_path, 3, file, **settings)
    state = torch.load(file)
    state["callbacks"]["Loop"]["source_digest"] = "another commit"
    torch.save(state, file)
    file = run_until(way, tmp_path, 3, file, **settings)
    # The step has taken one step's responses, to within a group, also from a new allocation.
    position = find_data_state(torch.load(file))
    if "sampler" in settings:
        budgets = [*position["budgets"].values()][: position["next_prompt"]]
        num_steps = 1 if correction == "fewer" else 3
        assert sum(budgets[:-1]) < num_steps * SETTINGS["responses_per_step"] <= sum(budgets)
    file = run_until(way, tmp_path, 5, file, **settings)
    assert sum(NOTICE in record.message for record in caplog.records) == 1
    assert find_data_state(torch.load(file))["rollout_step"] == 5
