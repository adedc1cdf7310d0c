"""A resume names added and removed nodes, another model of the same size, and edited rewards."""

import copy
import itertools
import random
import shutil
import sys
from dataclasses import replace
from functools import partial
from pathlib import Path
from types import ModuleType

import hydra
import pytest
import torch
from omegaconf import OmegaConf
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from rlzoo.api.given_inputs import save_model
from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.config.choices import sampler_choice
from rlzoo.errors import UserError
from rlzoo.launch.resume import check_changes
from rlzoo.logs.loggers import RESTARTED
from rlzoo.migration.records import record_of_command
from rlzoo.models import loading
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.weight_digests import are_same_weights, weight_digests
from rlzoo.records import local
from rlzoo.records.comparison import compare
from rlzoo.records.digests import code_digests, model_digests
from rlzoo.records.effects import ALLOW, REFUSE, Caller
from rlzoo.records.record import Record, make_record
from rlzoo.rewards.parts import soft_overlong
from rlzoo.samplers import GVM
from rlzoo.utils.conf_folder import conf_dir, option_names
from rlzoo.utils.plain_values import value_at

PARTS = "rlzoo.rewards.parts"
CONFIG = {
    "model": {"path": "tiny"},
    "datamodule": {"_target_": "rlzoo.datamodule.RolloutDataModule"},
    "data": {"_target_": "rlzoo.data.prompts.FilePrompts", "weights": {"a": 1.0}},
    "algo": {
        "_target_": "rlzoo.algos.GRPO",
        "optimizer": {"_target_": "torch.optim.AdamW", "lr": 1e-4},
    },
    "strategy": {"_target_": "rlzoo.strategies.deepspeed.DeepSpeed", "options": {"a": 1}},
    "reward": {
        "_target_": "rlzoo.rewards.weighted.WeightedReward",
        "parts": {"accuracy": {"_target_": f"{PARTS}.soft_overlong", "max_length": 8}},
    },
    "reward_by_source": {"a": None},
    "environment": None,
}
CHANGES = {  # keys that `CONFIG` lacks
    "reward.parts.format": {"_target_": f"{PARTS}.boxed", "weight": 0.1},
    "reward.parts.accuracy.weight": 2.0,
    "reward.parts.accuracy.buffer": 0.5,
    "reward.correct_above": 0.5,
    "algo.optimizer.amsgrad": True,
    "algo.optimizer.betas": [0.9, 0.95],
    "environment": {"_target_": "rlzoo.environments.Environment", "tools": ["mine.tool"]},
    "data.weights.b": 2.0,
    "strategy.options.b": 2,
}
NO_CHANGES = {  # defaults
    "reward.truncated": "score",
    "reward.parts.unused": None,
    "algo.optimizer.eps": 1e-8,
    "algo.optimizer._partial_": True,
}
OF_A_VERSION = {  # keys that another version of rlzoo may have
    "reward.an_old_key": 3,
    "algo.entropy_coef": 0.0,
    "algo.teachers": {"_target_": "rlzoo.algos.distillation.teachers.Teachers"},
    "datamodule.a_new_key": 1,
}


def edited(values: dict) -> dict:
    config = copy.deepcopy(CONFIG)
    for key, value in values.items():
        parent, _, name = key.rpartition(".")
        (value_at(config, parent) if parent else config)[name] = value
    return config


def saved(config: dict) -> Record:
    return replace(make_record(config, Caller.EXACT), config=config)


def resume(before: Record, config: dict | Record, exact: bool = True) -> list[str]:
    now = config if isinstance(config, Record) else saved(config)
    settings = {"resume": "exact" if exact else "weights", "model": now.settings["model"]}
    return check_changes(OmegaConf.create(settings), before, now, Path("step_000001.ckpt"))


def changed_keys(before: Record, now: Record) -> set[str]:
    return {difference.key for difference in compare(before, now)}


@pytest.mark.slow
def test_one_sided_keys_count_unless_they_change_nothing():
    rng = random.Random(0)
    values = CHANGES | NO_CHANGES
    for _ in range(20):
        old, new = ({key for key in values if rng.random() < 0.5} for _ in range(2))
        before, after = (saved(edited({key: values[key] for key in keys})) for keys in (old, new))
        assert changed_keys(before, after) == (old ^ new) & CHANGES.keys()


def test_what_a_record_of_another_version_lacks_is_not_compared():
    with_keys = saved(edited(OF_A_VERSION))
    without = replace(saved(CONFIG), version="0.0.1")
    assert changed_keys(with_keys, without) == changed_keys(without, with_keys) == set()
    assert changed_keys(saved(CONFIG), with_keys) == OF_A_VERSION.keys()


