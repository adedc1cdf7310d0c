"""`RolloutDataModule` takes what its signature shows, and refuses what it does not read."""

import inspect
from functools import partial

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from lightning import Callback, seed_everything
from lightning.pytorch.loggers import CSVLogger

import rlzoo
from rlzoo import GRPO, GVM, PPO, Auto, RolloutDataModule, datamodule
from rlzoo.config.assembly import memory as assembly
from rlzoo.config.composition import compose_config
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.environments import Environment
from rlzoo.environments.examples import calculator
from rlzoo.errors import UserError
from rlzoo.models.defaults import model_defaults
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rewards.calling import Part
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers import Uniform
from rlzoo.utils.conf_folder import conf_dir
from tests.api.plain_trainers import SIZES, plain_trainer
from tests.helpers import warm
from tests.helpers.number_run import share_of_digits

ROWS = [{"question": f"What is {i} + 1?", "answer": str(i + 1)} for i in range(12)]
ONE_RESPONSE = {"responses_per_prompt": 1, "responses_per_step": 8}


class Stop(Exception):
    pass


class StopAfterSetup(Callback):
    def setup(self, trainer, algo, stage):
        raise Stop


def set_up(folder, algo, data, *callbacks, **settings):
    """The data module as `trainer.fit` builds it, before any response."""
    with pytest.raises(Stop):
        plain_trainer(folder, StopAfterSetup(), *callbacks, **settings).fit(algo, datamodule=data)
    return data


def test_there_is_one_data_module():
    assert rlzoo.RolloutDataModule is datamodule.RolloutDataModule


def test_file_of_conf_repeats_the_defaults_of_the_constructor():
    node = yaml.safe_load((conf_dir() / "datamodule/rollouts.yaml").read_text())
    parameters = inspect.signature(RolloutDataModule).parameters
    del node["_target_"]
    values = {name: None if str(x).startswith("${") else x for name, x in node.items()}
    # The constructor has None, so that a resumed run can keep its own value.
    assert values["end_of_turn"] == "template"
    values["end_of_turn"] = None
    assert values == {name: parameters[name].default for name in node}


@pytest.mark.parametrize("model, path", [("tiny", "tiny"), ("hf", "some/model")])
def test_file_of_conf_repeats_the_defaults_of_the_model(model, path):
    cfg = compose_config([f"model={model}", f"model.path={path}"], "train")
    configured = {**cfg.sizes, "lr": cfg.lr, "critic_lr": cfg.critic_lr}
    defaults = model_defaults(path)._asdict()
    assert defaults == {name: configured[name] for name in defaults}


@pytest.mark.sweep(
    "{'lr': 0.5}",
    "{'kl_coef': 0.1}",
    "{'model.lora': {'r': 4}}",
    "{'num_generations': 4}",
    "{'temperature': 0}",
)
@pytest.mark.parametrize(
    "settings, advice",
    [
        ({"lr": 0.5}, r"GRPO\(..., lr=...\)"),
        ({"kl_coef": 0.1}, r"GRPO\(..., kl_coef=...\)"),
        ({"updates": 1}, r"GRPO\(..., updates=...\)"),
        ({"weight_decay": 0.1}, r"partial\(AdamW, weight_decay=...\)"),
        ({"max_updates": 1}, "max_steps"),
        ({"model.lora": {"r": 4}}, "lora={...}"),
        ({"lora": {"r": 4}}, "lora={...}"),
        ({"model.dtype": "bfloat16"}, r"partial\(load_policy, MODEL, dtype=...\)"),
        ({"devices": 2}, r"Trainer\(devices=...\)"),
        ({"strategy": "fsdp"}, r"Trainer\(strategy=...\)"),
        ({"pilots": 2}, r"GVM\(pilots=...\)"),
        ({"val_every": 2}, "check_val_every_n_epoch"),
        ({"eval": ["gsm8k"]}, "rlzoo.train"),
        ({"num_generations": 4}, "responses_per_prompt"),
        ({"max_respone_tokens": 4}, "max_response_tokens"),
        ({"temperature": 0}, "temperature must be a number, above 0"),
        ({"responses_per_step": "32"}, "responses_per_step must be a whole number"),
        ({"engine": "vlm"}, "Did you mean engine=vllm"),
    ],
    ids=str,
)
@pytest.mark.slow
def test_setting_that_is_not_read_is_refused_with_its_owner(settings, advice):
    with pytest.raises(UserError, match=advice):
        RolloutDataModule(**settings)


