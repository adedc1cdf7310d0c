# The settings of public recipes, all under the Apache License 2.0:
#   huggingface/open-r1 at 5b6ff22b, with the 8 processes of its accelerate configuration
#   huggingface/trl at 860d4b94
#   volcengine/verl at 3c6d9b43, as its scripts pass them on GPUs, with HOME=.
# System prompts and chat templates are shortened.

# These ten were chosen before the translation was written.
r1_distill:
  source: open-r1, recipes/DeepSeek-R1-Distill-Qwen-1.5B/grpo/config_demo.yaml
  arguments: --num_processes 8
  file:
    {model_name_or_path: deepseek-ai/DeepSeek-R1-Distill-Qwen-1.5B, model_revision: main, torch_dtype: bfloat16,
      attn_implementation: flash_attention_2, chat_template: '{{ shortened }}', dataset_name: open-r1/OpenR1-Math-220k,
      dataset_prompt_column: problem, system_prompt: 'Shortened: <think>

        ...

        </think>', bf16: true, use_vllm: true, do_eval: false, gradient_accumulation_steps: 4, gradient_checkpointing: true,
      gradient_checkpointing_kwargs: {use_reentrant: false}, hub_model_id: DeepSeek-R1-Distill-Qwen-1.5B-GRPO,
      hub_strategy: every_save, learning_rate: 1.0e-06, log_completions: true, log_level: info, logging_first_step: true,
      logging_steps: 1, logging_strategy: steps, lr_scheduler_type: cosine_with_min_lr, lr_scheduler_kwargs: {
        min_lr_rate: 0.1}, max_prompt_length: 512, max_completion_length: 2048, max_steps: -1, num_generations: 16,
      num_train_epochs: 1, output_dir: data/DeepSeek-R1-Distill-Qwen-1.5B-GRPO, overwrite_output_dir: true,
      per_device_eval_batch_size: 16, per_device_train_batch_size: 16, push_to_hub: true, report_to: [
        wandb], reward_funcs: [accuracy, format, tag_count], reward_weights: [1.0, 1.0, 1.0], save_strategy: epoch,
      save_total_limit: 1, seed: 42, temperature: 0.7, use_liger_kernel: true, warmup_ratio: 0.1}
r1_instruct:
  source: open-r1, recipes/Qwen2.5-1.5B-Instruct/grpo/config_demo.yaml
  arguments: --num_processes 8
  file:
    {model_name_or_path: Qwen/Qwen2.5-1.5B-Instruct, model_revision: main, torch_dtype: bfloat16,
      attn_implementation: flash_attention_2, dataset_name: open-r1/OpenR1-Math-220k, dataset_prompt_column: problem,
      system_prompt: 'Shortened: <think>

        ...

        </think>', bf16: true, use_vllm: true, do_eval: false, gradient_accumulation_steps: 4, gradient_checkpointing: true,
      gradient_checkpointing_kwargs: {use_reentrant: false}, hub_model_id: Qwen2.5-1.5B-Open-R1-GRPO,
      hub_strategy: every_save, learning_rate: 2.0e-05, log_completions: true, log_level: info, logging_first_step: true,
      logging_steps: 1, logging_strategy: steps, lr_scheduler_type: cosine, max_prompt_length: 512,
      max_completion_length: 1024, max_steps: -1, num_generations: 16, num_train_epochs: 1, output_dir: data/Qwen2.5-1.5B-Open-R1-GRPO,
      overwrite_output_dir: true, per_device_eval_batch_size: 16, per_device_train_batch_size: 16,
      push_to_hub: true, report_to: [wandb], reward_funcs: [accuracy, format, tag_count], reward_weights: [
        1.0, 1.0, 1.0], save_strategy: epoch, save_total_limit: 1, seed: 42, warmup_ratio: 0.1}
