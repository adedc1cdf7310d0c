"""A method that lacks what it learns from warns once, and a sound run does not."""

import dataclasses
import itertools
import logging
from types import SimpleNamespace

import hydra
import pytest
import torch.distributed as dist

import rlzoo
from rlzoo import GRPO, RAFT, MaxRL, Source
from rlzoo.algos.distillation import OPSD
from rlzoo.algos.reinforce import Reinforce
from rlzoo.callbacks.curriculum import Curriculum
from rlzoo.data.lazy import as_lazy
from rlzoo.errors import UserError
from rlzoo.learning.requirements import (
    NAMES,
    Requirement,
    declared_requirements,
    learns_from,
    record_requirements,
)
from rlzoo.loop.checks.requirement_checks import RequirementChecks
from rlzoo.samplers.base import Sampler
from rlzoo.utils.conf_folder import conf_dir
from tests.helpers import forked, toy_runs, zoo
from tests.helpers.recorded import judged, recorded_rollouts
from tests.helpers.recorded_episodes import Call, with_calls
from tests.helpers.toy_runs import varied

SETTINGS = {  # The setting that the warning about each requirement names.
    "verdicts": "reward.correct_above",
    "solutions": "data.solution_column",
    "groups": "datamodule.responses_per_prompt",
    "reward_parts": "reward=[",
    "turn_states": "environment=",
}
ALGORITHMS = {
    "": "cispo dapo dppo dr_grpo grpo gspo maxrl opd ppo reinforce reinforce_mean_zero"
    " reinforce_pp_baseline rloo sapo treerl vineppo",
    "verdicts": "iterative_dpo raft raft_pp raft_pp_clip_higher raft_pp_no_clip reinforce_rej"
    " reinforce_no_all_correct reinforce_no_all_wrong reinforce_rej_std sdpo sdpo_paper",
    "solutions": "luffy opsd opsd_paper",
    "solutions verdicts groups": "hdpo",
    "reward_parts": "gdpo",
    "turn_states": "gigpo",
}
SAMPLERS = {
    "": "Auto PODS Uniform",
    "verdicts": "GVM Knapsack Neyman ReinforceAda Speed TwoRounds VIP",
    "verdicts groups": "GRESO",
    "groups": "Dynamic",
}
ROWS = [{"question": f"What is {n} + 17?", "answer": str(n + 17)} for n in range(20, 60)]
WORKED = [row | {"rationale": f"In steps, it is \\boxed{{{row['answer']}}}"} for row in ROWS]


def by_method(table):
    return {name: {*names.split()} for names, methods in table.items() for name in methods.split()}


def warnings_in(caplog):
    messages = [x.message for x in caplog.records if x.levelno == logging.WARNING]
    return [*filter(is_about_a_need, messages)]


def is_about_a_need(message):
    return message.split()[1:2] == ["needs"]


# --- the declaration ----------------------------------------------------------------------------


@pytest.mark.slow
def test_every_algorithm_declares_its_requirements():
    algorithms = {name: zoo.build(name, configure=False) for name in zoo.NAMES}
    declared = {name: declared_requirements(algo) for name, algo in algorithms.items()}
    assert declared == by_method(ALGORITHMS)


def test_every_sampler_declares_its_requirements():
    files = (conf_dir() / "sampler").glob("*.yaml")
    lines = [line for file in files for line in file.read_text().splitlines()]
    targets = [line.split()[1] for line in lines if line.startswith("_target_:")]
    classes = map(hydra.utils.get_class, targets)
    assert {cls.__name__: declared_requirements(cls()) for cls in classes} == by_method(SAMPLERS)


class Narrowed(RAFT):
    def select(self, rollouts):
        return super().select(rollouts) & ~rollouts.truncated


class Replaced(RAFT):
    def select(self, rollouts):
        return rollouts.rewards > rollouts.rewards.mean()


class Declaring(GRPO):
    bonus = 0.0

    @learns_from("solutions")
    @learns_from("verdicts", if_set="bonus")
    def select(self, rollouts):
        return super().select(rollouts)


@pytest.mark.parametrize(
    "cls, expected",
    [
        (type("Plain", (RAFT,), {}), {"verdicts"}),
        (Narrowed, {"verdicts"}),
        (Replaced, set()),
        (Declaring, {"solutions"}),
        (type("WithBonus", (Declaring,), {"bonus": 0.5}), {"solutions", "verdicts"}),
    ],
)
def test_declaration_counts_if_its_hook_runs(cls, expected):
    algo = cls("tiny")
    with record_requirements() as recorded:
        algo.select(recorded_rollouts())
    assert {requirement.name for requirement in recorded} == expected