@pytest.mark.slow
def test_each_setting_of_a_run_is_applied_or_refused(tmp_path):
    cfg = compose_config(["sampler=gvm"], "train")
    read = {"data", "reward", "engine", "datamodule", "seed", "tokenizer", "replay", "pipeline"}
    arguments = inspect.signature(RolloutDataModule).parameters
    for group in cfg.keys() - read:
        is_node = hasattr(cfg[group], "keys")
        name = f"{group}.{[*cfg[group]][-1]}" if is_node else group
        assert name not in arguments
        with pytest.raises(UserError, match="does not accept"):
            RolloutDataModule(**{name: 1})


def test_setting_of_a_built_component_is_refused():
    with pytest.raises(UserError, match="num_train=8, because data= is already instantiated"):
        RolloutDataModule(ArithmeticPrompts(), num_train=8)


@pytest.mark.slow
def test_dotted_settings_reach_their_components(tmp_path):
    settings = {
        "datamodule.temperature": np.float64(0.5),
        "data.num_train": 16,
        "num_val": 3,
        "reward.truncated": "drop",
        "engine.max_rows": 7,
        "pilots": 3,
    }
    data = RolloutDataModule(sampler="gvm", engine="transformers", **settings)
    set_up(tmp_path, GRPO("tiny"), data)
    assert (data.params.temperature, data.num_train, len(data.val_prompts)) == (0.5, 16, 3)
    assert (data.reward.truncated, data.engine.max_rows) == ("drop", 7)
    assert type(data.sampler) is GVM and data.sampler.pilots == 3


@pytest.mark.slow
def test_callback_replaces_the_sampler_with_a_warning(tmp_path, caplog):
    data = set_up(tmp_path, GRPO("tiny"), RolloutDataModule(sampler=Auto(), **SIZES), GVM())
    assert type(data.sampler) is GVM and "GVM replaces the sampler Auto" in caplog.text


@pytest.mark.slow
def test_class_of_a_sampler_is_built_with_its_settings(tmp_path):
    data = RolloutDataModule(sampler=Auto, **SIZES, **{"sampler.pool": 3})
    sampler = set_up(tmp_path, GRPO("tiny"), data).sampler
    assert (type(sampler), sampler.pool) == (Auto, 3)


@pytest.mark.parametrize(
    ("name", "cls"), [("data", ArithmeticPrompts), ("engine", TransformersEngine)]
)
def test_class_that_cannot_be_built_is_refused(name, cls):
    with pytest.raises(UserError, match=f"{name}={cls.__name__} is a class"):
        RolloutDataModule(**{name: cls})


@pytest.mark.slow
def test_data_modules_keep_their_own_reward(tmp_path):
    first = RolloutDataModule(ROWS, reward=lambda completions, **_: [1.0] * len(completions))
    RolloutDataModule(ROWS, reward=lambda completions, **_: [2.0] * len(completions))
    trainer = plain_trainer(tmp_path)
    (metrics,) = trainer.validate(GRPO("tiny"), datamodule=first, verbose=False)
    assert metrics["val/reward"] == 1.0


@pytest.mark.slow
def test_list_of_files_is_no_list_of_prompts(tmp_path):
    files = [tmp_path / "a.jsonl", tmp_path / "b.jsonl"]
    for file, rows in zip(files, (ROWS[:6], ROWS[6:]), strict=True):
        pd.DataFrame(rows).to_json(file, orient="records", lines=True)
    data = set_up(tmp_path, GRPO("tiny"), RolloutDataModule(files))
    questions = {prompt.question for prompt in (*data.train_prompts, *data.val_prompts)}
    assert questions == {row["question"] for row in ROWS}


@pytest.mark.slow
def test_prompt_source_gets_the_models_sizes_engine_and_reward(tmp_path):
    data = RolloutDataModule(ArithmeticPrompts(num_train=64, num_val=2), load_tokenizer("tiny"))
    set_up(tmp_path, GRPO("tiny"), data)
    assert data.max_response_tokens == 96 and data.engine and data.reward


@pytest.mark.slow
@pytest.mark.heavy
def test_seed_everything_decides_the_run(tmp_path):
    def weights(seed):
        with warm.process_kept():
            seed_everything(seed, verbose=False)
            algo = GRPO("tiny")
            trainer = plain_trainer(tmp_path, max_epochs=1, limit_val_batches=0)
            trainer.fit(algo, datamodule=RolloutDataModule(**SIZES))
        return torch.cat([parameter.flatten() for parameter in algo.parameters()])

    first = weights(1)
    assert torch.equal(first, weights(1)) and not torch.equal(first, weights(2))


def test_seed_follows_seed_everything_unless_given():
    with warm.process_kept():
        seed_everything(7, verbose=False)
        assert (RolloutDataModule().seed, RolloutDataModule(seed=0).seed) == (7, 0)


