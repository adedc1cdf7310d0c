"""Every way a run can end closes it, and a run that has ended is left alone: as a user meets it."""

import json
import os
import shutil
from pathlib import Path

import pytest
import torch
from lightning import Callback
from safetensors.torch import load_file

from rlzoo.callbacks import Checkpoint
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.evaluation.report.at_end import RunReport
from rlzoo.export import export
from rlzoo.launch.run_dir import check_run_dir, find_checkpoint
from rlzoo.logs.loggers import read_rows
from rlzoo.models.gather import not_finite
from rlzoo.models.loading import TINY
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm
from tests.loop.run_files import contents
from tests.loop.whole_runs import SHORT_RESPONSES

ONE_STEP = "limits.max_responses=16"
SFT = (
    "algo=sft",
    "model=tiny",
    "data.num_train=16",
    "data.num_val=4",
    "datamodule.batch_size=4",
    "datamodule.updates_per_step=1",
    "logger=csv",
    "num_threads=1",
    "lr=1e-4",
)


@pytest.fixture(scope="module")
def one_step(tmp_path_factory: pytest.TempPathFactory) -> Path:
    """A run of one rollout step that has ended."""
    run_dir = tmp_path_factory.mktemp("ends") / "one_step"
    warm.passed(run_dir, ONE_STEP)
    return run_dir


@pytest.fixture
def copy(one_step: Path, tmp_path: Path) -> Path:
    shutil.copytree(one_step, tmp_path / "run", symlinks=True)
    return tmp_path / "run"


# --- a run that has ended -----------------------------------------------------------------------


@pytest.mark.slow
def test_a_run_that_has_ended_is_left_as_it_is(copy):
    before = contents(copy)
    for ckpt_path, limit in (
        ("auto", ONE_STEP),
        ("last", "limits.max_responses=3"),
        ("auto", "limits.max_updates=1"),
    ):
        output = warm.passed(copy, limit, f"ckpt_path={ckpt_path}")
        assert output.count("\n") == 1 and "nothing left to do" in output
        assert f"raise {limit.partition('=')[0]}" in output
    assert contents(copy) == before


FOREIGN = (
    "rollouts/notes.parquet",
    "rollouts/step_000000_copy.parquet",
    "budgets/mine_1.parquet",
    "checkpoints/step_000001_good.ckpt",
    "checkpoints/step_best.ckpt",
    "checkpoints/download.partial",
    "policy/notes.txt",
)


@pytest.mark.slow
def test_raised_limit_continues_the_run_and_keeps_other_files(copy, tmp_path):
    for name in FOREIGN:
        (copy / name).write_text("mine")
    output = warm.passed(copy, "ckpt_path=auto")
    assert "Resuming after step 1," in output
    assert all((copy / name).read_text() == "mine" for name in FOREIGN)
    assert "Resuming" not in warm.passed(tmp_path / "whole", "ckpt_path=auto")
    assert read_rows(copy / "metrics.csv")[1]["val/avg_at_2"]  # it had ended there
    ours, theirs = (
        load_file(run_dir / "policy" / "model.safetensors")
        for run_dir in (copy, tmp_path / "whole")
    )
    assert all(torch.equal(ours[name], theirs[name]) for name in theirs)
    differ = equal_but_time(copy / "metrics.csv", tmp_path / "whole" / "metrics.csv")
    assert all("/val" in line or "val/" in line for line in differ), differ


@pytest.mark.slow
def test_an_end_that_was_cut_short_is_completed(copy):
    expected = load_file(copy / "policy" / "model.safetensors")
    shutil.rmtree(copy / "policy")
    prompts = json.loads((copy / "summary.json").read_text())["prompts"]
    (copy / "summary.json").unlink()
    output = warm.passed(copy, ONE_STEP, "ckpt_path=auto")
    assert json.loads((copy / "summary.json").read_text())["prompts"] == prompts
    assert "Validation avg@2 went from" in output and "nothing left to do" in output
    found = load_file(copy / "policy" / "model.safetensors")
    assert found.keys() == expected.keys()
    assert all(torch.equal(found[name], expected[name]) for name in expected)
    assert json.loads((copy / "summary.json").read_text())["stopped_by"] == ONE_STEP


