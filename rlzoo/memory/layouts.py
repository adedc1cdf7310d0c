"""The rules by which `strategy=auto` and `engine.tensor_parallel=auto` choose among layouts.

The estimates behind them were not measured, so a layout that is less simple must be clearly faster.
"""

from collections.abc import Sequence
from typing import NamedTuple

from rlzoo.memory.formulas import Sharding
from rlzoo.memory.inputs import MemoryInputs

# A layout is clearly faster than one whose rollout step takes more than so many times as long.
NEARLY_EQUAL = 1.1
# Tensor parallelism has to make generation so many times as fast.
MIN_GENERATION_GAIN = 1.5
# The strategies that `auto` may choose, from the simplest on.
SHARDINGS: tuple[Sharding, ...] = ("ddp", "zero2", "zero3", "fsdp")
# What has trained and resumed with tensor parallelism under each of these strategies, in
# tests/simulated_gpu/test_tensor_parallel.py. With any other feature of
# `rlzoo.config.assembly.layout_limits.engine_features`, `auto` keeps one GPU for each engine.
RUN_WITH_TENSOR_PARALLELISM = {"LoRA", "a critic", "partial rollouts", "extend_rollouts"}


class Layout(NamedTuple):
    """How trainer and inference engine are spread over the GPUs."""

    sharding: Sharding
    tensor_parallel: int | None  # None unless vLLM generates on the trainer's GPUs.
    offload: bool = False  # Whether ZeRO keeps its states in host memory.

    @property
    def strategy(self) -> str:
        """The name of its file in conf/strategy."""
        name = self.sharding.replace("zero", "deepspeed_zero")
        return f"{name}_offload" if self.offload and self.sharding == "zero3" else name

    @property
    def engine_gpus(self) -> int:
        return self.tensor_parallel or 1

    def __str__(self) -> str:
        """Returns it as on the command line."""
        settings = [f"strategy={self.strategy}"]
        if self.offload and self.sharding != "zero3":
            settings.append("strategy.offload=true")
        if self.tensor_parallel is not None:
            settings.append(f"engine.tensor_parallel={self.tensor_parallel}")
        return " ".join(settings)


class Candidate(NamedTuple):
    """A layout that fits, with the estimated seconds of a typical rollout step."""

    layout: Layout
    generation: float
    step: float  # It includes generation.


def layout_of(inputs: MemoryInputs) -> Layout:
    tensor_parallel = None if inputs.step is None else inputs.engine.parallel
    return Layout(inputs.setting.sharding, tensor_parallel, inputs.setting.offload)


def parallel_sizes(inputs: MemoryInputs) -> tuple[int, ...]:
    """Returns the powers of two that split a machine's GPUs, the heads of keys and values, and the
    MLP evenly."""
    counts = (inputs.engine.max_parallel, inputs.shape.key_heads, inputs.shape.inner)
    sizes = (2**power for power in range(inputs.engine.max_parallel.bit_length()))
    return tuple(size for size in sizes if not any(count % size for count in counts))


def choose(candidates: Sequence[Candidate], has_nvlink: bool) -> Candidate:
    """Returns the simplest layout that no other beats clearly. An engine gets several GPUs only if
    it does not fit on one, or if they have NVLink and generate much faster."""
    if not any(x.layout.engine_gpus == 1 for x in candidates):
        return simplest(candidates)

    def is_eligible(candidate: Candidate) -> bool:
        if candidate.layout.engine_gpus == 1:
            return True
        return has_nvlink and generation_gain(candidate, candidates) >= MIN_GENERATION_GAIN

    return simplest([*filter(is_eligible, candidates)])


def simplest(candidates: Sequence[Candidate]) -> Candidate:
    """Returns, of the nearly fastest: DeepSpeed before FSDP, then the fewest GPUs for an engine,
    and then the lowest stage of ZeRO."""

    def complexity(candidate: Candidate) -> tuple[bool, int, str]:
        layout = candidate.layout
        return layout.sharding == "fsdp", layout.engine_gpus, layout.sharding

    limit = NEARLY_EQUAL * min(x.step for x in candidates)
    return min((x for x in candidates if x.step <= limit), key=complexity)


def generation_gain(candidate: Candidate, candidates: Sequence[Candidate]) -> float:
    """Returns how many times as fast a layout generates as without tensor parallelism: with its own
    strategy, or with the one that `auto` would then choose if that generates faster."""
    single = [x for x in candidates if x.layout.engine_gpus == 1]
    same_strategy = [x for x in single if x.layout.sharding == candidate.layout.sharding]
    return min(x.generation for x in [simplest(single), *same_strategy]) / candidate.generation
