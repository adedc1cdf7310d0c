"""The algorithms and the sampler of docs/extending.md do what the page says."""

import pkgutil
import re

import pandas as pd
import pytest
import torch

import rlzoo
from rlzoo.testing import LAWS, check_algorithm
from tests.helpers import warm
from tests.helpers.doc_pages import ROOT
from tests.helpers.forked import forks_for_spawn
from tests.helpers.manual import Reader, follow_page, read_blocks
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.recorded_episodes import Call, with_calls
from tests.helpers.zoo import build
from tests.manual.short_runs import NO_EXPORT, NO_VALIDATION, TRAINING_ONLY
from tests.manual.short_steps import SETTINGS, STEP, shorter_limits

PAGE = "docs/extending.md"
FILES = [block for block in read_blocks(PAGE) if block.file]
SUBCLASSES = [name for block in FILES for name in re.findall(r"class (\w+)\(GRPO", block.code)]
EXPLAINS = "explain_algorithm("
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    stand_ins = {
        "data.num_train=32": "data.num_train=8 responses_per_prompt=4",  # prompts repeat
        "algo=mine.Hinted": "algo=mine.Hinted max_response_tokens=16",  # some are not solved
        "rlzoo run ": f"rlzoo run {' '.join(SETTINGS)} ",  # so that the settings above win
    }
    folder = tmp_path_factory.mktemp("mine")
    replace = shorter_limits(PAGE) | stand_ins
    return follow_page(
        PAGE, folder, replace=replace, run_settings=TRAINING_ONLY, tested_elsewhere=[EXPLAINS]
    )


def load(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name)


@pytest.mark.heavy
@pytest.mark.filterwarnings("error::rlzoo.testing.LawWarning")
@pytest.mark.parametrize("name", SUBCLASSES)
def test_subclass_keeps_the_laws(name, tmp_path):
    reader = Reader(tmp_path)
    with reader.in_folder():
        for block in FILES:
            reader.follow(block)
        if name == "QuantileBaseline":
            pkgutil.resolve_name("mine_test.test_quantile_baseline")()
        else:
            undecided = (
                {"direction"} if name == "AnswerProbability" else set()
            )  # has its own reward
            assert check_algorithm(pkgutil.resolve_name(f"mine.{name}")).keys() == undecided


@pytest.mark.heavy
@pytest.mark.deepspeed
def test_top_k_loss_works_with_sharded_weights(tmp_path):
    reader = Reader(tmp_path)
    with reader.in_folder(), forks_for_spawn():
        for block in FILES:
            reader.follow(block)
        cls = pkgutil.resolve_name("mine.TopKSmoothing")
        others = LAWS.keys() - {"ranks"}
        assert check_algorithm(cls, skip=others, strategies=["fsdp", "deepspeed_zero3"]) == {}


@pytest.mark.heavy
def test_explanation_has_the_rows_of_the_page(tmp_path):
    reader = Reader(tmp_path)
    with reader.in_folder():
        for block in read_blocks(PAGE):
            if block.file or EXPLAINS in block.code:
                reader.follow(block)
    shown = re.search(r"```text\n(Pass rate.*?)```", (ROOT / PAGE).read_text(), re.DOTALL)[1]
    assert shown in str(reader.scope["explanation"])
    assert (tmp_path / "push.pdf").is_file()


def test_advantage_is_the_reward_minus_a_quantile(reader):
    rollouts = load(reader, "quantile").rollouts
    baseline = rollouts.groupby("prompt_id")["reward"].transform("quantile", 0.25)
    assert rollouts["advantage"].any()
    assert rollouts["advantage"].tolist() == pytest.approx((rollouts["reward"] - baseline).tolist())


def test_metrics_of_losses_and_hooks_become_columns(reader):
    assert load(reader, "unclipped").metrics["mine/ratio"].iloc[-1] > 0
    assert load(reader, "anchor").metrics["mine/kl_of_wrong"].iloc[-1] > 0
    logged = load(reader, "logged")
    assert logged.metrics["mine/longest"].iloc[-1] == logged.rollouts["length"].max()


