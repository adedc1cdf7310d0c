"""The examples of docs/output.md do what the page says."""

import pyarrow.parquet as pq
import pytest

import rlzoo
from docs.generators.files import declared_names
from tests.helpers.documented import outputs_of, undeclared
from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow

SMALL = (
    *("num_threads=1", "reward.parts.accuracy.num_workers=1"),
    *("data.num_val=4", "responses_per_step=32", "prompts_per_epoch=4"),
    *("data.num_train=64", "max_response_tokens=32"),
)


def test_examples_run(tmp_path):
    replace = {
        "max_responses=1024": "max_responses=64",
        # The trackers are optional packages, which tests/logs/test_trackers.py covers.
        "run_dir=outputs/wandb": "--cfg job",
        "run_dir=outputs/mlflow": "--cfg job",
        " --watch": "",  # it serves the page until it is interrupted
        "algo=rloo": "algo=rloo report=false",
    }
    reader = follow_page("docs/output.md", tmp_path, replace=replace, run_settings=SMALL)
    outputs = tmp_path / "outputs"
    assert rlzoo.load(outputs / "mine").metrics["rollout_step"].tolist() == [0, 1, 2]
    assert reader.scope["responses"]["rollout_step"].unique().tolist() == [0, 1]
    assert len(reader.scope["responses"]) == 64
    assert reader.scope["last"]["rollout_step"].unique().tolist() == [1]
    assert reader.scope["prompts"]["trained"] == reader.scope["responses"]["prompt_id"].nunique()
    assert "prompts" not in rlzoo.load(outputs / "replayed").summary
    assert reader.scope["status"].state == "finished"
    assert rlzoo.load(outputs / "replayed").metrics["responses/replay"].iloc[-1] == 64
    assert "project: sums" in reader.output_of("logger=wandb")
    assert "trackers.MLflow" in reader.output_of("logger=mlflow")
    assert not undeclared(name for x in ("mine", "replayed") for name in outputs_of(outputs / x))
    budgets = pq.read_schema(outputs / "mine/budgets/plan_0000.parquet").names
    names = {name.removeprefix("after/") for name in budgets}
    assert names <= {*declared_names("Columns of budget files")}
