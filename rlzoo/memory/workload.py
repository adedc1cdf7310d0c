"""What the memory of a run depends on: its algorithm, its devices and its sizes."""

from collections.abc import Mapping
from typing import Any, Literal, NamedTuple, Protocol

from lightning import Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DeepSpeedStrategy, ModelParallelStrategy

from rlzoo.learning.traits import Described
from rlzoo.logs.limits import AddedResponses
from rlzoo.memory.formulas import Sharding
from rlzoo.types import OptimizerFactory
from rlzoo.utils.targets import Node, is_kind, target_of
from rlzoo.utils.values import value_at

ZERO_STAGES: dict[int, Sharding] = {1: "zero1", 2: "zero2", 3: "zero3"}


class Hardware(NamedTuple):
    """The devices of a Trainer, and how it uses them."""

    on_gpu: bool
    devices: int  # of a machine
    num_nodes: int
    precision: str
    sharding: Sharding = "ddp"
    offload: bool = False  # whether weights and optimizer are in host memory
    saves_asynchronously: bool = False  # from a copy of the trainer on its device
    is_integrated: bool = False  # whether the GPU's memory is that of the host

    @property
    def accelerator(self) -> str:
        return "gpu" if self.on_gpu else "cpu"


class Generation(NamedTuple):
    """How a run generates responses."""

    responses_per_step: int
    val_responses: int
    engine: Node | None  # its settings; None if the program has built the engine
    reward: Node | None  # likewise
    has_pilots: bool
    prefetch: bool
    partial_rollout_tokens: int | None = None
    offload_trainer: bool | Literal["auto"] = "auto"
    max_staleness: int = 0
    max_oversampling: int = 1  # see `Sampler`
    responses_per_prompt: int = 1
    # The value that `engine.tensor_parallel=auto` has taken, and those that it may take.
    tensor_parallel: int = 1
    parallel_sizes: tuple[int, ...] = (1,)


class ScoringPasses(Protocol):
    """What the forecast reads of `LogprobPasses`."""

    @property
    def read_scores(self) -> tuple[str, ...]: ...

    def unscored_updates(self, first: bool) -> int: ...


class Trainable(Described, Protocol):
    """What the forecast reads of a `PolicyAlgorithm`."""

    optimizer_factory: OptimizerFactory
    has_auto_microbatches: bool
    tokens_per_microbatch: int

    @property
    def extends_rollouts(self) -> bool: ...

    @property
    def logprob_passes(self) -> ScoringPasses: ...

    def configure_optimizers(self) -> object: ...

    def estimate_added(self) -> AddedResponses | None: ...


class Workload(NamedTuple):
    """A run, as the memory forecast sees it."""

    algo: Trainable  # constructed; its models are not built
    policy_options: Mapping[str, Any]  # arguments of `load_policy`; defaults for missing ones
    hardware: Hardware
    max_prompt_tokens: int
    max_response_tokens: int
    generation: Generation | None  # None: supervised training
    has_suites: bool = False  # whether validation has prompts from outside the data
    val_response_tokens: int = 0  # the highest length limit that a validation has of its own
    has_agent: bool = False  # which writes its own prompts, and any number of sequences


def trainer_hardware(trainer: Trainer) -> Hardware:
    strategy = trainer.strategy
    zero = (getattr(strategy, "config", None) or {}).get("zero_optimization", {})  # of DeepSpeed
    return Hardware(
        on_gpu=not isinstance(trainer.accelerator, CPUAccelerator),
        devices=trainer.num_devices,
        num_nodes=trainer.num_nodes,
        precision=str(trainer.precision),
        sharding=sharding(type(strategy), zero.get("stage", 0)),
        offload="offload_optimizer" in zero,
        saves_asynchronously=saves_asynchronously(trainer),
    )


def saves_asynchronously(trainer: Trainer) -> bool:
    """Whether Lightning's plugin or rlzoo's `Checkpoint`, which wraps it, saves in a thread."""
    io = trainer.strategy.checkpoint_io
    by_callback = any(getattr(x, "asynchronous", False) for x in trainer.checkpoint_callbacks)
    return by_callback or isinstance(getattr(io, "plugin", io), AsyncCheckpointIO)


def sharding(strategy: object, stage: int) -> Sharding:
    """How a class of strategy shards; `stage` is DeepSpeed's."""
    if is_kind(strategy, DeepSpeedStrategy):
        return ZERO_STAGES.get(stage, "ddp")
    return "fsdp" if is_kind(strategy, ModelParallelStrategy) else "ddp"


# --- from a configuration -----------------------------------------------------------------------


def on_gpu(cfg: Node) -> bool:
    return cfg["trainer"]["accelerator"] in ("gpu", "cuda")


def sharding_of(cfg: Node) -> Sharding:
    return sharding(target_of(cfg["strategy"]), cfg["strategy"].get("stage", 0))


def configured_hardware(cfg: Node) -> Hardware:
    """The hardware of a run, or that of an evaluation, which has no strategy."""
    hardware = Hardware(
        on_gpu=on_gpu(cfg),
        devices=cfg["trainer"]["devices"],
        num_nodes=cfg["trainer"].get("num_nodes", 1),
        precision=str(cfg["trainer"]["precision"]),
        saves_asynchronously=bool(value_at(cfg, "callbacks.checkpoint.asynchronous")),
    )
    if "strategy" not in cfg:
        return hardware
    return hardware._replace(
        sharding=sharding_of(cfg), offload=bool(cfg["strategy"].get("offload"))
    )