def test_target_of_a_checkpoint_is_not_imported(tmp_path, monkeypatch):
    (tmp_path / "stored_module.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    config = edited({"algo.optimizer": {"_target_": "stored_module.AdamW", "lr": 1e-4, "eps": 1}})
    before = Record.from_dict(record_of_command({"config": config}))
    assert "algo.optimizer.eps" in changed_keys(before, saved(CONFIG))


class Patient(GVM):
    def __init__(self, patience: int = 2):
        super().__init__()


@pytest.mark.slow
def test_argument_that_a_run_left_to_the_users_class_only_warns():
    def config(**arguments) -> dict:
        return edited({"sampler": {"_target_": f"{__name__}.Patient", **arguments}})

    (warning,) = resume(saved(config()), config(patience=3))
    assert "sampler.patience: 2 -> 3" in warning
    with pytest.raises(UserError, match="sampler.patience: 2 -> 3"):
        resume(saved(config(patience=2)), config(patience=3))


def compose(overrides) -> dict:
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
        cfg = hydra.compose("train", ["run_dir=somewhere", *overrides])
    return OmegaConf.to_container(cfg, resolve=True)


@pytest.mark.slow
@pytest.mark.parametrize("group", ["reward", "environment"])
def test_every_other_choice_of_a_group_is_a_change(group):
    choices = [(), *([f"{group}={name}"] for name in option_names(group) if name != "math")]
    records = [saved(compose(x)) for x in choices]
    for before, after in itertools.product(records, repeat=2):
        differences = compare(before, after)
        assert any(x.action(Caller.EXACT) is REFUSE for x in differences) == (before is not after)
        assert all(x.action(Caller.WEIGHTS) is ALLOW for x in differences)


def test_only_an_exact_resume_refuses_an_added_part():
    state = saved(CONFIG)
    config = edited({"reward.parts.format": CHANGES["reward.parts.format"]})
    assert resume(state, config, exact=False) == []
    with pytest.raises(UserError, match="reward.parts.format: null -> boxed"):
        resume(state, config)


@pytest.mark.slow
def test_single_function_equals_the_sum_of_it_alone():
    named = compose(["reward=custom", f"reward.parts.custom._target_={PARTS}.boxed"])
    alone = saved(named | {"reward": {"_target_": f"{PARTS}.boxed"}})
    assert changed_keys(alone, saved(named)) == changed_keys(saved(named), alone) == set()
    named["reward"]["truncated"] = "wrong"
    assert changed_keys(alone, saved(named)) == {"reward.truncated"}


@pytest.mark.slow
def test_weights_of_sources_restart_the_score():
    values = [None, {"a": 1.0}, {"a": 1.0, "b": 2.0}, {"a": 1.0, "b": 3.0}]
    for old, new in itertools.product(values, repeat=2):
        before, now = (ScoreBasis(None, saved(edited({"data.weights": x}))) for x in (old, new))
        assert [*score_changes(before, now, "val/avg_at_8")] == [RESTARTED] * (old != new)


# --- the model ----------------------------------------------------------------------------------


@pytest.fixture
def hub(tmp_path, monkeypatch, no_adapters_on_the_hub):
    """`owner/base` is the tiny policy, and `owner/tuned` differs from it in one matrix."""
    for name in ("base", "tuned"):
        shutil.copytree(TINY, tmp_path / "owner" / name)
    weights = load_file(TINY / "model.safetensors")
    weights["model.layers.0.self_attn.v_proj.weight"] *= 1.01
    save_file(weights, tmp_path / "owner/tuned/model.safetensors", {"format": "pt"})
    monkeypatch.setattr(loading, "hf_hub_download", lambda repo, name: tmp_path / repo / name)
    return tmp_path


def with_model(path) -> Record:
    record = saved(edited({"model.path": str(path)}))
    return replace(record, digests=model_digests(str(path), str(path)))


@pytest.mark.slow
def test_models_are_compared_by_weights_wherever_they_are(hub):
    paths = [Path("owner", name) for name in ("base", "tuned")]
    for old, new in itertools.product([*paths, *(hub / path for path in paths)], repeat=2):
        state = with_model(old)
        if old.name == new.name:
            assert resume(state, with_model(new)) == []
        else:
            with pytest.raises(UserError, match="model.path has different weights"):
                resume(state, with_model(new), exact=False)


def test_released_checkpoint_warns_of_another_hub_name(hub):
    state = Record.from_dict(record_of_command({"config": with_model("owner/base").config}))
    assert resume(state, with_model("owner/base")) == []
    (warning,) = resume(state, with_model("owner/tuned"))
    assert "model.path: owner/base -> owner/tuned" in warning


@pytest.mark.slow
@pytest.mark.parametrize("dtype", [torch.float32, torch.bfloat16])
def test_copy_in_other_files_has_the_same_weights(dtype, tmp_path):
    model = AutoModelForCausalLM.from_pretrained(TINY, dtype=dtype)
    model.save_pretrained(tmp_path / "shards", max_shard_size="500KB")
    model.config.save_pretrained(tmp_path / "pickled")
    torch.save(model.state_dict(), tmp_path / "pickled" / "pytorch_model.bin")
    for name in ("shards", "pickled"):
        assert are_same_weights(weight_digests("tiny"), weight_digests(str(tmp_path / name)))


@pytest.mark.slow
@pytest.mark.parametrize("has_adapters", [False, True])
def test_other_loaded_model_is_warned_of(has_adapters, tmp_path, caplog):
    from peft import LoraConfig, get_peft_model

    model = AutoModelForCausalLM.from_pretrained(TINY)
    if has_adapters:
        get_peft_model(model, LoraConfig(r=2, target_modules=["q_proj"], init_lora_weights=False))
    save = partial(save_model, model, load_tokenizer("tiny"), tmp_path / "inputs")
    path = save()
    (tmp_path / "checkpoints").mkdir()
    (tmp_path / "checkpoints" / "last.ckpt").touch()
    assert save() == path
    assert "different weights" not in caplog.text
    model.model.layers[0].self_attn.v_proj.weight.data *= 1.01
    assert save() == path
    assert f"model= has different weights from {path}" in caplog.text


def test_unreadable_weights_have_no_digests(hub):
    (hub / "owner/base/model.safetensors").write_bytes(b"cut short")
    assert weight_digests("owner/base") is None


# --- the code of a reward -----------------------------------------------------------------------

CODE = """
LIMIT = 5

def short(completions):
    return [len(text) < LIMIT for text in completions]
"""


@pytest.mark.parametrize(
    "code, is_edit",
    [
        (CODE.replace("5", "6"), True),
        (CODE.replace("<", ">"), True),
        (f"# A comment\n{CODE}\ndef unused(): ...", False),
    ],
    ids=["constant", "body", "unrelated"],
)
def test_edited_reward_is_warned_of(code, is_edit, tmp_path, monkeypatch, request):
    module = f"edited_reward_{request.node.callspec.id}"
    (tmp_path / f"{module}.py").write_text(CODE)
    monkeypatch.syspath_prepend(tmp_path)
    config = edited({"reward.parts.short": {"_target_": f"{module}.short"}})
    state = saved(config)
    (tmp_path / f"{module}.py").write_text(code)
    warnings = resume(state, config)
    assert [f"{module}.py has changed" in x for x in warnings] == [True] * is_edit


def test_other_reward_object_of_a_program_is_warned_of():
    def config(**keywords) -> dict:
        return edited({"reward": local.node(partial(soft_overlong, **keywords), "reward")})

    state = saved(config(max_length=8))
    assert resume(state, config(max_length=8)) == []
    (warning,) = resume(state, config(max_length=9))
    assert "reward.max_length: 8 -> 9" in warning


def test_other_sampler_object_of_a_program_is_warned_of():
    state = saved(edited(sampler_choice(GVM(pilots=2))))
    assert resume(state, edited(sampler_choice(GVM()))) == []
    (warning,) = resume(state, edited(sampler_choice(GVM(pilots=4))))
    assert "sampler.pilots: 2 -> 4" in warning


def test_of_a_script_only_definitions_count(tmp_path, monkeypatch):
    script = ModuleType("__main__")
    script.__file__ = str(tmp_path / "script.py")
    monkeypatch.setitem(sys.modules, "__main__", script)

    def digests(code: str) -> dict:
        Path(script.__file__).write_text(code)
        return code_digests(["__main__.short"], ())

    first = digests(f"{CODE}\nEPOCHS = 1\nprint('epochs', 1)")
    assert first == digests(f"{CODE}\nEPOCHS = 2\nprint('epochs', 2)")
    assert first != digests(CODE.replace("<", ">"))
    assert first != digests(CODE.replace("5", "6"))


def test_defaults_of_the_users_code_are_recorded_without_their_text():
    def judge(completions, api_key="a secret", limit=3): ...

    settings = saved(edited({"reward": local.node(judge, "reward")})).settings
    assert settings["reward"]["limit"] == 3 and "api_key" in settings["reward"]
    assert "a secret" not in str(settings)
