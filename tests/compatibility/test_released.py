"""Programs and run directories of released versions work today."""

import csv
import json
import pickle
import runpy
import shutil
import sys
import warnings
from pathlib import Path
from unittest import mock

import pyarrow.parquet as pq
import pytest
import torch
from hydra.utils import get_class, instantiate
from omegaconf import OmegaConf
from transformers import AutoModelForCausalLM

import rlzoo
from rlzoo.__main__ import main
from rlzoo.algos import GRPO, PolicyAlgorithm
from rlzoo.algos.distillation import SDPO
from rlzoo.algos.distillation.teachers import Teachers
from rlzoo.compatibility import MODULES, NAMES, OldNameWarning, file_of
from rlzoo.config.composition import hydra_config
from rlzoo.config.schema import check_settings
from rlzoo.data.rollout_files import read_rollouts, rollout_files
from rlzoo.evaluation.report import html
from rlzoo.evaluation.report.runs import read_run
from rlzoo.export import export
from rlzoo.logs.loggers import CSVLogger
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import GVM, Sampler
from tests.algos.scored_steps import step
from tests.compatibility import trainer_checkpoints
from tests.conftest import make_tiny_model
from tests.evaluation.evaluations import passed
from tests.evaluation.report.generated import page_data
from tests.helpers import warm
from tests.helpers.released import FIXTURES, RUNS, fill


@pytest.fixture
def old_modules_forgotten(monkeypatch):
    """The next import of an old name is the first one."""
    for name in {*MODULES} & {*sys.modules}:
        monkeypatch.delitem(sys.modules, name)
    for name in (*NAMES, *MODULES):
        module, _, attribute = name.rpartition(".")
        if module in sys.modules:
            monkeypatch.delitem(vars(sys.modules[module]), attribute, raising=False)


@pytest.mark.slow
@pytest.mark.parametrize("old", [*MODULES, *NAMES])
def test_an_old_name_can_be_imported(old):
    with warnings.catch_warnings(action="ignore", category=DeprecationWarning):
        module, _, name = old.rpartition(".")
        scope: dict[str, object] = {}
        exec(f"from {module} import {name} as found", scope)
    assert old in NAMES or file_of(old) is None, "a module that exists hides the old one"


@pytest.mark.parametrize(
    "program, words",
    [
        (
            "from rlzoo.algos.clipped import ClippedPolicyAlgorithm",
            "is now rlzoo.algos.base.policy_algorithm",
        ),
        ("from rlzoo import losses", "rlzoo.losses is now rlzoo.learning.losses"),
        ("import rlzoo.losses", "rlzoo.losses is now rlzoo.learning.losses"),
        ("from rlzoo.allocators import GVM", "GVM is rlzoo.samplers.GVM"),
    ],
)
def test_an_old_import_warns_once_with_the_new_name(program, words, old_modules_forgotten):
    with pytest.warns(DeprecationWarning) as caught:
        exec(compile(program, "mine.py", "exec"), {})
    assert [str(each.message).count(words) for each in caught] == [1]
    assert caught[0].filename == "mine.py"


@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_configurations_and_pickles_find_old_names():
    assert get_class("rlzoo.loggers.CSVLogger") is CSVLogger
    assert get_class("rlzoo.allocators.GVM") is GVM
    assert pickle.loads(b"crlzoo.algos.clipped\nClippedPolicyAlgorithm\n.") is PolicyAlgorithm


@pytest.mark.filterwarnings("ignore:rlzoo.command is now")
@pytest.mark.parametrize("package", [False, True])
def test_python_m_runs_a_module_by_its_old_name(package, monkeypatch, capsys):
    monkeypatch.setitem(
        MODULES, "rlzoo.command", "rlzoo.evaluation.report" if package else "rlzoo.__main__"
    )
    monkeypatch.setattr(sys, "argv", ["rlzoo.command", "--help"])
    with pytest.warns(DeprecationWarning, match="python -m rlzoo.command is now python -m rlzoo."):
        try:
            runpy.run_module("rlzoo.command", run_name="__main__", alter_sys=True)
        except SystemExit as ended:
            assert not ended.code
    assert "rlzoo" in capsys.readouterr().out


def test_a_name_that_never_was_is_not_found():
    for path in ("rlzoo.nothing", "rlzoo.losses.nothing", "rlzoo.allocators.nothing"):
        with pytest.raises(ImportError):
            exec(f"import {path}", {})
    assert not hasattr(rlzoo, "losses_of_then")


# --- run directories ----------------------------------------------------------------------------