r1_codeforces:
  source: open-r1, recipes/Qwen2.5-Coder-7B-Instruct/grpo/config_codeforces.yaml
  arguments: --num_processes 8
  file:
    {model_name_or_path: Qwen/Qwen2.5-Coder-7B-Instruct, model_revision: main, torch_dtype: bfloat16,
      attn_implementation: flash_attention_2, dataset_name: open-r1/codeforces, dataset_prompt_column: prompt,
      dataset_config: verifiable-prompts, dataset_test_split: test, dataset_train_split: train, system_prompt: 'Shortened:
        <think>

        ...

        </think>', callbacks: [push_to_hub_revision], benchmarks: [lcb_v4], beta: 0.0, loss_type: dr_grpo,
      scale_rewards: false, bf16: true, do_eval: false, eval_strategy: 'no', use_vllm: true, vllm_device: auto,
      vllm_gpu_memory_utilization: 0.7, gradient_accumulation_steps: 32, gradient_checkpointing: true,
      gradient_checkpointing_kwargs: {use_reentrant: false}, hub_model_id: open-r1/Qwen2.5-Coder-7B-Instruct-Codeforces-GRPO,
      hub_model_revision: v01.00, hub_strategy: every_save, learning_rate: 1.0e-06, log_completions: true,
      log_level: info, logging_first_step: true, logging_steps: 1, logging_strategy: steps, lr_scheduler_type: constant_with_warmup,
      max_grad_norm: 0.2, max_prompt_length: 2000, max_completion_length: 8192, max_steps: -1, num_generations: 16,
      num_train_epochs: 4, output_dir: data/Qwen2.5-Coder-7B-Instruct-Codeforces-GRPO_v01.00, overwrite_output_dir: true,
      per_device_train_batch_size: 4, push_to_hub: true, report_to: [wandb], reward_funcs: [cf_code,
        code_format], reward_weights: [1.0, 0.1], save_strategy: steps, save_steps: 0.05, save_total_limit: 1,
      seed: 42, temperature: 0.7, wandb_entity: huggingface, wandb_project: open-r1, warmup_ratio: 0.1,
      mask_truncated_completions: true, code_eval_test_batch_size: -1, code_eval_scoring_mode: weighted_sum}
trl_gspo:
  source: TRL, examples/gspo_math/gspo_math.py
  arguments: >-
    --nproc_per_node 8 examples/gspo_math/gspo_math.py --deepspeed
    examples/deepspeed_configs/zero3.json --model_name_or_path Qwen/Qwen3-0.6B --output_dir
    gspo-Qwen3-0.6B --learning_rate 1e-5 --dtype bfloat16 --max_completion_length 1024 --use_peft
    --lora_target_modules q_proj, v_proj --log_completions --per_device_train_batch_size 8
    --num_generations 8 --importance_sampling_level sequence --epsilon 3e-4 --epsilon_high 4e-4
    --beta 0.0 --loss_type grpo --gradient_accumulation_steps 2 --steps_per_generation 8
trl_batching:
  source: TRL, examples/grpo_continuous_batching/grpo_continuous_batching.py
  arguments: >-
    --nproc_per_node 8 examples/grpo_continuous_batching/grpo_continuous_batching.py --deepspeed
    examples/deepspeed_configs/zero3.json --model_name_or_path Qwen/Qwen3-1.7B --output_dir
    grpo-gsm8k-continuous-batching --num_generations 32 --max_completion_length 1024 --use_peft
    --log_completions
verl_grpo:
  source: verl, examples/grpo_trainer/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=1024 data.max_prompt_length=1024 data.max_response_length=2048
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True actor_rollout_ref.actor.optim.lr=1e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=256 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=24576 actor_rollout_ref.actor.use_kl_loss=True
    actor_rollout_ref.actor.kl_loss_coef=0.001 actor_rollout_ref.actor.kl_loss_type=low_var_kl
    actor_rollout_ref.actor.entropy_coeff=0 actor_rollout_ref.actor.fsdp_config.param_offload=False
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=False actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=5
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    'trainer.logger=["console","wandb"]' trainer.project_name=verl_grpo_gsm8k_math
    trainer.experiment_name=qwen3_8b_grpo_vllm_fsdp_20270108_1044 trainer.n_gpus_per_node=8
    trainer.nnodes=1 trainer.save_freq=20 trainer.test_freq=5 trainer.total_epochs=15
    ray_kwargs.ray_init.runtime_env.py_executable=null