@pytest.mark.slow
def test_arguments_are_logged_and_loaded_from_a_checkpoint(tmp_path):
    logger = CSVLogger(tmp_path)
    trainer = plain_trainer(tmp_path, logger=logger, max_epochs=1, limit_val_batches=0)
    data = RolloutDataModule(pd.DataFrame(ROWS), seed=3, max_response_tokens=8)
    trainer.fit(GRPO("tiny", seed=4), datamodule=data)
    logged = yaml.unsafe_load((tmp_path / "lightning_logs/version_0/hparams.yaml").read_text())
    assert (logged["seed"], logged["datamodule"]["seed"]) == (4, 3)
    file = trainer.checkpoint_callback.best_model_path
    with pytest.raises(UserError, match="data=<DataFrame object> was a Python object"):
        RolloutDataModule.load_from_checkpoint(file, weights_only=True)
    loaded = RolloutDataModule.load_from_checkpoint(file, data=ROWS)
    set_up(tmp_path, GRPO("tiny"), loaded)
    assert (loaded.max_response_tokens, loaded.rollout_step) == (8, data.rollout_step)


@pytest.mark.parametrize(
    "make, expected",
    [
        (lambda: GRPO("tiny"), {"reference": False, "critic": False, "adapters": None}),
        (lambda: GRPO("tiny", kl_coef=0.1), {"reference": True}),
        (lambda: PPO("tiny"), {"critic": True}),
        (lambda: GRPO("tiny", lora={"r": 4, "target_modules": ["q_proj"]}), {"adapters": 4096}),
        (lambda: GRPO("tiny", optimizer=torch.optim.SGD), {"moments": 0}),
        (
            lambda: GRPO(partial(load_policy, "tiny", dtype="bfloat16", lora={"r": 4})),
            {"bytes_per_weight": 2, "recompute": False},
        ),
    ],
)
@pytest.mark.slow
def test_memory_forecast_reads_the_algorithm(make, expected, tmp_path, monkeypatch):
    forecasts = []
    monkeypatch.setattr(assembly, "check_memory", forecasts.append)
    set_up(tmp_path, make(), RolloutDataModule(**SIZES))
    setting = forecasts[0].inputs.setting
    assert {name: getattr(setting, name) for name in expected} == expected


@pytest.mark.slow
def test_memory_forecast_counts_teachers(tmp_path, monkeypatch):
    forecasts = []
    monkeypatch.setattr(assembly, "check_memory", forecasts.append)
    set_up(tmp_path, GRPO("tiny", teacher="tiny", teacher_coef=0.5), RolloutDataModule(**SIZES))
    inputs = forecasts[0].inputs
    assert inputs.setting.teachers == (inputs.shape,)


def test_tools_beside_a_built_environment_are_refused():
    with pytest.raises(UserError, match="tools=.*because environment= is already instantiated"):
        RolloutDataModule(environment=Environment(tools=[calculator]), tools=[calculator])


def built_data(**settings):
    """A data module with nothing left to build."""
    tokenizer = load_tokenizer("tiny")
    engine = TransformersEngine(partial(load_policy, "tiny"), [0], tokenizer.pad_token_id)
    reward = WeightedReward({"accuracy": Part(share_of_digits)})
    sizes = {"prompts_per_epoch": 8, "responses_per_step": 8, "max_response_tokens": 8}
    source = ArithmeticPrompts(num_train=16, num_val=2)
    return RolloutDataModule(
        source, tokenizer, Uniform(), reward=reward, engine=engine, **sizes | settings
    )


@pytest.mark.slow
@pytest.mark.parametrize(
    "settings, message",
    [
        ({"prefetch": True}, "TransformersEngine generates in the trainer's process"),
        ({"partial_rollout_tokens": 8}, "none would be split"),
        ({"responses_per_prompt": 1}, "every advantage would be 0"),
    ],
)
def test_parts_that_are_all_objects_are_checked(settings, message, tmp_path):
    with pytest.raises(UserError, match=message):
        plain_trainer(tmp_path, max_steps=1).fit(GRPO("tiny"), datamodule=built_data(**settings))


@pytest.mark.slow
def test_teacher_trains_with_one_response_per_prompt(tmp_path, caplog):
    teacher = {"teacher": "tiny", "teacher_coef": 0.1}
    trainer = plain_trainer(tmp_path, max_epochs=1, max_steps=1, limit_val_batches=0)
    trainer.fit(GRPO("tiny", **teacher), datamodule=RolloutDataModule(**SIZES | ONE_RESPONSE))
    assert "only algo.teacher provides" in caplog.text and "learns nothing" not in caplog.text
    filtered = GRPO("tiny", mixed_groups_only=True, **teacher)
    with pytest.raises(UserError, match="every advantage would be 0"):
        set_up(tmp_path, filtered, RolloutDataModule(**SIZES | ONE_RESPONSE))
