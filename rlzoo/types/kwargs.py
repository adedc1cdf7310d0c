"""The keyword arguments that editors and type checkers know, beside those of a signature.

`python docs/generate.py` writes this file from the constructors and conf/. Do not edit it.
"""

from typing import Any, Literal, TypedDict


class SharedKwargs(TypedDict, total=False):
    quantization: Literal["nf4", "fp4"] | None
    kl_coef: float
    kl_estimator: Literal["k1", "k2", "k3", "k3_ratio"]
    kl_in: Literal["loss", "reward"]
    entropy_coef: float
    tis_cap: float | None | Literal["auto"]
    tis_min: float
    tis_mode: Literal["token_truncate", "token_mask", "geometric_mask"]
    routing_replay: bool
    overlong_buffer: float
    overlong_penalty: float
    overlong_filter: bool
    right_reward: float
    temperature: float | None
    max_response_tokens: int | None
    tokens_per_microbatch: int | Literal["auto"]
    head_dtype: Literal["auto", "float32", "model"]
    max_logprob_gap: float | Literal["auto"]
    max_skipped_updates: int
    pad_token_id: int | None
    seed: int | None


class CISPOKwargs(SharedKwargs, total=False):
    scale_by_std: bool
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    old_logprobs: Literal["auto", "trainer", "engine"]


class DPPOKwargs(SharedKwargs, total=False):
    scale_by_std: bool
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    old_logprobs: Literal["auto", "trainer", "engine"]


class GRPOKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class GSPOKwargs(SharedKwargs, total=False):
    scale_by_std: bool
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    old_logprobs: Literal["auto", "trainer", "engine"]


class GiGPOKwargs(SharedKwargs, total=False):
    scale_by_std: bool
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class IterativeDPOKwargs(SharedKwargs, total=False):
    scheduler: Any
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None


class LUFFYKwargs(SharedKwargs, total=False):
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    old_logprobs: Literal["auto", "trainer", "engine"]


class PPOKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class RAFTPlusPlusKwargs(SharedKwargs, total=False):
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class RLOOKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class ReinforceKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class ReinforcePPBaselineKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class ReinforceRejKwargs(SharedKwargs, total=False):
    baseline: Literal["none", "mean"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    rejected: Literal["drop", "zero"]
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class SAPOKwargs(SharedKwargs, total=False):
    scale_by_std: bool
    singleton: Literal["zero", "reward"]
    group_size: int | None
    mixed_groups_only: bool
    teacher: Any
    teacher_column: str | None
    teacher_coef: float
    teachers: Any
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    old_logprobs: Literal["auto", "trainer", "engine"]


class TreeRLKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class VinePPOKwargs(SharedKwargs, total=False):
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class HDPOKwargs(SharedKwargs, total=False):
    reference: Literal["current", "initial", "average"]
    teacher_rate: float
    divergence: Literal["sampled", "reverse", "forward", "mixed"]
    top_k: int | None
    top_k_of: Literal["teacher", "student"]
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class OPDKwargs(SharedKwargs, total=False):
    divergence: Literal["sampled", "reverse", "forward", "mixed"]
    top_k: int | None
    top_k_of: Literal["teacher", "student"]
    scheduler: Any
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class OPSDKwargs(SharedKwargs, total=False):
    divergence: Literal["sampled", "reverse", "forward", "mixed"]
    top_k: int | None
    top_k_of: Literal["teacher", "student"]
    scheduler: Any
    updates: int
    passes: int
    aggregation: Literal["token_mean", "seq_mean_token_mean", "seq_mean_token_sum", "fixed_length"]
    rejected: Literal["drop", "zero"]
    reward_scale: Literal["zero_one", "plus_minus_one"]
    clip_low: float | None
    clip_high: float | None
    dual_clip: float | None
    old_logprobs: Literal["auto", "trainer", "engine"]


class TrainKwargs(TypedDict, total=False):
    accelerator: Any
    accuracy: Any
    agent: Any
    aggregation: Any
    algo: Any
    allow_truncated_sampling: Any
    alpha: Any
    answer_column: Any
    answer_format: Any
    apply_chat_template: Any
    arguments: Any
    asynchronous: Any
    attention: Any
    average: Any
    base_model: Any
    beta: Any
    betas: Any
    callbacks: Any
    chats_alone: Any
    check: Any
    checkpoint: Any
    checkpoint_every: Any
    chunked_prefill: Any
    ckpt_path: Any
    clip_high: Any
    clip_low: Any
    correct_above: Any
    cost: Any
    critic_lr: Any
    csv: Any
    data: Any
    datamodule: Any
    date: Any
    debug: Any
    deterministic: Any
    device: Any
    devices: Any
    discount: Any
    dual_clip: Any
    enable_checkpointing: Any
    end_of_turn: Any
    enforce_eager: Any
    engine: Any
    entropy_coef: Any
    environment: Any
    every: Any
    every_seconds: Any
    export: Any
    families: Any
    fetch_images: Any
    file_format: Any
    filename: Any
    fused: Any
    gpu_memory_share: Any
    gradient_checkpointing: Any
    gradient_clip_val: Any
    group_size: Any
    head_dtype: Any
    id_column: Any
    ignore_adapter: Any
    image_column: Any
    image_folder: Any
    images: Any
    init_from: Any
    keep_best: Any
    keep_every_n_steps: Any
    kl_coef: Any
    kl_estimator: Any
    kl_in: Any
    kv_cache_dtype: Any
    kv_cache_gb: Any
    levels: Any
    limit_val_batches: Any
    limits: Any
    log_every_n_steps: Any
    log_file: Any
    logger: Any
    logprob: Any
    logprob_check: Any
    lora: Any
    lr: Any
    max_accept_rate: Any
    max_answer_chars: Any
    max_epochs: Any
    max_image_pixels: Any
    max_logprob_gap: Any
    max_num_seqs: Any
    max_own_responses: Any
    max_prompt_tokens: Any
    max_prompts: Any
    max_response_tokens: Any
    max_responses: Any
    max_rows: Any
    max_seconds: Any
    max_skipped_updates: Any
    max_solution_tokens: Any
    max_staleness: Any
    max_tokens: Any
    max_unverifiable: Any
    max_updates: Any
    max_weight: Any
    memory_mb: Any
    min_accepted: Any
    min_val_prompts: Any
    mixed_groups_only: Any
    mode: Any
    model: Any
    monitor: Any
    n_max: Any
    n_min: Any
    name: Any
    nodes: Any
    norm_of: Any
    num_nodes: Any
    num_sanity_val_steps: Any
    num_test: Any
    num_threads: Any
    num_train: Any
    num_val: Any
    num_warmup_steps: Any
    num_workers: Any
    offload_trainer: Any
    old_logprobs: Any
    on_bad_row: Any
    on_overlap: Any
    on_too_long: Any
    on_verifier_trouble: Any
    only_with_answer: Any
    optimizer: Any
    options: Any
    options_column: Any
    overlong_buffer: Any
    overlong_penalty: Any
    partial_rollout_tokens: Any
    parts: Any
    passes: Any
    path: Any
    patience: Any
    peak_tflops: Any
    pilots: Any
    pipeline: Any
    plan: Any
    policy: Any
    power: Any
    precision: Any
    preemption: Any
    print_responses: Any
    probe_tolerance: Any
    prompts_per_epoch: Any
    quantization: Any
    question_column: Any
    rank_watch: Any
    reads_opened_thought: Any
    recycle_after: Any
    refresh_every: Any
    rejected: Any
    replay: Any
    report: Any
    reporter: Any
    responses_per_prompt: Any
    responses_per_step: Any
    resume: Any
    reuse: Any
    revision: Any
    reward: Any
    reward_scale: Any
    rollout_log: Any
    rollouts_every: Any
    rounded_references: Any
    rounding: Any
    routing_replay: Any
    run_dir: Any
    sampler: Any
    save_dir: Any
    save_frozen_weights: Any
    scale_by_std: Any
    scheduler: Any
    seconds_per_answer: Any
    seed: Any
    shrink: Any
    singleton: Any
    sizes: Any
    skip_totals: Any
    sleep_level: Any
    solution_column: Any
    source_column: Any
    split: Any
    stall: Any
    stop: Any
    strategy: Any
    subset: Any
    suites: Any
    system: Any
    system_column: Any
    teacher: Any
    teacher_coef: Any
    teacher_column: Any
    teachers: Any
    temperature: Any
    template: Any
    template_arguments_column: Any
    tensor_parallel: Any
    tensorboard: Any
    test_fraction: Any
    test_path: Any
    test_split: Any
    tis_cap: Any
    tis_min: Any
    tis_mode: Any
    tokenizer: Any
    tokens_per_microbatch: Any
    tolerance_column: Any
    tools: Any
    tools_column: Any
    top_k: Any
    top_p: Any
    trainer: Any
    transformers: Any
    trial: Any
    truncated: Any
    trust_remote_code: Any
    unsolved: Any
    updates: Any
    use_distributed_sampler: Any
    user_prefix: Any
    user_suffix: Any
    val_every: Any
    val_fraction: Any
    val_max_response_tokens: Any
    val_path: Any
    val_prompts: Any
    val_responses: Any
    val_split: Any
    val_temperature: Any
    val_top_k: Any
    val_top_p: Any
    validation: Any
    verdict: Any
    version: Any
    vllm: Any
    weight: Any
    weight_decay: Any
    weight_sync: Any
    weighting: Any
    weights: Any
    whole_text: Any
    wrong: Any
