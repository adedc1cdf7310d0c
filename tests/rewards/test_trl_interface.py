"""What TRL's GRPOTrainer offers to rewards and environments, list by list."""

import dataclasses
import logging
from functools import partial

import pytest
import torch
import transformers

import rlzoo
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.choices import tool_choice
from rlzoo.environments import Environment
from rlzoo.errors import UserError
from rlzoo.rewards.calling import ScoreTable
from rlzoo.rewards.checks import try_reward
from rlzoo.rewards.classifier import Classifier, LoadedClassifier
from rlzoo.rewards.trainer_state import RunLength, TrainerState
from rlzoo.types import Prompt
from tests.environments.calling import Counter
from tests.rewards.classifiers import SIZES, save, save_classifier

PROMPTS = [Prompt(f"p{i}", "2 + 2?", "4", row={"level": i}) for i in range(2)]
TEXTS = ["4", "It is 5."]


def score(reward):
    return as_reward(reward)(PROMPTS, TEXTS, [False] * 2)


# The arguments of a reward function


@pytest.mark.parametrize(
    ("name", "is_right"),
    [
        ("prompts", lambda value: value == ["2 + 2?"] * 2),
        ("completions", lambda value: value == TEXTS),
        ("completion_ids", lambda value: value == [[7], [8, 9]]),
        ("level", lambda value: value == [0, 1]),
        ("trainer_state", lambda value: value.global_step == 6),
        ("log_extra", callable),
        ("log_metric", callable),
        ("environments", lambda value: value == ["first", "second"]),
    ],
)
def test_argument_of_a_reward_function(name, is_right):
    received = {}

    def record(**kwargs):
        received.update(kwargs)
        return [0.0, 0.0]

    table = ScoreTable(PROMPTS, step=6)
    table.texts = TEXTS
    table.token_ids = [torch.tensor([7]), torch.tensor([8, 9])]
    table.environments = ["first", "second"]
    as_reward(record).score(table, range(2), [""])
    assert is_right(received[name])


# The fields of TrainerState

FIELDS = {
    "epoch": 1.5,
    "global_step": 6,
    "max_steps": 10,
    "num_train_epochs": 3,
    "logging_steps": 2,
    "is_local_process_zero": True,
    "is_world_process_zero": True,
    "is_hyper_param_search": False,
    "trial_name": None,
    "trial_params": None,
}


@pytest.mark.slow
@pytest.mark.parametrize("name", [x.name for x in dataclasses.fields(transformers.TrainerState)])
def test_field_of_trainer_state_is_right_or_explained(name):
    state = TrainerState(6, RunLength(rollout_step=2, epoch=4, total=10))
    if name in FIELDS:
        assert getattr(state, name) == FIELDS[name]
    else:
        with pytest.raises(
            AttributeError, match=f"{name} does not exist in rlzoo. Use global_step"
        ):
            getattr(state, name)


def test_max_steps_of_an_endless_run_names_the_limits():
    with pytest.raises(AttributeError, match="limits.max_updates"):
        _ = TrainerState(6, RunLength(2, 4, None)).max_steps


@pytest.mark.slow
def test_trainer_state_follows_a_run(tmp_path):
    states = set()

    def record(completions, trainer_state, **kwargs):
        states.add((trainer_state.global_step, trainer_state.epoch, trainer_state.max_steps))
        return [float(i % 2) for i in range(len(completions))]  # or updates are skipped

    sizes = {"prompts_per_epoch": 8, "responses_per_prompt": 2, "responses_per_step": 8}
    settings = {f"datamodule.{name}": size for name, size in sizes.items()}
    settings |= {"datamodule.max_response_tokens": 8, "datamodule.val_responses": 1}
    settings |= {"limits.max_responses": 24, "algo.updates": 1, "sampler": "uniform"}
    rows = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(20)]
    rlzoo.train(data=rows, reward=record, run_dir=str(tmp_path / "run"), report=False, **settings)
    assert states == {(0, 0, 3), (1, 0.5, 3), (2, 1, 3), (3, 1.5, 3)}


# The kinds of objects in `reward_funcs`


def length(completions, scale=1, **kwargs):
    return [scale * len(text) for text in completions]


async def length_later(completions, **kwargs):
    return length(completions)


class Length:
    def __call__(self, completions, **kwargs):
        return length(completions)


@pytest.mark.parametrize(
    "reward",
    [length, length_later, partial(length, scale=1), Length(), Length().__call__, [length]],
)
def test_kinds_of_functions(reward):
    assert score(reward).rewards.tolist() == [1, 8]


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    torch.manual_seed(0)
    config = transformers.BertConfig(**SIZES, num_labels=1, initializer_range=0.5)
    return save(tmp_path_factory.mktemp("bert"), transformers.BertForSequenceClassification(config))


def load(folder):
    return transformers.AutoModelForSequenceClassification.from_pretrained(folder)


@pytest.mark.slow
def test_loaded_model_scores_as_its_directory(folder):
    expected = Classifier(folder)(PROMPTS, TEXTS, [False] * 2)
    assert expected[0] != expected[1]
    torch.testing.assert_close(score(load(folder).train()).rewards, expected)
    torch.testing.assert_close(
        score([load(folder), length]).rewards, expected + torch.tensor([1, 8])
    )


def test_loaded_model_with_labels_needs_one(tmp_path):
    model = load(save_classifier(tmp_path))
    with pytest.raises(UserError, match=r"NEGATIVE, POSITIVE.*LoadedClassifier\(model, label="):
        as_reward(model)
    shares = [score(LoadedClassifier(model, name)).rewards for name in ("negative", "positive")]
    torch.testing.assert_close(sum(shares), torch.ones(2))


def test_unusable_loaded_models_are_refused():
    config = transformers.LlamaConfig(**SIZES)
    with pytest.raises(UserError, match="AutoModelForSequenceClassification"):
        as_reward(transformers.LlamaForCausalLM(config))
    with pytest.raises(UserError, match="tokenizer=tokenizer"):
        as_reward(transformers.LlamaForSequenceClassification(config))


# The methods of an environment, and the kinds of `environment_factory`


def of_instances(environments, **kwargs):
    return [instance.get_reward() for instance in environments]


@pytest.mark.slow
@pytest.mark.usefixtures("own_warning_filters")
@pytest.mark.filterwarnings("ignore:Several reward functions could decide")
@pytest.mark.parametrize("factory", [Counter, lambda: Counter(), partial(Counter)])
@pytest.mark.parametrize(
    ("reward", "warns"), [(length, True), (["environment", length], False), (of_instances, False)]
)
def test_unread_get_reward_is_named(factory, reward, warns, caplog):
    environment = Environment(factory)
    assert list(environment.tools) == ["add"]
    with caplog.at_level(logging.WARNING):
        try_reward(as_reward(reward), PROMPTS, environment)
    assert ("Counter.get_reward" in caplog.text) == warns


class Walk(Counter):
    def step(self, meters: int) -> str:
        """
        Walks.

        Args:
            meters: How far.
        """
        return "a corridor"


@pytest.mark.parametrize(
    ("environment", "message"),
    [
        (Counter(), "Pass the class"),
        ({"count": Counter}, "reads the column `environment`"),
    ],
)
def test_other_kinds_of_environments_are_explained(environment, message):
    with pytest.raises(UserError, match=message):
        tool_choice((), environment)
    with pytest.raises(UserError, match=message):
        Environment(environment)


def test_step_may_be_a_tool():
    assert list(Environment(Walk).tools) == ["add", "step"]
