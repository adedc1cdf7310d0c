"""Run directories and checkpoints of released versions open, and resume twice."""

import csv
import json
import shutil
import sys
from pathlib import Path
from unittest import mock

import pyarrow.parquet as pq
import pytest
import torch
from transformers import AutoModelForCausalLM

from rlzoo.__main__ import main
from rlzoo.algos import GRPO
from rlzoo.algos.distillation import SDPO
from rlzoo.data.rollout_files import read_rollouts, rollout_files
from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.runs import read_run
from rlzoo.export import export
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from tests.compatibility import trainer_checkpoints
from tests.evaluation.evaluations import passed
from tests.evaluation.report.generated import page_data
from tests.helpers import warm
from tests.helpers.released import FIXTURES, RUNS, fill

# --- run directories ----------------------------------------------------------------------------

RECORDED = (  # the command in tests/fixtures/README.md, without its sampler
    *("seed=1", "engine=transformers", "logger=csv", "num_threads=1"),
    *("data.num_train=16", "data.num_val=4"),
    *("datamodule.prompts_per_epoch=8", "datamodule.responses_per_step=16"),
    *("datamodule.val_responses=2", "datamodule.max_response_tokens=32", "algo.updates=2"),
)
# These runs spread a prompt's responses over several updates, so their next steps differ today.
SPLIT_GROUPS = ("format_1", "format_2")
WITH_GVM = ("sampler=gvm", "sampler.pilots=2")
COUNTS = ("rollout_step", "epoch", "responses", "tokens", "updates", "budget/min", "budget/max")
MEASURES = ("reward", "length/mean", "val/avg_at_2", "approx_kl", "entropy", "loss", "grad_norm")
VARIANTS = {  # the settings that these runs have in place of WITH_GVM
    "format_9_lora": (*WITH_GVM, "lora={r:2}"),
    "format_9_radam": (
        *WITH_GVM,
        *("algo.optimizer._target_=torch.optim.RAdam", "~algo.optimizer.fused"),
    ),
    "format_10_average": (
        *("algo=sdpo_paper", "sampler=uniform"),
        "datamodule.responses_per_prompt=4",
    ),
    "format_10_oversample": (
        *("algo=dapo", "sampler.oversample=true"),
        *("datamodule.responses_per_prompt=3", "datamodule.responses_per_step=6"),
    ),
}


@pytest.fixture(scope="module", params=RUNS)
def released(request, tmp_path_factory) -> Path:
    """A run directory of a released version."""
    run_dir = tmp_path_factory.mktemp("released") / request.param
    fill(FIXTURES / request.param, run_dir)
    return run_dir


def rows(path: Path) -> list[dict[str, float]]:
    with path.open(newline="") as file:
        found = list(csv.DictReader(file))
    return [{name: float(row[name] or "nan") for name in COUNTS + MEASURES} for row in found]


def assert_same_row(now, then):
    assert now == pytest.approx(then, rel=1e-4, abs=1e-7, nan_ok=True)


def assert_same_logits(first, second):
    tokens = torch.tensor([[3, 4, 5, 6]])
    torch.testing.assert_close(first(tokens).logits, second(tokens).logits, atol=1e-4, rtol=0)


def columns(path: Path) -> set[str]:
    """Columns that have a value in the last row."""
    with path.open(newline="") as file:
        return {name for name, value in [*csv.DictReader(file)][-1].items() if value}


