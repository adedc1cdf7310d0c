"""Settings of TRL and verl lead to those of rlzoo; the meanings are those of their sources."""

import re

import pytest

from rlzoo.config.composition import UnknownKeys, hydra_config
from rlzoo.config.names import all_keys
from rlzoo.config.other_libraries import full_key, translate
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from rlzoo.run import message_of
from rlzoo.utils.other_libraries import KEY, advice_for_program, settings
from tests.helpers.doc_pages import ROOT

ANSWERS = {
    "learning_rate=1e-5": "`learning_rate` is `lr` here: lr=1e-5",
    "learning_rat=1e-5": "`learning_rate` is `lr` here: lr=1e-5",
    "critic.optim.lr=1e-5": "critic_lr=1e-5",
    "actor_rollout_ref.rollout.n=8": "datamodule.responses_per_prompt=8",
    "num_generations_eval=4": "datamodule.val_responses=4",
    "data.train_batch_size=32": "`datamodule.responses_per_step` here (the rollout batch size",
    "steps_per_generation=4": "`algo.updates` here (optimizer steps per pass",
    "mask_truncated_completions=true": "TRL masks the loss of truncated responses",
    "train_dataset=rows.jsonl": "data=file data.path=rows.jsonl",
    "vllm_gpu_memory_utilization=0.5": "engine.vllm.gpu_memory_share=0.5",  # of engine=auto
    "actor_rollout_ref.actor.fsdp_config.model_dtype=bfloat16": "model.dtype=bfloat16",
    "algorithm.adv_estimator=rloo": ": algo=rloo",
    "trainer.critic_warmup=0": "algo.critic_warmup=0",
    "importance_sampling_level=sequence": ": algo=gspo",
    "actor_rollout_ref.actor.policy_loss.loss_mode=gspo": ": algo=gspo",
    "data.truncation=error": "datamodule.on_too_long=error",
    "reward.custom_reward_function.path=a.py": "`reward` here (`MODULE.FUNCTION`",
    "algorithm.rollout_correction.rollout_is=token": "`algo.tis_cap` here",
    "actor_rollout_ref.rollout.top_k=-1": "datamodule.top_k=0",
    "actor_rollout_ref.actor.kl_loss_type=low_var_kl": "algo.kl_estimator=k3",
    "actor_rollout_ref.actor.use_kl_loss=False": "algo.kl_coef=0",
    "data.image_key=pictures": "data.image_column=pictures",
    "ppo_epochs=2": "algo.passes=2",
    "loss_type=dr_grpo": "algo.aggregation=fixed_length",
    "actor_rollout_ref.rollout.layered_summon=true": "no equivalent in rlzoo",
    # Of launch scripts and recipes of TRL, open-r1, verl and DAPO
    "scale_rewards=false": "algo.scale_by_std=false",
    "reward_weights=[1.0,0.2]": "`reward.parts` here (a `weight` for each",
    "top_entropy_quantile=0.2": "Give each token its own advantage",
    "sync_ref_model=true": "self.reset_reference(rate=",
    "teacher_model_name_or_path=big": "algo=opd algo.teacher=big",
    "log_completions=true": "callbacks.rollout_log.print_responses",
    "vllm_server_base_url=http://localhost:8000": "engine.addresses=[http://localhost:8000]",
    "actor_rollout_ref.model.path=Qwen/Qwen2.5-7B": "model=Qwen/Qwen2.5-7B",
    "actor_rollout_ref.actor.clip_ratio_c=10.0": "algo.dual_clip=10.0",
    "algorithm.use_kl_in_reward=True": "algo.kl_in=reward",
    "algorithm.filter_groups.max_num_gen_batches=10": "sampler.max_rounds=10",
    "reward_model.overlong_buffer.len=4096": "a fraction of `datamodule.max_response_tokens`",
    "trainer.total_epochs=15": "limits.max_responses=${passes:15}",
    "trainer.val_before_train=False": "is always on: a run validates before",
    "trainer.resume_mode=auto": "ckpt_path=auto",
    "async_training.staleness_threshold=0.5": "`datamodule.max_staleness` here (whole rollout",
    "trainer.v1.trainer_mode=separate_async": "datamodule.max_staleness=1 engine=vllm_server",
    "weight_sync_steps=4": "`algo.updates` here",
    "async_training.dynamic_schedule_policy=default": "no equivalent in rlzoo",
    "max_prompts=4": "Did you mean data.num_train=4?",
}


