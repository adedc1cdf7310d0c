"""docs/tasks.md: its examples run, with the tiny policy in place of SmolLM2."""

import json

import pytest

import rlzoo
from tests.helpers.manual import follow_page
from tests.manual.short_runs import QUIET, SHORT_RESPONSES, TRAINING_ONLY, in_runs

pytestmark = pytest.mark.slow
STEP = "responses_per_step=32 val_responses=1"


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    stand_ins = {
        "HuggingFaceTB/SmolLM2-135M-Instruct": "tiny",
        "responses_per_step=64 max_responses=1024": f"{STEP} max_responses=32",
        "max_responses=256": f"{STEP} max_responses=32",
        "max_responses=768": f"{STEP} max_responses=96",
        "threshold: 0.5": "threshold: 0.1",
        "max_updates=200": "max_updates=1 updates_per_step=1",
        "eval=letter_counting": "eval=letter_counting eval.letter_counting.data.num_test=4",
        "eval=reasoning_gym": "eval=reasoning_gym eval.reasoning_gym.data.num_test=4 k=1",
        **in_runs(["arithmetic"], SHORT_RESPONSES, *TRAINING_ONLY),
        **in_runs(["gym"], "max_response_tokens=8"),
    }
    sizes = ("data.num_train=96", "data.num_val=8", "data.num_test=4")
    folder = tmp_path_factory.mktemp("tasks")
    return follow_page("docs/tasks.md", folder, replace=stand_ins, run_settings=(*QUIET, *sizes))


def load(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name)


def test_arithmetic_has_the_chosen_families_and_levels(reader):
    for row in map(json.loads, load(reader, "arithmetic").rollouts["row"]):
        assert row["family"] in ("sums", "products") and row["level"] in (1, 2)


def test_sums_have_no_chat_template(reader):
    run = load(reader, "sums")
    assert run.tokenizer.decode(run.rollouts["prompt_ids"][0]).endswith("=")


def test_accuracy_is_reported_by_length_and_by_task(reader):
    assert "by letters" in reader.output_of("eval=letter_counting")
    assert "by task" in reader.output_of("eval=reasoning_gym")
    assert {"val/task/chain_sum", "val/task/gcd"} <= {*load(reader, "gym").metrics}


def test_curriculum_adds_one_level_at_a_time(reader):
    assert [*load(reader, "curriculum").metrics["curriculum/level"].dropna()] == [1, 2, 3]