@pytest.mark.slow
def test_a_released_run_goes_on_as_under_its_own_version(released, tmp_path):
    run_dir = tmp_path / "run"
    shutil.copytree(released, run_dir, symlinks=True)
    settings = (*RECORDED, *VARIANTS.get(released.name, WITH_GVM))
    warm.passed(run_dir, *settings, "limits.max_responses=110", "ckpt_path=last", small=False)
    expected, resumed = rows(FIXTURES / f"{released.name}.csv"), rows(run_dir / "metrics.csv")
    assert len(resumed) == len(expected) >= 6
    if released.name in SPLIT_GROUPS:
        assert "over several updates" in (run_dir / "warnings.jsonl").read_text()
        expected = rows(released / "metrics.csv")
    for now, then in zip(resumed, expected, strict=False):
        assert_same_row(now, then)
    assert not columns(FIXTURES / f"{released.name}.csv") - columns(run_dir / "metrics.csv")
    # If the checkpoint has not counted its prompts, figures would cover only the later steps.
    before, after = (json.loads((x / "summary.json").read_text()) for x in (released, run_dir))
    assert ("prompts" in after) == ("prompts" in before)
    assert not columns(released / "ledger.csv") - columns(run_dir / "ledger.csv")
    for file in released.glob("*/*_*.parquet"):
        pattern = f"{file.parent.name}/{file.name.partition('_')[0]}_*"
        then = max(released.glob(pattern))  # the last: a run's first step has a column more
        now = max(run_dir.glob(pattern))
        assert not {*pq.read_schema(then).names} - {*pq.read_schema(now).names}
        assert (run_dir / file.relative_to(released)).read_bytes() == file.read_bytes()

    # A requeued job resumes again, from a checkpoint of the current version.
    limit = f"limits.max_responses={resumed[-1]['responses'] + 1:.0f}"
    warm.passed(run_dir, *settings, limit, "ckpt_path=last", small=False)
    *kept, last = rows(run_dir / "metrics.csv")
    assert repr(kept) == repr(resumed) and last["rollout_step"] == len(resumed)


# The files of formats 5, 7 and 8 have no key or class that these lack.
@pytest.mark.slow
@pytest.mark.parametrize("version", [f"format_{number}" for number in (1, 4, 6, 10)])
def test_the_stored_config_of_a_released_run_repeats_it(version, tmp_path):
    stored = FIXTURES / version  # the config.yaml of format 4 names modules of rlzoo.extras
    with warm.process_kept():
        command = ["--config", str(stored / "config.yaml"), f"run_dir={tmp_path / 'run'}"]
        with mock.patch.object(sys, "argv", ["rlzoo", "run", *command, "report=false"]):
            main()
    repeated = rows(tmp_path / "run" / "metrics.csv")
    expected = rows(stored / "metrics.csv")
    assert len(repeated) == len(expected)
    if version == "format_1":  # one of SPLIT_GROUPS
        names = (*COUNTS, "reward", "length/mean")
        repeated, expected = ([{name: x[1][name] for name in names}] for x in (repeated, expected))
    for now, then in zip(repeated, expected, strict=True):
        assert_same_row(now, then)


@pytest.mark.quick("format_12")
def test_a_released_run_gives_a_report(released, tmp_path):
    assert read_run(released).config["reward.parts.accuracy.num_workers"]
    html.write([released], tmp_path / "report.html")
    (page,) = page_data(tmp_path / "report.html")["runs"]
    assert page["metrics"]["responses"][-1] == rows(released / "metrics.csv")[-1]["responses"]
    assert page["rollouts"] and page["budgets"]


@pytest.mark.slow
def test_a_released_checkpoint_is_exported_and_evaluated(released, tmp_path):
    checkpoint = released / "checkpoints" / "last.ckpt"
    export(checkpoint, tmp_path / "policy")
    model = AutoModelForCausalLM.from_pretrained(tmp_path / "policy")
    assert model.num_parameters() > 800_000
    assert_same_logits(model, load_policy("tiny", init_from=str(checkpoint)))
    suite = ["eval=arithmetic", "eval.arithmetic.data.num_test=4", "k=1", "max_response_tokens=32"]
    evaluation = [f"model={released}", f"run_dir={tmp_path / 'evaluation'}", "num_threads=1"]
    assert "arithmetic" in passed(*evaluation, *suite)


@pytest.mark.slow
def test_rollouts_of_a_released_run_are_read_for_a_replay(released):
    tokenizer = load_tokenizer("tiny")
    files = rollout_files(str(released / "rollouts"), "replay")
    assert len(files) == rows(released / "metrics.csv")[-1]["rollout_step"]
    for number, file in enumerate(files):
        rollouts = read_rollouts(file, number, tokenizer)
        stored = pq.read_table(file).to_pydict()
        assert [ids.tolist() for ids in rollouts.responses] == stored["response_ids"]
        assert rollouts.rewards.tolist() == pytest.approx(stored["reward"])