verl_ppo:
  source: verl, examples/ppo_trainer/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=gae
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=1024 data.max_prompt_length=1024 data.max_response_length=2048
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True actor_rollout_ref.actor.optim.lr=1e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=256 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=24576 actor_rollout_ref.actor.entropy_coeff=0
    actor_rollout_ref.actor.fsdp_config.param_offload=False
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=False actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=1
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.fsdp_config.param_offload=True critic.model.path=Qwen/Qwen3-8B
    critic.model.use_remove_padding=True critic.model.enable_gradient_checkpointing=True
    critic.optim.lr=1e-5 critic.use_dynamic_bsz=True critic.ppo_max_token_len_per_gpu=24576
    critic.fsdp.param_offload=False critic.fsdp.optimizer_offload=False trainer.balance_batch=True
    trainer.critic_warmup=0 'trainer.logger=["console","wandb"]'
    trainer.project_name=verl_ppo_gsm8k_math
    trainer.experiment_name=qwen3_8b_ppo_vllm_fsdp_20270108_1044 trainer.n_gpus_per_node=8
    trainer.nnodes=1 trainer.save_freq=20 trainer.test_freq=5 trainer.total_epochs=15
    ray_kwargs.ray_init.runtime_env.py_executable=null
verl_gspo:
  source: verl, examples/gspo_trainer/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=512 data.max_prompt_length=2048 data.max_response_length=8192
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True
    actor_rollout_ref.actor.policy_loss.loss_mode=gspo
    actor_rollout_ref.actor.loss_agg_mode=seq-mean-token-mean
    actor_rollout_ref.actor.clip_ratio_low=3e-4 actor_rollout_ref.actor.clip_ratio_high=4e-4
    actor_rollout_ref.actor.clip_ratio_c=10.0 actor_rollout_ref.actor.optim.lr=1e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=128 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=20480
    actor_rollout_ref.actor.use_kl_loss=False actor_rollout_ref.actor.entropy_coeff=0
    actor_rollout_ref.actor.fsdp_config.param_offload=True
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=True actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=16
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=20480
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=20480
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    trainer.critic_warmup=0 'trainer.logger=["console","wandb"]'
    trainer.project_name=verl_gspo_gsm8k_math trainer.experiment_name=qwen3_8b_vllm_fsdp
    trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=20 trainer.test_freq=10
    trainer.total_epochs=10 ray_kwargs.ray_init.runtime_env.py_executable=null
verl_rloo:
  source: verl, examples/rloo_trainer/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=rloo algorithm.use_kl_in_reward=True algorithm.kl_penalty=kl
    algorithm.kl_ctrl.kl_coef=0.001
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=1024 data.max_prompt_length=1024 data.max_response_length=2048
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True actor_rollout_ref.actor.optim.lr=1e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=256 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=24576
    actor_rollout_ref.actor.use_kl_loss=False actor_rollout_ref.actor.entropy_coeff=0
    actor_rollout_ref.actor.fsdp_config.param_offload=False
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=False actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=5
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=24576
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    trainer.critic_warmup=0 'trainer.logger=["console","wandb"]'
    trainer.project_name=verl_rloo_gsm8k_math trainer.experiment_name=qwen3_8b_vllm_fsdp
    trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.save_freq=20 trainer.test_freq=5
    trainer.total_epochs=15 ray_kwargs.ray_init.runtime_env.py_executable=null
verl_lora:
  source: verl, examples/tuning/lora/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
    data.train_files=./data/gsm8k/train.parquet data.val_files=./data/gsm8k/test.parquet
    data.train_batch_size=64 data.max_prompt_length=512 data.max_response_length=1024
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.lora_rank=64
    actor_rollout_ref.model.lora_alpha=32 actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True actor_rollout_ref.actor.optim.lr=3e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=32 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=12288 actor_rollout_ref.actor.use_kl_loss=True
    actor_rollout_ref.actor.kl_loss_coef=0.001 actor_rollout_ref.actor.kl_loss_type=low_var_kl
    actor_rollout_ref.actor.entropy_coeff=0 actor_rollout_ref.actor.fsdp_config.param_offload=False
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=False actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=5
    actor_rollout_ref.rollout.load_format=safetensors actor_rollout_ref.rollout.layered_summon=True
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=12288
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=12288
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    'trainer.logger=["console","wandb"]' trainer.project_name=verl_grpo_lora_gsm8k
    trainer.experiment_name=qwen3_8b_lora_vllm_fsdp trainer.n_gpus_per_node=2 trainer.nnodes=1
    trainer.val_before_train=False trainer.save_freq=20 trainer.test_freq=5 trainer.total_epochs=15
    ray_kwargs.ray_init.runtime_env.py_executable=null

