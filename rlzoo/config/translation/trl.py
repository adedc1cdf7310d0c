"""Translates the settings of TRL's GRPOTrainer that depend on one another.

The other settings are translated one by one, with `rlzoo/utils/other_libraries.yaml`.
"""

import math

from rlzoo.config.translation.command import CONSTANT_SCHEDULE, Command, override
from rlzoo.config.translation.recipe import Recipe
from rlzoo.errors import UserError

NAME = "TRL"
VERSION = "1.21"
# The defaults of GRPOConfig, ModelConfig and ScriptArguments. A test compares them with TRL's.
DEFAULTS = {
    "per_device_train_batch_size": 8,
    "gradient_accumulation_steps": 1,
    "num_generations": 8,
    "num_iterations": 1,
    "num_train_epochs": 3.0,
    "max_steps": -1,
    "max_completion_length": 512,
    "temperature": 1.0,
    "top_p": 1.0,
    "top_k": 0,
    "repetition_penalty": 1.0,
    "loss_type": "dapo",
    "importance_sampling_level": "token",
    "multi_objective_aggregation": "sum_then_normalize",
    "scale_rewards": "group",
    "epsilon": 0.2,
    "beta": 0.0,
    "use_bias_correction_kl": True,
    "top_entropy_quantile": 1.0,
    "sapo_temperature_pos": 1.0,
    "sapo_temperature_neg": 1.05,
    "learning_rate": 1e-6,
    "lr_scheduler_type": "linear",
    "weight_decay": 0.0,
    "adam_beta1": 0.9,
    "adam_beta2": 0.999,
    "adam_epsilon": 1e-8,
    "max_grad_norm": 1.0,
    "vllm_importance_sampling_correction": True,
    "vllm_importance_sampling_mode": "sequence_mask",
    "vllm_importance_sampling_clip_max": 3.0,
    "dtype": "float32",
    "lora_r": 16,
    "lora_alpha": 32,
    "lora_dropout": 0.05,
    "lora_task_type": "CAUSAL_LM",
    "bnb_4bit_quant_type": "nf4",
    "dataset_train_split": "train",
    "dataset_test_split": "test",
    "shuffle_dataset": True,
    "eval_strategy": "no",
    "seed": 42,
}
# Patterns for settings that only affect speed or memory, and are not translated.
SPEED = (
    *("vllm_*", "*liger*", "torch_compile*", "torch_empty_cache_steps", "tf32", "dataloader_*"),
    *("deepspeed*", "ds3_*", "fsdp*", "ddp_*", "accelerat*_config", "config_file", "use_kernels"),
    *("*_checkpointing_kwargs", "attn_implementation", "*transformers_*", "cache_implementation"),
    *("per_device_eval_batch_size", "pad_to_multiple_of", "dataset_streaming", "dataset_num_proc"),
    *("use_bnb_nested_quant", "bnb_4bit_quant_storage", "parallelism_config"),
)
# Patterns for settings of logs, checkpoints and uploads that are not translated.
OUTPUT = (
    *("log*", "hub_*", "push_to_hub*", "save_*", "overwrite_*", "wandb_*", "trackio_*", "project"),
    *("num_completions_to_print", "disable_tqdm", "run_name", "callbacks", "benchmarks", "do_*"),
    *("remove_unused_columns", "eval_*", "resume_from_checkpoint", "enable_jit_checkpoint"),
)
AGGREGATIONS = {
    "dapo": "token_mean",
    "bnpo": "token_mean",
    "cispo": "token_mean",
    "grpo": "seq_mean_token_mean",
    "sapo": "seq_mean_token_mean",
    "dr_grpo": "fixed_length",
    "luspo": "seq_mean_token_sum",
}
SCHEDULES = {
    "constant": CONSTANT_SCHEDULE,
    "constant_with_warmup": CONSTANT_SCHEDULE,
    "linear": "transformers.get_linear_schedule_with_warmup",
    "cosine": "transformers.get_cosine_schedule_with_warmup",
    "cosine_with_min_lr": "transformers.get_cosine_with_min_lr_schedule_with_warmup",
    "cosine_with_restarts": "transformers.get_cosine_with_hard_restarts_schedule_with_warmup",
    "polynomial": "transformers.get_polynomial_decay_schedule_with_warmup",
}
# TRL's command line knows these functions of `trl.rewards` by name.
REWARDS = ("accuracy_reward", "reasoning_accuracy_reward", "think_format_reward")