@pytest.mark.parametrize("names", [(), ("verdict",), (GRPO.select,)])
def test_unknown_requirement_is_refused(names):
    with pytest.raises(UserError, match="'verdicts', 'solutions'"):
        learns_from(*names)


def test_dropping_all_unmixed_groups_needs_two_responses():
    assert Reinforce("tiny", drop_solved=True, drop_unsolved=True).smallest_group == 2


# --- the checks ---------------------------------------------------------------------------------


def step_with(present, is_solved=True):
    """Returns a first rollout step that has exactly these requirements."""
    rollouts = recorded_rollouts((2, 1) if "groups" in present else (1, 1))
    state = "start" if "turn_states" in present else None
    rollouts = with_calls(rollouts, [[Call(0, [7], [3, 4], None, state)]] * len(rollouts))
    solution = "1 + 1 = 2" if "solutions" in present else None
    prompts = [dataclasses.replace(x, solution=None) for x in rollouts.prompts]
    prompts[-1] = dataclasses.replace(prompts[-1], solution=solution)
    changes = {"prompts": prompts, "rollout_step": 0, "has_verdicts": "verdicts" in present}
    return dataclasses.replace(judged(rollouts, float(is_solved)), **changes)


def checks_of(algo, train_prompts, val_prompts=()):
    data = SimpleNamespace(
        train_prompts=as_lazy(train_prompts),
        val_prompts=val_prompts,
        answers_to_check=lambda: [*train_prompts, *val_prompts],
        reward=None,
    )
    return RequirementChecks(algo, data)


def test_exactly_the_missing_requirements_warn_once(caplog):
    algo = GRPO("tiny")
    requirements = [Requirement(algo, name, ()) for name in NAMES]
    for is_solved, *flags in itertools.product([False, True], repeat=1 + len(NAMES)):
        present = {*itertools.compress(NAMES, flags)}
        algo.warn_once.kinds.clear()
        algo.part_weights = {"accuracy": 1.0, "short": float("reward_parts" in present)}
        rollouts = step_with(present, is_solved)
        caplog.clear()
        checks_of(algo, rollouts.prompts).warn_of_missing(requirements * 2, rollouts)
        missing = [name for name in NAMES if name not in present]
        for name, message in zip(missing, warnings_in(caplog), strict=True):
            assert SETTINGS[name] in message


@pytest.mark.parametrize("split, num_warnings", [("train", 0), ("val", 1)])
def test_solutions_of_other_training_prompts_count(split, num_warnings, caplog):
    algo = OPSD("tiny")
    rollouts = step_with(())
    splits = {"train": [*rollouts.prompts], "val": []}
    splits[split] += step_with({"solutions"}).prompts
    checks = checks_of(algo, splits["train"], splits["val"])
    checks.warn_of_missing([Requirement(algo, "solutions", ())], rollouts)
    assert len(warnings_in(caplog)) == num_warnings


@pytest.mark.slow
@pytest.mark.parametrize(
    "is_sampler, unjudged, expected",
    [
        (False, "b", "the reward of b gives"),
        (False, "ab", "the reward gives"),
        (True, "b", None),
        (True, "ab", "the reward gives"),
    ],
)
@pytest.mark.parametrize("has_seen_all", [False, True])
def test_sampler_needs_verdicts_of_only_one_source(is_sampler, unjudged, expected, has_seen_all):
    algo = GRPO("tiny")
    rollouts = step_with(())
    rollouts.has_verdicts = has_seen_all and unjudged == "b"
    rollouts.sources_without_verdicts = frozenset(unjudged)
    prompts = [dataclasses.replace(rollouts.prompts[0], source=name) for name in "ab"]
    owner = Sampler() if is_sampler else algo
    problem = checks_of(algo, prompts).describe_missing_verdicts(rollouts, owner)
    assert expected in problem if expected else problem is None


def test_warning_names_the_settings_that_cause_the_need(caplog):
    algo = Reinforce("tiny", drop_unsolved=True)
    rollouts = step_with(())
    with record_requirements() as recorded:
        algo.select(rollouts)
    checks_of(algo, rollouts.prompts).warn_of_missing(recorded, rollouts)
    assert warnings_in(caplog)[0].endswith(" Or set algo.drop_unsolved=false.")


@pytest.mark.parametrize(
    "rewards, has_verdicts, warns",
    [([-2, -1, -3], False, True), ([-1, -1, -1], True, False), ([-2, -1, 0.5], False, False)],
)
def test_maxrl_warns_of_negative_scores(rewards, has_verdicts, warns, caplog):
    rollouts = judged(step_with({"groups"}), rewards)
    rollouts.has_verdicts = has_verdicts
    MaxRL("tiny").compute_advantages(rollouts)
    assert len(warnings_in(caplog)) == warns


# --- whole runs ---------------------------------------------------------------------------------


def never_correct(completions, **_):
    return [0.0] * len(completions)