@pytest.mark.slow
def test_ended_replay_continues_only_with_more_rollouts(one_step, tmp_path):
    folder = tmp_path / "rollouts"
    shutil.copytree(one_step / "rollouts", folder)
    (folder / "notes.parquet").write_text("of someone else's")
    run_dir, replay = tmp_path / "run", f"replay={folder}"
    warm.passed(run_dir, replay)
    summary = json.loads((run_dir / "summary.json").read_text())
    assert (summary["responses"], summary["ledger"]["responses/replay"]) == (0, 16)
    assert "the end of replay" in summary["stopped_by"]
    before = contents(run_dir)
    assert "the end of replay=" in warm.passed(run_dir, replay, "ckpt_path=auto")
    assert contents(run_dir) == before
    shutil.copy(folder / "step_000000.parquet", folder / "step_000001.parquet")
    warm.passed(run_dir, replay, "ckpt_path=auto")
    assert json.loads((run_dir / "summary.json").read_text())["rollout_steps"] == 2


@pytest.mark.slow
def test_supervised_training_ends_and_goes_on_likewise(tmp_path):
    run_dir = tmp_path / "run"
    warm.passed(run_dir, *SFT, "limits.max_updates=1", "algo.scheduler=null", small=False)
    before = contents(run_dir)
    again = (*SFT, "ckpt_path=auto", "algo.scheduler=null")
    for limit in ("limits.max_updates=1",):
        output = warm.passed(run_dir, *again, limit, small=False)
        assert f"nothing left to do: the run in {run_dir} has reached {limit}" in output
    assert contents(run_dir) == before
    warm.passed(run_dir, *again, "trainer.max_epochs=2", "limits.max_updates=9", small=False)
    summary = json.loads((run_dir / "summary.json").read_text())
    assert (summary["updates"], summary["stopped_by"]) == (2, "trainer.max_epochs=2")
    edited = "data.seed=1"
    message = warm.refused(run_dir, *again, "limits.max_updates=3", edited, small=False)
    assert "examples differ" in message


# --- how a run ends -----------------------------------------------------------------------------


class StopsAtOnce(Callback):
    """Sets `should_stop` after the first microbatch, inside a rollout step."""

    def on_train_batch_end(self, trainer, *args):
        trainer.should_stop = True


class StopsWithTheEpoch(Callback):
    """Sets `should_stop` where many callbacks do, after the last boundary of an epoch."""

    def on_train_epoch_end(self, trainer, *args):
        trainer.should_stop = True


@pytest.mark.slow
def test_an_end_of_lightnings_closes_the_run(tmp_path):
    """`should_stop` inside a step waits for its boundary, after one for the next; without
    checkpoints the end stays."""
    own = "+callbacks.own._target_=tests.loop.test_ends."
    for name, stopped_by, options in (
        ("epochs", "trainer.max_epochs=1", ["trainer.max_epochs=1", "callbacks.checkpoint=null"]),
        ("later", "trainer.should_stop", [f"{own}StopsWithTheEpoch", *SHORT_RESPONSES]),
        ("asked", "trainer.should_stop", [f"{own}StopsAtOnce", *SHORT_RESPONSES]),
    ):
        run_dir = tmp_path / name
        output = warm.passed(run_dir, *options, "limits.max_responses=1000")
        summary = json.loads((run_dir / "summary.json").read_text())
        rows = read_rows(run_dir / "metrics.csv")
        assert summary["stopped_by"] == stopped_by
        assert (
            rows[-1]["val/avg_at_2"] and int(rows[-1]["rollout_step"]) == summary["rollout_steps"]
        )
        assert float(rows[-1]["val/avg_at_2"]) == summary["val_avg_at_2_last"]
        assert "Validation avg@2 went from" in output and (run_dir / "policy").is_dir()
    assert summary["rollout_steps"] == 1


# --- what the end needs -------------------------------------------------------------------------


