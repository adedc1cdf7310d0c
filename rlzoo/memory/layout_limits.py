"""Finds reasons that rule out a sharding strategy or tensor parallelism for `auto`.

The reasons are checks that would fail when the run starts, and combinations that have never been
run.
"""

from lightning.pytorch.callbacks import WeightAveraging

from rlzoo.memory.formulas import Sharding
from rlzoo.memory.inputs import MemoryInputs, optimizer_name
from rlzoo.memory.workload import Workload
from rlzoo.models.lora.adapters import lora_settings
from rlzoo.utils.overriding import overrides
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import Node, is_kind, is_node, target_of

# An algorithm must not override these hooks under DeepSpeed. Each value is the advice for the error
# message.
REFUSED_UNDER_DEEPSPEED = {
    "training_step": (
        "DeepSpeed calls it for each microbatch. Change the loss in `total_loss`, and log there or"
        " in `on_train_batch_end`."
    ),
    "backward": "DeepSpeed runs the backward pass itself. Change the loss in `total_loss`.",
}
# ZeRO runs the optimizer on flattened partitions of the weights. That is correct only for
# optimizers that update each weight independently.
ELEMENTWISE_OPTIMIZERS = ("AdamW", "Adam", "SGD", "AdamW8bit", "Adam8bit")
ZERO: tuple[Sharding, ...] = ("zero2", "zero3")
SHARDED: tuple[Sharding, ...] = (*ZERO, "fsdp")


def strategy_obstacles(cfg: Node, workload: Workload, has_deepspeed: bool) -> dict[Sharding, str]:
    """Maps each strategy that the run cannot use to the first reason against it."""
    algo = workload.algo
    options = workload.policy_options
    lora = options.get("lora")
    has_expert_adapters = lora is not None and lora_settings(lora).get("experts")
    norm_of = workload.generation and workload.generation.norm_of
    has_backward_norms = norm_of not in (None, "head")
    is_elementwise = optimizer_name(algo) in ELEMENTWISE_OPTIMIZERS
    hooks = [hook for hook in REFUSED_UNDER_DEEPSPEED if overrides(algo, hook)]
    rules: list[tuple[object, tuple[Sharding, ...], str]] = [
        (options.get("quantization"), SHARDED, "model.quantization needs DDP"),
        (workload.hardware.saves_asynchronously, SHARDED, "asynchronous checkpoints need DDP"),
        (not has_deepspeed, ZERO, "DeepSpeed is not installed"),
        (hooks, ZERO, f"DeepSpeed doesn't support the algorithm's custom {' and '.join(hooks)}"),
        (
            not is_elementwise,
            ZERO,
            "DeepSpeed flattens weights, which this optimizer may not support",
        ),
        (
            overrides(algo, "setup"),
            ("zero3",),
            "with ZeRO-3, the policy isn't available yet in the algorithm's setup()",
        ),
        (has_expert_adapters, ("zero3",), "ZeRO-3 doesn't support model.lora.experts"),
        (averages_weights(cfg), ("zero3", "fsdp"), "WeightAveraging needs unsharded weights"),
        (
            has_backward_norms,
            ("zero3", "fsdp"),
            f"sampler.norm_of={norm_of} needs unsharded weights",
        ),
    ]
    obstacles: dict[Sharding, str] = {}
    for applies, shardings, reason in rules:
        if applies:
            obstacles = dict.fromkeys(shardings, reason) | obstacles
    return obstacles


def averages_weights(cfg: Node) -> bool:
    targets = (target_of(node) for node in (cfg.get("callbacks") or {}).values() if is_node(node))
    # If the user passed a callback object, the `_target_` is a wrapper that holds the object in its
    # attribute `instance`.
    callbacks = (getattr(target, "instance", target) for target in targets)
    return any(is_kind(x, WeightAveraging) or isinstance(x, WeightAveraging) for x in callbacks)


def engine_features(
    cfg: Node, workload: Workload, inputs: MemoryInputs, has_environment: bool
) -> list[str]:
    """Returns the features of the run, such as LoRA, that matter for tensor parallelism.

    These features change what vLLM holds in memory, or how the ranks call it.
    """
    generation = workload.generation
    assert generation is not None
    setting = inputs.setting
    options = value_at(cfg, f"{inputs.engine.key}.options") or {}
    features = {
        "tools and agents": has_environment,
        "max_staleness": generation.max_staleness,
        "replay": value_at(cfg, "datamodule.replay"),
        "float32": setting.compute_dtype == "float32",
        "LoRA": setting.adapters is not None,
        "quantization": setting.quantized,
        "a critic": setting.critic,
        "a teacher": workload.algo.traits.teacher_models or workload.algo.traits.is_own_teacher,
        "partial rollouts": generation.partial_rollout_tokens,
        "extend_rollouts": workload.algo.extends_rollouts,
        "offload_trainer": generation.offload_trainer is True,
        "images": inputs.tower,
        "experts": inputs.shape.experts,
        "recurrent layers": inputs.shape.row_states,
        "speculative decoding": any(str(name).startswith("spec") for name in options),
    }
    return [name for name, value in features.items() if value]
