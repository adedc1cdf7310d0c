# Components of the rollout loop. rlzoo/loop/step.py defines when each is called; null removes one.
# Any other key adds a callback. Lightning calls its hooks, and the loop calls on_boundary(run, algo).
rank_watch:
  _target_: rlzoo.callbacks.RankWatch
  patience: null         # seconds without a heartbeat after which a rank counts as dead; null: 30, or 120 in multi-node runs
  stall: 120.0           # seconds without progress on any rank after which the phase of each rank is logged
weight_sync:
  _target_: rlzoo.callbacks.WeightSync
  check: first           # when to compare weights of engine and trainer: first (at startup and after the first sleep), always, never
  probe_tolerance: null  # allowed log-prob difference in nats per token, for engines whose weights cannot be read; null: what rounding explains
logprob_check:
  _target_: rlzoo.callbacks.LogprobCheck
validation:
  _target_: rlzoo.callbacks.Validation
  every: ${val_every}
  suites: ${oc.select:eval,null}  # additional benchmarks, such as 'eval=[math500,amc23]'
rollout_log:
  _target_: rlzoo.callbacks.RolloutLog
  run_dir: ${run_dir}
  rollouts_every: 1      # rollout steps between two files of rollouts; 0: none
  print_responses: 0     # responses of each rollout step to print on the terminal
  peak_tflops: null      # peak TFLOPS of a device, for time/mfu; null: from the data sheet of the GPU, unknown for a CPU
checkpoint:
  _target_: rlzoo.callbacks.Checkpoint
  run_dir: ${run_dir}
  every: ${sizes.checkpoint_every}  # rollout steps between two checkpoints; model= sets it; null: by seconds only
  every_seconds: 1800.0  # also save after this many seconds; null: by steps only
  monitor: val/avg_at_${datamodule.val_responses}  # the column of metrics.csv that chooses the best checkpoint
  mode: auto             # min or max; auto: min for rlzoo's losses, else max
  keep_best: 1           # number of best checkpoints, which have weights only; the last one is always kept
  keep_every_n_steps: null  # also keep the whole checkpoint of every Nth rollout step; null: only the last one
  asynchronous: false    # write in a thread during training; not with DeepSpeed or FSDP
  save_frozen_weights: null  # whether LoRA checkpoints include the base weights; null: only if they come from a local directory, which may change; true: always; false: never
preemption:
  _target_: rlzoo.callbacks.Preemption
export:
  _target_: rlzoo.callbacks.Export
  run_dir: ${run_dir}