def translate(recipe: Recipe, command: Command) -> None:
    updates_per_step = translate_batch(recipe, command)
    translate_loss(recipe, command)
    translate_optimizer(recipe, command)
    translate_model(recipe, command)
    translate_engine(recipe, command)
    translate_data(recipe, command)
    translate_validation(recipe, command, updates_per_step)
    translate_rewards(recipe, command)
    translate_output(recipe, command, updates_per_step)


def translate_processes(recipe: Recipe, command: Command) -> int:
    """Sets the devices from the arguments of accelerate or torchrun, and returns their number."""
    command["trainer"] = "cpu" if recipe.get("use_cpu") else "gpu"
    nodes = recipe.count("num_machines", "nnodes") if recipe.get("num_machines", "nnodes") else 1
    if recipe.get("num_processes"):
        devices = max(1, recipe.count("num_processes") // nodes)
    elif recipe.get("nproc_per_node"):
        devices = recipe.count("nproc_per_node")
    else:
        devices = 1
        command.needs["processes"] = (
            "The number of GPUs, because TRL's batch size depends on it. The command assumes one."
            " For more, translate the recipe again with `num_processes=N`."
        )
    command["trainer.devices"] = devices
    command["trainer.num_nodes"] = nodes
    return devices * nodes


def translate_batch(recipe: Recipe, command: Command) -> int:
    """Sets the batch sizes, and returns the number of updates in a rollout step."""
    microbatch = recipe.count("per_device_train_batch_size") * translate_processes(recipe, command)
    per_update = microbatch * recipe.count("gradient_accumulation_steps")
    group_size = recipe.count("num_generations")
    passes = recipe.count("num_iterations")
    generated = per_update
    if recipe.get("generation_batch_size"):
        generated = recipe.count("generation_batch_size")
    elif recipe.get("steps_per_generation"):
        generated = microbatch * recipe.count("steps_per_generation")
    # If an update spans several generation batches, the same weights generate all of them.
    responses = max(generated, per_update)
    if responses % group_size:
        raise UserError(
            f"TRL's batch of {responses} responses isn't divisible by num_generations={group_size}."
            " The batch size depends on the number of GPUs, so add num_processes=N."
        )
    updates = responses // per_update
    if responses % min(generated, per_update) or (generated < per_update and passes > 1):
        command.differences.append(
            f"TRL's updates of {per_update} responses don't line up with its generation batches of"
            f" {generated}. The command splits each batch evenly."
        )
    command.set_batch(responses // group_size, group_size, updates, passes)
    return updates * passes


def translate_loss(recipe: Recipe, command: Command) -> None:
    loss_type = recipe.get("loss_type")
    if loss_type not in AGGREGATIONS:
        command.differs("loss_type", loss_type, "the command uses the clipped loss of `dapo`.")
    elif loss_type == "bnpo":
        command.differs("loss_type", "bnpo", "tokens are averaged per update, not per microbatch.")
    command["algo.aggregation"] = AGGREGATIONS.get(loss_type, "token_mean")
    algorithm = choose_algorithm(recipe, command)
    command["algo"] = algorithm
    low, high = recipe.number("epsilon"), recipe.number("epsilon_high")
    delta = recipe.get("delta")
    if algorithm == "cispo":
        command["algo.clip_high"] = round((high or 5.0) - 1, 12)
    elif algorithm != "sapo":
        command["algo.clip_low"] = low
        command["algo.clip_high"] = high or low
        command["algo.dual_clip"] = None if algorithm == "gspo" else delta
    if algorithm == "gspo" and delta:
        command.differs("delta", delta, "`algo=gspo` has no dual clip.")
    scale = str(recipe.get("scale_rewards")).lower()
    command["algo.scale_by_std"] = algorithm == "gdpo" or scale not in ("none", "false")
    if scale == "batch":
        command.differs("scale_rewards", scale, "advantages are divided by their group's std.")
    has_ratio = recipe.get("use_bias_correction_kl")
    if beta := recipe.number("beta"):
        command["algo.kl_coef"] = beta
        command["algo.kl_estimator"] = "k3_ratio" if has_ratio else "k3"
    if recipe.get("mask_truncated_completions"):
        command["reward.truncated"] = "drop"
        command.differs(
            "mask_truncated_completions",
            True,
            "`reward.truncated=drop` also excludes these responses from their group's baseline.",
        )


def choose_algorithm(recipe: Recipe, command: Command) -> str:
    """Returns the `algo=` of a recipe. TRL can combine options that are separate classes here."""
    algorithms = {
        "loss_type": {"cispo": "cispo", "sapo": "sapo"},
        "importance_sampling_level": {"sequence": "gspo"},
        "multi_objective_aggregation": {"normalize_then_sum": "gdpo"},
    }
    names = [name for name, values in algorithms.items() if recipe.get(name) in values]
    chosen = algorithms[names[0]][recipe.get(names[0])] if names else "grpo"
    for name in names[1:]:
        command.differs(name, recipe.get(name), f"can't be combined with `algo={chosen}`.")
    return chosen


def translate_optimizer(recipe: Recipe, command: Command) -> None:
    command["algo.optimizer.betas"] = [recipe.number("adam_beta1"), recipe.number("adam_beta2")]
    command["trainer.gradient_clip_val"] = recipe.number("max_grad_norm") or None
    if recipe.is_changed("adam_epsilon"):
        command["+algo.optimizer.eps"] = recipe.number("adam_epsilon")
    optimizer = str(recipe.get("optim") or "adamw_torch")
    if not optimizer.startswith("adamw_torch") or optimizer.endswith("bit"):
        command.differs("optim", optimizer, "the command uses AdamW.")
    epochs = recipe.number("num_train_epochs")
    length = int(recipe.number("max_steps")) if recipe.number("max_steps") > 0 else None
    if length:
        command["limits.max_updates"] = length
    else:
        command["limits.max_responses"] = f"${{passes:{math.ceil(epochs)}}}"
        if epochs % 1:
            command.differs("num_train_epochs", epochs, "rounded up. Or set `limits.max_updates`.")
    kind = recipe.get("lr_scheduler_type")
    warmup = recipe.number("warmup_steps") or recipe.number("warmup_ratio")
    arguments = recipe.get("lr_scheduler_kwargs")
    if kind not in SCHEDULES:
        command.differs("lr_scheduler_type", kind, "the rate stays constant after the warm-up.")
    if kind not in SCHEDULES or not isinstance(arguments, dict):
        arguments = {}
    schedule = SCHEDULES.get(kind, CONSTANT_SCHEDULE)
    command.set_schedule(schedule, 0 if kind == "constant" else warmup, length, **arguments)


def translate_model(recipe: Recipe, command: Command) -> None:
    revision = recipe.get("model_revision")
    if model := recipe.get("model_name_or_path"):
        command["model"] = model if revision in (None, "main") else f"{model}@{revision}"
    has_lora = recipe.get("use_peft")
    if has_lora:
        modules = recipe.items("lora_target_modules")
        command["model.lora"] = {
            "r": recipe.count("lora_r"),
            "alpha": recipe.get("lora_alpha"),
            "dropout": recipe.get("lora_dropout"),
            "target_modules": "all-linear" if modules == ["all-linear"] else modules or None,
        }
    else:
        recipe.skip("lora_*")
    quantization = recipe.get("bnb_4bit_quant_type")
    if recipe.get("load_in_4bit"):
        command["model.quantization"] = quantization
    dtype = recipe.get("dtype", "torch_dtype")
    if has_lora and dtype == "bfloat16":
        command["model.dtype"] = dtype
    elif dtype != "float32":
        command.differs("dtype", dtype, "the weights stay in float32, to keep small updates.")
    if (bf16 := recipe.get("bf16")) is not None:
        command["trainer.precision"] = "bf16-mixed" if bf16 or recipe.get("fp16") else "32-true"
    if recipe.get("fp16"):
        command.differs("fp16", True, "the command computes in bfloat16.")


def translate_engine(recipe: Recipe, command: Command) -> None:
    is_corrected = recipe.get("vllm_importance_sampling_correction")
    mode = recipe.get("vllm_importance_sampling_mode")
    cap = recipe.get("vllm_importance_sampling_cap", "vllm_importance_sampling_clip_max")
    minimum = recipe.get("vllm_importance_sampling_clip_min")
    uses_vllm = recipe.get("use_vllm")
    command["engine"] = "vllm" if uses_vllm else "transformers"
    command["algo.tis_cap"] = cap if uses_vllm and is_corrected else None
    has_masks = bool(uses_vllm and is_corrected)
    command.set_truncation(int(recipe.number("top_k")), recipe.number("top_p"), has_masks)
    if not uses_vllm:
        return
    # The share and the split of a server's GPUs don't apply to a colocated engine.
    if recipe.given.get("vllm_mode") != "server":
        command["engine.gpu_memory_share"] = recipe.get("vllm_gpu_memory_utilization") or "auto"
        command["engine.tensor_parallel"] = recipe.get("vllm_tensor_parallel_size") or "auto"
    if not is_corrected:
        return
    if mode == "token_mask":
        command["algo.tis_mode"] = mode
        command["algo.tis_min"] = minimum or 0.0
    elif mode != "token_truncate":
        command.differs(
            "vllm_importance_sampling_mode",
            mode,
            "the command truncates the importance weight of each token, not of the response.",
        )
    elif minimum:
        command.differs("vllm_importance_sampling_clip_min", minimum, "there is no lower bound.")


def translate_data(recipe: Recipe, command: Command) -> None:
    command["data"] = "file"
    command["data.template"] = "plain"
    split = recipe.get("dataset_train_split")
    if name := recipe.get("dataset_name", "train_dataset"):
        command["data.path"] = name
    if recipe.is_changed("dataset_train_split"):
        command["data.split"] = split
    # open-r1 builds a chat from these two settings. TRL reads the column `prompt` as it is.
    column, system = recipe.get("dataset_prompt_column"), recipe.get("system_prompt")
    if column:
        command["data.question_column"] = column
    if system:
        command["data.template.system"] = system
    if not (column or system):
        command.needs["template"] = (
            "`template=raw`, if your prompts are plain text instead of chats. TRL applies no chat"
            " template to them."
        )
    if limit := recipe.get("max_prompt_length"):
        command["datamodule.max_prompt_tokens"] = limit
        command.differs("max_prompt_length", limit, "longer prompts are dropped, not truncated.")


def translate_validation(recipe: Recipe, command: Command, updates_per_step: int) -> None:
    split = recipe.get("dataset_test_split")
    responses = recipe.get("num_generations_eval") or recipe.get("num_generations")
    path = recipe.get("eval_dataset")
    # YAML reads `no` as False.
    if recipe.get("eval_strategy") in ("no", False) and not path:
        # Every run needs a validation split, so a single prompt is held out.
        command["data.val_fraction"] = 1e-9
        command["data.min_val_prompts"] = 1
        command["callbacks.validation"] = None
        command["callbacks.checkpoint.monitor"] = None
        return
    command["data.val_path" if path else "data.val_split"] = path or split
    command["data.val_prompts"] = None
    command["datamodule.val_responses"] = responses
    if steps := rollout_steps(recipe, "eval_steps", updates_per_step):
        command["val_every"] = steps


def rollout_steps(recipe: Recipe, name: str, updates_per_step: int) -> int | None:
    """Converts an interval from updates to rollout steps. A fraction of the run gives None."""
    interval = recipe.given.get(name)
    if not isinstance(interval, int | float) or interval < 1:
        return None
    return math.ceil(recipe.number(name) / updates_per_step)


def translate_rewards(recipe: Recipe, command: Command) -> None:
    models = [str(name) for name in recipe.items("reward_model_name_or_path")]
    names = [*map(str, recipe.items("reward_funcs"))]
    weights = recipe.items("reward_weights")
    paths = [f"trl.rewards.{name}" if name in REWARDS else name for name in names]
    rewards = [*models, *(path if "." in path else f"MODULE.{path}" for path in paths)]
    if not rewards:
        command.needs["reward"] = "Your reward functions: `reward=[MODULE.FUNCTION,...]`."
        return
    parts = [*("reward_0" for _ in models), *(path.rpartition(".")[2] for path in paths)]
    settings = {"reward": rewards} | {
        f"reward.parts.{part}.weight": weight
        for part, weight in zip(parts, weights, strict=False)
        if weight != 1
    }
    if all("." in name for name in names):
        command.settings |= settings
    else:
        overrides = " ".join(override(key, value) for key, value in settings.items())
        command.needs["reward"] = f"Your reward functions, by import path: `{overrides}`."


def translate_output(recipe: Recipe, command: Command, updates_per_step: int) -> None:
    if steps := rollout_steps(recipe, "save_steps", updates_per_step):
        command["callbacks.checkpoint.every"] = steps
    loggers = recipe.items("report_to")
    if "wandb" in loggers:
        command["logger"] = "wandb"
        command["logger.wandb.title"] = recipe.get("run_name")
        command["logger.wandb.project"] = recipe.get("wandb_project")
        command["logger.wandb.entity"] = recipe.get("wandb_entity")
    elif "mlflow" in loggers:
        command["logger"] = "mlflow"
