"""`rescore=` gives a task's grader to generated tasks, and never to the rows of a data file."""

import json
import shutil
from pathlib import Path
from unittest import mock

import pyarrow.parquet as pq
import pytest
import yaml

from rlzoo.data.tasks.grading import TaskPool
from rlzoo.evaluation.conditions import stored_starts
from rlzoo.migration.evaluations import has_only_tasks
from tests.evaluation.evaluations import passed, run

SMALL = ("model=tiny", "k=1", "max_response_tokens=8", "num_threads=1")
ONE_WORKER = "reward.parts.accuracy.num_workers=1"
TASKS = "rlzoo.data.tasks.reasoning_gym.ReasoningGymPrompts"
FILE = "rlzoo.data.prompts.FilePrompts"

pytest.importorskip("reasoning_gym", reason="the extra `tasks` is not installed")
pytestmark = pytest.mark.slow  # its installation needs a compiler


def test_reference_answer_of_a_file_is_never_run(tmp_path):
    """number_sorting evaluates a reference answer that is no JSON, if the answer is a list."""
    mark = tmp_path / "mark"
    entry = {"task": "number_sorting", "settings": {}, "level": None, "metadata": {}}
    row = {"question": "Sort 1.", "answer": f"open({str(mark)!r}, 'w')", "reasoning_gym": entry}
    file = tmp_path / "questions.jsonl"
    file.write_text(json.dumps(row | {"grader": "TaskPool"}))
    passed(*SMALL, ONE_WORKER, f"eval={file}", f"run_dir={tmp_path / 'first'}")
    with mock.patch("rlzoo.evaluation.responses.response_text", return_value=r"\boxed{[1]}"):
        passed(f"rescore={tmp_path / 'first'}", ONE_WORKER)
    assert not mark.exists()


def is_graded_as_task(evaluation: Path) -> bool:
    with mock.patch.object(TaskPool, "score", return_value=([1.0], ["1"])) as score:
        passed(f"rescore={evaluation}", ONE_WORKER)
    return score.called


def test_tasks_keep_their_grader_also_in_older_folders(tmp_path):
    new = tmp_path / "new"
    suite = ("eval=reasoning_gym", "eval.reasoning_gym.data.num_test=1")
    passed(*SMALL, ONE_WORKER, *suite, f"run_dir={new}")
    old = shutil.copytree(new, tmp_path / "old")
    for file in old.rglob("*.parquet"):
        table = pq.ParquetFile(file).read()
        pq.write_table(table.select([x for x in table.column_names if x != "grader"]), file)
    assert is_graded_as_task(old)
    for folder in (old, new):
        outcome = run(f"rescore={folder}", ONE_WORKER, "untrusted=true")
        assert outcome.code == 2 and "untrusted=true" in outcome.output
    config = new / "config.yaml"
    config.write_text(config.read_text().replace(TASKS, "mine.Tasks"))  # such as a subclass
    assert is_graded_as_task(new)
    assert is_graded_as_task(tmp_path / "new-rescored")


@pytest.mark.parametrize(
    ("targets", "expected"),
    [
        ([TASKS], True),
        (["rlzoo.data.reasoning_gym.ReasoningGymPrompts"], True),
        ([None, TASKS], True),
        ([TASKS, FILE], False),
        ([FILE], False),
        ([None], False),
    ],
)
def test_suite_has_only_tasks_if_every_start_says_so(targets, expected, tmp_path):
    for name, target in zip(("config.yaml", "config.resume-1.yaml"), targets, strict=False):
        suites = {"a": {"data": {"_target_": target}}} if target else {}
        (tmp_path / name).write_text(yaml.safe_dump({"eval": suites}))
    assert has_only_tasks(stored_starts(tmp_path), "a") is expected
