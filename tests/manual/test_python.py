"""The programs of docs/python.md do what the page says."""

from contextlib import chdir

import pytest

from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow
QUIET = "report=False, logger='csv'"
SHORT = "max_response_tokens=32"
FEW = f"num_train=64, num_val=2, {SHORT}"
SHORTER = {
    "max_responses=256": f"max_responses=32, responses_per_step=32, {QUIET}, {SHORT}",
    "max_updates=4": f"max_updates=4, batch_size=4, {QUIET}",
    "prompts_per_epoch=8, responses_per_step=64": "prompts_per_epoch=4, responses_per_step=32",
    "max_responses=128": "max_responses=64",
    "tokens >= 2000": "tokens >= 200",
    '"arithmetic",': f'"arithmetic", {FEW},',
    'engine="transformers",': 'engine="transformers", responses_per_step=32,',
    "train(callbacks=": f"train({FEW}, responses_per_step=32, {QUIET}, callbacks=",
}


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    reader = follow_page("docs/python.md", tmp_path_factory.mktemp("python"), replace=SHORTER)
    with chdir(reader.folder):  # the runs have relative paths
        yield reader


def test_rewards_of_a_list_are_added(reader):
    run = reader.scope["run"]
    row = run.metrics.iloc[-1]
    assert row["reward"] == pytest.approx(row["reward/accuracy"] + row["reward/short"])
    assert run.config.algo.kl_coef == 0.01


def test_second_stage_starts_from_the_first(reader):
    assert reader.scope["second"].config.model.path == str(reader.scope["first"].policy_path)


def test_callback_logs_and_stops_the_run(reader):
    stopped = reader.scope["stopped"]
    assert stopped.summary["stopped_by"] == "trainer.should_stop"
    assert stopped.metrics["mine/longest"].iloc[-1] > 0


def test_trainer_saves_policy_and_checkpoint(reader):
    assert (reader.folder / "trained/config.json").is_file()
    assert (reader.folder / "outputs/trainer/checkpoints/last.ckpt").is_file()
    assert reader.scope["trainer"].global_step == 8  # 64 responses


def test_options_reach_the_engine(reader):
    assert reader.scope["data"].engine.max_rows == 32