RECORDED = (  # the command in tests/fixtures/README.md, without its sampler
    *("seed=1", "engine=transformers", "logger=csv", "num_threads=1"),
    *("data.num_train=16", "data.num_val=4"),
    *("datamodule.prompts_per_epoch=8", "datamodule.responses_per_step=16"),
    *("datamodule.val_responses=2", "datamodule.max_response_tokens=32", "algo.updates=2"),
)
WITH_GVM = ("sampler=gvm", "sampler.callback.pilots=2")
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


@pytest.mark.usefixtures("own_warning_filters")
@pytest.mark.filterwarnings("ignore:sampler.allocator.NAME and")
@pytest.mark.slow
def test_a_released_run_goes_on_as_under_its_own_version(released, tmp_path):
    run_dir = tmp_path / "run"
    shutil.copytree(released, run_dir, symlinks=True)
    settings = (*RECORDED, *VARIANTS.get(released.name, WITH_GVM))
    warm.passed(run_dir, *settings, "limits.max_responses=110", "ckpt_path=last", small=False)
    expected, resumed = rows(FIXTURES / f"{released.name}.csv"), rows(run_dir / "metrics.csv")
    assert len(resumed) == len(expected) >= 6
    for now, then in zip(resumed, expected, strict=True):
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
    if version == "format_1":  # it split groups over updates, which only a resumed run still does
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
def test_a_trainer_resumes_as_the_released_version(commit, kind, checkpoint, tmp_path):
    with warm.process_kept():
        _, resumed = trainer_checkpoints.fit(kind, tmp_path, max_epochs=3, ckpt_path=checkpoint)
    expected = json.loads((FIXTURES / f"trainer_{commit}_{kind}" / "resumed.json").read_text())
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


# --- settings -----------------------------------------------------------------------------------

OLD_SETTINGS = (  # given together: each with today's keys and their values
    {
        "algo.max_tokens_per_microbatch=4096": {"algo.tokens_per_microbatch": 4096},
        "algo.overlong_filter=true": {"reward.truncated": "drop"},
        "reward.num_workers=3": {"reward.parts.accuracy.num_workers": 3},
        "reward.memory_mb=512": {"reward.parts.accuracy.memory_mb": 512},
        "callbacks.training_phase=null": {},
        "sampler.callback.pilots=2": {"sampler.pilots": 2, "sampler.alpha": 1e-3},
        "trainer.accumulate_grad_batches=16": {},
        "algo.graded_rewards=true": {},
        "doctor=true": {"trial": True},
    },
    {
        "algo.overlong_filter=false": {"reward.truncated": "score"},
        "sampler.callback.max_tokens=4096": {"sampler.pilots": GVM().pilots},
        "callbacks.sampler=null": {"sampler.pilots": GVM().pilots},
    },
    {
        "reward.truncated_is_wrong=true": {"reward.truncated": "wrong"},
        "sampler.allocator.alpha=0.5": {"sampler.pilots": GVM().pilots, "sampler.alpha": 0.5},
    },
    {"~callbacks.training_phase": {}},
)


@pytest.mark.slow
@pytest.mark.parametrize("settings", OLD_SETTINGS, ids=lambda settings: next(iter(settings)))
def test_old_settings_act_under_todays_keys(settings):
    with (
        warnings.catch_warnings(record=True) as caught,
        hydra_config(["sampler=gvm", *settings]) as cfg,
    ):
        check_settings(cfg)
    messages = "\n".join(str(w.message) for w in caught if w.category is OldNameWarning)
    for override, today in settings.items():
        old = override.strip("~").partition("=")[0]
        assert {key: OmegaConf.select(cfg, key) for key in today} == today
        assert OmegaConf.select(cfg, old) is None
        named = "sampler.allocator.NAME" if old.startswith("sampler.") else old
        assert override[0] == "~" or named in messages


@pytest.mark.slow
def test_an_old_setting_in_a_config_file_acts_under_todays_key(tmp_path):
    (tmp_path / "algo").mkdir()
    file = tmp_path / "algo" / "mine.yaml"
    file.write_text("defaults: [grpo, _self_]\noverlong_filter: true\n")
    search = f"hydra.searchpath=[file://{tmp_path}]"
    with pytest.warns(OldNameWarning, match="algo.overlong_filter is now reward.truncated: use"):
        with hydra_config(["algo=mine", search]) as cfg:
            check_settings(cfg)
            assert cfg.reward.truncated == "drop"


def test_grpo_with_a_teacher_needs_no_class_of_it():
    algo = GRPO(make_tiny_model, torch.optim.SGD, teacher="tiny", teacher_coef=0.1)
    assert type(algo.teachers) is Teachers