# These five were chosen afterwards, by their file names.
later_r1_code:
  source: open-r1, recipes/Qwen2.5-1.5B-Instruct/grpo/config_demo_code.yaml
  # Its groups of 14 only fit seven training processes.
  arguments: --num_processes 7
  file:
    {model_name_or_path: Qwen/Qwen2.5-1.5B-Instruct, model_revision: main, torch_dtype: bfloat16,
      attn_implementation: flash_attention_2, dataset_name: open-r1/verifiable-coding-problems-python,
      dataset_prompt_column: problem_statement, system_prompt: 'Shortened: <think>

        ...

        </think>', beta: 0.01, bf16: true, use_vllm: true, do_eval: false, gradient_accumulation_steps: 4,
      gradient_checkpointing: true, gradient_checkpointing_kwargs: {use_reentrant: false}, hub_model_id: Qwen2.5-1.5B-Open-R1-Code-GRPO,
      hub_strategy: every_save, learning_rate: 5.0e-06, log_completions: true, log_level: info, logging_first_step: true,
      logging_steps: 1, logging_strategy: steps, lr_scheduler_type: cosine_with_min_lr, lr_scheduler_kwargs: {
        min_lr_rate: 0.1}, max_prompt_length: 1024, max_completion_length: 2048, max_steps: 500, num_generations: 14,
      num_train_epochs: 1, output_dir: data/Qwen2.5-1.5B-Open-R1-Code-GRPO, overwrite_output_dir: true,
      per_device_train_batch_size: 16, push_to_hub: true, report_to: [wandb], reward_funcs: [code,
        format], reward_weights: [1.0, 0.1], save_strategy: steps, save_steps: 50, save_total_limit: 1,
      seed: 42, temperature: 1.0, warmup_ratio: 0.03}
later_trl_lead:
  source: TRL, examples/grpo_lead_math/grpo_lead_math.py
  arguments: >-
    examples/grpo_lead_math/grpo_lead_math.py --model_name_or_path Qwen/Qwen3-0.6B --output_dir
    grpo-lead-Qwen3-0.6B --learning_rate 1e-6 --dtype bfloat16 --max_completion_length 1024
    --use_peft --lora_target_modules q_proj v_proj --log_completions --per_device_train_batch_size 8
    --num_generations 8 --beta 0.0 --scale_rewards group --alpha 0.05
later_verl_sapo:
  source: verl, examples/sapo_trainer/run_qwen3_8b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=256 data.max_prompt_length=2048 data.max_response_length=8192
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-8B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True
    actor_rollout_ref.actor.policy_loss.loss_mode=sapo
    +actor_rollout_ref.actor.policy_loss.tau_pos=1.0
    +actor_rollout_ref.actor.policy_loss.tau_neg=1.05 actor_rollout_ref.actor.strategy=fsdp2
    actor_rollout_ref.actor.optim.lr=1e-6 actor_rollout_ref.actor.ppo_mini_batch_size=64
    actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=20480
    actor_rollout_ref.actor.use_kl_loss=False actor_rollout_ref.actor.entropy_coeff=0
    actor_rollout_ref.actor.fsdp_config.param_offload=True
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=True actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=2
    actor_rollout_ref.rollout.gpu_memory_utilization=0.7 actor_rollout_ref.rollout.n=16
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=20480
    actor_rollout_ref.ref.strategy=fsdp2 actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=20480
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    trainer.critic_warmup=0 'trainer.logger=["console","wandb"]'
    trainer.project_name=verl_sapo_gsm8k_math trainer.experiment_name=qwen3_8b_vllm_fsdp
    trainer.n_gpus_per_node=8 trainer.nnodes=1 trainer.val_before_train=False trainer.save_freq=100
    trainer.test_freq=-1 trainer.total_epochs=10 ray_kwargs.ray_init.runtime_env.py_executable=null
