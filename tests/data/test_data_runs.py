"""What a run makes of its files, as a user meets it: on the command line."""

import json
from pathlib import Path

import pyarrow.parquet
import pytest

from tests.helpers import warm

pytestmark = pytest.mark.slow

FILE = (
    *(setting for setting in warm.SMALL if not setting.startswith("data.")),
    *("data=file", "data.template.system=null", "data.template.user_suffix=''"),
    *("limits.max_responses=16", "datamodule.max_response_tokens=2"),
)
ROWS = [{"question": f"{i}+{i}", "answer": 2 * i, "id": f"train-{i}"} for i in range(1, 17)]


def write(path: Path, rows: list[dict | str]) -> str:
    lines = [row if isinstance(row, str) else json.dumps(row) for row in rows]
    path.write_text("".join(f"{line}\n" for line in lines))
    return f"data.path={path}"


def test_run_with_numbers_as_answers_names_its_validation_data(
    tmp_path: Path,
) -> None:
    small = '{"question": "3/200000", "answer": 0.000015, "id": "small"}'
    train = write(tmp_path / "train.jsonl", [*ROWS[:7], small])
    val = write(tmp_path / "val.jsonl", [ROWS[3] | {"id": "val-3"}, ROWS[9]])
    output = warm.passed(
        *(tmp_path / "run", *FILE, train, val.replace("path", "val_path"), "data.id_column=id"),
        "datamodule.on_overlap=warn",
        small=False,
    )
    assert "1 of 2 validation prompts also appear in the training data" in output
    assert "'train-4'" in output
    table = pyarrow.parquet.read_table(tmp_path / "run/rollouts/step_000000.parquet").to_pylist()
    answers = {row["prompt_id"]: row["answer"] for row in table}
    assert len(answers) == 4 and set(answers) <= {"small", *(row["id"] for row in ROWS)}
    reference_answers = {row["id"]: str(row["answer"]) for row in ROWS} | {"small": "0.000015"}
    assert answers == {name: reference_answers[name] for name in answers}
    dropped = warm.refused(
        *(tmp_path / "dropped", *FILE, train, val.replace("path", "val_path")),
        small=False,
    )
    assert "1 training prompts dropped" in dropped
    assert "prompts_per_epoch=8, but the data has only 7" in dropped


@pytest.mark.parametrize(
    ("settings", "named"),
    [
        (("data.template.arguments={enable_thinking: false}",), "arguments.enable_thinking is no"),
        (("data.id_column=id", "data.answer_column=answr"), "Did you mean 'answer'?"),
        (("data.val_fraction=0",), "set data.val_path"),
        (("datamodule.prompts_per_epoch=64",), "prompts_per_epoch=64, but the data has only"),
    ],
)
def test_wrong_data_settings_are_refused_before_sampling(
    tmp_path: Path, settings: tuple[str, ...], named: str
) -> None:
    train = write(tmp_path / "train.jsonl", ROWS)
    told = warm.refused(
        tmp_path / "run", *FILE, train, "data.val_fraction=0.3", *settings, small=False
    )
    assert named in told
    assert not (tmp_path / "run/rollouts").exists()
