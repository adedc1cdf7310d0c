# Settings of TRL 1.21 (GRPOConfig, its command line; AsyncGRPOConfig as of 1.16) and verl 0.10
# (without `actor_rollout_ref.`), and what does the same here. Error messages and the manual's tables
# are made from this file. rlzoo/config/translation combines the settings that depend on each other.
#   to      overrides, with VALUE for the user's value; without "=" if values differ in meaning
#   values  the user's values that are written differently here, or select other overrides
#   note    what differs
#   python  what a program with a Trainer sets; by default the argument that `to` names
#   trl_trainer  arguments of GRPOTrainer, which only a program has
Steps:
  - {trl: num_generations, verl: rollout.n, to: datamodule.responses_per_prompt=VALUE, note: "the mean number, if the sampler varies the number of rollouts per prompt"}
  - {trl: generation_batch_size, to: datamodule.responses_per_step=VALUE, note: "the rollout batch size: responses of a rollout step, over all processes"}
  - trl: per_device_train_batch_size gradient_accumulation_steps
    verl: data.train_batch_size data.gen_batch_size data.rollout_batch_size
    to: datamodule.responses_per_step
    note: "the rollout batch size: responses of a rollout step, over all processes. TRL: `per_device_train_batch_size` × processes × `steps_per_generation`, which is `gradient_accumulation_steps` by default. verl: `train_batch_size` × `rollout.n`"
  - trl: steps_per_generation
    verl: actor.ppo_mini_batch_size
    to: algo.updates
    note: "optimizer steps per pass over a rollout step. TRL: `steps_per_generation` / `gradient_accumulation_steps`, by default 1. verl: `train_batch_size` / `ppo_mini_batch_size`"
  - {trl: num_iterations, verl: actor.ppo_epochs, to: algo.passes=VALUE}
  - verl: actor.ppo_micro_batch_size_per_gpu actor.ppo_micro_batch_size actor.ppo_max_token_len_per_gpu actor.use_dynamic_bsz rollout.log_prob_micro_batch_size_per_gpu rollout.log_prob_max_token_len_per_gpu rollout.log_prob_use_dynamic_bsz ref.log_prob_micro_batch_size_per_gpu ref.log_prob_max_token_len_per_gpu ref.log_prob_use_dynamic_bsz
    to: algo.tokens_per_microbatch
    note: "counts tokens, not responses. The default is what fits into memory, and without dropout, the value changes the gradient only by rounding"
  - {trl: num_train_epochs, verl: trainer.total_epochs, to: "'limits.max_responses=${passes:VALUE}'", note: "the value `${passes:5}` means five passes over the data. `trainer.max_epochs` counts epochs of `datamodule.prompts_per_epoch` prompts instead", python: 'Trainer(max_epochs=PASSES * PROMPTS // prompts_per_epoch): an epoch is not a pass over the data'}
  - {trl: max_steps, to: limits.max_updates=VALUE, values: {"-1": "null"}, note: "counts optimizer steps. `limits.max_seconds` also ends a run, and `limits.max_responses` and `limits.max_tokens` limit what it generates", python: 'Trainer(max_steps=...)'}
  - {verl: trainer.total_training_steps, to: limits.max_responses, note: "verl's steps × `datamodule.responses_per_step`"}