# The rollout files of format 1 have the fewest columns, and those of the other two have all.
@pytest.mark.slow
@pytest.mark.parametrize("name", ["format_1", "format_9_lora", "format_10"])
def test_rollouts_and_weights_of_a_released_run_train_another(name, tmp_path):
    released = tmp_path / name
    fill(FIXTURES / name, released)
    num_updates = rows(released / "metrics.csv")[-1]["updates"]
    weights = released / "checkpoints" / "last.ckpt"
    replay = [f"replay={released / 'rollouts'}", f"init_from={weights}"]
    warm.passed(tmp_path / "run", *RECORDED, *replay, "sampler=uniform", small=False)
    assert rows(tmp_path / "run" / "metrics.csv")[-1]["updates"] == num_updates


@pytest.mark.slow
def test_lightning_opens_the_best_weights_of_a_released_run(released):
    file = released / "checkpoints" / "best.ckpt"
    kind = SDPO if released.name == "format_10_average" else GRPO
    algo = kind.load_from_checkpoint(file, policy="tiny", optimizer=None, scheduler=None)
    assert_same_logits(algo.policy, load_policy("tiny", init_from=str(file)))


@pytest.mark.slow
def test_lightning_reads_the_released_checkpoint_of_radam(tmp_path):
    fill(FIXTURES / "format_9_radam", tmp_path / "run")
    file = tmp_path / "run" / "checkpoints" / "last.ckpt"
    unsafe = torch.serialization.get_unsafe_globals_in_checkpoint(file)
    assert "omegaconf.listconfig.ListConfig" in unsafe
    assert GRPO.load_from_checkpoint(file, optimizer=None, scheduler=None).updates == 2


# --- checkpoints of a plain Trainer -------------------------------------------------------------

# These commits recorded no sampler, and the program's `GVM(...)` has other defaults today.
OTHER_GVM_DEFAULTS = ("d7a761c8", "6e5b424b")


@pytest.fixture(scope="module", params=trainer_checkpoints.KINDS)
def kind(request) -> str:
    return request.param


@pytest.fixture(scope="module", params=trainer_checkpoints.COMMITS)
def commit(request) -> str:
    return request.param


@pytest.fixture(scope="module")
def checkpoint(commit, kind, tmp_path_factory) -> Path:
    """A checkpoint that a released version wrote in a plain Trainer."""
    folder = tmp_path_factory.mktemp("trainer") / kind
    fill(FIXTURES / f"trainer_{commit}_{kind}", folder)
    return folder / trainer_checkpoints.CHECKPOINT


@pytest.mark.slow
def test_a_trainer_resumes_as_the_released_version(commit, kind, checkpoint, tmp_path, caplog):
    with warm.process_kept():
        trainer, resumed = trainer_checkpoints.fit(kind, tmp_path, 2, checkpoint)
        trainer.save_checkpoint(tmp_path / "second.ckpt")
        resumed += trainer_checkpoints.fit(kind, tmp_path, 3, tmp_path / "second.ckpt")[1]
    expected = json.loads((FIXTURES / f"trainer_{commit}_{kind}" / "resumed.json").read_text())
    if kind == "full" and commit in OTHER_GVM_DEFAULTS:
        assert "It has no record of sampler" in caplog.text
        assert [row["updates"] for row in resumed] == [row["updates"] for row in expected]
        return
    for now, then in zip(resumed, expected, strict=True):
        assert now == pytest.approx(then, rel=1e-4, abs=1e-7)


@pytest.mark.slow
def test_a_trainers_checkpoint_is_loaded_and_exported(kind, checkpoint, tmp_path):
    arguments = trainer_checkpoints.lora_arguments() if kind == "lora" else {}
    algo = GRPO.load_from_checkpoint(checkpoint, **arguments)
    if kind == "full":
        assert (algo.updates, algo.clip_high, algo.hparams["lr"]) == (2, 0.3, 2e-4)
    export(checkpoint, tmp_path / "policy", "tiny")
    exported = AutoModelForCausalLM.from_pretrained(tmp_path / "policy")
    assert_same_logits(exported, algo.policy)
