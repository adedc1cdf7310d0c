"""What the translation of a TRL or verl recipe prints. Expected values follow from their source."""

import pytest

from rlzoo.config.composition import compose_config
from rlzoo.config.translation.arguments import parse_value, read_arguments
from rlzoo.config.translation.command import value_text
from tests.config.translation.printed import REJECTED, message_for, printed_command

TRL = "--model_name_or_path a/b --dataset_name c/d"
VERL = "data.train_files=a.parquet algorithm.adv_estimator=grpo actor_rollout_ref.rollout.n=4"
ACTOR = "actor_rollout_ref.actor"
# Each case has a recipe, and settings that its command must have.
CASES = {
    "trl_batch": (
        f"{TRL} --per_device_train_batch_size 4 --gradient_accumulation_steps 2"
        " --steps_per_generation 8 --num_iterations 3 --num_processes 16 --num_machines 2"
        " --save_steps 24",
        "datamodule.responses_per_step=512 algo.updates=4 algo.passes=3 trainer.devices=8"
        " trainer.num_nodes=2 callbacks.checkpoint.every=2",
    ),
    "trl_own_devices": (
        f"{TRL} --generation_batch_size 128 trainer=gpu8 plan=h100",
        "datamodule.responses_per_step=128 algo.updates=2 trainer=gpu8 plan=h100",
    ),
    "trl_defaults": (
        "beta=0.04 dtype=bfloat16 max_steps=200 warmup_ratio=0.1 temperature=0.7 data=rows.jsonl",
        "algo.kl_estimator=k3_ratio algo.dual_clip=null algo.optimizer.weight_decay=0.0 seed=42"
        " algo.scheduler.num_warmup_steps=20 +algo.scheduler.num_training_steps=200"
        " datamodule.temperature=0.7 callbacks.validation=null data=rows.jsonl"
        " callbacks.checkpoint.monitor=null",
    ),
    "trl_cispo": (f"{TRL} --loss_type cispo --epsilon_high 3", "algo=cispo algo.clip_high=2"),
    "trl_validation": (
        f"{TRL} --eval_strategy steps --eval_steps 10 --num_generations_eval 2",
        "data.val_split=test data.val_prompts=null val_every=10 datamodule.val_responses=2",
    ),
    "verl_batch": (
        f"{VERL} data.train_batch_size=64 {ACTOR}.ppo_mini_batch_size=8 {ACTOR}.ppo_epochs=2"
        f" {ACTOR}.optim.lr_warmup_steps=10 trainer.total_training_steps=100",
        "datamodule.responses_per_step=256 algo.updates=8 algo.scheduler.num_warmup_steps=160"
        " limits.max_updates=1600 data.val_prompts=null datamodule.val_temperature=0",
    ),
    "verl_engine": (
        "actor_rollout_ref.rollout.name=vllm"
        " actor_rollout_ref.rollout.tensor_model_parallel_size=2",
        "engine=vllm engine.tensor_parallel=2 trainer=gpu algo=ppo",
    ),
    "verl_async_top_p": (
        f"{VERL} actor_rollout_ref.rollout.top_p=0.9 trainer.v1.trainer_mode=colocate_async",
        "datamodule.top_p=0.9 datamodule.max_staleness=1 datamodule.allow_truncated_sampling=true",
    ),
    "verl_dapo": (
        f"{VERL} algorithm.filter_groups.enable=True data.max_response_length=1000"
        " +reward.reward_kwargs.overlong_buffer_cfg.enable=True"
        f" +reward.reward_kwargs.overlong_buffer_cfg.len=200 {ACTOR}.clip_ratio_high=0.28",
        "sampler=dynamic algo.mixed_groups_only=true algo.overlong_buffer=0.2 algo.clip_high=0.28",
    ),
}


@pytest.mark.slow
@pytest.mark.sweep("trl_batch", "trl_defaults", "verl_batch", "verl_engine")
@pytest.mark.parametrize("name", CASES)
def test_command_has_the_recipes_settings(name):
    recipe, expected = CASES[name]
    command = printed_command(message_for(recipe))
    assert {*expected.split()} <= {*command}
    compose_config([x for x in command if x != "model=a/b"], "train")


@pytest.mark.slow
@pytest.mark.parametrize(
    "recipe, changes_loss, adds_top_k",
    [
        (f"{TRL} --top_k 20", True, False),
        (f"{TRL} --top_p 0.9 --use_vllm", False, True),
        (f"{VERL} actor_rollout_ref.rollout.top_p=0.9", True, True),
    ],
)
def test_differences_of_top_p_and_top_k_are_listed(recipe, changes_loss, adds_top_k):
    message = message_for(recipe)
    assert ("log-probs are normalized" in message) == changes_loss
    assert ("`top_k=512`" in message) == adds_top_k


@pytest.mark.slow
def test_nested_file_of_verl_is_translated(tmp_path):
    file = tmp_path / "recipe.yaml"
    file.write_text(
        "data: {train_files: a.parquet, max_response_length: 64, shuffle: false}\n"
        "actor_rollout_ref:\n"
        "  actor: {use_dynamic_bsz: true, freeze_vision_tower: false}\n"
        "  rollout: {n: 2, response_length: '${data.max_response_length}', ignore_eos: true}\n"
    )
    message = message_for(f"--config {file} actor_rollout_ref.rollout.n=3")
    expected = {"datamodule.max_response_tokens=64", "datamodule.responses_per_prompt=3"}
    assert expected <= {*printed_command(message)}
    assert "`data.shuffle=false` has no counterpart" in message
    assert "`rollout.ignore_eos=true` has no counterpart" in message
    assert "speed or memory: actor.use_dynamic_bsz." in message
    assert "freeze_vision_tower" not in message, "it has its default"


@pytest.mark.parametrize(
    "arguments",
    [
        "lr=1e-6 typo=3",
        pytest.param("algo=iterative_dpo beta=0.2 seed=1 typo=3", marks=pytest.mark.slow),
        pytest.param("algo=grpo lr=1e-6 num_generations=4", marks=pytest.mark.slow),
    ],
)
def test_mistake_in_own_settings_keeps_its_error(arguments):
    assert message_for(arguments) == REJECTED


@pytest.mark.slow
def test_bad_value_is_named():
    message = message_for(f"{TRL} --num_generations many")
    assert "num_generations must be a number, but got 'many'" in message


def test_flags_have_no_one_or_several_values():
    words = "train.py --use-peft plan=true --max_steps -1 --modules q, v --lr=1e-5".split()
    values, _ = read_arguments(words)
    expected = {"use_peft": True, "plan": True, "max_steps": -1, "modules": ["q", "v"], "lr": 1e-5}
    assert values == expected


@pytest.mark.parametrize("value", ["a, b", 'it\'s "x"', "1e-5", "null", {"a": ["b c", None, 2]}])
def test_printed_value_is_read_back(value):
    assert parse_value(value_text(value)) == value