def test_hints_form_groups_of_their_own(reader):
    rollouts = load(reader, "hinted").rollouts
    hinted = rollouts[rollouts["added"]]
    assert len(hinted) and hinted["prompt_id"].str.endswith("/hint").all()
    assert (hinted["length"] < hinted["response_ids"].map(len)).all()


def test_probability_is_the_reward_that_trains(reader):
    assert 0 < load(reader, "probability").metrics["shaped/reward"].iloc[-1] < 1


def test_turn_bonus_adds_the_reward_of_a_call_to_its_tokens(reader):
    calls = [Call(0, [7], [3], 0.5), Call(1, [8], [4, 5])]
    rollouts = judged(with_calls(recorded_rollouts((2,)), [calls, calls]), 1.0)
    with reader.in_folder():
        algo = build("grpo", configure=False, _target_="mine.TurnBonus")
    assert algo.compute_advantages(rollouts)[0].tolist() == [0, 0.5, 0, 0, 0]


def test_state_of_an_algorithm_is_resumed(reader):
    baselines = []
    for name, stops in (("whole", [32]), ("resumed", [16, 32])):
        run_dir = reader.folder / name
        for limit in stops:
            settings = ("algo=mine.RunningBaseline", f"limits.max_responses={limit}")
            with reader.in_folder():
                warm.passed(run_dir, *settings, NO_VALIDATION, NO_EXPORT, "ckpt_path=auto")
        state = torch.load(run_dir / "checkpoints" / "last.ckpt", weights_only=True)
        baselines.append(state["baseline"])
    assert baselines[0] == baselines[1] > 0


def test_stored_responses_train_but_are_not_counted(reader):
    ledger = pd.read_csv(reader.folder / "outputs/replay/ledger.csv").iloc[-1]
    assert ledger["responses/stored"] > 0
    assert load(reader, "replay").metrics["responses"].iloc[-1] == 2 * STEP


def test_replay_trains_on_the_same_responses(reader):
    first, second = (load(reader, x).metrics.iloc[-1] for x in ("unclipped", "same_responses"))
    assert (first["reward"], first["length/mean"]) == (second["reward"], second["length/mean"])


def test_missed_prompts_get_larger_budgets(reader):
    budgets = pd.read_parquet(reader.folder / "outputs/hard_first/budgets")
    assert budgets["budget"].max() >= 2 * budgets["budget"].min()


def test_groups_grow_and_pass_their_test(reader):
    sizes = load(reader, "growing").metrics["responses"].diff().dropna()
    assert sizes.is_monotonic_increasing and sizes.nunique() > 1
    with reader.in_folder():
        pkgutil.resolve_name("sampler_test:test_growing_groups")()


def test_own_rule_of_gvm_changes_only_the_budgets(reader):
    paper, spread = (load(reader, x) for x in ("paper", "spread"))
    assert spread.config.sampler == {**paper.config.sampler, "_target_": "mine.SpreadGVM"}
    files = (
        reader.folder / "outputs" / x / "budgets/plan_0000.parquet" for x in ("paper", "spread")
    )
    first, second = map(pd.read_parquet, files)
    assert [name for name in first if not first[name].equals(second[name])] == ["budget"]


def test_sampler_is_selected_by_a_file_of_its_group(reader):
    with reader.in_folder():
        reader.save(reader.folder / "groups/sampler/hard_first.yaml", "_target_: mine.HardFirst")
        settings = (
            "sampler=hard_first",
            "hydra.searchpath=[file://groups]",
            "limits.max_responses=16",
        )
        warm.passed(reader.folder / "outputs/by_name", *settings, *TRAINING_ONLY)
    assert load(reader, "by_name").config.sampler._target_ == "mine.HardFirst"
