"""Translates the settings of verl's PPO trainer that depend on one another.

The other settings are translated one by one, with `rlzoo/utils/other_libraries.yaml`. Names lack
the prefix `actor_rollout_ref.`.
"""

from pathlib import Path

from rlzoo.config.translation.command import CONSTANT_SCHEDULE, Command
from rlzoo.config.translation.recipe import Recipe
from rlzoo.errors import UserError

NAME = "verl"
VERSION = "0.10"
# The defaults of ppo_trainer.yaml. A test compares them with verl's.
DEFAULTS = {
    "data.train_batch_size": 1024,
    "data.max_prompt_length": 512,
    "data.max_response_length": 512,
    "data.truncation": "error",
    "data.shuffle": True,
    "rollout.n": 1,
    "rollout.temperature": 1.0,
    "rollout.top_p": 1,
    "rollout.top_k": -1,
    "rollout.do_sample": True,
    "rollout.val_kwargs.n": 1,
    "rollout.val_kwargs.temperature": 0,
    "rollout.val_kwargs.top_p": 1.0,
    "rollout.val_kwargs.top_k": -1,
    "algorithm.adv_estimator": "gae",
    "algorithm.norm_adv_by_std_in_grpo": True,
    "algorithm.gamma": 1.0,
    "algorithm.lam": 1.0,
    "algorithm.kl_penalty": "kl",
    "algorithm.kl_ctrl.type": "fixed",
    "algorithm.kl_ctrl.kl_coef": 0.001,
    "algorithm.rollout_correction.rollout_is_threshold": 2.0,
    "algorithm.rollout_correction.loss_type": "ppo_clip",
    "actor.ppo_mini_batch_size": 256,
    "actor.ppo_epochs": 1,
    "actor.policy_loss.loss_mode": "vanilla",
    "actor.loss_agg_mode": "token-mean",
    "actor.clip_ratio": 0.2,
    "actor.clip_ratio_low": 0.2,
    "actor.clip_ratio_high": 0.2,
    "actor.clip_ratio_c": 3.0,
    "actor.kl_loss_coef": 0.001,
    "actor.kl_loss_type": "low_var_kl",
    "actor.optim.optimizer": "AdamW",
    "actor.optim.lr": 1e-6,
    "actor.optim.betas": [0.9, 0.999],
    "actor.optim.weight_decay": 0.01,
    "actor.optim.clip_grad": 1.0,
    "actor.optim.lr_scheduler_type": "constant",
    "actor.optim.num_cycles": 0.5,
    "actor.fsdp_config.model_dtype": "fp32",
    "actor.fsdp_config.dtype": "bfloat16",
    "critic.optim.lr": 1e-5,
    "critic.optim.weight_decay": 0.01,
    "critic.cliprange_value": 0.5,
    "model.lora_alpha": 16,
    "model.lora.alpha": 32,
    "model.target_modules": "all-linear",
    "reward.custom_reward_function.name": "compute_score",
    "trainer.device": "cuda",
    "trainer.n_gpus_per_node": 8,
    "trainer.nnodes": 1,
    "trainer.total_epochs": 30,
    "trainer.test_freq": -1,
    "trainer.v1.trainer_mode": "sync",
}
# Patterns for settings that only affect speed or memory, and are not translated.
SPEED = (
    *("*micro_batch_size*", "*max_token_len*", "*use_dynamic_bsz", "*offload*", "*strategy"),
    *("*.fsdp_config.*", "*.fsdp.*", "*.megatron.*", "*.veomni.*", "*parallel_size", "ref.*"),
    *("*use_remove_padding", "*torch_compile", "*liger", "*fused_kernel*", "*use_shm", "*workers"),
    *("*entropy_checkpointing", "*entropy_from_logits*", "*pad_to_length*", "*use_prefix_grouper"),
    *("critic.*gradient_checkpointing", "model.tiled_mlp.*", "model.lora.merge", "model_engine"),
    *("rollout.mode", "rollout.load_format", "rollout.layered_summon", "rollout.max_model_len"),
    *("rollout.*cache*", "rollout.*_engine.*", "rollout.engine_kwargs*", "rollout.cudagraph*"),
    *("rollout.dtype", "rollout.calculate_log_probs", "rollout.multi_stage_wake_up", "nccl_*"),
    *("data.val_batch_size", "data.gen_batch_size", "data.return_*", "trainer.balance_batch"),
    *("ray_*", "hybrid_engine", "transfer_queue.*", "trainer.use_*", "*attn_implementation"),
)
# Patterns for settings of logs, checkpoints and profiles that are not translated.
OUTPUT = (
    *("trainer.*_name", "trainer.*_dir", "trainer.*ckpt*", "trainer.log_*", "trainer.resume_*"),
    *("trainer.val_before_train", "data.validation_shuffle", "*.checkpoint.*", "*profiler*"),
    *("rollout.disable_log_stats", "rollout.trace.*", "rollout.prometheus.*", "*._target_"),
)
ESTIMATORS = {
    "gae": "ppo",
    "grpo": "grpo",
    "grpo_vectorized": "grpo",
    "rloo": "rloo",
    "rloo_vectorized": "rloo",
    "reinforce_plus_plus_baseline": "reinforce_pp_baseline",
    "gdpo": "gdpo",
}
LOSSES = {"gspo": "gspo", "cispo": "cispo", "sapo": "sapo", "dppo_tv": "dppo"}
# With a `+`, verl uses the gradient of k2.
KL_ESTIMATORS = {"kl": "k1", "k1": "k1", "mse": "k2", "k2": "k2", "low_var_kl": "k3", "k3": "k3"}
# The overlong penalty's settings have had these prefixes.
OVERLONG = (
    "reward.reward_kwargs.overlong_buffer_cfg",
    "reward_model.reward_kwargs.overlong_buffer_cfg",
    "reward_model.overlong_buffer",
)


