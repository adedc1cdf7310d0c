"""Every sampler in a run, and samplers that exclude responses with every algorithm."""

import json

import pyarrow.parquet as pq
import pytest
import torch

from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.datamodule import RolloutDataModule
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import UserError
from rlzoo.logs.ledger import TOKEN_USES
from rlzoo.logs.loggers import read_rows
from rlzoo.loop import prepare_updates
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator, concatenate
from rlzoo.samplers import PODS, Sampler
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.rng import STREAMS
from rlzoo_bench.helpers._equal import equal_but_time
from tests.helpers import warm, zoo
from tests.helpers.parity_runs import PARITY
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.trained_prompts import assert_figures_match_files

STEPS = ("limits.max_responses=48", "datamodule.prompts_per_epoch=4")  # three, an epoch each
RUNS = {  # sampler: an algorithm, and what fits so small a run
    "uniform": "reinforce_rej algo.kl_coef=0.001",
    "gvm": "raft_pp sampler.pilots=2 limits.max_responses=72",
    "gvm_paper": "grpo sampler.pilots=1 sampler.reuse=true limits.max_responses=56",
    "neyman": "rloo sampler.pilots=2 limits.max_responses=72",
    "knapsack": "ppo sampler.pilots=0",
    "vip": "dr_grpo sampler.pilots=2 sampler.reuse=true limits.max_responses=56",
    "two_rounds": "grpo sampler.first=2",
    "reinforce_ada": "iterative_dpo sampler.per_round=2",
    "speed": "cispo sampler.first=2",
    "dynamic": "dapo limits.max_responses=64",
    "greso": "gspo",
    "auto": "grpo",
    "pods": "raft sampler.group_size=2 algo.kl_coef=0.001",
}
SAMPLERS = sorted(path.stem for path in (conf_dir() / "sampler").glob("*.yaml"))


def test_every_sampler_is_run():
    assert sorted(RUNS) == SAMPLERS


@pytest.fixture
def generated(monkeypatch: pytest.MonkeyPatch) -> list[int]:
    """Lengths of all responses that the engine generates."""
    lengths, generate = list[int](), TransformersEngine.generate

    def counted(*arguments):
        groups = generate(*arguments)
        lengths.extend(len(response.token_ids) for group in groups for response in group)
        return groups

    monkeypatch.setattr(TransformersEngine, "generate", counted)
    return lengths


@pytest.mark.slow
@pytest.mark.sweep("gvm")
@pytest.mark.parametrize("name", RUNS)
def test_a_sampler_trains_and_every_token_is_counted_once(name, tmp_path, generated):
    algo, *options = RUNS[name].split()
    options += [f"sampler={name}", f"algo={algo}", "engine=transformers", "callbacks.export=null"]
    warm.passed(tmp_path, *STEPS, *options)
    rows = read_rows(tmp_path / "metrics.csv")
    assert len(rows) >= 4 and any(float(row["grad_norm"] or 0) > 0 for row in rows)
    last = {key: float(value) for key, value in rows[-1].items() if value}
    for unit, total in (("responses", len(generated)), ("tokens", sum(generated))):
        assert sum(last.get(f"{unit}/{stream}", 0) for stream in STREAMS) == total
    steps = [pq.read_table(path) for path in tmp_path.glob("rollouts/step_*.parquet")]
    assert name == "dynamic" or max(table.num_rows for table in steps) <= 16  # of a plan
    lengths = [sum(table["length"].to_pylist()) for table in steps]
    assert last["tokens/train"] == sum(lengths)
    assert sum(last.get(f"fate/{fate}", 0) for fate in TOKEN_USES) == sum(lengths)
    summary = json.loads((tmp_path / "summary.json").read_text())
    assert_figures_match_files(summary["prompts"], tmp_path)
    shares = summary["token_fate"]
    assert sum(shares.values()) == pytest.approx(1)
    assert shares["credit"] == pytest.approx(last["fate/credit"] / sum(generated))
    budgets = [pq.read_table(path) for path in tmp_path.glob("budgets/plan_*.parquet")]
    assert sum(sum(table["budget"].to_pylist()) for table in budgets) <= last["responses"]