Loss:
  - trl: loss_type
    to: algo.aggregation
    values: {grpo: seq_mean_token_mean, dapo: token_mean, bnpo: token_mean, dr_grpo: fixed_length, luspo: seq_mean_token_sum, cispo: algo=cispo, sapo: algo=sapo}
  - verl: actor.loss_agg_mode
    to: algo.aggregation
    values: {token-mean: token_mean, seq-mean-token-mean: seq_mean_token_mean, seq-mean-token-sum: seq_mean_token_sum, seq-mean-token-sum-norm: fixed_length}
  - {trl: importance_sampling_level, to: algo, values: {token: grpo, sequence: gspo}}
  - {verl: actor.policy_loss.loss_mode, to: algo, values: {vanilla: grpo, gspo: gspo, cispo: cispo, sapo: sapo, dppo_tv: dppo}}
  - verl: algorithm.adv_estimator
    to: algo
    values: {grpo: grpo, grpo_vectorized: grpo, gae: ppo, rloo: rloo, rloo_vectorized: rloo, reinforce_plus_plus_baseline: reinforce_pp_baseline, gdpo: gdpo}
  - {trl: scale_rewards, verl: algorithm.norm_adv_by_std_in_grpo, to: algo.scale_by_std, values: {group: "true", none: "false", "true": "true", "false": "false"}}
  - {trl: epsilon, to: algo.clip_low=VALUE algo.clip_high=VALUE, note: "`epsilon_high` replaces the second", python: 'both clip_low and clip_high'}
  - {verl: actor.clip_ratio, to: algo.clip_low=VALUE algo.clip_high=VALUE}
  - {verl: actor.clip_ratio_low, to: algo.clip_low=VALUE}
  - {trl: epsilon_high, verl: actor.clip_ratio_high, to: algo.clip_high=VALUE}
  - {trl: delta, verl: actor.clip_ratio_c, to: algo.dual_clip=VALUE}
  - {trl: beta, to: algo.kl_coef=VALUE algo.kl_estimator=k3_ratio}
  - {trl: use_bias_correction_kl, to: algo.kl_estimator, values: {"true": k3_ratio, "false": k3}}
  - {verl: actor.kl_loss_coef algorithm.kl_ctrl.kl_coef, to: algo.kl_coef=VALUE}
  - {verl: actor.use_kl_loss, to: algo.kl_coef, values: {"false": 0}, note: "the weight: 0.001 in verl"}
  - {verl: algorithm.use_kl_in_reward, to: algo.kl_in, values: {"true": reward, "false": loss}, note: "with `algo.kl_coef`"}
  - {verl: actor.kl_loss_type algorithm.kl_penalty, to: algo.kl_estimator, values: {low_var_kl: k3, kl: k1, mse: k2, k1: k1, k2: k2, k3: k3}}
  - {trl: entropy_coef, verl: actor.entropy_coeff, to: algo.entropy_coef=VALUE}
  - {verl: algorithm.gamma, to: algo.gamma=VALUE, note: "with `algo=ppo`"}
  - {verl: algorithm.lam, to: algo.lam=VALUE, note: "with `algo=ppo`"}
  - {verl: trainer.critic_warmup, to: algo.critic_warmup=VALUE, note: "with `algo=ppo`"}
  - {verl: critic.cliprange_value, to: algo.value_clip=VALUE, note: "with `algo=ppo`"}
  - {verl: algorithm.filter_groups.enable, to: sampler, values: {"true": dynamic, "false": uniform}}
  - {verl: algorithm.filter_groups.metric, note: "not needed: a group is mixed if it has correct and wrong responses, or different rewards if the reward has no correctness labels"}
  - {verl: algorithm.filter_groups.max_num_gen_batches, to: sampler.max_rounds=VALUE, note: "with `sampler=dynamic`. `sampler.oversample=true` generates spare prompts in one round"}
  - verl: reward_model.overlong_buffer.len reward.reward_kwargs.overlong_buffer_cfg.len
    to: algo.overlong_buffer
    note: "a fraction of `datamodule.max_response_tokens`, such as 0.2, not tokens"
  - {verl: reward_model.overlong_buffer.penalty_factor reward.reward_kwargs.overlong_buffer_cfg.penalty_factor, to: algo.overlong_penalty=VALUE}
  - {trl: multi_objective_aggregation, to: algo, values: {normalize_then_sum: gdpo, sum_then_normalize: grpo}}
  - {trl: sapo_temperature_neg, verl: actor.tau_neg, to: algo.negative_temperature=VALUE, note: "with `algo=sapo`"}
  - {trl: sapo_temperature_pos, verl: actor.tau_pos, to: algo.positive_temperature=VALUE, note: "with `algo=sapo`"}
  - trl: sync_ref_model ref_model_mixup_alpha ref_model_sync_steps
    note: 'no setting here: call `self.reset_reference(rate=...)` in a subclass, with `ref_model_mixup_alpha` as the rate. See "Reset the reference" in docs/extending.md'
  - trl: top_entropy_quantile
    note: 'no setting here: a subclass keeps the advantages of the tokens with the highest entropy. See "Give each token its own advantage" in docs/extending.md'
  - trl: use_adaptive_entropy entropy_coef_min entropy_coef_max entropy_coef_delta entropy_target
    note: "no setting here: `algo.entropy_coef` is constant, unless a subclass starts above 0 and changes `self.entropy_coef` in a hook such as `select`"
  - trl: off_policy_mask_threshold
    note: "not supported. `algo.tis_mode=geometric_mask` is the closest: it masks responses by their mean ratio of trainer to engine, whatever the sign of their advantage"
  - {trl: teacher_model_name_or_path, to: algo=opd algo.teacher=VALUE, note: "of TRL's distillation trainers. `algo.divergence` chooses the loss", python: 'teacher='}
  - trl: mask_truncated_completions
    note: "not supported. TRL masks the loss of truncated responses and counts them in the mean of their group; `reward.truncated=drop` leaves them out of both. A subclass of GRPO whose `select` returns `~rollouts.truncated` gives them an advantage of 0, and keeps them in the mean"