SAMPLER = """
allocator:
  _target_: {target}
  n_max: 7
callback:
  _target_: rlzoo.callbacks.{callback}
  run_dir: ${{run_dir}}
"""


@pytest.mark.slow
@pytest.mark.parametrize(
    "target, callback, pilots, needs",
    [
        ("rlzoo.allocators.GVM", "GVM", 8, "norms"),
        ("rlzoo.allocators.Neyman", "Pilots", 4, "nothing"),
        ("rlzoo.allocators.Neyman", "Replan", 0, "nothing"),
        ("tests.compatibility.test_released.OwnSampler", "GVM", 8, "norms"),
        ("tests.compatibility.test_released.OwnSampler", "Replan", 0, "nothing"),
    ],
)
@pytest.mark.filterwarnings("ignore::DeprecationWarning")
def test_a_sampler_file_with_an_allocator_and_a_callback_is_read(
    tmp_path, target, callback, pilots, needs
):
    (tmp_path / "sampler").mkdir()
    file = tmp_path / "sampler" / "mine.yaml"
    file.write_text(SAMPLER.format(target=target, callback=callback))
    with hydra_config(["sampler=mine", f"hydra.searchpath=[file://{tmp_path}]"]) as cfg:
        check_settings(cfg)
        sampler = instantiate(cfg.sampler)
    assert type(sampler) is get_class(target)
    assert (sampler.n_max, sampler.pilots, sampler.needs) == (7, pilots, needs)
    assert not sampler.reuse and getattr(sampler, "cost", "responses") == "responses"


class OwnSampler(Sampler):
    def __init__(self, n_max: int) -> None:
        self.n_max = n_max


@pytest.mark.slow
def test_custom_reward_keeps_an_argument_named_as_an_old_key():
    own = "reward={_target_: tests.compatibility.test_released.Judge, num_workers: 2}"
    with hydra_config(["~reward", f"+{own}", "reward.num_workers=3"]) as cfg:
        assert cfg.reward.num_workers == 3


class Judge:
    def __init__(self, num_workers: int) -> None:
        self.num_workers = num_workers


# --- programs -----------------------------------------------------------------------------------


@pytest.fixture
def package_mine(monkeypatch):
    """Makes `fixtures/mine` importable. Other tests have a module of the same name."""

    def forget():
        for name in [name for name in sys.modules if name.partition(".")[0] == "mine"]:
            del sys.modules[name]

    monkeypatch.syspath_prepend(str(FIXTURES))
    forget()
    yield
    forget()


@pytest.mark.slow
@pytest.mark.filterwarnings("ignore::rlzoo.compatibility.OldNameWarning")
def test_the_algorithm_in_the_readme_of_format_1_trains(
    tmp_path, package_mine, own_warning_filters
):
    search = f"hydra.searchpath=[file://{FIXTURES / 'mine' / 'conf'}]"
    old_keys = ["trainer.accumulate_grad_batches=16", "reward.num_workers=1"]
    with pytest.warns(OldNameWarning, match="trainer.accumulate_grad_batches has no effect"):
        warm.passed(tmp_path / "run", "algo=rank_grpo", search, *old_keys)
    assert rows(tmp_path / "run" / "metrics.csv")[-1]["updates"] > 0


def test_an_argument_without_effect_warns():
    with pytest.warns(OldNameWarning, match="graded_rewards has no effect"):
        assert GRPO(None, None, graded_rewards=True, kl_coef=0.5).kl_coef == 0.5


@pytest.mark.filterwarnings("ignore:PolicyAlgorithm.training_groups")
def test_hooks_and_declarations_of_format_1_act():
    with pytest.warns(OldNameWarning) as caught:

        class Pairs(PolicyAlgorithm):
            needs_old_logprobs = False
            needs_reference_always = True
            credits_tokens = True

            def units(self, rollouts):
                return [[0, 1]]

            def piece_scores(self, batch):
                return super().piece_scores(batch) | {"extra": batch}

    assert len(caught) == 5 and {each.filename for each in caught} == {__file__}
    assert Pairs.scores == ("ref_logprobs",) and Pairs.credit_scores == ("old_logprobs",)
    algo = Pairs(None, None, rejected="zero")
    rollouts = step([1.0, 0.0, 1.0])
    assert algo.training_groups(rollouts) == [[0, 1]]
    with mock.patch.object(PolicyAlgorithm, "piece_scores", lambda self, batch: {"logprobs": 0}):
        assert algo.policy_scores(1) == {"logprobs": 0, "extra": 1}
