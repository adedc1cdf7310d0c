"""Stop strings from training to evaluation. The tiny policy writes steps such as `12+5=17`."""

import json
import re

import lightning
import pandas as pd
import pytest

import rlzoo
from rlzoo.errors import UserError
from tests.engines.stopping_model import model_with_stop_strings

pytestmark = pytest.mark.slow

QUESTIONS = [{"question": f"What is {10 + i} + 21 + 3?", "answer": str(34 + i)} for i in range(12)]
SIZES = {
    "prompts_per_epoch": 4,
    "responses_per_prompt": 2,
    "responses_per_step": 8,
    "max_response_tokens": 24,
    "val_responses": 1,
}


class Texts:
    """A reward that keeps the responses by the column `use` of their rows."""

    def __init__(self):
        self.by_use = {}

    def __call__(self, completions, use, **columns):
        for text, name in zip(completions, use, strict=True):
            self.by_use.setdefault(name, []).append(text)
        return [float(len(text) % 2) for text in completions]


def write(folder, use, rows=QUESTIONS):
    file = folder / f"{use}.jsonl"
    file.write_text("".join(json.dumps(row | {"use": use}) + "\n" for row in rows))
    return str(file)


def end_at_equals(texts):
    """Whether some of the texts have a `=`, and none goes on after it."""
    return any("=" in text for text in texts) and not any("=" in text[:-1] for text in texts)


def end_before_equals(texts):
    """Whether some of the texts end in the left side of a step, and none has a `=`."""
    return any(re.search(r"\+\d+$", text) for text in texts) and "=" not in "".join(texts)


@pytest.fixture(scope="module")
def trained(tmp_path_factory):
    folder = tmp_path_factory.mktemp("stop")
    texts = Texts()
    run = rlzoo.train(
        "eval=file",
        "data/template@eval.file.data.template=plain",
        f"eval.file.path={write(folder, 'suite', QUESTIONS[8:])}",
        data=write(folder, "train", QUESTIONS[:4]),
        reward=texts,
        stop=["="],
        sampler="uniform",
        max_responses=8,
        run_dir=folder / "run",
        report=False,
        **{"data.val_path": write(folder, "val", QUESTIONS[4:8])},
        **{f"datamodule.{name}": value for name, value in SIZES.items()},
    )
    return run, texts.by_use


def test_training_validation_and_suites_stop(trained):
    run, texts = trained
    for use in ("train", "val", "suite"):
        assert end_before_equals(texts[use]), use
    responses = pd.read_parquet(run.path / "rollouts")
    assert not responses.truncated[responses.response.str.endswith("=")].any()


def test_generate_has_the_stop_strings_of_the_run(trained):
    run, _ = trained
    questions = [row["question"] for row in QUESTIONS[:3]]
    whole = run.generate(questions, stop=[])
    assert not end_at_equals(whole)
    assert run.generate(questions) == [text.partition("=")[0] for text in whole]
    assert run.generate(questions, stop_strings="+") == [x[: x.index("+")] for x in whole]


def test_evaluation_has_the_stop_strings_of_the_run(trained, tmp_path):
    run, _ = trained
    file = write(tmp_path, "test")
    settings = {"k": 1, "max_response_tokens": 24, "template": "plain"}
    run.evaluate(file, **settings)
    (responses,) = (run.path / "evaluation").rglob("part_*.parquet")
    assert end_at_equals(pd.read_parquet(responses).response)
    (folder,) = (run.path / "evaluation").iterdir()
    with pytest.raises(UserError, match=r"stop: \['='\] -> null"):
        run.evaluate(file, **settings, stop=[], run_dir=str(folder))


def test_trainer_takes_the_stop_strings_of_the_model(tmp_path):
    texts = Texts()
    data = rlzoo.RolloutDataModule(write(tmp_path, "all"), reward=texts, **SIZES)
    trainer = lightning.Trainer(
        max_epochs=1, logger=False, enable_checkpointing=False, default_root_dir=tmp_path
    )
    trainer.fit(rlzoo.GRPO(model_with_stop_strings(tmp_path, ["="])), datamodule=data)
    assert end_before_equals(texts.by_use["all"])