Optimizer:
  - {trl: learning_rate, verl: actor.optim.lr, to: lr=VALUE, python: 'lr='}
  - {verl: critic.optim.lr, to: critic_lr=VALUE, note: "with `algo=ppo`"}
  - {trl: weight_decay, verl: actor.optim.weight_decay, to: algo.optimizer.weight_decay=VALUE}
  - {trl: adam_beta1 adam_beta2, verl: actor.optim.betas, to: algo.optimizer.betas, note: "both, such as `[0.9, 0.999]`"}
  - {trl: optim, to: algo.optimizer._target_, values: {adamw_torch: torch.optim.AdamW, adamw_torch_fused: torch.optim.AdamW, sgd: torch.optim.SGD, adamw_8bit: bitsandbytes.optim.AdamW8bit, adamw_bnb_8bit: bitsandbytes.optim.AdamW8bit}, note: "remove the arguments that the class lacks, as in `~algo.optimizer.fused`", trl_trainer: optimizers, python: 'optimizer='}
  - {trl: max_grad_norm, verl: actor.grad_clip actor.optim.clip_grad, to: trainer.gradient_clip_val=VALUE, python: 'Trainer(gradient_clip_val=...)'}
  - trl: lr_scheduler_type
    verl: actor.optim.lr_scheduler_type actor.optim.warmup_style
    to: algo.scheduler._target_
    values:
      constant: transformers.get_constant_schedule_with_warmup
      constant_with_warmup: transformers.get_constant_schedule_with_warmup
      linear: "transformers.get_linear_schedule_with_warmup '+algo.scheduler.num_training_steps=${updates:1}'"
      cosine: "transformers.get_cosine_schedule_with_warmup '+algo.scheduler.num_training_steps=${updates:1}'"
  - {trl: warmup_steps, verl: actor.optim.lr_warmup_steps, to: algo.scheduler.num_warmup_steps=VALUE, note: "optimizer steps; verl counts rollout steps"}
  - {trl: warmup_ratio, verl: actor.optim.lr_warmup_steps_ratio, to: "'algo.scheduler.num_warmup_steps=${updates:VALUE}'"}