never_correct.gives_verdicts = True


def train(folder, steps=1, **settings):
    """Trains with a score as the reward, and returns the warnings in the run's log."""
    common = {k: v for k, v in toy_runs.SETTINGS.items() if k != "data.num_train"}
    own = {"run_dir": str(folder), "max_responses": 8 * steps, "reward": varied, "data": ROWS}
    rlzoo.train(**common | own | settings)
    lines = (folder / "log.txt").read_text().splitlines()
    messages = [line.partition(": ")[2] for line in lines if " WARNING " in line]
    return [*filter(is_about_a_need, messages)]


SPEED = {"sampler": "speed", "sampler.first": 2}
ONE_RESPONSE = {"responses_per_prompt": 1, "prompts_per_epoch": 8}
SOURCES = {"sums": Source(ROWS, reward=never_correct), "style": Source("arithmetic", reward=varied)}
RUNS = {  # The settings of a run, and a part of each of its warnings.
    "hdpo": (
        {"algo": "hdpo", "data": WORKED, "reward": never_correct},
        ["data.solution_column to the column that has them, or use a different dataset. Columns:"],
    ),
    "opsd": ({"algo": "opsd_paper"}, ["data.solution_column"]),
    "sdpo": ({"algo": "sdpo_paper"}, ["reward.correct_above"]),
    "dpo": ({"algo": "iterative_dpo"}, ["Or set algo.chosen_must_be_correct=false"]),
    "gvm": ({"sampler": "gvm", "sampler.pilots": 1}, ["reward.correct_above"]),
    "curriculum": (
        {"callbacks": [Curriculum()], "data": [row | {"level": 1} for row in ROWS]},
        ["Curriculum needs to know which responses are correct"],
    ),
    "gdpo": ({"algo": "gdpo"}, ["reward=["]),
    "gigpo": ({"algo": "gigpo"}, ["environment="]),
    "dynamic": (
        {"algo": "raft", "reward": never_correct, "sampler": "dynamic"} | ONE_RESPONSE,
        ["datamodule.responses_per_prompt"],
    ),
    "mixture": (
        {"algo": "raft", "data": SOURCES, "reward": "math"} | SPEED,
        ["data.sources.style.correct_above"],
    ),
    "dapo": ({"algo": "dapo", "sampler": "dynamic"}, []),
    "threshold": ({"algo": "raft", "reward.correct_above": 0.5} | SPEED, []),
}


@pytest.mark.slow
@pytest.mark.sweep("hdpo", "sdpo", "curriculum")
@pytest.mark.parametrize("name", RUNS)
def test_first_step_names_the_setting(name, tmp_path):
    settings, expected = RUNS[name]
    for part, message in zip(expected, train(tmp_path, **settings), strict=True):
        assert part in message


@pytest.mark.slow
@pytest.mark.sweep("opsd")
@pytest.mark.parametrize("algo", ["opsd", "luffy", "hdpo"])
def test_hard_step_with_few_solutions_has_no_warning(algo, tmp_path, caplog):
    rows = [*ROWS[:-1], WORKED[-1]]
    settings = {"data": rows, "data.solution_column": "rationale", "reward": never_correct}
    assert not train(tmp_path, algo=algo, **settings)
    assert "no usable solution" not in caplog.text
    assert rows[-1]["question"] not in {*rlzoo.load(tmp_path).rollouts["question"]}


@pytest.mark.slow
def test_algorithm_and_sampler_warn_once_despite_a_resume(tmp_path):
    settings = {"algo": "raft"} | SPEED
    first = train(tmp_path, **settings)
    assert [x.split()[0] for x in first] == ["Speed", "RAFT"]
    assert all("reward.correct_above" in message for message in first)
    assert train(tmp_path, steps=2, ckpt_path="last", **settings) == first


def warn_on_a_rank(rank, folder):
    dist.init_process_group("gloo", init_method=f"file://{folder}/store", rank=rank, world_size=2)
    logging.getLogger("rlzoo").addHandler(logging.FileHandler(f"{folder}/{rank}.txt"))
    algo = RAFT("tiny")
    rollouts = step_with(())
    checks_of(algo, rollouts.prompts).warn_of_missing([Requirement(algo, "verdicts", ())], rollouts)
    assert algo.warn_once.logged_kinds() == ["RAFT needs verdicts"]
    dist.barrier()  # The other rank may still be connecting.
    dist.destroy_process_group()


@pytest.mark.slow
def test_only_the_first_rank_warns(tmp_path):
    forked.on_ranks(warn_on_a_rank, (str(tmp_path),), 2)
    logs = [(tmp_path / f"{rank}.txt").read_text() for rank in range(2)]
    assert [text.count("RAFT needs") for text in logs] == [1, 0]