later_verl_correction:
  source: verl, examples/rollout_correction/run_qwen2_5_7b_fsdp.sh
  arguments: >-
    data.train_files=data/train.parquet data.val_files=data/test.parquet data.max_prompt_length=2048
    data.max_response_length=4096 data.train_batch_size=128 data.truncation=left
    algorithm.adv_estimator=rloo algorithm.gamma=1.0
    algorithm.rollout_correction.rollout_is=sequence
    algorithm.rollout_correction.rollout_is_threshold=2.0
    algorithm.rollout_correction.rollout_is_batch_normalize=true
    algorithm.rollout_correction.rollout_rs=null
    algorithm.rollout_correction.rollout_rs_threshold=null
    algorithm.rollout_correction.bypass_mode=true algorithm.rollout_correction.loss_type=reinforce
    actor_rollout_ref.model.path=Qwen/Qwen2.5-7B actor_rollout_ref.actor.optim.lr=5e-7
    actor_rollout_ref.actor.ppo_mini_batch_size=32
    actor_rollout_ref.actor.ppo_micro_batch_size_per_gpu=8 actor_rollout_ref.actor.ppo_epochs=1
    actor_rollout_ref.rollout.calculate_log_probs=True
    actor_rollout_ref.rollout.log_prob_micro_batch_size_per_gpu=8
    actor_rollout_ref.rollout.name=vllm 'trainer.logger=["console","wandb"]'
    trainer.project_name=rollout_corr_rloo_example trainer.experiment_name=rloo_seq_is_pure
    trainer.total_epochs=10 ray_kwargs.ray_init.runtime_env.py_executable=null
later_verl_moe:
  source: verl, examples/grpo_trainer/run_qwen3_30b_a3b_fsdp.sh
  arguments: >-
    algorithm.adv_estimator=grpo algorithm.use_kl_in_reward=False
    'data.train_files=['"'"'./data/gsm8k/train.parquet'"'"', '"'"'./data/math/train.parquet'"'"']'
    'data.val_files=['"'"'./data/gsm8k/test.parquet'"'"', '"'"'./data/math/test.parquet'"'"']'
    data.train_batch_size=512 data.max_prompt_length=2048 data.max_response_length=4096
    data.filter_overlong_prompts=True data.truncation=error
    actor_rollout_ref.model.path=Qwen/Qwen3-30B-A3B actor_rollout_ref.model.use_remove_padding=True
    actor_rollout_ref.model.enable_gradient_checkpointing=True
    actor_rollout_ref.actor.strategy=fsdp2 actor_rollout_ref.actor.optim.lr=1e-6
    actor_rollout_ref.actor.ppo_mini_batch_size=128 actor_rollout_ref.actor.use_dynamic_bsz=True
    actor_rollout_ref.actor.ppo_max_token_len_per_gpu=32768 actor_rollout_ref.actor.use_kl_loss=True
    actor_rollout_ref.actor.kl_loss_coef=0.001 actor_rollout_ref.actor.kl_loss_type=low_var_kl
    actor_rollout_ref.actor.entropy_coeff=0 actor_rollout_ref.actor.fsdp_config.param_offload=True
    actor_rollout_ref.actor.fsdp_config.optimizer_offload=True actor_rollout_ref.rollout.name=vllm
    actor_rollout_ref.rollout.tensor_model_parallel_size=4
    actor_rollout_ref.rollout.gpu_memory_utilization=0.6 actor_rollout_ref.rollout.n=8
    actor_rollout_ref.rollout.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.rollout.log_prob_max_token_len_per_gpu=32768
    actor_rollout_ref.ref.log_prob_use_dynamic_bsz=True
    actor_rollout_ref.ref.log_prob_max_token_len_per_gpu=32768
    actor_rollout_ref.ref.fsdp_config.param_offload=True trainer.balance_batch=True
    'trainer.logger=["console","wandb"]' trainer.project_name=verl_grpo_gsm8k_math
    trainer.experiment_name=qwen3_30b_a3b_vllm_fsdp trainer.n_gpus_per_node=8 trainer.nnodes=1
    trainer.save_freq=20 trainer.test_freq=5 trainer.total_epochs=15
    ray_kwargs.ray_init.runtime_env.py_executable=null