Generation:
  - {trl: max_completion_length, verl: data.max_response_length rollout.response_length, to: datamodule.max_response_tokens=VALUE}
  - {trl: max_prompt_length, verl: data.max_prompt_length rollout.prompt_length, to: datamodule.max_prompt_tokens=VALUE}
  - {verl: data.filter_overlong_prompts, to: datamodule.on_too_long, values: {"true": drop, "false": error}}
  - {verl: data.truncation, to: datamodule.on_too_long, values: {error: error}, note: "`error` or `drop`; prompts are never truncated"}
  - {trl: temperature, verl: rollout.temperature, to: datamodule.temperature=VALUE}
  - {trl: top_p, verl: rollout.top_p, to: datamodule.top_p=VALUE}
  - {trl: top_k, verl: rollout.top_k, to: datamodule.top_k=VALUE, values: {"-1": 0}}
  - {trl: min_p repetition_penalty generation_kwargs, verl: rollout.do_sample, note: "not supported: responses are sampled from the policy itself. `datamodule.stop` ends them at a text"}
  - {trl: num_generations_eval, verl: rollout.val_kwargs.n, to: datamodule.val_responses=VALUE}
  - {verl: rollout.val_kwargs.temperature, to: datamodule.val_temperature=VALUE, note: "only with val_kwargs.do_sample=True; verl is greedy otherwise, so set 0"}
  - {verl: rollout.val_kwargs.top_p, to: datamodule.val_top_p=VALUE}
  - {verl: rollout.val_kwargs.top_k, to: datamodule.val_top_k=VALUE, values: {"-1": 0}}
  - {verl: rollout.val_kwargs.do_sample, to: datamodule.val_temperature, values: {"false": 0}, note: "0 is greedy; by default, validation uses the training value"}
  - {trl: use_vllm, to: engine, values: {"true": vllm, "false": transformers}, python: 'RolloutDataModule(engine="vllm")'}
  - {trl: vllm_mode, to: engine, values: {colocate: vllm, server: vllm_server}}
  - {verl: rollout.name, to: engine, values: {vllm: vllm, hf: transformers}}
  - {trl: vllm_server_base_url, to: "engine=vllm_server engine.addresses=[VALUE]"}
  - {trl: vllm_gpu_memory_utilization, verl: rollout.gpu_memory_utilization, to: engine.gpu_memory_share=VALUE, note: "by default, the GPU memory that the trainer doesn't need"}
  - {trl: vllm_tensor_parallel_size, verl: rollout.tensor_model_parallel_size, to: engine.tensor_parallel=VALUE}
  - {trl: vllm_enable_sleep_mode, verl: rollout.free_cache_engine, to: engine.sleep_level, values: {"true": 2, "false": 0}}
  - {verl: rollout.enforce_eager, to: engine.enforce_eager=VALUE}
  - {verl: rollout.max_num_batched_tokens, to: "+engine.options.max_num_batched_tokens=VALUE", note: "with `engine=vllm`"}
  - {verl: rollout.max_num_seqs, to: engine.max_num_seqs=VALUE}
  - {verl: rollout.enable_chunked_prefill, to: engine.chunked_prefill=VALUE}
  - {trl: vllm_max_model_length, verl: rollout.max_model_len, note: "not needed: `datamodule.max_prompt_tokens` + `datamodule.max_response_tokens`, or more if a validation needs it"}
  - {trl: vllm_importance_sampling_correction, verl: algorithm.rollout_correction.rollout_is, to: algo.tis_cap, values: {"false": "null", "null": "null"}, note: "the maximum of the importance weights, such as 2.0"}
  - {trl: vllm_importance_sampling_clip_max vllm_importance_sampling_cap, verl: algorithm.rollout_correction.rollout_is_threshold, to: algo.tis_cap=VALUE}
  - {trl: vllm_importance_sampling_clip_min, to: algo.tis_min=VALUE}
  - {trl: vllm_importance_sampling_mode, to: algo.tis_mode, values: {token_truncate: token_truncate, token_mask: token_mask}, note: "`geometric_mask` masks responses, by the mean of their tokens"}