def translate(recipe: Recipe, command: Command) -> None:
    updates_per_step = translate_batch(recipe, command)
    translate_schedule(recipe, command, updates_per_step)
    algorithm = choose_algorithm(recipe, command)
    translate_clipping(recipe, command, algorithm)
    translate_kl(recipe, command)
    translate_critic(recipe, command, algorithm)
    translate_filters(recipe, command)
    translate_model(recipe, command)
    translate_engine(recipe, command)
    translate_data(recipe, command)
    translate_reward(recipe, command)
    translate_output(recipe, command)


def translate_batch(recipe: Recipe, command: Command) -> int:
    """Sets the batch sizes, and returns the number of updates in a rollout step."""
    prompts = recipe.count("data.train_batch_size")
    per_update = recipe.count("actor.ppo_mini_batch_size")
    passes = recipe.count("actor.ppo_epochs")
    updates = max(1, prompts // per_update)
    if prompts % per_update:
        command.differs(
            "actor.ppo_mini_batch_size",
            per_update,
            f"doesn't divide the batch of {prompts} prompts, so `algo.updates` is rounded.",
        )
    command.set_batch(prompts, recipe.count("rollout.n"), updates, passes)
    return updates * passes


def translate_schedule(recipe: Recipe, command: Command, updates_per_step: int) -> None:
    """Sets the run's length and schedule. verl counts both in rollout steps."""
    steps = int(recipe.number("trainer.total_training_steps"))
    length = steps * updates_per_step if steps > 0 else None
    command["limits.max_updates"] = length
    command["limits.max_responses"] = f"${{passes:{recipe.count('trainer.total_epochs')}}}"
    command["trainer.gradient_clip_val"] = recipe.get("actor.optim.clip_grad", "actor.grad_clip")
    command["algo.optimizer.betas"] = recipe.get("actor.optim.betas")
    warmup = max(0, recipe.number("actor.optim.lr_warmup_steps")) * updates_per_step
    ratio = recipe.number("actor.optim.lr_warmup_steps_ratio")
    minimum = recipe.number("actor.optim.min_lr_ratio")
    kind = recipe.get("actor.optim.warmup_style", "actor.optim.lr_scheduler_type")
    if kind == "cosine":
        cosine = "transformers.get_cosine_with_min_lr_schedule_with_warmup"
        command.set_schedule(cosine, warmup or ratio, length, min_lr_rate=minimum)
    else:
        command.set_schedule(CONSTANT_SCHEDULE, warmup or ratio, length)


def choose_algorithm(recipe: Recipe, command: Command) -> str:
    """Sets and returns `algo=`. verl can combine any advantage with any loss."""
    estimator = recipe.get("algorithm.adv_estimator")
    loss = recipe.get("actor.policy_loss.loss_mode")
    algorithm = ESTIMATORS.get(estimator, "grpo")
    if estimator not in ESTIMATORS:
        command.differs("algorithm.adv_estimator", estimator, "the command uses GRPO's advantages.")
    if loss in LOSSES and algorithm == "grpo":
        algorithm = LOSSES[loss]
    elif loss != "vanilla":
        command.differs("actor.policy_loss.loss_mode", loss, "the command uses the clipped loss.")
    command["algo"] = algorithm
    if recipe.count("rollout.n") == 1 and estimator != "rloo_vectorized":
        command["algo.singleton"] = "reward"
    if algorithm == "sapo":
        # verl's SAPO ignores this setting.
        recipe.get("actor.loss_agg_mode")
        command["algo.aggregation"] = "seq_mean_token_mean"
    return algorithm


def translate_clipping(recipe: Recipe, command: Command, algorithm: str) -> None:
    low, high = recipe.get("actor.clip_ratio_low"), recipe.get("actor.clip_ratio_high")
    dual_clip = recipe.get("actor.clip_ratio_c")
    # Both bounds have defaults, which take precedence over `clip_ratio`.
    recipe.get("actor.clip_ratio")
    if algorithm == "dppo":
        command["algo.max_change"] = low
        if high != low:
            command.differs("actor.clip_ratio_high", high, "`algo.max_change` bounds both sides.")
    elif algorithm != "sapo":
        command["algo.clip_low"] = low
        command["algo.clip_high"] = high
    if algorithm not in LOSSES.values():
        command["algo.dual_clip"] = dual_clip


def translate_kl(recipe: Recipe, command: Command) -> None:
    in_loss, in_reward = recipe.get("actor.use_kl_loss"), recipe.get("algorithm.use_kl_in_reward")
    if in_loss:
        coefficient, kind = "actor.kl_loss_coef", "actor.kl_loss_type"
    else:
        coefficient, kind = "algorithm.kl_ctrl.kl_coef", "algorithm.kl_penalty"
    if (in_loss or in_reward) and recipe.number(coefficient):
        estimator = str(recipe.get(kind))
        has_k2_gradient = in_loss and estimator.endswith("+")
        name = "k2" if has_k2_gradient else estimator.removesuffix("+")
        command["algo.kl_coef"] = recipe.number(coefficient)
        command["algo.kl_in"] = "loss" if in_loss else "reward"
        command["algo.kl_estimator"] = KL_ESTIMATORS.get(name, "k3")
        if name not in KL_ESTIMATORS:
            command.differs(kind, estimator, "the command uses k3.")
    if in_loss and in_reward:
        command.differs("algorithm.use_kl_in_reward", True, "the KL is only added to the loss.")
    if in_reward and recipe.is_changed("algorithm.kl_ctrl.type"):
        kind = "algorithm.kl_ctrl.type"
        command.differs(kind, recipe.get(kind), "the KL coefficient stays constant.")
    recipe.skip("actor.kl_loss_*", "algorithm.kl_*")


def translate_critic(recipe: Recipe, command: Command, algorithm: str) -> None:
    if algorithm != "ppo":
        recipe.skip("critic.*", "trainer.critic_warmup")
    elif (path := recipe.get("critic.model.path")) not in (None, recipe.given.get("model.path")):
        command.differs("critic.model.path", path, "the critic starts from the policy's weights.")


def translate_filters(recipe: Recipe, command: Command) -> None:
    """Translates DAPO's dynamic sampling and overlong penalty."""
    if recipe.get("algorithm.filter_groups.enable"):
        command["sampler"] = "dynamic"
        command["algo.mixed_groups_only"] = True
        command["algo.rejected"] = "drop"
        if (rounds := recipe.number("algorithm.filter_groups.max_num_gen_batches")) > 0:
            command["sampler.max_rounds"] = rounds
        command.differs(
            "algorithm.filter_groups.enable",
            True,
            "after `sampler.max_rounds` rounds, rlzoo trains on a smaller batch.",
        )
    if recipe.get(*(f"{prefix}.enable" for prefix in OVERLONG)):
        buffer = recipe.count(*(f"{prefix}.len" for prefix in OVERLONG))
        penalty = recipe.get(*(f"{prefix}.penalty_factor" for prefix in OVERLONG))
        limit = recipe.count("data.max_response_length", "rollout.response_length")
        if buffer > limit:
            raise UserError(
                f"The overlong buffer of {buffer} tokens exceeds data.max_response_length={limit}."
            )
        command["algo.overlong_buffer"] = buffer / limit
        command["algo.overlong_penalty"] = 1.0 if penalty is None else penalty
    recipe.skip("algorithm.filter_groups.*", "*.overlong_buffer*", "*.reward_kwargs.max_resp_len")


def translate_model(recipe: Recipe, command: Command) -> None:
    command["trainer"] = "cpu" if recipe.get("trainer.device") == "cpu" else "gpu"
    # verl has separate LoRA settings for FSDP and for Megatron.
    prefix = "model.lora_" if recipe.number("model.lora_rank") else "model.lora."
    if rank := recipe.number(f"{prefix}rank"):
        command["model.lora"] = {
            "r": rank,
            "alpha": recipe.get(f"{prefix}alpha"),
            "target_modules": recipe.get("model.target_modules"),
        }
    recipe.skip("model.lora_alpha", "model.lora.alpha", "model.target_modules")
    dtype = recipe.get("actor.fsdp_config.model_dtype")
    if rank and dtype in ("bf16", "bfloat16"):
        command["model.dtype"] = "bfloat16"
    elif dtype not in ("fp32", "float32"):
        name = "actor.fsdp_config.model_dtype"
        command.differs(name, dtype, "the weights stay in float32, to keep small updates.")
    precision = recipe.get("actor.fsdp_config.dtype")
    if precision in ("fp32", "float32"):
        command["trainer.precision"] = "32-true"
    elif precision not in ("bf16", "bfloat16"):
        command.differs("actor.fsdp_config.dtype", precision, "the command computes in bfloat16.")


def translate_engine(recipe: Recipe, command: Command) -> None:
    command["engine"] = "transformers" if recipe.get("rollout.name") == "hf" else "vllm"
    command["engine.tensor_parallel"] = recipe.get("rollout.tensor_model_parallel_size") or "auto"
    if (mode := recipe.get("trainer.v1.trainer_mode")) != "sync":
        command["datamodule.max_staleness"] = 1
        command.differs(
            "trainer.v1.trainer_mode",
            mode,
            "a colocated engine generates one step ahead.",
        )
    else:
        recipe.skip("trainer.v1.*")
    top_k = int(recipe.number("rollout.top_k"))
    command.set_truncation(top_k, recipe.number("rollout.top_p"), has_masks=False)
    prefix = "algorithm.rollout_correction"
    level = recipe.get(f"{prefix}.rollout_is")
    cap = recipe.get(f"{prefix}.rollout_is_threshold")
    command["algo.tis_cap"] = cap if level else None
    if level and isinstance(cap, str):
        # IcePop's bounds are written as "0.5_5.0".
        low, _, high = cap.rpartition("_")
        command["algo.tis_cap"] = float(high)
        if low:
            command["algo.tis_mode"] = "token_mask"
            command["algo.tis_min"] = float(low)
    if level and level != "token":
        command.differs(f"{prefix}.rollout_is", level, "the command weights each token separately.")
    if recipe.get(f"{prefix}.bypass_mode"):
        command["algo.old_logprobs"] = "engine"


def translate_data(recipe: Recipe, command: Command) -> None:
    command["data"] = "file"
    command["data.template"] = "plain"
    for length in ("prompt", "response"):
        limit = recipe.get(f"data.max_{length}_length", f"rollout.{length}_length")
        command[f"datamodule.max_{length}_tokens"] = limit
    truncation = recipe.get("data.truncation")
    drops = recipe.get("data.filter_overlong_prompts")
    command["datamodule.on_too_long"] = "drop" if drops or truncation != "error" else "error"
    if not drops and truncation != "error":
        command.differs("data.truncation", truncation, "long prompts are dropped, not truncated.")
    prefix = "data.apply_chat_template_kwargs."
    arguments = {name.removeprefix(prefix): recipe.get(name) for name in recipe.skip(f"{prefix}*")}
    if arguments:
        command["data.template.arguments"] = arguments
    val_prompts = recipe.number("data.val_max_samples")
    command["data.val_prompts"] = val_prompts if val_prompts > 0 else None
    temperature = recipe.get("rollout.val_kwargs.temperature")
    samples = recipe.get("rollout.val_kwargs.do_sample")
    command["datamodule.val_temperature"] = temperature if samples else 0
    if not samples:
        recipe.skip("rollout.val_kwargs.top_*")


def translate_reward(recipe: Recipe, command: Command) -> None:
    path = recipe.get("reward.custom_reward_function.path", "custom_reward_function.path")
    name = recipe.get("reward.custom_reward_function.name", "custom_reward_function.name")
    model = recipe.get("reward.reward_model.model_path", "reward_model.model.path")
    has_model = recipe.get("reward.reward_model.enable", "reward_model.enable")
    # These managers only call the reward function.
    for manager in ("reward.reward_manager.name", "reward_model.reward_manager"):
        if recipe.given.get(manager) in ("naive", "dapo", "prime", "batch"):
            recipe.get(manager)
    recipe.skip("reward.reward_model.*")
    if path:
        file = Path(str(path))
        module = file.with_suffix("").parts
        if file.is_file() and all(part.isidentifier() for part in module):
            command["reward"] = ".".join([*module, name])
        else:
            command.needs["reward"] = (
                f"Your reward function: add {file.parent} to PYTHONPATH, and pass"
                f" `reward={file.stem}.{name}`."
            )
    elif has_model and model:
        command["reward"] = model
    else:
        command.needs["reward"] = (
            "The reward function that verl chooses by `data_source`. With verl installed, pass"
            " `reward=verl.utils.reward_score.default_compute_score`."
        )


def translate_output(recipe: Recipe, command: Command) -> None:
    if folder := recipe.get("trainer.default_local_dir"):
        command["run_dir"] = folder
    loggers = recipe.items("trainer.logger")
    if "wandb" in loggers:
        command["logger"] = "wandb"
        command["logger.wandb.project"] = recipe.get("trainer.project_name")
        command["logger.wandb.title"] = recipe.get("trainer.experiment_name")
    elif "mlflow" in loggers:
        command["logger"] = "mlflow"
