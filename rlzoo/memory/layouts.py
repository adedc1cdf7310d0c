"""The rules that resolve `strategy=auto` and `engine.tensor_parallel=auto`.

A layout says how the trainer and the inference engine are spread over the GPUs. The time estimates
behind the rules were not measured, so a more complex layout must be clearly faster to be chosen.
"""

from collections.abc import Sequence
from typing import NamedTuple

from rlzoo.memory.formulas import Sharding
from rlzoo.memory.inputs import MemoryInputs

# A GPU layout (strategy and tensor parallelism) counts as tied with the fastest if its rollout step
# takes at most this many times as long.
NEARLY_EQUAL = 1.1
# If an engine fits on one GPU, tensor parallelism is chosen only if a rollout step takes at least
# this many times as long in the fastest layout without it.
MIN_STEP_GAIN = 1.25
# The strategies that `auto` may choose, the simplest first.
SHARDINGS: tuple[Sharding, ...] = ("ddp", "zero2", "zero3", "fsdp")
# `tensor_parallel=auto` may choose tensor parallelism for runs with these features. Each feature is
# tested under each strategy in `SHARDINGS`, and so is resuming
# (tests/simulated_gpu/test_tensor_parallel.py). If a run uses any other feature from
# `rlzoo.memory.layout_limits.engine_features`, `auto` keeps one GPU per engine.
RUN_WITH_TENSOR_PARALLELISM = {
    "LoRA",
    "a critic",
    "partial rollouts",
    "extend_rollouts",
    "offload_trainer",
    "experts",
    "recurrent layers",
}


class Layout(NamedTuple):
    """How trainer and inference engine are spread over the GPUs."""

    sharding: Sharding
    tensor_parallel: int | None  # None unless vLLM generates on the trainer's GPUs.
    offload: bool = False  # Whether ZeRO keeps its states in host memory.

    @property
    def strategy(self) -> str:
        """The name of the strategy's file in conf/strategy."""
        name = self.sharding.replace("zero", "deepspeed_zero")
        return f"{name}_offload" if self.offload and self.sharding == "zero3" else name

    @property
    def engine_gpus(self) -> int:
        return self.tensor_parallel or 1

    def __str__(self) -> str:
        """Returns the layout as command-line settings."""
        settings = [f"strategy={self.strategy}"]
        if self.offload and self.sharding != "zero3":
            settings.append("strategy.offload=true")
        if self.tensor_parallel is not None:
            settings.append(f"engine.tensor_parallel={self.tensor_parallel}")
        return " ".join(settings)


class Candidate(NamedTuple):
    """A GPU layout that fits into memory, with its estimated seconds per rollout step."""

    layout: Layout
    # seconds of the whole rollout step, including generation
    step: float
    # Whether the layout fits only if the trainer moves to host memory during generation.
    needs_offload: bool = False


def layout_of(inputs: MemoryInputs) -> Layout:
    tensor_parallel = None if inputs.step is None else inputs.engine.parallel
    return Layout(inputs.setting.sharding, tensor_parallel, inputs.setting.offload)


def parallel_sizes(inputs: MemoryInputs) -> tuple[int, ...]:
    """Returns the values that `tensor_parallel=auto` may choose from.

    These are the powers of two that divide a machine's GPUs, the key-value heads, the MLP's
    width and the heads of recurrent layers.
    """
    shape = inputs.shape
    counts = (inputs.engine.max_parallel, shape.key_heads, shape.inner, shape.state_parts)
    sizes = (2**power for power in range(inputs.engine.max_parallel.bit_length()))
    return tuple(size for size in sizes if not any(count % size for count in counts))


def choose(candidates: Sequence[Candidate], has_nvlink: bool) -> Candidate:
    """Returns the simplest GPU layout, unless another one is clearly faster.

    An engine gets several GPUs only if it does not fit on one, or if they make the whole rollout
    step much faster. The latter needs NVLink, unless one GPU has no room for engine and trainer.
    """
    unsplit = [x for x in candidates if x.layout.engine_gpus == 1]
    if not unsplit:
        return simplest(candidates)
    may_split = has_nvlink or all(x.needs_offload for x in unsplit)

    def is_eligible(candidate: Candidate) -> bool:
        if candidate.layout.engine_gpus == 1:
            return True
        return may_split and step_gain(candidate, candidates) >= MIN_STEP_GAIN

    return simplest([*filter(is_eligible, candidates)])


def simplest(candidates: Sequence[Candidate]) -> Candidate:
    """Returns the simplest GPU layout among those that are nearly as fast as the fastest.

    It prefers DeepSpeed to FSDP, then the fewest GPUs for an engine, and then the lowest ZeRO
    stage.
    """

    def complexity(candidate: Candidate) -> tuple[bool, int, str]:
        layout = candidate.layout
        return layout.sharding == "fsdp", layout.engine_gpus, layout.sharding

    limit = NEARLY_EQUAL * min(x.step for x in candidates)
    return min((x for x in candidates if x.step <= limit), key=complexity)


def step_gain(candidate: Candidate, candidates: Sequence[Candidate]) -> float:
    """Returns a layout's speedup of a rollout step over the fastest with one GPU per engine."""
    return min(x.step for x in candidates if x.layout.engine_gpus == 1) / candidate.step
