# Written by tests/compatibility/record_interface.py.
version: 0.12.0
names:
  rlzoo.Auto: [pool, power, discount]
  rlzoo.AvgAtK: []
  rlzoo.AvgAtK.update: [self, correct, group_ids]
  rlzoo.CISPO: [policy, optimizer, lr, lora, clip_low, clip_high, dual_clip, scale_by_std, singleton,
    group_size, mixed_groups_only, teacher, teacher_column, teacher_coef, teachers, scheduler, quantization,
    updates, passes, aggregation, rejected, reward_scale, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.DPPO: [policy, optimizer, lr, lora, max_change, clip_low, clip_high, dual_clip, scale_by_std,
    singleton, group_size, mixed_groups_only, teacher, teacher_column, teacher_coef, teachers, scheduler,
    quantization, updates, passes, aggregation, rejected, reward_scale, kl_coef, kl_estimator, kl_in,
    entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.DeepSpeed: [stage, offload, persistence_threshold, timeout, options]
  rlzoo.Dynamic: [max_rounds, oversample]
  rlzoo.FSDP: [timeout]
  rlzoo.GDPO: [policy, optimizer, lr, lora, scale_by_std, singleton, group_size, mixed_groups_only, teacher,
    teacher_column, teacher_coef, teachers, scheduler, quantization, updates, passes, aggregation, rejected,
    reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs,
    tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.GRESO: [target, chance, seed]
  rlzoo.GRPO: [policy, optimizer, lr, lora, scale_by_std, singleton, group_size, mixed_groups_only, teacher,
    teacher_column, teacher_coef, teachers, scheduler, quantization, updates, passes, aggregation, rejected,
    reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs,
    tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.GSPO: [policy, optimizer, lr, lora, clip_low, clip_high, dual_clip, aggregation, scale_by_std,
    singleton, group_size, mixed_groups_only, teacher, teacher_column, teacher_coef, teachers, scheduler,
    quantization, updates, passes, rejected, reward_scale, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.GVM: [alpha, beta, n_min, n_max, unsolved, power, shrink, max_accept_rate, min_accepted, rounding,
    weighting, max_weight, discount, pilots, reuse, logprob, average, norm_of, cost]
  rlzoo.GVM.prompt_weights: [self, accept_rates, grad_norms, lengths]
  rlzoo.GiGPO: [policy, optimizer, lr, lora, gamma, turn_coef, scale_by_std, singleton, group_size, mixed_groups_only,
    teacher, teacher_column, teacher_coef, teachers, scheduler, quantization, updates, passes, aggregation,
    rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.IterativeDPO: [policy, optimizer, lr, lora, beta, label_smoothing, loss, nll_coef, reference,
    chosen_must_be_correct, updates, passes, aggregation, rejected, old_logprobs, scheduler, quantization,
    reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, tis_cap,
    tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.Knapsack: [n_min, n_max, discount, pilots, reuse]
  rlzoo.LUFFY: [policy, optimizer, lr, lora, shaping_gamma, train_bare_answers, scale_by_std, aggregation,
    clip_low, clip_high, dual_clip, singleton, group_size, mixed_groups_only, teacher, teacher_column,
    teacher_coef, teachers, scheduler, quantization, updates, passes, rejected, reward_scale, kl_coef,
    kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer,
    overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch,
    head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.MaxRL: [policy, optimizer, scheduler, lr, lora, quantization, updates, passes, aggregation, rejected,
    reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs,
    tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.Neyman: [n_min, n_max, discount, pilots, reuse]
  rlzoo.PODS: [group_size]
  rlzoo.PPO: [policy, optimizer, lr, lora, critic, critic_lr, critic_warmup, load_critic, gamma, lam,
    whiten_advantages, value_coef, value_clip, scheduler, quantization, updates, passes, aggregation,
    rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.PassAtK: [k]
  rlzoo.PolicyAlgorithm: [policy, optimizer, scheduler, lr, lora, quantization, updates, passes, aggregation,
    rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.PolicyAlgorithm.add_scores: [self, rollouts]
  rlzoo.PolicyAlgorithm.auxiliary_loss: [self, scores, batch]
  rlzoo.PolicyAlgorithm.build_models: [self]
  rlzoo.PolicyAlgorithm.check_options: [self]
  rlzoo.PolicyAlgorithm.compute_advantages: [self, rollouts]
  rlzoo.PolicyAlgorithm.default_optimizer: [self]
  rlzoo.PolicyAlgorithm.default_scheduler: [self]
  rlzoo.PolicyAlgorithm.estimate_added: [self]
  rlzoo.PolicyAlgorithm.extend_rollouts: [self, rollouts, generator]
  rlzoo.PolicyAlgorithm.frozen_groups: []
  rlzoo.PolicyAlgorithm.log: [self, name, value]
  rlzoo.PolicyAlgorithm.logprobs: [self, contexts, continuations, model, phase]
  rlzoo.PolicyAlgorithm.new_prompt: [self, parent, name]
  rlzoo.PolicyAlgorithm.parameter_groups: [self]
  rlzoo.PolicyAlgorithm.policy_loss: [self, logprobs, batch]
  rlzoo.PolicyAlgorithm.policy_scores: [self, batch]
  rlzoo.PolicyAlgorithm.reset_reference: [self, rate, model]
  rlzoo.PolicyAlgorithm.save_pretrained: [self, directory, tokenizer]
  rlzoo.PolicyAlgorithm.score_batch: [self, batch]
  rlzoo.PolicyAlgorithm.select: [self, rollouts]
  rlzoo.PolicyAlgorithm.shape_rewards: [self, rollouts]
  rlzoo.PolicyAlgorithm.stored_responses: [self, rollouts]
  rlzoo.PolicyAlgorithm.total_loss: [self, scores, batch]
  rlzoo.RAFT: [policy, optimizer, scheduler, lr, lora, num_best, rejected, quantization, updates, passes,
    aggregation, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.RAFTPlusPlus: [policy, optimizer, scheduler, lr, lora, num_best, rejected, quantization, updates,
    passes, aggregation, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.RLOO: [policy, optimizer, lr, lora, singleton, baseline, scheduler, quantization, updates, passes,
    aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in,
    entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.Reinforce: [policy, optimizer, lr, lora, baseline, scale_by_std, drop_solved, drop_unsolved, reward_scale,
    rejected, scheduler, quantization, updates, passes, aggregation, clip_low, clip_high, dual_clip, kl_coef,
    kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer,
    overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch,
    head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.ReinforcePPBaseline: [policy, optimizer, lr, lora, singleton, scheduler, quantization, updates,
    passes, aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator,
    kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.ReinforceRej: [policy, optimizer, lr, lora, scale_by_std, drop_solved, drop_unsolved, baseline,
    reward_scale, rejected, scheduler, quantization, updates, passes, aggregation, clip_low, clip_high,
    dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay,
    overlong_buffer, overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens,
    tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.RolloutDataModule: [data, tokenizer, sampler, reward, engine, template, tools, environment, agent,
    model, trust_remote_code, prompts_per_epoch, responses_per_prompt, responses_per_step, refresh_every,
    max_prompt_tokens, max_response_tokens, on_too_long, on_overlap, temperature, top_p, top_k, allow_truncated_sampling,
    end_of_turn, stop, val_responses, val_temperature, val_top_p, val_top_k, val_max_response_tokens,
    prefetch, max_staleness, partial_rollout_tokens, offload_trainer, replay, seed]
  rlzoo.RolloutDataModule.rollout_metrics: []
  rlzoo.RolloutDataModule.rollouts: [self, policy]
  rlzoo.RolloutDataModule.save_policy: [self, directory]
  rlzoo.SAPO: [policy, optimizer, lr, lora, positive_temperature, negative_temperature, clip_low, clip_high,
    dual_clip, scale_by_std, singleton, group_size, mixed_groups_only, teacher, teacher_column, teacher_coef,
    teachers, scheduler, quantization, updates, passes, aggregation, rejected, reward_scale, kl_coef,
    kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer,
    overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch,
    head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.Sampler: []
  rlzoo.Sampler.allocate: [self, prompt_ids, total, round_]
  rlzoo.Sampler.bounds: [self, prompts, total]
  rlzoo.Sampler.choose: [self, prompts, count]
  rlzoo.Sampler.done: [self, prompt_id]
  rlzoo.Sampler.estimates: [self, prompts]
  rlzoo.Sampler.keep: [self, rollouts]
  rlzoo.Sampler.load_state_dict: [self, state]
  rlzoo.Sampler.metrics: [self, observation]
  rlzoo.Sampler.observe: [self, observation]
  rlzoo.Sampler.state_dict: [self]
  rlzoo.Sampler.weigh: [self, rollouts]
  rlzoo.Source: [data, weight, reward, template, name]
  rlzoo.TrainedRun: [run_dir, untrusted, stored]
  rlzoo.TrainedRun.config: []
  rlzoo.TrainedRun.evaluate: [self]
  rlzoo.TrainedRun.generate: [self, questions]
  rlzoo.TrainedRun.metrics: []
  rlzoo.TrainedRun.model: []
  rlzoo.TrainedRun.policy_path: []
  rlzoo.TrainedRun.push_to_hub: [self, name, private, token]
  rlzoo.TrainedRun.report: [self]
  rlzoo.TrainedRun.rollouts: []
  rlzoo.TrainedRun.summary: []
  rlzoo.TreeRL: [policy, optimizer, lr, lora, num_forks, num_branches, scheduler, quantization, updates,
    passes, aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator,
    kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.Uniform: []
  rlzoo.VIP: [n_min, n_max, discount, pilots, reuse]
  rlzoo.VinePPO: [policy, optimizer, lr, lora, num_continuations, step_pattern, max_reasoning_steps, whiten_advantages,
    scheduler, quantization, updates, passes, aggregation, rejected, reward_scale, clip_low, clip_high,
    dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay,
    overlong_buffer, overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens,
    tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.algos: []
  rlzoo.algos.GRPO: [policy, optimizer, lr, lora, scale_by_std, singleton, group_size, mixed_groups_only,
    teacher, teacher_column, teacher_coef, teachers, scheduler, quantization, updates, passes, aggregation,
    rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef,
    old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter,
    right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap,
    max_skipped_updates, pad_token_id, seed]
  rlzoo.algos.PolicyAlgorithm: [policy, optimizer, scheduler, lr, lora, quantization, updates, passes,
    aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in,
    entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.algos.base.needs: []
  rlzoo.algos.base.needs.Needs: [setting, values]
  rlzoo.algos.distillation: []
  rlzoo.algos.distillation.Distillation: [policy, optimizer, divergence, top_k, top_k_of, scheduler, lr,
    lora, quantization, updates, passes, aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip,
    kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay,
    overlong_buffer, overlong_penalty, overlong_filter, right_reward, temperature, max_response_tokens,
    tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.algos.distillation.Distillation.token_divergence: [self, student, teacher]
  rlzoo.algos.distillation.HDPO: [policy, optimizer, lr, lora, teacher_coef, reference, teacher_rate,
    divergence, top_k, top_k_of, scheduler, quantization, updates, passes, aggregation, rejected, reward_scale,
    clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap,
    tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.algos.distillation.OPD: [policy, optimizer, lr, lora, teacher, teacher_column, teacher_coef, updates,
    divergence, top_k, top_k_of, scheduler, quantization, passes, aggregation, rejected, reward_scale,
    clip_low, clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap,
    tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward,
    temperature, max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates,
    pad_token_id, seed]
  rlzoo.algos.distillation.OPSD: [policy, optimizer, lr, lora, reference, teacher_rate, divergence, top_k,
    top_k_of, scheduler, quantization, updates, passes, aggregation, rejected, reward_scale, clip_low,
    clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min,
    tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward, temperature,
    max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id,
    seed]
  rlzoo.algos.distillation.OPSD.hints: [self, rollouts]
  rlzoo.algos.distillation.SDPO: [policy, optimizer, lr, lora, reference, teacher_rate, divergence, top_k,
    top_k_of, scheduler, quantization, updates, passes, aggregation, rejected, reward_scale, clip_low,
    clip_high, dual_clip, kl_coef, kl_estimator, kl_in, entropy_coef, old_logprobs, tis_cap, tis_min,
    tis_mode, routing_replay, overlong_buffer, overlong_penalty, overlong_filter, right_reward, temperature,
    max_response_tokens, tokens_per_microbatch, head_dtype, max_logprob_gap, max_skipped_updates, pad_token_id,
    seed]
  rlzoo.algos.distillation.teachers.Teachers: [teacher, column, coef, temperature]
  rlzoo.as_reward: [reward]
  rlzoo.callbacks: []
  rlzoo.callbacks.Checkpoint: [run_dir, every, every_seconds, monitor, keep_best, asynchronous, keep_every_n_steps,
    save_frozen_weights, mode]
  rlzoo.callbacks.RankWatch: [patience, stall]
  rlzoo.callbacks.RolloutLog: [run_dir, rollouts_every, peak_tflops, print_responses]
  rlzoo.callbacks.StepTable: []
  rlzoo.callbacks.StopAtLimits: [limits]
  rlzoo.callbacks.Validation: [every, suites]
  rlzoo.callbacks.WeightSync: [check, probe_tolerance]
  rlzoo.callbacks.curriculum.Curriculum: [threshold, column, order]
  rlzoo.callbacks.rollout_log.RolloutLog: [run_dir, rollouts_every, peak_tflops, print_responses]
  rlzoo.callbacks.state: []
  rlzoo.callbacks.state.Run: [limits, ledger, bars, generator, record, exact, prefetches, max_staleness]
  rlzoo.cli.curate.stage.Sifted: [why, columns]
  rlzoo.cli.evaluate: []
  rlzoo.cli.evaluate.configuration: [overrides]
  rlzoo.cli.starter.mine: []
  rlzoo.cli.starter.mine.MyAlgorithm: [policy, optimizer, scheduler, lr, lora, quantization, updates,
    passes, aggregation, rejected, reward_scale, clip_low, clip_high, dual_clip, kl_coef, kl_estimator,
    kl_in, entropy_coef, old_logprobs, tis_cap, tis_min, tis_mode, routing_replay, overlong_buffer, overlong_penalty,
    overlong_filter, right_reward, temperature, max_response_tokens, tokens_per_microbatch, head_dtype,
    max_logprob_gap, max_skipped_updates, pad_token_id, seed]
  rlzoo.cli.starter.mine.short: [completions]
  rlzoo.compare: [reference, against, final_validations]
  rlzoo.config.environment_class: []
  rlzoo.config.environment_class.import_path: [path]
  rlzoo.data.prompts: []
  rlzoo.data.prompts.FilePrompts: [path, question_column, answer_column, subset, split, revision, val_path,
    val_split, test_path, test_split, val_fraction, test_fraction, solution_column, id_column, tolerance_column,
    options_column, system_column, tools_column, template_arguments_column, image_column, image_folder,
    fetch_images, source_column, weights, file_format, answer_format, skip_totals, on_bad_row, max_prompts,
    val_prompts, min_val_prompts, environment, seed, template]
  rlzoo.data.tasks.arithmetic: []
  rlzoo.data.tasks.arithmetic.ArithmeticPrompts: [num_train, num_val, num_test, seed, families, levels,
    template]
  rlzoo.data.tasks.grading.TaskPool: [num_workers, seconds, memory_mb]
  rlzoo.data.tasks.splits: []
  rlzoo.data.tasks.splits.split_of: [question]
  rlzoo.data.templates: []
  rlzoo.data.templates.PromptTemplate: [system, user_suffix, user_prefix, arguments, date, chats_alone,
    only_with_answer, apply_chat_template, max_image_pixels]
  rlzoo.data.vision.with_images: [prompt, images]
  rlzoo.declarations: []
  rlzoo.declarations.Effect: []
  rlzoo.engines.base: []
  rlzoo.engines.base.BaseEngine: []
  rlzoo.engines.base.Engine: []
  rlzoo.engines.base.Engine.checksum: [self]
  rlzoo.engines.base.Engine.close: [self]
  rlzoo.engines.base.Engine.generate: [self, requests, params, expected_version, on_response, follow_ups]
  rlzoo.engines.base.Engine.load_weights: [self, named_tensors, version]
  rlzoo.engines.base.Engine.score: [self, sequences]
  rlzoo.engines.base.Engine.sleep: [self]
  rlzoo.engines.base.Engine.wake: [self]
  rlzoo.engines.base.Request: [token_ids, seeds, expected, max_tokens, continues, prefix, media_hash,
    stop, images, priority, is_training]
  rlzoo.engines.base.Response: [token_ids, logprobs, truncated, near_ties, per_token, prompt_routes]
  rlzoo.engines.base.SamplingParams: [temperature, max_response_tokens, top_p, top_k, stop]
  rlzoo.engines.base.stop_strings_of: [request, params]
  rlzoo.engines.capabilities.Capabilities: [runs_in_own_process, asleep, tensor_parallel, max_rows, kv_cache_gb,
    gpu_memory_share, kv_cache_dtype, speculative_method, dtype, dtype_advice, follow, use_float32_head,
    start_early, reserve_context, takes_follow_ups, class_name, use_routes, has_remote_servers]
  rlzoo.engines.servers.guard.RequireKey: [app]
  rlzoo.environments.agents: []
  rlzoo.environments.agents.Agent: [target, max_turns, max_tokens, seconds, max_episodes, describe, max_failures,
    describe_format, score_at_turn_limit]
  rlzoo.environments.agents.EnvironmentFailure: []
  rlzoo.environments.agents.outcomes: []
  rlzoo.environments.agents.outcomes.describe_error: [error, groups]
  rlzoo.environments.agents.set_reward: [client, reward, state, reply]
  rlzoo.environments.examples.GuessNumber: []
  rlzoo.environments.examples.calculator: [expression]
  rlzoo.errors: []
  rlzoo.errors.UserError: []
  rlzoo.evaluation.model: []
  rlzoo.evaluation.model.candidate: [cfg, tokenizer, bars, environment, unchecked]
  rlzoo.evaluation.responses: []
  rlzoo.evaluation.responses.generate_missing: [generator, prompts, num_responses, folder, params, about,
    per_file]
  rlzoo.evaluation.responses.pass_rates: [folder, k]
  rlzoo.evaluation.suites: []
  rlzoo.evaluation.suites.ask: [name, suite, tokenizer, stop, shared_limit]
  rlzoo.learning: []
  rlzoo.learning.advantages: []
  rlzoo.learning.advantages.group_advantages: [rewards, group_ids, scale_by_std, singleton, epsilon]
  rlzoo.learning.advantages.leave_one_out_advantages: [rewards, group_ids, singleton]
  rlzoo.learning.advantages.shrunk_advantages: [rewards, group_ids]
  rlzoo.learning.losses: []
  rlzoo.learning.losses.LossOutput: [loss_sum, metrics]
  rlzoo.learning.losses.clipped_surrogate_loss: [logprobs, old_logprobs, advantages, weights, clip_low,
    clip_high, dual_clip]
  rlzoo.learning.losses.kl_estimate: [logprobs, other_logprobs, estimator]
  rlzoo.learning.losses.kl_to_reference: [logprobs, ref_logprobs, weights, estimator, old_logprobs]
  rlzoo.learning.losses.policy_log_ratio: [logprobs, old_logprobs, weights]
  rlzoo.learning.losses.token_level: [method]
  rlzoo.learning.losses.zero_without_advantage: [method]
  rlzoo.learning.optimization.get_constant_schedule_with_warmup: [optimizer, num_warmup_steps, last_epoch]
  rlzoo.learning.requirements: []
  rlzoo.learning.requirements.learns_from: [if_set, unless_set]
  rlzoo.learning.selection: []
  rlzoo.learning.selection.unsolved_groups: [correct, group_ids]
  rlzoo.learning.traits: []
  rlzoo.learning.traits.Traits: [responses_per_unit, has_separate_critic, needs_reference_model, teacher_models,
    uses_rewards, splits_kl, supports_auto_lr, has_group_schedules, loads_critic, compares_distributions,
    average_rate, is_own_teacher, keeps_gradients]
  rlzoo.load: [run_dir, untrusted, trust_remote_code, stored]
  rlzoo.logs.limits: []
  rlzoo.logs.limits.AddedResponses: [number, length, trains]
  rlzoo.logs.limits.Limits: [max_responses, max_tokens, max_seconds, max_updates, max_own_responses]
  rlzoo.logs.progress: []
  rlzoo.logs.progress.ProgressBars: [enabled, console]
  rlzoo.logs.status: []
  rlzoo.logs.status.read_status: [run_dir]
  rlzoo.loop.supervised: []
  rlzoo.loop.supervised.SFT: [policy, optimizer, scheduler, lr, lora, max_skipped_updates, tokens_per_microbatch,
    head_dtype]
  rlzoo.loop.supervised.SFTDataModule: [source, tokenizer, corpus, rollouts, assistant_turns, end_of_turn,
    loss_keys, batch_size, updates_per_step, group_by_length, max_prompt_tokens, max_response_tokens,
    on_too_long, on_overlap, seed]
  rlzoo.microbatched_loss: [module, rollouts, loss_fn, max_tokens, needs_forward]
  rlzoo.models.defaults: []
  rlzoo.models.distributions: []
  rlzoo.models.distributions.response_top_k: [policy, batch, temperature, k, hidden]
  rlzoo.models.forward: []
  rlzoo.models.forward.forward_hidden: [policy, batch, layers]
  rlzoo.models.forward.prompt_scores: [policy, batch, temperature, hidden]
  rlzoo.models.from_gguf: []
  rlzoo.models.gather: []
  rlzoo.models.gather.run_as_forward: [module, function]
  rlzoo.models.gpu_specs.peak_of: [device, precision]
  rlzoo.models.loading: []
  rlzoo.models.loading.TINY: []
  rlzoo.models.logprobs: []
  rlzoo.models.logprobs.response_hidden: [policy, batch]
  rlzoo.models.logprobs.response_scores: [policy, batch, temperature, hidden, entropy_gradient]
  rlzoo.models.policy: []
  rlzoo.models.policy.load_frozen: [path, dtype, attention, trust_remote_code, init_from, quantization,
    images, base_model, ignore_adapter, is_continued]
  rlzoo.models.policy.load_policy: [path, dtype, attention, gradient_checkpointing, trust_remote_code,
    init_from, lora, quantization, images, base_model, ignore_adapter]
  rlzoo.models.rounding: []
  rlzoo.models.tokenizer: []
  rlzoo.models.tokenizer.load_tokenizer: [path, trust_remote_code, tokenizer_path]
  rlzoo.models.tokenizer.response_text: [tokenizer, token_ids, end_ids]
  rlzoo.per_response: [function]
  rlzoo.records.record.Record: [settings, effects, implied, digests, version, config, working_directory,
    schema]
  rlzoo.rewards.base: []
  rlzoo.rewards.base.Reward: []
  rlzoo.rewards.base.Scores: [rewards, verdicts, answers, parts, logged_texts]
  rlzoo.rewards.base.Verdict: []
  rlzoo.rewards.classifier.Classifier: [model, label, only_response, batch_size, device]
  rlzoo.rewards.code.CodeReward: [column, partial, max_tests, isolation, seconds_per_program, memory_mb,
    max_processes, output_kb, files_mb, num_workers, processes]
  rlzoo.rewards.judges.judge.Judge: [address, model, instructions, options, api_key_variable, cache, max_requests,
    max_tokens, concurrency, timeout]
  rlzoo.rewards.judges.ranking_judge.RankingJudge: [address, model, instructions, options, api_key_variable,
    cache, max_requests, max_tokens, concurrency, timeout, val_instructions, seed]
  rlzoo.rewards.judges.rubric_judge.RubricJudge: [address, model, instructions, options, api_key_variable,
    cache, max_requests, max_tokens, concurrency, timeout, column]
  rlzoo.rewards.math.grade: [reference, response, question, rounded_references]
  rlzoo.rewards.math.majority_vote.MajorityVote: [wrong, rounded_references, reads_opened_thought]
  rlzoo.rewards.math.verifier: []
  rlzoo.rewards.math.verifier.MathReward: [wrong, rounded_references, reads_opened_thought]
  rlzoo.rewards.parts.boxed: [prompts, texts, truncated]
  rlzoo.rewards.parts.cosine: [prompts, texts, truncated, lengths, verdicts, max_length, right, wrong]
  rlzoo.rewards.parts.cosine_as_released: [prompts, texts, truncated, verdicts, max_length, right, wrong]
  rlzoo.rewards.parts.environment: [prompts, texts, truncated, environments]
  rlzoo.rewards.parts.leading_number: [prompts, texts, truncated]
  rlzoo.rewards.parts.soft_overlong: [prompts, texts, truncated, lengths, max_length, buffer]
  rlzoo.rewards.parts.strict_match: [prompts, texts, truncated]
  rlzoo.rewards.parts.think_tags: [prompts, texts, truncated]
  rlzoo.rewards.weighted: []
  rlzoo.rewards.weighted.WeightedReward: [parts, verdict, truncated, correct_above, whole_text, on_verifier_trouble,
    max_unverifiable]
  rlzoo.rollouts.extension: []
  rlzoo.rollouts.extension.ResponseGenerator: [generator, data, wake_engine]
  rlzoo.rollouts.extension.ResponseGenerator.from_responses: [self, prompts, responses, logprobs]
  rlzoo.rollouts.extension.ResponseGenerator.generate: [self, prompts, n, prefixes, max_tokens, reward]
  rlzoo.rollouts.extension.ResponseGenerator.new_prompt: [self, parent, name]
  rlzoo.run: []
  rlzoo.samplers: []
  rlzoo.samplers.GVM: [alpha, beta, n_min, n_max, unsolved, power, shrink, max_accept_rate, min_accepted,
    rounding, weighting, max_weight, discount, pilots, reuse, logprob, average, norm_of, cost]
  rlzoo.samplers.ReinforceAda: [until, group_size, per_round, max_rounds]
  rlzoo.samplers.RunUsage: [responses, max_responses]
  rlzoo.samplers.Sampler: []
  rlzoo.samplers.Speed: [first, n_max]
  rlzoo.samplers.TwoRounds: [first, n_max, discount]
  rlzoo.samplers.base: []
  rlzoo.samplers.base.Observation: [prompt_ids, correct, grad_norms, rewards, lengths, rollout_step, pilots,
    prompts, has_verdicts]
  rlzoo.samplers.base.Observation.num_correct: []
  rlzoo.samplers.base.Observation.num_responses: []
  rlzoo.samplers.base.Observation.variances: []
  rlzoo.samplers.round_to_total: [shares, total, low, high, first]
  rlzoo.testing: []
  rlzoo.testing.Explanation: [behavior, beside]
  rlzoo.testing.Explanation.differences: []
  rlzoo.testing.Explanation.figure: [self]
  rlzoo.testing.Explanation.pushes: []
  rlzoo.testing.Explanation.save: [self, path]
  rlzoo.testing.LAWS: []
  rlzoo.testing.check_algorithm: [cls, skip, strategies, datamodule]
  rlzoo.testing.check_sampler: [sampler, responses_per_prompt, responses_per_step, prompts]
  rlzoo.testing.explain_algorithm: [cls, beside, datamodule]
  rlzoo.train: [algo, sampler, model, tokenizer, data, reward, tools, environment, agent, callbacks]
  rlzoo.types: []
  rlzoo.types.BatchRow: [prompt_ids, response_ids, tokens, generated, media_hash, spans, images, routes,
    truncation, sampling_mask]
  rlzoo.types.Credit: [advantages, targets]
  rlzoo.types.NormOf: []
  rlzoo.types.PolicyFactory: []
  rlzoo.types.Prompt: [id, question, answer, solution, row, token_ids, opens_think, turns, observation,
    row_hash, grader, is_text, ground_truth, source, completion, template_arguments, media_hash, images,
    thought_end]
  rlzoo.types.Prompt.accepted_answers: []
  rlzoo.types.Prompt.full_question: []
  rlzoo.types.Prompt.reference: []
  rlzoo.types.Prompt.tolerance: []
  rlzoo.types.RolloutBatch: [tensors, divisor]
  rlzoo.types.RolloutBatch.given_mask: []
  rlzoo.types.Rollouts: [prompts, group_ids, responses, engine_logprobs, truncated, rewards, verdicts,
    policy_version, rollout_step, drop_truncated, has_verdicts, sources_without_verdicts, num_near_ties,
    failed, num_unparsed_references, sampling_seconds, rounds, replayed, lag, token_ages, follows_empty_steps,
    answers, generated, episodes, parts, weights, sampler_mask, selected, shared_tokens, advantages, needs_forward,
    scores, stored_mask, with_stored, turns, score_records, ungraded_mask, pilot_counts, training_record,
    shaped_rewards, added_mask, given_tokens, lacks_logprobs, serial_numbers, has_assigned_reward, attached,
    before_extension, routes, prompt_routes, baseline_mask, logged_texts, stopped_in_thought, top_k, top_p,
    mask_ids, mask_counts]
  rlzoo.types.Rollouts.at: [self, indices]
  rlzoo.types.Rollouts.correct: []
  rlzoo.types.Rollouts.excluded: []
  rlzoo.types.Rollouts.is_added: []
  rlzoo.types.Rollouts.is_given: []
  rlzoo.types.Rollouts.is_stored: []
  rlzoo.types.Rollouts.join: [parts]
  rlzoo.types.Rollouts.lengths: []
  rlzoo.types.Rollouts.masks: []
  rlzoo.types.Rollouts.prompt_ids: [self, i]
  rlzoo.types.Rollouts.rows: [self, indices]
  rlzoo.types.Rollouts.sources: []
  rlzoo.types.Rollouts.store: [self, i]
  rlzoo.types.Rollouts.without_added: [self]
  rlzoo.types.StoredResponse: []
  rlzoo.types.Turn: [start, stop, context, reward, state]
  rlzoo.types.collate: [rows, pad_token_id, divisor, names]
  rlzoo.types.fields: []
  rlzoo.types.rollout_fields: []
  rlzoo.types.turn_tokens: [prompt_ids, response_ids, turn]
  rlzoo.utils.outages: []
  rlzoo.utils.outages.is_outage: [error, unless, local_timeouts]
  rlzoo.utils.plain_values: []
  rlzoo.utils.plain_values.plain_value: [value, lossless]
  rlzoo.why: [run, pattern]
settings: [algo.aggregation, algo.baseline, algo.beta, algo.chosen_must_be_correct, algo.clip_high, algo.clip_low,
  algo.critic, algo.critic_lr, algo.critic_warmup, algo.divergence, algo.drop_solved, algo.drop_unsolved,
  algo.dual_clip, algo.entropy_coef, algo.gamma, algo.group_size, algo.head_dtype, algo.kl_coef, algo.kl_estimator,
  algo.kl_in, algo.label_smoothing, algo.lam, algo.load_critic, algo.loss, algo.max_change, algo.max_logprob_gap,
  algo.max_reasoning_steps, algo.max_response_tokens, algo.max_skipped_updates, algo.mixed_groups_only,
  algo.negative_temperature, algo.nll_coef, algo.num_best, algo.num_branches, algo.num_continuations,
  algo.num_forks, algo.old_logprobs, algo.optimizer._target_, algo.optimizer.betas, algo.optimizer.fused,
  algo.optimizer.lr, algo.optimizer.weight_decay, algo.overlong_buffer, algo.overlong_penalty, algo.passes,
  algo.positive_temperature, algo.reference, algo.rejected, algo.reward_scale, algo.routing_replay, algo.scale_by_std,
  algo.scheduler._target_, algo.scheduler.min_lr_rate, algo.scheduler.num_training_steps, algo.scheduler.num_warmup_steps,
  algo.seed, algo.shaping_gamma, algo.singleton, algo.step_pattern, algo.teacher, algo.teacher_coef, algo.teacher_column,
  algo.teacher_rate, algo.teachers._target_, algo.temperature, algo.tis_cap, algo.tis_min, algo.tis_mode,
  algo.tokens_per_microbatch, algo.top_k, algo.top_k_of, algo.train_bare_answers, algo.turn_coef, algo.updates,
  algo.value_clip, algo.value_coef, algo.whiten_advantages, callbacks.checkpoint.asynchronous, callbacks.checkpoint.every,
  callbacks.checkpoint.every_seconds, callbacks.checkpoint.keep_best, callbacks.checkpoint.keep_every_n_steps,
  callbacks.checkpoint.mode, callbacks.checkpoint.monitor, callbacks.checkpoint.save_frozen_weights, callbacks.rank_watch.patience,
  callbacks.rank_watch.stall, callbacks.rollout_log.peak_tflops, callbacks.rollout_log.print_responses,
  callbacks.rollout_log.rollouts_every, callbacks.weight_sync.check, callbacks.weight_sync.probe_tolerance,
  ckpt_path, critic_lr, data.answer_column, data.answer_format, data.chain_of_thought, data.families,
  data.fetch_images, data.file_format, data.id_column, data.image_column, data.image_folder, data.levels,
  data.max_letters, data.max_prompts, data.min_letters, data.min_val_prompts, data.num_test, data.num_train,
  data.num_val, data.on_bad_row, data.options_column, data.path, data.question_column, data.revision,
  data.seed, data.shared.answer_column, data.shared.answer_format, data.shared.id_column, data.shared.max_prompts,
  data.shared.min_val_prompts, data.shared.num_test, data.shared.num_train, data.shared.num_val, data.shared.on_bad_row,
  data.shared.options_column, data.shared.question_column, data.shared.solution_column, data.shared.system_column,
  data.shared.template_arguments_column, data.shared.test_fraction, data.shared.test_path, data.shared.tools_column,
  data.shared.val_fraction, data.shared.val_path, data.shared.val_prompts, data.skip_totals, data.solution_column,
  data.source_column, data.sources, data.split, data.subset, data.system_column, data.tasks, data.template.apply_chat_template,
  data.template.arguments, data.template.chats_alone, data.template.date, data.template.max_image_pixels,
  data.template.only_with_answer, data.template.system, data.template.user_prefix, data.template.user_suffix,
  data.template_arguments_column, data.test_fraction, data.test_path, data.test_split, data.tolerance_column,
  data.tools_column, data.val_fraction, data.val_path, data.val_prompts, data.val_split, data.weights,
  datamodule.allow_truncated_sampling, datamodule.assistant_turns, datamodule.batch_size, datamodule.corpus,
  datamodule.end_of_turn, datamodule.group_by_length, datamodule.loss_keys, datamodule.max_prompt_tokens,
  datamodule.max_response_tokens, datamodule.max_staleness, datamodule.offload_trainer, datamodule.on_overlap,
  datamodule.on_too_long, datamodule.partial_rollout_tokens, datamodule.prompts_per_epoch, datamodule.refresh_every,
  datamodule.responses_per_prompt, datamodule.responses_per_step, datamodule.rollouts, datamodule.stop,
  datamodule.temperature, datamodule.top_k, datamodule.top_p, datamodule.updates_per_step, datamodule.val_max_response_tokens,
  datamodule.val_responses, datamodule.val_temperature, datamodule.val_top_k, datamodule.val_top_p, debug,
  engine.addresses, engine.api_key_variable, engine.chunked_prefill, engine.concurrency, engine.device,
  engine.dtype, engine.enforce_eager, engine.folder, engine.gpu_memory_share, engine.kv_cache_dtype, engine.kv_cache_gb,
  engine.max_num_seqs, engine.max_rows, engine.num_threads, engine.options, engine.precision, engine.servers,
  engine.sleep_level, engine.tensor_parallel, engine.timeout, engine.transfer, environment.describe, environment.describe_format,
  environment.isolation, environment.max_episodes, environment.max_failures, environment.max_result_chars,
  environment.max_tokens, environment.max_turns, environment.memory_mb, environment.score_at_turn_limit,
  environment.seconds, environment.target, environment.threads, environment.tools, eval.NAME.by, eval.NAME.end_of_turn,
  eval.NAME.every, eval.NAME.files, eval.NAME.k, eval.NAME.math_verify, eval.NAME.max_response_tokens,
  eval.NAME.path, eval.NAME.split, eval.NAME.stop, eval.NAME.temperature, eval.NAME.top_k, eval.NAME.top_p,
  init_from, limits.max_own_responses, limits.max_responses, limits.max_seconds, limits.max_tokens, limits.max_updates,
  logger.csv.filename, logger.mlflow.experiment_name, logger.mlflow.rollouts_every, logger.mlflow.title,
  logger.mlflow.tracking_uri, logger.tensorboard.name, logger.tensorboard.version, logger.wandb.entity,
  logger.wandb.mode, logger.wandb.project, logger.wandb.rollouts_every, logger.wandb.title, lr, model.attention,
  model.base_model, model.dtype, model.gradient_checkpointing, model.ignore_adapter, model.images, model.lora,
  model.path, model.quantization, model.trust_remote_code, num_threads, pipeline, plan, replay, report,
  resume, reward.correct_above, reward.max_unverifiable, reward.on_verifier_trouble, reward.parts.accuracy.max_answer_chars,
  reward.parts.accuracy.memory_mb, reward.parts.accuracy.num_workers, reward.parts.accuracy.reads_opened_thought,
  reward.parts.accuracy.recycle_after, reward.parts.accuracy.rounded_references, reward.parts.accuracy.seconds_per_answer,
  reward.parts.accuracy.weight, reward.parts.accuracy.wrong, reward.parts.classifier.batch_size, reward.parts.classifier.device,
  reward.parts.classifier.label, reward.parts.classifier.model, reward.parts.classifier.only_response,
  reward.parts.classifier.weight, reward.parts.code.column, reward.parts.code.files_mb, reward.parts.code.isolation,
  reward.parts.code.max_processes, reward.parts.code.max_tests, reward.parts.code.memory_mb, reward.parts.code.num_workers,
  reward.parts.code.output_kb, reward.parts.code.partial, reward.parts.code.seconds_per_program, reward.parts.code.weight,
  reward.parts.cosine.max_length, reward.parts.cosine.right, reward.parts.cosine.weight, reward.parts.cosine.wrong,
  reward.parts.custom.weight, reward.parts.environment.weight, reward.parts.format.weight, reward.parts.hashes.weight,
  reward.parts.judge.address, reward.parts.judge.api_key_variable, reward.parts.judge.cache, reward.parts.judge.column,
  reward.parts.judge.concurrency, reward.parts.judge.instructions, reward.parts.judge.max_requests, reward.parts.judge.max_tokens,
  reward.parts.judge.model, reward.parts.judge.options, reward.parts.judge.seed, reward.parts.judge.timeout,
  reward.parts.judge.val_instructions, reward.parts.judge.weight, reward.parts.leading_number.weight,
  reward.parts.overlong.buffer, reward.parts.overlong.max_length, reward.parts.overlong.weight, reward.parts.vote.max_answer_chars,
  reward.parts.vote.memory_mb, reward.parts.vote.num_workers, reward.parts.vote.reads_opened_thought,
  reward.parts.vote.recycle_after, reward.parts.vote.rounded_references, reward.parts.vote.seconds_per_answer,
  reward.parts.vote.weight, reward.parts.vote.wrong, reward.truncated, reward.verdict, reward.whole_text,
  run_dir, sampler.alpha, sampler.average, sampler.beta, sampler.chance, sampler.cost, sampler.discount,
  sampler.first, sampler.group_size, sampler.logprob, sampler.max_accept_rate, sampler.max_rounds, sampler.max_weight,
  sampler.min_accepted, sampler.n_max, sampler.n_min, sampler.norm_of, sampler.oversample, sampler.per_round,
  sampler.pilots, sampler.pool, sampler.power, sampler.reuse, sampler.rounding, sampler.shrink, sampler.target,
  sampler.unsolved, sampler.until, sampler.weighting, seed, strategy.offload, strategy.options, strategy.persistence_threshold,
  strategy.stage, strategy.timeout, tokenizer, trainer.accelerator, trainer.deterministic, trainer.devices,
  trainer.enable_checkpointing, trainer.enable_model_summary, trainer.enable_progress_bar, trainer.gradient_clip_val,
  trainer.limit_val_batches, trainer.log_every_n_steps, trainer.max_epochs, trainer.num_nodes, trainer.num_sanity_val_steps,
  trainer.precision, trainer.use_distributed_sampler, trial, val_every]
choices: [algo/cispo, algo/clipped, algo/dapo, algo/dppo, algo/dr_grpo, algo/gdpo, algo/gigpo, algo/grpo,
  algo/gspo, algo/hdpo, algo/iterative_dpo, algo/luffy, algo/maxrl, algo/opd, algo/opsd, algo/opsd_paper,
  algo/ppo, algo/raft, algo/raft_pp, algo/raft_pp_clip_higher, algo/raft_pp_no_clip, algo/reinforce, algo/reinforce_mean_zero,
  algo/reinforce_no_all_correct, algo/reinforce_no_all_wrong, algo/reinforce_pp_baseline, algo/reinforce_rej,
  algo/reinforce_rej_std, algo/rloo, algo/sapo, algo/sdpo, algo/sdpo_paper, algo/sft, algo/shared, algo/treerl,
  algo/vineppo, algorithms, callbacks/rollouts, callbacks/sft, components, curate, curate/between, curate/boxed,
  curate/clean, curate/exact_duplicates, curate/graded, curate/labelled, curate/mix, curate/multi_part,
  curate/near_duplicates, curate/open_deepscaler, curate/open_rs, curate/open_s1, curate/overlap, curate/pass_rate,
  curate/unverifiable, data/aime24, data/aime25, data/amc23, data/arithmetic, data/code, data/dapo_math,
  data/deepscaler, data/file, data/gsm8k, data/jsonl, data/letter_counting, data/math500, data/math_lighteval,
  data/mawps, data/mawps_singleop, data/minerva, data/mixture, data/numina_cot, data/numina_dpo, data/numina_math,
  data/numina_math_15, data/numina_ppo, data/olympiad, data/open_deepscaler, data/open_rs, data/open_s1,
  data/parquet, data/reasoning_gym, data/s1_raw, data/shapes, data/sums, data/svamp, data/template/auto,
  data/template/auto_plain, data/template/chat, data/template/code, data/template/final_line, data/template/hashes,
  data/template/llama, data/template/number, data/template/plain, data/template/qwen_boxed, data/template/r1_think,
  data/template/r1_think_english, data/template/raw, data/template/user_boxed, datamodule/rollouts, datamodule/sft,
  engine/auto, engine/transformers, engine/transformers_process, engine/vllm, engine/vllm_server, environment/agent,
  environment/calculator, environment/guess_number, environment/python, environment/tools, eval/aime24,
  eval/aime25, eval/amc23, eval/arithmetic, eval/file, eval/gsm8k, eval/gsm8k_lora, eval/gvm, eval/letter_counting,
  eval/math500, eval/math_lighteval, eval/minerva, eval/minimalist, eval/olympiad, eval/open_rs, eval/reasoning_gym,
  eval/shared, eval/svamp, evaluate, experiment/geometry3k, experiment/gsm8k_lora, experiment/gvm/as_released_grpo,
  experiment/gvm/as_released_grpo_qwen25_math_15b, experiment/gvm/as_released_grpo_qwen25_math_7b, experiment/gvm/as_released_raft_pp,
  experiment/gvm/as_released_raft_pp_qwen25_math_15b, experiment/gvm/as_released_raft_pp_qwen25_math_7b,
  experiment/gvm/control_grpo, experiment/gvm/control_grpo_qwen25_math_15b, experiment/gvm/control_grpo_qwen25_math_7b,
  experiment/gvm/control_raft_pp, experiment/gvm/control_raft_pp_qwen25_math_15b, experiment/gvm/control_raft_pp_qwen25_math_7b,
  experiment/gvm/grpo, experiment/gvm/grpo_gvm_qwen25_math_15b, experiment/gvm/grpo_gvm_qwen25_math_7b,
  experiment/gvm/grpo_uniform_qwen25_math_15b, experiment/gvm/grpo_uniform_qwen25_math_7b, experiment/gvm/paper,
  experiment/gvm/raft_pp, experiment/gvm/raft_pp_gvm_qwen25_math_15b, experiment/gvm/raft_pp_gvm_qwen25_math_7b,
  experiment/gvm/raft_pp_uniform_qwen25_math_15b, experiment/gvm/raft_pp_uniform_qwen25_math_7b, experiment/letter_counting/answer_only,
  experiment/letter_counting/grpo, experiment/letter_counting/sft, experiment/minimalist/grpo, experiment/minimalist/grpo_llama32_3b,
  experiment/minimalist/grpo_qwen25_math_15b, experiment/minimalist/grpo_qwen25_math_7b, experiment/minimalist/iterative_dpo,
  experiment/minimalist/iterative_dpo_llama32_3b, experiment/minimalist/iterative_dpo_qwen25_math_15b,
  experiment/minimalist/iterative_dpo_qwen25_math_7b, experiment/minimalist/paper, experiment/minimalist/ppo,
  experiment/minimalist/ppo_llama32_3b, experiment/minimalist/ppo_qwen25_math_15b, experiment/minimalist/ppo_qwen25_math_7b,
  experiment/minimalist/raft, experiment/minimalist/raft_llama32_3b, experiment/minimalist/raft_pp, experiment/minimalist/raft_pp_llama32_3b,
  experiment/minimalist/raft_pp_qwen25_math_15b, experiment/minimalist/raft_pp_qwen25_math_7b, experiment/minimalist/raft_qwen25_math_15b,
  experiment/minimalist/raft_qwen25_math_7b, experiment/minimalist/reinforce, experiment/minimalist/reinforce_llama32_3b,
  experiment/minimalist/reinforce_qwen25_math_15b, experiment/minimalist/reinforce_qwen25_math_7b, experiment/minimalist/reinforce_rej,
  experiment/minimalist/reinforce_rej_llama32_3b, experiment/minimalist/reinforce_rej_qwen25_math_15b,
  experiment/minimalist/reinforce_rej_qwen25_math_7b, experiment/open_rs/exp1, experiment/open_rs/exp2,
  experiment/open_rs/exp3, experiment/open_rs/exp3_corrected, experiment/open_rs/paper, experiment/tiny_policy_habits,
  experiment/tiny_policy_polish, experiment/tiny_policy_skill, experiment/word_problems, logger/csv, logger/default,
  logger/mlflow, logger/none, logger/tensorboard, logger/wandb, model/declared, model/hf, model/llama32_3b,
  model/qwen25_math_15b, model/qwen25_math_7b, model/r1_distill_qwen_15b, model/tiny, reward/accuracy_format,
  reward/classifier, reward/code, reward/custom, reward/dapo, reward/environment, reward/hashes, reward/judge,
  reward/judge_ranking, reward/judge_rubric, reward/leading_number, reward/majority_vote, reward/math,
  reward/open_rs, reward/open_rs_cosine, reward/open_rs_cosine_corrected, sampler/auto, sampler/dynamic,
  sampler/greso, sampler/gvm, sampler/gvm_paper, sampler/knapsack, sampler/neyman, sampler/pods, sampler/reinforce_ada,
  sampler/speed, sampler/two_rounds, sampler/uniform, sampler/vip, strategy/auto, strategy/ddp, strategy/deepspeed_zero1,
  strategy/deepspeed_zero2, strategy/deepspeed_zero3, strategy/deepspeed_zero3_offload, strategy/fsdp,
  train, trainer/cpu, trainer/gpu, trainer/gpu2, trainer/gpu4, trainer/gpu8, trainer/slurm]
commands:
  run: [--cfg]
  serve: [--config, --help, --host, --port, --print]
  init: [--help]
  ask: [--help, --image, --untrusted]
  evaluate: []
  curate: []
  report: [--against, --columns, --final-validations, --format, --help, --metric, --out, --panels, --port,
    --reference, --watch, --xlabel, --ylabel]
  why: [--function, --help]
  study: [--against, --changed, --columns, --cpus-per-task, --exact, --gpus, --help, --jobs, --keep, --metric,
    --ntasks, --only, --retries, --runs, --seeds, --through, --xlabel, --ylabel]
  export: [--help, --model, --untrusted]
  grade: [--help, --question, --rounded-references]
  bench: [--step]
  doctor: [--help, --quick, --timeout]