def a_model(folder: Path, **generation: object) -> Path:
    shutil.copytree(TINY, folder)
    path = folder / "generation_config.json"
    own = json.loads(path.read_text()) if path.exists() else {}
    path.write_text(json.dumps(own | generation))
    return folder


@pytest.mark.slow
def test_inconsistent_generation_config_is_exported(tmp_path):
    model = a_model(tmp_path / "model", do_sample=False, temperature=0.6)
    output = warm.passed(tmp_path / "run", f"model.path={model}", ONE_STEP, *SHORT_RESPONSES)
    assert "generation_config.json is inconsistent" in output and "temperature" in output
    kept = json.loads((tmp_path / "run" / "policy" / "generation_config.json").read_text())
    assert kept["temperature"] == 0.6 and not kept.get("do_sample", False)
    export((tmp_path / "run" / "checkpoints" / "last.ckpt").resolve(), tmp_path / "out")
    ours, theirs = (
        load_file(d / "model.safetensors") for d in (tmp_path / "run/policy", tmp_path / "out")
    )
    assert all(torch.equal(ours[name], theirs[name]) for name in ours)
    assert json.loads((tmp_path / "out" / "generation_config.json").read_text()) == kept


@pytest.mark.slow
def test_what_cannot_be_saved_is_told_before_anything_is_drawn(tmp_path, monkeypatch):
    def refuse(*args, **kwargs):
        raise ValueError("this tokenizer was made by hand")

    monkeypatch.setattr("transformers.PreTrainedTokenizerBase.save_pretrained", refuse)
    message = warm.refused(tmp_path / "run", ONE_STEP)
    assert "made by hand" in message and "callbacks.export=null" in message
    assert not (tmp_path / "run" / "metrics.csv").exists()


@pytest.mark.slow
@pytest.mark.heavy
def test_failed_export_keeps_the_checkpoint_and_names_a_fix(tmp_path, monkeypatch):
    run_dir = tmp_path / "run"

    def full(*arguments, **options):
        raise OSError(28, "No space left on device")

    with monkeypatch.context() as patch:
        patch.setattr("rlzoo.models.model_files.save_file", full)
        message = warm.refused(run_dir, ONE_STEP, "report=true")
    assert "No space left" in message
    assert f"rlzoo export {run_dir}/checkpoints/last.ckpt {run_dir}/policy" in message
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["responses"] == 16 and not summary["exported"]
    assert (run_dir / "learning.png").exists()
    warm.passed(run_dir, ONE_STEP, "report=true", "ckpt_path=auto")
    assert (run_dir / "policy" / "model.safetensors").exists()


@pytest.mark.slow
def test_a_policy_that_is_no_number_is_not_exported(one_step, tmp_path):
    checkpoint = tmp_path / "broken" / "checkpoints" / "step_000001.ckpt"
    checkpoint.parent.mkdir(parents=True)
    state = torch.load(
        (one_step / "checkpoints" / "last.ckpt"), map_location="cpu", weights_only=True
    )
    next(iter(state["state_dict"].values())).view(-1)[7] = float("inf")
    torch.save(state, checkpoint)
    with pytest.raises(UserError, match="contains NaN or inf"):
        export(checkpoint, tmp_path / "out")
    assert not (tmp_path / "out").exists()


@pytest.mark.parametrize("value", [float("nan"), float("inf"), float("-inf")])
def test_one_weight_that_is_no_number_is_named(value):
    weights = {
        "a": torch.full((3, 3), 6e4, dtype=torch.float16),
        "b": torch.zeros(4),
        "c": torch.ones(2),
    }
    assert not_finite(weights.items()) is None
    weights["b"][2] = value
    assert not_finite(weights.items()) == "b"


# --- the run directory --------------------------------------------------------------------------


@pytest.mark.slow
def test_a_directory_that_cannot_be_used_is_named(tmp_path):
    (tmp_path / "file").write_text("mine")
    for run_dir in (tmp_path / "file", tmp_path / "file" / "below", Path("/proc/nowhere/run")):
        message = warm.refused(run_dir, ONE_STEP)
        assert f"run_dir={run_dir} cannot be created" in message
    (tmp_path / "locked" / ".lock").mkdir(parents=True)
    with pytest.raises(UserError, match="cannot be written to: .*lock"):
        check_run_dir(tmp_path / "locked", None)


