"""Programs in the documentation of the released versions from aa0b002 on run today."""

import types
from functools import partial
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning import Callback, Trainer
from rlzoo.allocators import Allocator

import rlzoo
from rlzoo.algos import PolicyAlgorithm
from rlzoo.models.policy import load_policy
from tests.compatibility.releases import RELEASED
from tests.compatibility.trainer_checkpoints import SETTINGS
from tests.helpers import warm

pytestmark = [pytest.mark.slow, pytest.mark.filterwarnings("ignore::DeprecationWarning")]
TINY = {
    "num_threads": 1,
    "report": False,
    "logger": "csv",
    "val_every": 0,
    "val_prompts": 4,
    "val_responses": 2,
    "prompts_per_epoch": 4,
    "responses_per_step": 16,
    "max_response_tokens": 32,
    "max_responses": 32,
    "updates": 1,
}
QUESTIONS = [
    {"question": f"What is {i} + {i}?", "answer": 2 * i, "ground_truth": str(2 * i), "size": i}
    for i in range(1, 9)
]


def program(name: str, commit: str = "aa0b002", **variables: object) -> types.SimpleNamespace:
    """Names that a documented program defines, `trained` with the arguments of `rlzoo.train`."""
    trained: list[dict[str, object]] = []
    scope = {"__name__": name, "rlzoo": rlzoo, "trained": trained, **variables}
    with mock.patch.object(rlzoo, "train", lambda **settings: trained.append(settings)):
        exec(compile(RELEASED[commit]["programs"][f"{name}.py"], f"{name}.py", "exec"), scope)
    return types.SimpleNamespace(**scope)


def recording(base: type, methods: str, calls: set[str]) -> type:
    """A subclass that overrides documented methods, and calls those of the base."""

    def override(name: str):
        def method(self, *arguments, **settings):
            calls.add(name)
            return getattr(super(own, self), name)(*arguments, **settings)

        return method

    own = type(f"My{base.__name__}", (base,), {name: override(name) for name in methods.split()})
    return own


HOOKS = (
    "select shape_rewards compute_advantages policy_loss auxiliary_loss policy_scores score_batch"
    " build_models parameter_groups check_options"
)
STEPS = "choose allocate observe keep weigh bounds estimates state_dict"


class Attributes(Callback):
    """Reads what the documentation says that a callback may read."""

    def on_boundary(self, run, algo):
        rollouts = run.rollouts
        number = len(rollouts.responses)
        for name in ("rewards", "lengths", "correct", "truncated", "group_ids"):
            assert getattr(rollouts, name).shape == (number,)
        assert len(rollouts.sampler_logprobs) == number and rollouts.parts
        assert {rollouts.rollout_step, rollouts.policy_version} <= {0, 1, 2}
        prompt = rollouts.prompts[0]
        assert prompt.question and prompt.answer and prompt.id and prompt.row["size"]
        assert run.ledger and run.engine
        assert isinstance(algo.policy, torch.nn.Module)
        assert isinstance(algo.trainer.datamodule.allocator, Allocator)
        run.row["seen"] = number


