"""docs/sft.md: its examples run, and do what the page says."""

import json
import re

import pytest

import rlzoo
from tests.helpers.doc_pages import ROOT
from tests.helpers.manual import follow_page
from tests.loop.supervised.chat_models import data_from, template, tokenizer_with, trained
from tests.manual.short_runs import NO_CHECKPOINT, NO_VALIDATION, QUIET, in_python, in_runs

pytestmark = pytest.mark.slow
PAGE = "docs/sft.md"


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    stand_ins = {
        "range(100, 500, 13)": "range(10, 20)",  # sums that need fewer updates
        "range(100, 500, 17)": "range(10, 20)",
        "max_updates=200 run_dir": "max_updates=10 updates_per_step=5 run_dir",
        "max_updates=200\n)": "max_updates=2, updates_per_step=2\n)",
        "max_updates=50": "max_updates=2 updates_per_step=2",
        "max_responses=256": "max_responses=64 responses_per_step=64 val_responses=1",
        **in_runs(["rl"], NO_VALIDATION, NO_CHECKPOINT),
        **in_python(QUIET),
    }
    folder = tmp_path_factory.mktemp("sft")
    return follow_page(PAGE, folder, replace=stand_ins, run_settings=QUIET)


def load(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name)


def test_validation_loss_falls(reader):
    first, last = load(reader, "start").metrics["val/loss"].dropna()
    assert last < first


def test_rl_takes_the_answers_from_the_boxes(reader):
    for response in load(reader, "rl").rollouts.itertuples():
        assert int(response.answer) == sum(map(int, re.findall(r"\d+", response.question)))


def test_short_run_has_a_constant_rate(reader):
    metrics = load(reader, "short").metrics
    assert [*metrics["updates"]] == [10, 20]
    assert [*metrics["lr"]] == pytest.approx([1e-4, 1e-4])


def trained_text(row, folder):
    path = folder / "row.jsonl"
    path.write_text(json.dumps(row))
    data = data_from(path, tokenizer_with(folder, template()), assistant_turns="all")
    return "".join(text for _, text in trained(data))


def test_turn_with_weight_0_is_not_trained(reader, tmp_path):
    text = trained_text(reader.scope["chats"][0], tmp_path)
    assert "{11}" in text and "{13}" in text
    assert "know" not in text


def test_thoughts_and_calls_are_trained_but_no_results(tmp_path):
    (row,) = re.findall(r"```json\n(.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)
    text = trained_text(json.loads(row), tmp_path)
    assert "I should multiply." in text and '"a": 17' in text and "It is 391." in text
    assert text.count("391") == 1