Asynchronous training:
  - trl: max_staleness
    to: datamodule.max_staleness=VALUE
    note: "counts rollout steps, and a step waits for its own episodes. TRL counts weight syncs, and discards older responses"
  - verl: async_training.staleness_threshold
    to: datamodule.max_staleness
    note: "whole rollout steps that are generated ahead; round verl's fraction up"
  - verl: trainer.v1.trainer_mode
    to: datamodule.max_staleness
    values: {sync: 0, colocate_async: datamodule.max_staleness=1 engine=vllm, separate_async: datamodule.max_staleness=1 engine=vllm_server}
    note: "0 is synchronous. Above 0, `engine=vllm` is colocated on the trainer's GPUs, and `engine=vllm_server` has its own"
  - verl: trainer.v1.colocate_async.num_warmup_batches trainer.v1.separate_async.num_warmup_batches
    to: datamodule.max_staleness
    note: "whole rollout steps that are generated ahead"
  - verl: trainer.v1.sampler.max_off_policy_threshold trainer.v1.sampler.max_off_policy_strategy
    to: datamodule.max_staleness
    note: "also limits the staleness of tokens, in rollout steps. No response is dropped, as with verl's `wait`"
  - trl: weight_sync_steps
    verl: async_training.trigger_parameter_sync_step trainer.v1.separate_async.parameter_sync_step
    to: algo.updates
    note: "optimizer steps of a rollout step, after which the engine gets the weights. Multiply `datamodule.responses_per_step` by it too"
  - {verl: async_training.require_batches, to: datamodule.responses_per_step, note: "`ppo_mini_batch_size` × `require_batches` × `trigger_parameter_sync_step` × `rollout.n`"}
  - {verl: rollout.total_rollout_steps, to: limits.max_responses, note: "verl's number of prompts × `rollout.n`"}
  - {trl: max_inflight_tasks, verl: async_training.concurrent_samples_per_replica, to: environment.max_episodes, note: "episodes of an agent in each process. `engine.concurrency` limits the requests to a server"}
  - {verl: async_training.partial_rollout, note: "always on with `max_staleness`: a response continues after a weight sync. Without it, `datamodule.partial_rollout_tokens` spreads long responses over rollout steps"}
  - {trl: queue_maxsize, note: "not needed: the queue holds `max_staleness` + 1 rollout steps"}
  - {verl: algorithm.rollout_correction.bypass_mode, to: algo.old_logprobs, values: {"true": engine, "false": trainer}}
Data and rewards:
  - {trl: train_dataset dataset_name, verl: data.train_files, to: data=file data.path=VALUE, python: 'RolloutDataModule(data)'}
  - {trl: eval_dataset, verl: data.val_files, to: data.val_path=VALUE, note: "with `data=file`; in Python, it also accepts a `Dataset`"}
  - {trl: datasets, to: data, note: "a dataset mixture, in which `fraction` is `weight`: `data=[{path: A, weight: 0.7}, {path: B, weight: 0.3}]`"}
  - {trl: dataset_config, to: data.subset=VALUE, note: "with `data=file`"}
  - {trl: dataset_train_split, to: data.split=VALUE, note: "with `data=file`"}
  - {verl: data.prompt_key, to: data.question_column=VALUE, note: "with `data=file`"}
  - {trl: dataset_prompt_column, to: data.question_column=VALUE, note: "a setting of open-r1; with `data=file`"}
  - {trl: system_prompt, to: data.template.system=VALUE, note: "a setting of open-r1"}
  - {verl: data.val_max_samples, to: data.val_prompts=VALUE, values: {"-1": "null"}, note: "with `data=file`"}
  - {verl: data.answer_key, to: data.answer_column=VALUE, note: "a setting of EasyR1; with `data=file`"}
  - {verl: data.image_key, to: data.image_column=VALUE, note: "with `data=file`"}
  - {verl: data.max_pixels, to: data.template.max_image_pixels=VALUE, note: "a setting of EasyR1"}
  - {verl: data.train_max_samples, to: data.max_prompts=VALUE, values: {"-1": "null"}, note: "with `data=file`"}
  - {trl: chat_template_kwargs, verl: data.apply_chat_template_kwargs, to: data.template.arguments=VALUE}
  - {trl: reward_funcs, verl: custom_reward_function.path custom_reward_function.name reward.custom_reward_function.path reward.custom_reward_function.name, to: reward, note: "`MODULE.FUNCTION`, or a name that `rlzoo run reward=?` lists", python: 'RolloutDataModule(reward=...)'}
  - {trl: reward_weights, to: reward.parts, note: "a `weight` for each function"}
  - {verl: reward_model.reward_manager reward.reward_manager.name, to: reward, values: {dapo: dapo}, note: "`MODULE.FUNCTION`, or a name that `rlzoo run reward=?` lists"}
  - {verl: reward_model.model.path reward.reward_model.model_path, to: reward=classifier reward.model=VALUE}
  - {trl: tools, verl: rollout.multi_turn.tool_config_path rollout.multi_turn.function_tool_path, to: environment.tools, note: "`[MODULE.FUNCTION]`, with `environment=tools`", python: 'RolloutDataModule(tools=...)'}
  - {trl: environment_factory, to: environment, note: "`MODULE.CLASS`, or a file of conf/environment"}
  - {trl: rollout_func, verl: rollout.agent.agent_loop_config_path, to: agent, note: "`MODULE.FUNCTION`, which calls the policy through OpenAI's chat completions", python: 'RolloutDataModule(agent=...)'}
  - {trl: max_tool_calling_iterations, verl: rollout.multi_turn.max_assistant_turns, to: environment.max_turns=VALUE}