class Halving(Sampler):
    """Every second response trains, with a weight that grows with its index."""

    def keep(self, rollouts):
        return torch.arange(len(rollouts)) % 2 == 0

    def weigh(self, rollouts):
        return 1.0 + torch.arange(len(rollouts)) / 10


@pytest.mark.parametrize("baseline", ["drawn", "kept"])
@zoo.each_kind
def test_an_algorithm_trains_only_on_what_the_sampler_keeps(name, baseline):
    allocator, algo = Halving(), zoo.build(name)
    allocator.baseline = baseline
    rights = [1.0, 0.0, 0.0, 1.0, 1.0, 0.0, 1.0, 0.0, 0.0, 1.0]
    rollouts = judged(recorded_rollouts((6, 4)), rights)
    zoo.prepared(algo, rollouts)  # has a trainer then
    rollouts.scores.clear()
    batches = zoo.flat(prepare_updates(rollouts, algo, sampler=allocator))
    allowed = {tuple(rollouts.responses[i].tolist()) for i in range(0, 10, 2)}
    trained = {
        tuple(ids[mask].tolist())
        for batch in batches
        for ids, mask in zip(batch.response_ids, batch.response_mask, strict=True)
        if mask.any()
    }
    assert trained and trained <= allowed
    assert not rollouts.selected[1::2].any() and not rollouts.advantages[1::2].any()


def test_baseline_selects_the_compared_responses():
    rollouts = judged(recorded_rollouts((4,)), [1.0, 0.0, 0.0, 0.0])
    algo, advantages = zoo.build("dr_grpo"), []
    for baseline in ("drawn", "kept"):
        allocator = PODS(group_size=2)  # of the right one and a wrong one
        allocator.baseline = baseline
        zoo.prepared(algo, rollouts)
        prepare_updates(rollouts, algo, sampler=allocator)
        advantages.append(sorted(rollouts.advantages.tolist()))
    assert advantages == [[-0.25, 0, 0, 0.75], [-0.5, 0, 0, 0.5]]


KILLED = {  # while: between rounds; planning; drawing what the history chose
    "two_rounds": ("sampler.first=2", "val_every=1"),
    "gvm": ("sampler.pilots=2", "datamodule.refresh_every=1", "callbacks.validation=null"),
    "greso": ("sampler.chance=0.1",),
}


@pytest.mark.slow
@pytest.mark.sweep("gvm")
@pytest.mark.parametrize(
    "name", ["two_rounds", *(pytest.param(n, marks=pytest.mark.slow) for n in ("gvm", "greso"))]
)
def test_a_killed_run_resumes_with_the_same_budgets(name, tmp_path, monkeypatch):
    options = (*PARITY, f"sampler={name}", *KILLED[name], "engine=transformers")
    options += ("limits.max_responses=96",)
    warm.passed(tmp_path / "whole", *options, small=False)
    draw, stream = RolloutGenerator.request, "pilot" if name == "gvm" else "train"
    streams = []

    def generate_or_die(self, prompts, budgets, kind, *position, **options):
        streams.append(kind)
        if streams.count(stream) == 4:
            raise KeyboardInterrupt
        return draw(self, prompts, budgets, kind, *position, **options)

    monkeypatch.setattr(RolloutGenerator, "request", generate_or_die)
    assert warm.run(tmp_path / "killed", *options, small=False).code != 0
    monkeypatch.undo()
    warm.passed(tmp_path / "killed", *options, "ckpt_path=last", small=False)
    whole, killed = (tmp_path / name for name in ("whole", "killed"))
    assert not equal_but_time(whole / "metrics.csv", killed / "metrics.csv")
    figures = json.loads((killed / "summary.json").read_text())["prompts"]
    assert_figures_match_files(figures, killed)
    plans = sorted(path.name for path in whole.glob("budgets/*"))
    assert plans == sorted(path.name for path in killed.glob("budgets/*")) and len(plans) > 1
    for plan in plans:
        assert pq.read_table(whole / "budgets" / plan) == pq.read_table(killed / "budgets" / plan)


