# Settings of a run: `rlzoo run algo=grpo lr=1e-6`. Each group below has its files in conf/GROUP.
# Change first: model data reward algo sampler trainer lr responses_per_step max_response_tokens max_responses
defaults:
  - model: tiny          # the policy: tiny (included), hf (model.path=NAME or DIRECTORY)
  - reward: math         # reward function: math, accuracy_format, open_rs, ..., or MODULE.FUNCTION
  - data: arithmetic     # prompts and reference answers: arithmetic, gsm8k, file, ...
  - sampler: uniform     # number of responses per prompt: uniform, auto, gvm, dynamic, ...
  - environment: null    # tools that the policy can call: calculator, guess_number, ...
  - engine: auto         # inference engine: auto, transformers, vllm, vllm_server
  - datamodule: rollouts # size of a rollout step, lengths, sampling parameters; algo=sft needs sft
  - callbacks: rollouts  # weight sync, validation, checkpoints, export; algo=sft needs sft
  - algo: grpo           # algorithm: grpo, rloo, ppo, ...
  - strategy: auto       # how processes share the policy: auto, ddp, fsdp, deepspeed_zero1, 2, 3
  - trainer: cpu         # devices: cpu, gpu, gpu8, slurm
  - eval: []             # benchmarks for validation, besides the validation split of the data
  - logger: default      # default (csv and tensorboard), csv, tensorboard, wandb, mlflow, none
  - _self_
  - experiment: null     # settings of a paper, from conf/experiment
  - override hydra/job_logging: stdout  # the default also makes an empty run.log

run_dir: outputs/${run_name:}  # all files of the run; by default a date and time, or a SLURM job
seed: 0              # seeds the order of prompts and the sampling; the same seed gives the same run
num_threads: null    # CPU threads of torch, which affect rounding; null: torch's default
ckpt_path: null      # last: resume the run in run_dir; auto: resume it if it exists; or the path of a checkpoint or run
resume: exact        # exact: continue as if the run had not stopped; weights: with a new optimizer state, which allows another learning rate, reward or strategy
init_from: null      # a checkpoint or model directory whose weights a new run starts from
tokenizer: null      # directory or hub name of another tokenizer for the model; null: its own
replay: null         # a run's rollouts/, or a file in it: train on these responses instead of generating
plan: false          # true: dry run; estimate memory, responses and training time without training; or name the GPU to estimate for: gb200, gh200, gh200_144gb, gb10, b200, h200, h100, h100_pcie, h100_nvl, a100, a100_40gb, a40, a6000, l40s, l4, a10g, t4, rtx3090, rtx4090, rtx5090, rtx_pro_6000
trial: false         # true: trial run; train for one rollout step (more if they are quick), and report the learning signal, the estimated run time and settings that would help
debug: false         # true: show stack traces
report: true         # write report.html, learning.png and objective.png at the end of the run
reporter:            # the class that writes them
  _target_: rlzoo.evaluation.report.at_end.RunReport
val_every: ${sizes.val_every}  # rollout steps between two validations; 0: only before and after training; auto: at most a tenth of all responses
pipeline: none       # one_step: generate a rollout step while the previous one trains (off-policy by one step)

limits:              # the run stops after the rollout step that reaches one of these; null: no limit
  max_responses: ${sizes.max_responses}  # the run ends after this many responses, including filtered and pilot ones
  max_tokens: null     # generated tokens of these responses
  max_seconds: null    # wall time, summed over resumes
  max_updates: null    # optimizer steps, without skipped ones
  max_own_responses: null  # like max_responses, but excludes responses that the algorithm adds; for algorithms that add responses, the default limit applies to this setting instead

hydra:
  run:
    dir: .             # rlzoo creates run_dir
  sweep:               # --multirun: a directory per job in run_dir, named by its settings
    dir: ${path:${run_dir}}
    subdir: ${job_name:${hydra.job.num},${hydra.job.override_dirname}}
  callbacks:
    rlzoo:             # lets a sweep list classes, and collects its failed jobs
      _target_: rlzoo.config.sweeps.SweepCallback
  output_subdir: null  # config.yaml in run_dir is the resolved configuration
  job:
    chdir: false
  job_logging:
    formatters:
      simple:
        format: "%(message)s"
    handlers:
      console:
        class: logging.StreamHandler
        formatter: simple
        stream: ext://sys.stdout
    root:
      handlers: [console]
      level: INFO
    loggers:             # a line for each request to the hub
      httpx: {level: WARNING}
      httpx2: {level: WARNING}