Model and hardware:
  - {trl: model_name_or_path, verl: model.path, to: model=VALUE, trl_trainer: model, python: 'policy='}
  - {trl: model_revision, to: model, note: "`OWNER/NAME@REVISION`"}
  - {trl: dtype torch_dtype, verl: actor.fsdp_config.model_dtype, to: model.dtype=VALUE, values: {fp32: float32, bf16: bfloat16}, note: "of the weights"}
  - {trl: bf16, to: trainer.precision, values: {"true": bf16-mixed, "false": 32-true}, python: 'Trainer(precision="bf16-mixed")'}
  - {verl: actor.fsdp_config.dtype, to: trainer.precision, values: {bfloat16: bf16-mixed, float32: 32-true}}
  - {trl: gradient_checkpointing activation_checkpointing, verl: model.enable_gradient_checkpointing, to: model.gradient_checkpointing=VALUE}
  - {trl: attn_implementation, to: model.attention=VALUE}
  - {verl: model.use_remove_padding, to: model.attention, values: {"true": packed, "false": sdpa}, note: "by default packed, if the model supports it"}
  - {trl: peft_config use_peft lora_r lora_alpha lora_target_modules, verl: model.lora_rank model.lora_alpha model.target_modules, to: model.lora, note: "`{r: 16, alpha: 32}`", python: 'lora='}
  - {trl: cast_lm_head_to_fp32, to: algo.head_dtype, values: {"true": float32, "false": auto}}
  - {verl: rollout.enable_rollout_routing_replay, to: algo.routing_replay=VALUE}
  - {trl: fp16, note: "not supported: `trainer.precision=bf16-mixed` (T4, V100: `32-true`)"}
  - {trl: load_in_4bit, to: model.quantization, values: {"true": nf4}, note: "with `model.lora`", python: 'quantization='}
  - {trl: load_in_8bit, note: "not supported: `model.quantization=nf4` is the closest"}
  - {trl: deepspeed fsdp, verl: actor.strategy, to: strategy, values: {fsdp: fsdp, fsdp2: fsdp}, note: "`ddp`, `fsdp`, `deepspeed_zero2`, ..."}
  - {verl: actor.fsdp_config.param_offload actor.fsdp_config.optimizer_offload ref.fsdp_config.param_offload, to: datamodule.offload_trainer, values: {"true": auto, "false": "false"}, note: "models and optimizer states are offloaded to CPU memory while the engine generates, if that helps. Under FSDP and ZeRO, the models stay on their GPUs"}
  - {verl: actor.fsdp_config.offload_policy, to: strategy, values: {"true": deepspeed_zero3_offload}, note: "this strategy offloads weights and optimizer states to CPU memory, and updates them on the CPU"}
  - {verl: actor.ulysses_sequence_parallel_size ref.ulysses_sequence_parallel_size actor.fsdp_config.fsdp_size, note: not supported}
  - {trl: nproc_per_node, verl: trainer.n_gpus_per_node, to: trainer.devices=VALUE}
  - {trl: num_processes, to: trainer.devices, note: "per node. accelerate counts the processes of all nodes"}
  - {trl: num_machines nnodes, verl: trainer.nnodes, to: trainer.num_nodes=VALUE}
  - {verl: data.tokenizer model.tokenizer_path, to: tokenizer=VALUE}
  - {trl: trust_remote_code, verl: data.trust_remote_code model.trust_remote_code, to: model.trust_remote_code=VALUE}
  - {verl: trainer.device, to: trainer, values: {cuda: gpu, cpu: cpu}}
  - {trl: disable_dropout, verl: model.override_config.attention_dropout model.override_config.embd_pdrop model.override_config.resid_pdrop, note: "not needed: rlzoo trains without dropout"}
