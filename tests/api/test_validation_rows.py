"""Validation and test rows can be passed in memory, like the training rows."""

import pandas as pd
import pytest
from datasets import Dataset, DatasetDict

import rlzoo
from rlzoo import RolloutDataModule, Source
from rlzoo.errors import UserError
from rlzoo.models.policy import load_policy

pytestmark = pytest.mark.slow

ROWS = [{"question": f"{i}+1?", "answer": str(i + 1)} for i in range(24)]
SIZES = {"responses_per_prompt": 2, "responses_per_step": 4, "max_response_tokens": 2}


def held_out(data, split="val", **settings):
    module = RolloutDataModule(data, engine="transformers", **SIZES, **settings)
    steps = module.rollouts(load_policy("tiny"))
    next(steps)
    steps.close()
    return [prompt.answer for prompt in module.source.load(split)]


@pytest.fixture(autouse=True)
def in_empty_folder(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)


@pytest.mark.parametrize(
    ("table", "split"), [(list, "val"), (pd.DataFrame, "val"), (Dataset.from_list, "test")]
)
def test_data_module_accepts_rows(table, split):
    assert held_out(ROWS[2:], split, **{f"{split}_path": table(ROWS[:2])}) == ["1", "2"]


def test_each_source_has_its_own_rows():
    first, second = Dataset.from_list(ROWS[:1]), pd.DataFrame(ROWS[1:2])
    sources = {"a": Source(ROWS[2:9], val_path=first), "b": Source(ROWS[9:], val_path=second)}
    assert held_out(sources) == ["1", "2"]
    sources = {"a": Source(ROWS[2:9]), "b": Source(ROWS[9:])}
    assert held_out(sources, val_path=[first, second]) == ["1", "2"]


def test_run_stores_its_validation_rows(tmp_path):
    validation = {"data.val_path": Dataset.from_list(ROWS[:2])}
    run = rlzoo.train(data=ROWS[2:], max_responses=4, run_dir="run", **SIZES, **validation)
    (file,) = (tmp_path / "run/inputs/val_path").iterdir()
    assert pd.read_parquet(file).to_dict("records") == ROWS[:2]
    assert file.name in (run.path / "config.yaml").read_text()


def test_error_names_the_setting():
    with pytest.raises(UserError, match="^val_path= is a DatasetDict.*pass one split"):
        rlzoo.train(data=ROWS, val_path=DatasetDict(test=Dataset.from_list(ROWS)), run_dir="run")
