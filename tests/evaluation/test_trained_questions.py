"""A suite whose questions were trained on is warned of, in a run and in `rlzoo evaluate`."""

import pyarrow
import pyarrow.parquet as pq
import pytest

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.evaluation.suites import Suite
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.datamodule import RolloutDataModule
from rlzoo.samplers import Uniform
from tests.evaluation.evaluations import passed
from tests.helpers import number_run


@pytest.mark.parametrize(("split", "is_trained_on"), [("train", True), ("test", False)])
def test_run_warns_of_a_suite_that_it_trains_on(split, is_trained_on, caplog):
    source = ArithmeticPrompts(num_train=8, num_val=4)
    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 16}
    data = RolloutDataModule(source, load_tokenizer("tiny"), Uniform(), **sizes)
    data.setup("fit")
    Suite(ArithmeticPrompts(num_train=12, num_test=12), split=split).prepare("mine", data)
    assert ("eval.mine: 8 of 12 questions are also training" in caplog.text) == is_trained_on
    assert ("training prompts" in caplog.text) == is_trained_on


@pytest.mark.slow
def test_evaluation_warns_of_questions_in_the_rollouts(tmp_path, caplog):
    run = number_run.train(tmp_path / "run", max_responses=32, max_response_tokens=2, val_every=0)
    trained = pq.read_table(run / "rollouts" / "step_000001.parquet")["question"][0].as_py()
    (run / "rollouts" / "step_000000.parquet").write_text("damaged")
    rows = [{"question": question, "answer": "1"} for question in (trained, "1 + 0", "0 + 1")]
    pq.write_table(pyarrow.Table.from_pylist(rows), tmp_path / "asked.parquet")
    settings = (f"eval={tmp_path / 'asked.parquet'}", "k=1", "max_response_tokens=2")
    for model in (run, run / "checkpoints" / "last.ckpt", run / "policy"):
        caplog.clear()
        passed(f"model={model}", *settings, f"run_dir={tmp_path / 'scores' / model.name}")
        assert "eval.file: 1 of 3 questions are also training prompts" in caplog.text