Run:
  - {trl: output_dir, verl: trainer.default_local_dir, to: run_dir=VALUE, python: 'Trainer(default_root_dir=...)'}
  - {trl: eval_steps, verl: trainer.test_freq, to: val_every=VALUE, values: {"-1": 0}, note: "rollout steps; TRL counts optimizer steps"}
  - {trl: eval_on_start, verl: trainer.val_before_train, note: "always on: a run validates before its first update. `callbacks.validation=null` turns all validations off"}
  - {trl: save_steps, verl: trainer.save_freq, to: callbacks.checkpoint.every=VALUE, values: {"-1": "null"}, note: "rollout steps; TRL counts optimizer steps"}
  - {trl: save_total_limit, verl: trainer.max_actor_ckpt_to_keep, to: callbacks.checkpoint.keep_best, note: "best checkpoints; the last one is always kept. `callbacks.checkpoint.keep_every_n_steps` keeps earlier ones"}
  - {trl: metric_for_best_model, to: callbacks.checkpoint.monitor, note: "a column of `metrics.csv`"}
  - {trl: resume_from_checkpoint, verl: trainer.resume_mode, to: ckpt_path=last, values: {auto: auto, disable: "null", "false": "null"}, note: "set `run_dir` to the run's directory; `auto` also starts a new run there"}
  - {trl: report_to, verl: trainer.logger, to: logger, values: {wandb: wandb, mlflow: mlflow, tensorboard: tensorboard, none: csv}, note: "`wandb`, `mlflow`, `tensorboard` or `csv`"}
  - {trl: run_name, verl: trainer.experiment_name, to: logger.wandb.title=VALUE, note: "with `logger=wandb`"}
  - {verl: trainer.project_name, to: logger.wandb.project=VALUE, note: "with `logger=wandb`"}
  - {trl: push_to_hub hub_model_id hub_strategy, note: "not supported: `rlzoo.load(RUN).push_to_hub(NAME)` does it after the run"}
  - {trl: log_completions, to: callbacks.rollout_log.print_responses, note: "responses of each step to print; `rollouts/` has all"}
  - {trl: logging_steps logging_strategy, note: "not needed: `metrics.csv` has a row for each rollout step"}
  - {trl: eval_strategy save_strategy do_eval do_train per_device_eval_batch_size remove_unused_columns gradient_checkpointing_kwargs enable_jit_checkpoint log_level use_transformers_paged accelerator_config, verl: data.val_batch_size data.return_raw_chat data.validation_shuffle rollout.mode rollout.load_format, note: not needed}
  - {trl: seed data_seed, verl: data.seed actor.data_loader_seed, to: seed=VALUE}