def test_documented_classes_and_functions_train(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    rewards = program("rewards_0")
    calls: set[str] = set()
    algorithm = recording(program("readme_1").RankGRPO, HOOKS, calls)
    assert issubclass(algorithm, PolicyAlgorithm)
    with warm.process_kept():
        run = rlzoo.train(
            algo=algorithm,
            sampler=recording(program("samplers_0").HardFirst, STEPS, calls),
            reward=[
                "math",
                rewards.reward_func,
                rewards.compute_score,
                program("rewards_1").few_lines,
            ],
            callbacks=[*program("python_1").trained[0]["callbacks"], Attributes()],
            data=QUESTIONS,
            run_dir=tmp_path / "run",
            **TINY,
        )
    assert [name for name in f"{HOOKS} {STEPS}".split() if name not in calls] == []
    assert run.path and run.config and run.summary["responses"] and run.tokenizer
    assert isinstance(run.generate("What is 12 + 30?", max_new_tokens=2), str)
    assert run.metrics["seen"].dropna().tolist() == [16, 16]
    assert (run.metrics["first_length"].dropna() > 0).all() and Path("responses.txt").stat().st_size


def test_documented_tools_train(tmp_path):
    tools = program("tools_0", TABLE={"France": "68 million"}).trained[0]["tools"]
    maze = program("tools_1", rows=QUESTIONS).trained[0]["environment"]
    with warm.process_kept():
        run = rlzoo.train(
            tools=tools,
            environment=maze,
            data=QUESTIONS,
            describe=False,
            run_dir=tmp_path / "run",
            **TINY | {"max_responses": 16},
        )
    assert {"tools/turns", "tools/calls", "tools/tokens", "tools/seconds"} <= {*run.metrics}


def test_documented_lightning_program_trains():
    program("lightning_trainer", "029a03f")  # It differs only in its imports.
    example = program("lightning_trainer")
    small = {"PROMPTS_PER_EPOCH": 4, "RESPONSES_PER_STEP": 16, "MAX_RESPONSES": 32}
    vars(example)["main"].__globals__.update(small)
    with warm.process_kept():
        assert len(example.main()) == 2


@pytest.mark.parametrize("commit", ["aa0b002", "d7a761c8"])
def test_documented_plain_program_trains(commit, capsys):
    example = program("grpo_in_one_file", commit)
    scope = example.main.__globals__
    data = partial(scope["ArithmeticPrompts"], num_train=2, num_val=2)
    small = {
        "ROLLOUT_STEPS": 1,
        "VALIDATE_EVERY": 1,
        "PROMPTS_PER_STEP": 2,
        "MAX_RESPONSE_TOKENS": 32,
    }
    scope |= small | {"ArithmeticPrompts": lambda **sizes: data()}
    with warm.process_kept():
        example.main()
    assert capsys.readouterr().out.count("validation accuracy") == 2


# --- d7a761c8 -----------------------------------------------------------------------------------

SMALL = SETTINGS | {"prompts_per_epoch": 4, "responses_per_step": 16, "val_responses": 8}


@pytest.fixture
def in_tmp_path(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    with warm.process_kept():
        yield


def test_trainer_of_the_example_trains(in_tmp_path, monkeypatch):
    budgets = [2, 3, 4, 7]
    monkeypatch.setattr("rlzoo.samplers.GVM.budgets", lambda *_: budgets)
    trainer = program("lightning_trainer", "d7a761c8").main(max_epochs=1, **SMALL)
    metrics = trainer.callback_metrics
    assert metrics["responses"] == 16 + sum(max(0, 4 - n) for n in budgets)  # pilots beyond these
    assert Path(trainer.checkpoint_callback.best_model_path).is_file()
    (scores,) = trainer.validate(trainer.lightning_module, datamodule=trainer.datamodule)
    assert scores["val/avg_at_8"] > 0


@pytest.mark.parametrize(
    "commit, page, name, arguments",
    [
        ("d7a761c8", "extending_0", "Unclipped", {}),
        ("d7a761c8", "extending_0", "Penalized", {"strength": 0.1}),
        ("d7a761c8", "extremes", "Extremes", {"keep": 2}),
        ("d7a761c8", "taught", "Taught", {"teacher": partial(load_policy, "tiny")}),
        ("6e5b424b", "extending_0", "WithNLL", {"nll_coef": 0.2}),
        ("6e5b424b", "extending_2", "RunningBaseline", {}),
        ("6e5b424b", "unsure", "Unsure", {}),
        ("f6038186", "experience_replay", "Replay", {}),
        ("4e2dcc30", "extending_11", "WithPassRate", {}),
    ],
)
def test_documented_subclass_trains_in_a_trainer(commit, page, name, arguments, in_tmp_path):
    """A class that several versions document trains once."""
    algorithm = getattr(program(page, commit), name)("tiny", lr=1e-4, **arguments)
    trainer = Trainer(max_epochs=1, logger=False, limit_val_batches=0)
    trainer.fit(algorithm, datamodule=rlzoo.RolloutDataModule("arithmetic", **SMALL))
    start = load_policy("tiny").get_input_embeddings().weight
    assert not torch.equal(algorithm.policy.get_input_embeddings().weight, start)
    assert (algorithm.clip_low, algorithm.dual_clip, algorithm.updates) == (0.2, 3.0, 4)


def test_documented_pass_rates_are_measured(in_tmp_path):
    example = program("pass_rates", "d7a761c8")
    assert len(example.pass_rates(example.folder)) == 20


# --- 93b21e86 -----------------------------------------------------------------------------------

ONE_STEP = TINY | {"max_responses": 16, "run_dir": "run"}


@pytest.mark.parametrize("page", ["agents_0", "agent"])
def test_documented_agent_trains(page, in_tmp_path):
    run = rlzoo.train(agent=program(page, "93b21e86").solve, data=QUESTIONS, **ONE_STEP)
    assert run.metrics["agent/sequences"].dropna().tolist() == [2]


def test_documented_environment_trains_with_a_bonus_for_turns(in_tmp_path):
    rows = [row | {"start": 2} for row in QUESTIONS]
    (settings,) = program("tools_2", "93b21e86", rows=rows).trained
    algorithm = program("extending_2", "93b21e86").TurnBonus
    run = rlzoo.train(algo=algorithm, **settings, **ONE_STEP | {"max_response_tokens": 128})
    assert run.metrics["reward"].max() > 0 and run.summary["updates"] == 1


def test_documented_reward_of_a_group_trains(in_tmp_path):
    shortest = program("rewards_2", "93b21e86").shortest
    rows = [{"question": f"What is {i} + 47?", "answer": i + 47} for i in range(50, 58)]
    run = rlzoo.train(reward=["math", shortest], data=rows, **ONE_STEP)
    assert 0 < run.metrics["reward/shortest"].max() < 1


def test_documented_mixture_has_its_sources():
    sources = program("mixtures_0", "93b21e86").data.hparams["data"]
    assert {name: source["weight"] for name, source in sources.items()} == {
        "math": 0.7,
        "code": 0.3,
    }
