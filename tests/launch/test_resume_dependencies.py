"""A resume names added and removed nodes, another model of the same size, and edited rewards."""

import copy
import itertools
import random
import shutil
from functools import partial
from pathlib import Path

import hydra
import pytest
import torch
from omegaconf import OmegaConf
from safetensors.torch import load_file, save_file
from transformers import AutoModelForCausalLM

from rlzoo.api.train import save_model
from rlzoo.assembly.dependencies import code_digests
from rlzoo.callbacks.score_changes import ScoreBasis, score_changes
from rlzoo.config import local
from rlzoo.config.changes import change_rule, changed_settings
from rlzoo.config.choices import option_names, sampler_choice
from rlzoo.config.folder import conf_dir
from rlzoo.errors import UserError
from rlzoo.launch.resume import check_changes, checkpoint_record
from rlzoo.logs.loggers import RESTARTED
from rlzoo.models import loading
from rlzoo.models.paths import TINY
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.models.weight_digests import are_same_weights, weight_digests
from rlzoo.rewards.parts import soft_overlong
from rlzoo.samplers import GVM
from rlzoo.values import value_at

PARTS = "rlzoo.rewards.parts"
CONFIG = {
    "run_dir": "somewhere",
    "model": {"path": "tiny"},
    "datamodule": {"_target_": "rlzoo.rollouts.datamodule.RolloutDataModule"},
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
NO_CHANGES = {  # defaults, and keys of another version or of a Trainer
    "reward.truncated": "score",
    "reward.an_old_key": 3,
    "reward.parts.unused": None,
    "algo.optimizer.eps": 1e-8,
    "algo.optimizer.fused": True,
    "algo.optimizer._partial_": True,
    "algo.entropy_coef": 0.0,
    "algo.teachers": {"_target_": "rlzoo.distillation.teachers.Teachers"},
    "datamodule.a_new_key": 1,
}


def edited(values: dict) -> dict:
    config = copy.deepcopy(CONFIG)
    for key, value in values.items():
        parent, _, name = key.rpartition(".")
        (value_at(config, parent) if parent else config)[name] = value
    return config


def test_one_sided_keys_count_unless_they_change_nothing():
    rng = random.Random(0)
    values = CHANGES | NO_CHANGES
    for _ in range(40):
        old, new = ({key for key in values if rng.random() < 0.5} for _ in range(2))
        before, after = (edited({key: values[key] for key in keys}) for keys in (old, new))
        assert changed_settings(before, after).keys() == (old ^ new) & CHANGES.keys()


def test_target_of_a_checkpoint_is_not_imported(tmp_path, monkeypatch):
    (tmp_path / "stored_module.py").write_text("raise SystemExit")
    monkeypatch.syspath_prepend(tmp_path)
    before = edited({"algo.optimizer": {"_target_": "stored_module.AdamW", "lr": 1e-4, "eps": 1}})
    assert "algo.optimizer.eps" in changed_settings(before, CONFIG)


def saved(config: dict) -> dict:
    record = checkpoint_record(config)
    return {"RolloutDataModule": {"ledger": {}, "rollout_step": 1, "record": record}}


def resume(state: dict, config: dict, exact: bool = True) -> list[str]:
    return check_changes(OmegaConf.create(config), Path("step_000001.ckpt"), state, exact)


def compose(overrides) -> dict:
    with hydra.initialize_config_dir(version_base="1.3", config_dir=str(conf_dir())):
        cfg = hydra.compose("train", ["run_dir=somewhere", *overrides])
    return OmegaConf.to_container(cfg, resolve=True)


@pytest.mark.slow
@pytest.mark.parametrize("group", ["reward", "environment"])
def test_every_other_choice_of_a_group_is_a_change(group):
    choices = [(), *([f"{group}={name}"] for name in option_names(group) if name != "math")]
    configs = [compose(x) for x in choices]
    for before, after in itertools.product(configs, repeat=2):
        rules = {change_rule(key, None, after) for key in changed_settings(before, after)}
        assert rules - {"free"} == (set() if before is after else {"weights"})


def test_only_an_exact_resume_refuses_an_added_part():
    state = saved(CONFIG)
    config = edited({"reward.parts.format": CHANGES["reward.parts.format"]})
    assert resume(state, config, exact=False) == []
    with pytest.raises(UserError, match=f"reward.parts.format: null -> {PARTS}.boxed"):
        resume(state, config)


def test_weights_of_sources_restart_the_score():
    values = [None, {"a": 1.0}, {"a": 1.0, "b": 2.0}, {"a": 1.0, "b": 3.0}]
    for old, new in itertools.product(values, repeat=2):
        before, now = (ScoreBasis(None, edited({"data.weights": x})) for x in (old, new))
        assert [*score_changes(before, now, "val/avg_at_8")] == [RESTARTED] * (old != new)


# --- the model ----------------------------------------------------------------------------------


@pytest.fixture
def hub(tmp_path, monkeypatch):
    """`owner/base` is the tiny policy, and `owner/tuned` differs from it in one matrix."""
    for name in ("base", "tuned"):
        shutil.copytree(TINY, tmp_path / "owner" / name)
    weights = load_file(TINY / "model.safetensors")
    weights["model.layers.0.self_attn.v_proj.weight"] *= 1.01
    save_file(weights, tmp_path / "owner/tuned/model.safetensors", {"format": "pt"})
    monkeypatch.setattr(loading, "hf_hub_download", lambda repo, name: tmp_path / repo / name)
    return tmp_path


def with_model(path) -> dict:
    return edited({"model.path": str(path)})


def test_models_are_compared_by_weights_wherever_they_are(hub):
    paths = [Path("owner", name) for name in ("base", "tuned")]
    for old, new in itertools.product([*paths, *(hub / path for path in paths)], repeat=2):
        state = saved(with_model(old))
        if old.name == new.name:
            assert resume(state, with_model(new)) == []
        else:
            with pytest.raises(UserError, match=f"model.path.*{new}"):
                resume(state, with_model(new), exact=False)


def test_released_checkpoint_warns_of_another_hub_name(hub):
    state = saved(with_model("owner/base"))
    del state["RolloutDataModule"]["record"]["dependencies"]
    assert resume(state, with_model("owner/base")) == []
    (warning,) = resume(state, with_model("owner/tuned"))
    assert "owner/tuned in place of owner/base" in warning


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
    assert save() == path
    assert "other weights" not in caplog.text
    model.model.layers[0].self_attn.v_proj.weight.data *= 1.01
    assert save() == path
    assert f"model= has other weights than {path}" in caplog.text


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
    assert ["code of the reward short has changed" in x for x in warnings] == [True] * is_edit


def test_other_reward_object_of_a_program_is_warned_of():
    def config(**keywords) -> dict:
        return edited({"reward": local.node(partial(soft_overlong, **keywords), "reward")})

    state = saved(config(max_length=8))
    assert resume(state, config(max_length=8)) == []
    (warning,) = resume(state, config(max_length=9))
    assert "reward.instance.max_length: 8 -> 9" in warning


def test_other_sampler_object_of_a_program_is_warned_of():
    state = saved(edited(sampler_choice(GVM(pilots=2))))
    assert resume(state, edited(sampler_choice(GVM()))) == []
    (warning,) = resume(state, edited(sampler_choice(GVM(pilots=4))))
    assert "sampler.instance.pilots: 2 -> 4" in warning


def test_of_a_script_only_the_definition_counts(tmp_path):
    def digests(name: str, code: str) -> dict:
        (tmp_path / name).write_text(code)
        scope = {"__name__": "__main__"}
        exec(compile(code, tmp_path / name, "exec"), scope)
        return code_digests(scope["short"])

    first = digests("first.py", f"{CODE}\nprint('epochs', 1)")
    assert first == digests("longer.py", f"{CODE}\nprint('epochs', 2)")
    assert first != digests("edited.py", CODE.replace("<", ">"))
