"""Weights and results are replaced only by their own continuation, for every way to start."""

import itertools
import multiprocessing
import random
import shutil
from pathlib import Path

import pytest
from lightning.pytorch.callbacks import ModelCheckpoint

import rlzoo
from rlzoo.callbacks import Checkpoint, Export, RolloutLog, Validation
from rlzoo.errors import UserError
from rlzoo.launch.run_dir import check_run_dir, claim
from rlzoo.logs.folder_lock import lock_folder
from rlzoo.logs.loggers import CSVLogger, read_rows
from rlzoo.logs.run_folder import set_run_aside, step_of
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.utils.own_files import RECORD, file_digest, is_own, reserve, write_text
from tests.helpers import toy_runs, warm
from tests.helpers.forked import Ranks
from tests.lightning_table.programs import fit, make_algo, make_data, make_trainer

RESULTS = ("policy/model.safetensors", "adapter/adapter_model.safetensors", "summary.json")
UNSAVED = ("checkpoints/weights_000001.ckpt", "metrics.csv", "rollouts/step_000000.parquet")
KEEPING = {"val_every": 1, "callbacks.checkpoint.keep_best": 2}
KEEPING |= {"callbacks.checkpoint.keep_every_n_steps": 1}


class MyCheckpoint(Checkpoint):
    pass


class MyLog(RolloutLog):
    pass


def digests(folder: Path, *patterns: str) -> dict[Path, str]:
    paths = (path for pattern in patterns or ["**/*"] for path in folder.glob(pattern))
    return {path: file_digest(path) for path in paths if path.is_file()}


def assert_kept(before: dict[Path, str], folder: Path) -> None:
    present = {*digests(folder).values()}
    assert before and [path for path, digest in before.items() if digest not in present] == []


def fit_in(folder, epochs, *callbacks, **settings):
    data = make_data(prompts_per_epoch=2, max_response_tokens=4, engine="transformers")
    settings |= {"max_epochs": epochs, "num_sanity_val_steps": 0, "logger": CSVLogger(folder)}
    return fit(folder, *callbacks, algo=make_algo(updates=1), data=data, **settings)


@pytest.fixture(scope="module")
def finished(tmp_path_factory):
    return toy_runs.train(tmp_path_factory.mktemp("finished"), 2, **KEEPING).path


@pytest.fixture
def run(finished, tmp_path):
    return shutil.copytree(finished, tmp_path / "run", symlinks=True)


