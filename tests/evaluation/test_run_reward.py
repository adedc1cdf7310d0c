"""An evaluation grades with the run's reward, and scores only questions that show accuracy."""

import json
from pathlib import Path

import pytest
from omegaconf import OmegaConf

import rlzoo
from rlzoo.evaluation.rewards import judges_correctness
from rlzoo.evaluation.scores import read_figures, read_scores, suite_folder
from tests.evaluation import evaluations
from tests.helpers import warm

pytestmark = pytest.mark.slow
GREEDY = ("k=1", "temperature=0", "max_response_tokens=8", "num_threads=1")


def coded(completions, answer):
    """Accepts any response if the reference is "yes", and can't read the reference "?"."""
    return [None if reference == "?" else float(reference == "yes") for reference in answer]


def short(completions):
    return [float(len(text) < 20) for text in completions]


def write(path, answers):
    rows = ({"question": f"What is {i} + 7?", "answer": x} for i, x in answers.items())
    path.write_text("\n".join(map(json.dumps, rows)))
    return path


@pytest.fixture(scope="module")
def run(tmp_path_factory) -> Path:
    folder = tmp_path_factory.mktemp("coded")
    data = write(folder / "train.jsonl", dict.fromkeys(range(8), "yes"))
    val = write(folder / "val.jsonl", {50: "yes"})
    sizes = {"max_responses": 16, "responses_per_step": 16, "max_response_tokens": 4}
    settings = {"reward": f"{__name__}.coded", "val_path": str(val), "report": False}
    with warm.process_kept():
        return rlzoo.train(data=str(data), run_dir=folder / "run", **sizes, **settings).path


@pytest.fixture(scope="module")
def evaluated(run) -> Path:
    """Evaluates on two trained questions, four others and one with an unreadable reference."""
    answers = {0: "yes", 1: "yes", 10: "yes", 11: "no", 12: "no", 13: "no", 14: "?"}
    suites = f"eval=[{write(run.parent / 'mine.jsonl', answers)},arithmetic]"
    for name, model in (("after", run), ("before", run / "config.yaml")):
        folder = f"run_dir={run.parent / name}"
        evaluations.passed(
            f"model={model}", suites, "eval.arithmetic.data.num_test=2", *GREEDY, folder
        )
    return run.parent


def test_score_is_on_untrained_questions_with_a_reference(evaluated):
    figures = read_figures(evaluated / "after")["file"]
    assert (figures["avg_at_1"]["value"], figures["full_avg_at_1"]["value"]) == (0.25, 0.5)
    counts = "questions", "trained_questions", "questions_without_reference"
    assert [figures[name] for name in counts] == [4, 2, 1]
    assert "On all 6 questions, avg@1 is 50.0" in (evaluated / "after/figures.txt").read_text()
    assert read_figures(evaluated / "before")["file"]["avg_at_1"]["value"] == 0.5


def test_comparison_leaves_out_what_any_model_trained_on(evaluated):
    table = rlzoo.compare(evaluated / "before", evaluated / "after")
    assert [*table["file/avg_at_1"]] == [25, 25]


def test_rescoring_keeps_the_reward_of_each_suite(evaluated):
    evaluations.passed(f"rescore={evaluated / 'after'}")
    rescored = evaluated / "after-rescored"
    assert read_figures(rescored) == read_figures(evaluated / "after")
    for suite, name in (("file", "coded"), ("arithmetic", "MathReward")):
        assert name in (suite_folder(rescored, suite) / "_about.json").read_text()


def test_fully_trained_suite_says_so(run, tmp_path):
    suite = f"eval={run.parent / 'train.jsonl'}"
    output = evaluations.passed(f"model={run}", suite, *GREEDY, f"run_dir={tmp_path}")
    assert read_figures(tmp_path)["file"]["avg_at_1"]["value"] == 1
    assert "all questions are in the training data" in output


def test_second_stage_counts_the_questions_of_the_first_as_trained(run, tmp_path):
    data = write(tmp_path / "second.jsonl", dict.fromkeys(range(20, 28), "1"))
    settings = {"val_path": str(run.parent / "val.jsonl"), "report": False, "val_every": 0}
    sizes = {"max_responses": 16, "responses_per_step": 16, "max_response_tokens": 4}
    with warm.process_kept():
        second = rlzoo.train(
            model=f"{run}/policy", data=str(data), run_dir=tmp_path / "second", **sizes, **settings
        )
    suite = write(tmp_path / "mine.jsonl", dict.fromkeys([0, 20, 40], "1"))
    folder = tmp_path / "evaluation"
    evaluations.passed(f"model={second.path}", f"eval={suite}", *GREEDY, f"run_dir={folder}")
    assert read_figures(folder)["file"]["trained_questions"] == 2


class Maze:
    def reset(self, **row):
        pass

    def walk(self) -> str:
        """Takes a step."""
        return "a corridor"

    def get_reward(self):
        return 1.0


def test_chosen_environment_grades_with_its_reward(tmp_path):
    suite = write(tmp_path / "mine.jsonl", {1: "-1", 2: "-2"})
    folder = tmp_path / "evaluation"
    settings = f"environment={__name__}.Maze", f"eval={suite}", f"run_dir={folder}"
    evaluations.passed("model=tiny", *settings, *GREEDY)
    assert read_figures(folder)["file"]["avg_at_1"]["value"] == 1


def test_reward_that_may_not_be_loaded_stops(run, tmp_path):
    suite = f"eval={run.parent / 'val.jsonl'}"
    outcome = evaluations.run(f"model={run}", suite, "untrusted=true", f"run_dir={tmp_path}")
    assert outcome.code == 2 and "set reward=" in outcome.output


@pytest.mark.parametrize(("name", "expected"), [("coded", True), ("short", False)])
def test_style_score_does_not_judge_correctness(name, expected):
    node = {"_target_": "rlzoo.rewards.weighted.WeightedReward", "verdict": "custom"}
    node["parts"] = {"custom": {"_target_": f"{__name__}.{name}"}}
    assert judges_correctness(OmegaConf.create(node)) == expected


def test_agreement_is_no_accuracy(tmp_path):
    (tmp_path / "open.txt").write_text("What is 1 + 7?\nWhat is 2 + 7?")
    folder = tmp_path / "evaluation"
    settings = f"eval={tmp_path / 'open.txt'}", "reward=majority_vote", f"run_dir={folder}"
    evaluations.passed("model=tiny", *settings, "k=2", "max_response_tokens=32")
    figures = read_figures(folder)["file"]
    assert "agreement" in figures and "avg_at_2" not in figures
    assert "avg" not in read_scores(suite_folder(folder, "file")).by_question


def test_unparsable_reference_is_no_wrong_answer(tmp_path):
    file = write(tmp_path / "rows.jsonl", {11: "18", 12: "19", 13: "t(0,4]"})
    for files, count in (("[]", 2), ("[published]", 3)):
        folder = tmp_path / str(count)
        settings = f"eval={file}", f"eval.file.files={files}", f"run_dir={folder}"
        evaluations.passed("model=tiny", *settings, "temperature=0", "max_response_tokens=32")
        assert read_figures(folder)["file"]["questions"] == count