@pytest.mark.slow
def test_start_without_training_leaves_the_directory_free(tmp_path):
    assert warm.run(tmp_path, "callbacks.checkpoint.monitor=val/nothing").code == 2
    check_run_dir(tmp_path, None)
    assert not (tmp_path / "checkpoints").exists()


@pytest.mark.slow
def test_a_checkpoint_is_found_where_the_link_to_the_last_is_not(copy, tmp_path):
    folder = copy / "checkpoints"
    step = (folder / "last.ckpt").resolve()
    (folder / "last.ckpt").unlink()
    assert find_checkpoint("last", copy)[0] == step
    (folder / "last.ckpt").symlink_to("step_000099.ckpt")
    assert find_checkpoint("auto", copy)[0] == step
    shutil.copy(step, folder / "kept_by_hand.ckpt")
    step.unlink()
    with pytest.raises(UserError, match="points to step_000099.ckpt, which is missing"):
        find_checkpoint("auto", copy)
    (folder / "last.ckpt").unlink()
    (folder / "kept_by_hand.ckpt").rename(step)
    step.rename(folder / "last.ckpt")  # as a copy that follows links has it
    assert find_checkpoint("last", copy)[0] == folder / "last.ckpt"


@pytest.mark.slow
def test_a_run_directory_stands_for_its_last_checkpoint(copy, tmp_path):
    last = (copy / "checkpoints" / "last.ckpt").resolve()
    assert find_checkpoint(str(copy), copy)[0] == last
    assert find_checkpoint(str(copy), tmp_path / "branch")[0] == last
    with pytest.raises(UserError, match="is a directory without a checkpoint. Pass a run"):
        find_checkpoint(str(copy / "policy"), tmp_path / "branch")


@pytest.mark.slow
def test_report_with_a_future_time_is_written_again(copy, monkeypatch):
    pages: list[list[Path]] = []

    def write(runs, page):
        pages.append(runs)
        page.touch()

    monkeypatch.setattr("rlzoo.evaluation.report.html.write", write)
    RunReport(copy).write_page()
    RunReport(copy).write_page()
    assert len(pages) == 1  # the run has not gone on
    os.utime(copy / "report.html", (2e9, 2e9))
    RunReport(copy).write_page()
    assert len(pages) == 2


def test_copied_folder_in_place_of_last_ckpt_becomes_a_link(tmp_path):
    checkpoint = Checkpoint(str(tmp_path), monitor=None)
    for path in (checkpoint.folder / "last.ckpt", checkpoint.folder / "step_000001.ckpt.partial"):
        path.mkdir(parents=True)
        (path / "shard").write_text("1")
    checkpoint.best_at_save["step_000001.ckpt"] = []
    checkpoint.publish(checkpoint.folder / "step_000001.ckpt.partial")
    assert (checkpoint.folder / "last.ckpt").readlink().name == "step_000001.ckpt"


@pytest.mark.slow
def test_no_empty_log_lies_beside_ours(one_step):
    assert not (one_step / "run.log").exists()


@pytest.mark.slow
def test_run_resumes_after_a_failure_of_its_engine(monkeypatch, tmp_path):
    generate, calls = TransformersEngine.generate, []

    def failing(*arguments, **options):
        calls.append(1)
        if len(calls) == 3:  # validation, one rollout step, then this
            raise ZeroDivisionError
        return generate(*arguments, **options)

    with monkeypatch.context() as patch:
        patch.setattr(TransformersEngine, "generate", failing)
        outcome = warm.run(tmp_path / "run", *SHORT_RESPONSES, "limits.max_responses=48")
    assert outcome.code == 2 and "ZeroDivisionError" in outcome.output
    warm.passed(tmp_path / "run", *SHORT_RESPONSES, "limits.max_responses=48", "ckpt_path=last")
    steps = [row["rollout_step"] for row in read_rows(tmp_path / "run" / "metrics.csv")]
    assert steps == ["0", "1", "2", "3"]