@pytest.mark.slow
@pytest.mark.sweep(
    "learning_rate=1e",
    "learning_rat=1e",
    "critic.optim.lr=1e",
    "actor_rollout_ref.rollout.n=8",
    "sync_ref_model=true",
)
@pytest.mark.parametrize(("override", "words"), ANSWERS.items())
def test_setting_of_trl_or_verl_is_translated(override, words):
    with pytest.raises(UnknownKeys) as raised, hydra_config([override]):
        pass
    assert words in message_of(raised.value)


@pytest.mark.parametrize("word", ["metric", "n", "enable", "len", "path"])
def test_single_word_is_not_taken_for_a_key_of_verl(word):
    assert translate(word, "1", ()) is None


@pytest.mark.slow
def test_ambiguous_setting_hides_no_other():
    overrides = ["dtype=bfloat16", "use_vllm=true", "vllm_tensor_parallel_size=2"]
    with pytest.raises(UnknownKeys) as raised, hydra_config(overrides):
        pass
    message = message_of(raised.value)
    assert "dtype= is ambiguous" in message
    assert "engine=vllm" in message and "engine.tensor_parallel=2" in message


def test_epsilon_sets_both_bounds_in_a_program():
    advice = advice_for_program("epsilon", ("clip_low", "clip_high"))
    assert "clip_low" in advice and "clip_high" in advice


@pytest.mark.slow
def test_setting_that_is_added_with_a_plus_is_translated():
    with pytest.raises(UserError, match="data.template.max_image_pixels=VALUE"):
        with hydra_config(["+data.max_pixels=4096"]) as cfg:
            check_settings(cfg)


@pytest.mark.slow
def test_keyword_of_a_program_may_have_a_plus():
    settings = {"+algo.optimizer.eps": 1e-6, "++kl_coef": 0.5, "+sampler": "uniform"}
    with configured_by([], settings) as cfg:
        assert (cfg.algo.optimizer.eps, cfg.algo.kl_coef) == (1e-6, 0.5)
        assert cfg.sampler._target_.endswith("Uniform")


def test_keyword_with_a_tilde_is_explained():
    with pytest.raises(UserError, match=r'train\("~algo.optimizer.fused"'):
        with configured_by([], {"~algo.optimizer.fused": None}):
            pass


def test_sections_that_notes_name_exist():
    notes = " ".join(row.get("note", "") for group in settings().values() for row in group)
    titles = re.findall(r'"([^"]+)" in docs/(\w+\.md)', notes)
    assert titles
    for title, page in titles:
        assert f"# {title}\n" in (ROOT / "docs" / page).read_text()


@pytest.mark.slow
def test_settings_of_the_tables_exist():
    keys = {"algo", "reward", "sampler", "engine", "environment", "strategy", "logger", "model"}
    keys |= {"engine.addresses", "data", "agent", "environment.max_episodes"}
    for algorithm in ("ppo", "sapo"):
        choices = [
            "engine=vllm",
            "data=file",
            "environment=tools",
            "logger=wandb",
            "sampler=dynamic",
        ]
        with hydra_config([f"algo={algorithm}", "reward=classifier", *choices]) as cfg:
            keys |= {*all_keys(cfg)}
    rows = [row for group in settings().values() for row in group]
    overrides = [
        str(x) for row in rows for x in (row.get("to", ""), *row.get("values", {}).values())
    ]
    names = {row["to"] for row in rows if "=" not in row.get("to", "=")}
    names |= {key for text in overrides if "=" in text for key in KEY.findall(text)}
    missing = {name for name in names if full_key(name, keys) not in keys}
    added = {"algo.scheduler.num_training_steps", "engine.options.max_num_batched_tokens"}
    assert missing == added, "with a +"