@pytest.mark.slow
@pytest.mark.parametrize("ckpt_path", [None, "auto", "last", "trunk.ckpt"])
def test_start_keeps_whatever_remains_of_a_run(ckpt_path, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    Path("trunk.ckpt").touch()
    pairs = itertools.combinations_with_replacement([*RESULTS, *UNSAVED], 2)
    for number, names in enumerate(pairs):
        folder = tmp_path / str(number)
        write_text(folder, "config.yaml", "seed: 0")
        for name in names:
            reserve(folder, name.partition("/")[0])
            (folder / name).parent.mkdir(exist_ok=True)
            (folder / name).write_text(name)
        before = digests(folder)
        if {*names} & {*RESULTS}:
            with pytest.raises(UserError, match="already contains a run.*no checkpoint"):
                check_run_dir(folder, ckpt_path)
            assert digests(folder) == before
            continue
        check_run_dir(folder, ckpt_path)
        set_run_aside(folder)
        del before[folder / RECORD]
        assert_kept(before, folder)
        assert not any(path.exists() for path in before)


@pytest.mark.parametrize(
    ("monitor", "mode", "expected"),
    [
        ("val/loss", "auto", "min"),
        ("val/loss", "max", "max"),
        ("val/math500/avg_at_4", "auto", "max"),
        ("val/mine", "min", "min"),
        ("val/mine", "auto", "max"),
    ],
)
def test_ranking_follows_the_mode(monitor, mode, expected, caplog):
    checkpoint = Checkpoint("unused", monitor=monitor, mode=mode, keep_best=3)
    scores = random.Random(0).sample(range(-50, 50), 20)
    for step, score in enumerate(scores):
        checkpoint.add_to_best(float(score), str(step))
    assert [score for score, _ in checkpoint.best] == sorted(scores, reverse=expected == "max")[:3]
    checkpoint.warn_of_mode()
    assert bool(caplog.text) == ((monitor, mode) == ("val/mine", "auto"))


def test_refused_resume_keeps_owning_the_files_that_it_leaves(tmp_path):
    reserve(tmp_path, "checkpoints").mkdir()
    (tmp_path / "checkpoints" / "last.ckpt").touch()
    with pytest.raises(UserError, match="refused"), claim(tmp_path, "last"):
        reserve(tmp_path, "wandb.json").write_text("{}")
        raise UserError("refused")
    check_run_dir(tmp_path, "last")
    assert is_own(tmp_path, "wandb.json")


@pytest.mark.slow
def test_refused_starts_change_nothing(run):
    before = digests(run)
    model = load_policy("tiny")
    for settings in ({}, {"ckpt_path": "last", "lr": 0.001, "report": True}):
        with pytest.raises(UserError, match="already contains a run|resume=weights"):
            toy_runs.train(run, 3, model=model, **settings)
        assert digests(run) == before
    with lock_folder(run), pytest.raises(UserError, match="in use"):
        fit_in(run, 1, Checkpoint(run))
    with pytest.raises(UserError, match="one Checkpoint.*add a ModelCheckpoint"):
        fit_in(run, 1, Checkpoint(run), MyCheckpoint(run))
    with pytest.raises(UserError, match="same folder for both"):
        rlzoo.train(run_dir=run, callbacks=[Checkpoint(run / "other")])
    assert digests(run) == before


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("change", ["monitor", "mode", "keep_best"])
def test_resume_keeps_weights_that_leave_the_ranking(change, run):
    value = {"monitor": "entropy", "mode": "min", "keep_best": 0}[change]
    before = digests(run, "checkpoints/*")
    toy_runs.train(run, 3, ckpt_path="last", **{f"callbacks.checkpoint.{change}": value})
    assert_kept(before, run)


@pytest.mark.slow
def test_resume_of_an_earlier_step_keeps_the_later_ones(run):
    before = digests(run, "checkpoints/*", "policy/*", "rollouts/*", "*.csv", "summary.json")
    first = str(run / "checkpoints" / "step_000001.ckpt")
    for steps in (1, 2):
        toy_runs.train(run, steps, ckpt_path=first, resume="weights", lr=0.001)
        assert_kept(before, run)
    assert (run / "checkpoints" / "earlier_1" / "last.ckpt").exists()
    assert (run / "rollouts" / "step_000000.parquet").exists()


@pytest.mark.slow
@pytest.mark.heavy
def test_resume_of_best_goes_on_from_its_step(run):
    step = step_of((run / "checkpoints" / "best.ckpt").resolve())
    kept = read_rows(run / "ledger.csv")[: step + 1]
    toy_runs.train(run, 3, ckpt_path="best", resume="weights", **KEEPING)
    rows = read_rows(run / "ledger.csv")
    assert rows[: step + 1] == kept and len(rows) == 4


@pytest.mark.slow
@pytest.mark.heavy
def test_earlier_file_of_model_checkpoint_keeps_the_later_policy(tmp_path):
    def fit_from(ckpt_path):
        saves = ModelCheckpoint(tmp_path / "mine", filename="{epoch}", save_top_k=-1)
        export = Export(tmp_path, load_tokenizer("tiny"))
        fit_in(tmp_path, 2, saves, export, RolloutLog(tmp_path), ckpt_path=ckpt_path)

    fit_from(None)
    before = digests(tmp_path, "policy/*", "rollouts/*", "*.csv")
    fit_from(tmp_path / "mine" / "epoch=0.ckpt")
    assert_kept(before, tmp_path / "earlier_1")


@pytest.mark.slow
def test_new_fit_moves_a_run_aside_and_its_resumes_do_not(run):
    before = digests(run, "checkpoints/*", "policy/*", "rollouts/*", "*.csv", "*.json")
    fit_in(run, 1, Checkpoint(run, keep_every_n_steps=1), RolloutLog(run))
    assert_kept(before, run)
    assert not (run / "summary.json").exists()
    best = Checkpoint(run).best_model_path
    for name in (RECORD, "checkpoints/last.ckpt", "checkpoints/best.ckpt"):
        (run / name).unlink()
    assert Checkpoint(run).best_model_path == best
    other = ModelCheckpoint(run.parent / "lightning")
    fit_in(run, 2, MyCheckpoint(run), MyLog(run), other, ckpt_path="last")
    fit_in(run, 3, Checkpoint(run), RolloutLog(run), ckpt_path=other.best_model_path)
    assert not [*run.rglob("earlier_2")]
    assert (run / "checkpoints" / "step_000001.ckpt").exists()
    assert [row["rollout_step"] for row in read_rows(run / "ledger.csv")][-3:] == ["1", "2", "3"]


@pytest.mark.slow
def test_validate_keeps_the_responses_of_a_run(run):
    before = digests(run, "validation/*")
    trainer = make_trainer(run, RolloutLog(run), Validation())
    trainer.validate(make_algo(), datamodule=make_data(engine="transformers"))
    assert before and digests(run, "validation/*") == before


@pytest.mark.slow
def test_checkpoint_among_the_callbacks_replaces_the_default(tmp_path):
    checkpoint = MyCheckpoint(tmp_path, keep_best=2)
    settings = {key: x for key, x in toy_runs.SETTINGS.items() if "checkpoint" not in key}
    settings |= {"reward": toy_runs.varied, "callbacks": [checkpoint], "ckpt_path": "auto"}
    for responses in (8, 16):
        run = rlzoo.train(max_responses=responses, **settings)
    assert run.path == tmp_path and len(checkpoint.best_k_models) == 2


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.deepspeed
@pytest.mark.parametrize("strategy", ["deepspeed_zero2", "fsdp"])
def test_two_ranks_keep_sharded_runs(strategy, tmp_path):
    def start(folder, *settings):
        arguments = [*warm.SMALL, f"run_dir={folder}", f"strategy={strategy}", "report=false"]
        arguments += ["trainer.devices=2", "callbacks.checkpoint.keep_every_n_steps=1", *settings]
        ranks = Ranks("rlzoo.run", arguments, tmp_path / "output.txt")
        ranks.communicate(timeout=300)
        return [program.poll() for program in ranks.programs]

    assert start(tmp_path / "run") == [0, 0]
    # The copy has folders in place of links, and no record.
    copy = shutil.copytree(tmp_path / "run", tmp_path / "copy")
    (copy / RECORD).unlink()
    before = digests(copy, "checkpoints/**/*", "policy/*", "rollouts/*", "*.csv")
    assert start(copy, f"ckpt_path={copy}/checkpoints/step_000001.ckpt") == [0, 0]
    assert_kept(before, copy)
    toy_runs.assert_same_policy(copy / "policy", copy / "earlier_1" / "policy")
    shutil.rmtree(copy / "checkpoints")
    before = digests(copy)
    assert all(start(copy, "ckpt_path=auto"))
    assert digests(copy) == before


@pytest.mark.slow
@pytest.mark.heavy
def test_supervised_run_restarts_and_keeps_its_smallest_loss(tmp_path):
    rows = [{"question": f"{a} + 1?", "answer": f"{a + 1}", "solution": "No."} for a in range(30)]
    settings = {"algo": "sft", "data": rows, "max_updates": 6, "lr": 1e-3, "report": False}
    settings |= {"datamodule.updates_per_step": 2, "datamodule.batch_size": 4}
    settings |= {"algo.scheduler.num_warmup_steps": 1, "callbacks.checkpoint.monitor": "val/loss"}
    rlzoo.train(run_dir=tmp_path, **settings)
    shutil.rmtree(tmp_path / "policy")
    for name in ("summary.json", "checkpoints/last.ckpt", "checkpoints/step_000003.ckpt"):
        (tmp_path / name).unlink()
    before = digests(tmp_path, "checkpoints/*", "metrics.csv")
    run = rlzoo.train(run_dir=tmp_path, **settings)
    assert_kept(before, tmp_path)
    losses = run.metrics.set_index("rollout_step")["val/loss"]
    assert step_of((tmp_path / "checkpoints" / "best.ckpt").resolve()) == losses.idxmin()


@pytest.mark.slow
def test_pool_that_a_run_has_forked_does_not_keep_its_lock(tmp_path):
    with claim(tmp_path, None):
        pool = multiprocessing.get_context("fork").Pool(1)
    try:
        lock_folder(tmp_path).close()
    finally:
        pool.close()
        pool.join()


@pytest.mark.slow
def test_reused_log_begins_anew_and_failed_export_is_reported(tmp_path, monkeypatch, caplog):
    monkeypatch.setattr("rlzoo.callbacks.export.write_policy", lambda *_: OSError("Disk full"))
    callbacks = RolloutLog(tmp_path), Export(tmp_path, load_tokenizer("tiny"))
    fit_in(tmp_path, 1, *callbacks)
    first = read_rows(tmp_path / "ledger.csv")
    fit_in(tmp_path, 1, *callbacks)
    assert len(read_rows(tmp_path / "ledger.csv")) == len(first)
    assert "policy was not written: Disk full" in caplog.text


@pytest.mark.slow
def test_going_back_with_only_a_model_checkpoint_keeps_the_later_rows(tmp_path):
    saves = ModelCheckpoint(tmp_path / "mine", "{epoch}", save_top_k=-1)
    fit_in(tmp_path, 3, RolloutLog(tmp_path), saves)
    before = digests(tmp_path, "ledger.csv", "rollouts/*")
    fit_in(tmp_path, 2, RolloutLog(tmp_path), ckpt_path=tmp_path / "mine" / "epoch=0.ckpt")
    assert_kept(before, tmp_path)