class Choosy(Sampler):
    """Chooses the indices in `picks`."""

    picks = [0]
    pool = 2

    def choose(self, prompts, count):
        return [i for i in self.picks if i < len(prompts)][:count] if self.picks else []


def sampled(allocator: Sampler) -> RolloutDataModule:
    """12 prompts in shards of 4, one for each rollout step."""
    source = ArithmeticPrompts(num_train=12, num_val=1)
    sizes = {"prompts_per_epoch": 4, "responses_per_prompt": 1, "responses_per_step": 4}
    data = RolloutDataModule(source, load_tokenizer("tiny"), allocator, **sizes)
    data.setup("fit")
    return data


def test_invalid_indices_of_a_sampler_are_an_error():
    allocator = Choosy()
    for picks in ([1, 1], [0, 99], [-1]):
        allocator.picks = picks
        allocator.choose = lambda prompts, count: allocator.picks  # noqa: B023
        with pytest.raises(UserError, match="Choosy.choose received 6 prompts"):
            sampled(allocator).allocation_prompts()


def test_more_prompts_are_offered_until_enough_are_chosen():
    allocator = Choosy()
    chosen = sampled(allocator).allocation_prompts()  # one of each offer
    assert len({prompt.id for prompt in chosen}) == 4
    allocator.picks = []
    assert len({prompt.id for prompt in sampled(allocator).allocation_prompts()}) == 4


def test_a_resumed_shard_does_not_ask_the_allocator_again():
    allocator = Choosy()
    before, after = sampled(allocator), sampled(allocator)
    before.rollout_step = 3
    first = [prompt.id for prompt in before.allocation_prompts()]
    allocator.picks = [1, 0, 2]
    after.load_state_dict(before.state_dict())
    assert [prompt.id for prompt in after.allocation_prompts()] == first
    before.rollout_step = after.rollout_step = 4
    assert [p.id for p in after.allocation_prompts()] == [p.id for p in before.allocation_prompts()]


def test_all_rounds_of_a_prompt_are_one_group():
    first, second = recorded_rollouts((2, 1, 3)), recorded_rollouts((1, 2), 1)
    second.prompts = [first.prompts[2], first.prompts[0]]
    joined = concatenate([first, second])
    assert joined.prompts == first.prompts
    assert joined.group_ids.tolist() == [0] * 4 + [1] + [2] * 4
    sources = [0, 1, (1, 1), (1, 2), 2, 3, 4, 5, (1, 0)]
    for response, index in zip(joined.responses, sources, strict=True):
        source = second.responses[index[1]] if isinstance(index, tuple) else first.responses[index]
        assert response is source


REFUSED = {
    "sampler=gvm datamodule.refresh_every=3": "refresh_every=3 does not divide the 2 rollout steps",
    "sampler=two_rounds sampler.first=5": "first=5 is too large",
    "sampler=two_rounds sampler.first=4": "TwoRounds would behave like uniform sampling",
    "sampler=reinforce_ada": "with sampler.per_round=4 and",
    "sampler=gvm sampler.n_max=4": "Raise the first setting, or use sampler=uniform",
    "sampler=pods": "group_size=4 has no effect",
    "sampler=gvm sampler.reuse=true sampler.weighting=unbiased": "is biased",
}


@pytest.mark.slow
@pytest.mark.parametrize("options", REFUSED)
def test_invalid_sampler_settings_are_errors_at_start_up(options, tmp_path):
    assert REFUSED[options] in warm.refused(tmp_path / "run", *options.split())


@pytest.mark.slow
def test_a_warning_names_pilots_that_use_up_the_limit(tmp_path):
    options = (*PARITY, "sampler=gvm", "sampler.pilots=4", "callbacks.validation=null")
    output = warm.passed(tmp_path / "run", *options, small=False)
    assert "The first 32 pilot rollouts" in " ".join(output.split())
    assert read_rows(tmp_path / "run" / "metrics.csv")[-1]["rollout_step"] == "1"
