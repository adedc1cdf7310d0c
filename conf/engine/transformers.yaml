# Batched generation with a transformers model in the trainer's process, on any device
_target_: rlzoo.engines.transformers.TransformersEngine
policy: ${model}         # without adapters; weight syncs replace its weights
max_rows: auto           # responses generated at once; auto: as many as fit at maximum length, at most 1024
device: auto             # where the engine generates, such as cpu or cuda; auto: the trainer's device
precision: ${trainer.precision}  # bf16-*: bfloat16 weights; 32-true: model.dtype
