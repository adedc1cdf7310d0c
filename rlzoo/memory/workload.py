"""What the memory of a run depends on: its algorithm, its devices and its sizes."""

from __future__ import annotations

from collections.abc import Iterable, Mapping
from typing import TYPE_CHECKING, Any, Literal, NamedTuple, Protocol

from lightning import Trainer
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.callbacks import ModelCheckpoint
from lightning.pytorch.plugins.io import AsyncCheckpointIO
from lightning.pytorch.strategies import DeepSpeedStrategy, ModelParallelStrategy

from rlzoo.learning.traits import Described
from rlzoo.memory.formulas import Sharding
from rlzoo.types import NormOf
from rlzoo.utils.plain_values import value_at
from rlzoo.utils.targets import Node, is_kind, target_of

if TYPE_CHECKING:
    from rlzoo.logs.limits import AddedResponses
    from rlzoo.models.origin import Origin
    from rlzoo.models.source import PolicySource

ZERO_STAGES: dict[int, Sharding] = {1: "zero1", 2: "zero2", 3: "zero3"}


class Saves(NamedTuple):
    """What a run's checkpoint callbacks write."""

    weights: bool = False  # whether the run saves checkpoints at all
    optimizer: bool = False  # whether its checkpoints include the optimizer's states
    # Whether rlzoo's `Checkpoint` also gathers the best-scoring weights into a single file.
    best_weights: bool = False


class Hardware(NamedTuple):
    """The devices of a Trainer, and how it uses them."""

    on_gpu: bool
    devices: int  # per machine
    num_nodes: int
    precision: str
    sharding: Sharding = "ddp"
    offload: bool = False  # whether ZeRO keeps its states in host memory
    # Whether a background thread saves checkpoints. The thread reads a copy of the trainer's state,
    # which takes device memory.
    saves_asynchronously: bool = False
    is_integrated: bool = False  # whether the GPU shares the host's memory
    bucket: int | None = None  # DeepSpeed's `reduce_bucket_size`, if it is set
    device_ids: tuple[int, ...] = ()  # Empty means the first `devices` of the machine.
    saves: Saves = Saves()

    @property
    def accelerator(self) -> str:
        return "gpu" if self.on_gpu else "cpu"


class Generation(NamedTuple):
    """How a run generates responses."""

    responses_per_step: int
    # The most responses in a step. It exceeds `responses_per_step` only with `max_step_ratio`.
    largest_step: int
    val_responses: int
    # The inference engine's config; None if the user's code has already built the engine.
    engine: Node | None
    # The reward's config; None if the user's code has already built the reward.
    reward: Node | None
    # The parameters over which the sampler takes gradient norms; None if it needs no norms.
    norm_of: NormOf | None
    prefetch: bool
    partial_rollout_tokens: int | None = None
    offload_trainer: bool | Literal["auto"] = "auto"
    max_staleness: int = 0
    max_oversampling: int = 1  # see `Sampler`
    responses_per_prompt: int = 1
    # `tensor_parallel` is the value chosen for `engine.tensor_parallel=auto`. `parallel_sizes`
    # lists the values that `auto` may choose from.
    tensor_parallel: int = 1
    parallel_sizes: tuple[int, ...] = (1,)
    pilots: int = 0  # the most pilot responses that the sampler generates at once
    mask_size: int = 0  # the expected number of tokens that top-p and top-k keep; 0 without them


class Trainee(Described, Protocol):
    """The code that trains the policy, as far as building a run and its memory depend on it.

    That is a `PolicyAlgorithm`, or a `PlainTraining` for a user's own training code.
    """

    policy_source: PolicySource
    policy_origin: Origin
    has_auto_microbatches: bool
    tokens_per_microbatch: int
    routing_replay: bool

    @property
    def optimizer_factory(self) -> object: ...

    @property
    def extends_rollouts(self) -> bool: ...

    def estimate_added(self) -> AddedResponses | None: ...


class Workload(NamedTuple):
    """Everything about a run that is needed to estimate its memory."""

    # The algorithm's models need not be built yet.
    algo: Trainee
    # The arguments of `load_policy`. Missing ones have their defaults.
    policy_options: Mapping[str, Any]
    hardware: Hardware
    max_prompt_tokens: int
    max_response_tokens: int
    # None for supervised training, which generates no responses
    generation: Generation | None
    has_suites: bool = False  # whether validation includes benchmarks besides the run's data
    # Each validation may set its own limit on the response length. This is the largest of those
    # limits, in tokens.
    val_response_tokens: int = 0
    # Whether a user's agent program drives generation. It writes its own prompts, and may produce
    # any number of sequences.
    has_agent: bool = False
    has_environment: bool = False  # whether responses are episodes, with tools or an agent
    refused_shardings: tuple[Sharding, ...] = ()  # the strategies that the run cannot use
    frozen_names: frozenset[str] = frozenset()  # the policy's weights that the user has frozen


def trainer_hardware(trainer: Trainer) -> Hardware:
    strategy = trainer.strategy
    # Only DeepSpeed's strategy has a config with a `zero_optimization` section.
    zero = (getattr(strategy, "config", None) or {}).get("zero_optimization", {})
    return Hardware(
        on_gpu=not isinstance(trainer.accelerator, CPUAccelerator),
        devices=trainer.num_devices,
        num_nodes=trainer.num_nodes,
        precision=str(trainer.precision),
        sharding=sharding(type(strategy), zero.get("stage", 0)),
        offload=offloads_optimizer(zero),
        saves_asynchronously=saves_asynchronously(trainer),
        bucket=bucket_size(zero),
        device_ids=tuple(trainer.device_ids),
        saves=callback_saves(trainer.checkpoint_callbacks),
    )


def callback_saves(callbacks: Iterable[object]) -> Saves:
    """Returns what Lightning's `ModelCheckpoint`s and rlzoo's subclass `Checkpoint` write."""
    checkpoints = [x for x in callbacks if isinstance(x, ModelCheckpoint)]
    saving = [x for x in checkpoints if x.save_top_k or x.save_last]
    return Saves(
        weights=bool(saving),
        optimizer=any(not x.save_weights_only for x in saving),
        best_weights=any(getattr(x, "keep_best", 0) for x in saving),
    )


def offloads_optimizer(zero: Node, default: bool = False) -> bool:
    """Returns whether ZeRO's options move the optimizer's states off the device."""
    if "offload_optimizer" not in zero:
        return default
    return value_at(zero, "offload_optimizer.device") not in (None, "none")


def bucket_size(zero: Node) -> int | None:
    """Returns `reduce_bucket_size` from ZeRO's options, or None if it is missing or "auto"."""
    size = zero.get("reduce_bucket_size")
    return int(size) if isinstance(size, int | float) else None


def saves_asynchronously(trainer: Trainer) -> bool:
    """Returns whether checkpoints are saved in a thread.

    Lightning's plugin may do that, or rlzoo's `Checkpoint`, which wraps it.
    """
    io = trainer.strategy.checkpoint_io
    by_callback = any(getattr(x, "asynchronous", False) for x in trainer.checkpoint_callbacks)
    return by_callback or isinstance(getattr(io, "plugin", io), AsyncCheckpointIO)


def sharding(strategy: object, stage: int) -> Sharding:
    """Returns how a strategy class shards the model; `stage` is DeepSpeed's ZeRO stage."""
    if is_kind(strategy, DeepSpeedStrategy):
        return ZERO_STAGES.get(stage, "ddp")
    return "fsdp" if is_kind(strategy, ModelParallelStrategy) else "ddp"


# --- from a configuration -----------------------------------------------------------------------


def on_gpu(cfg: Node) -> bool:
    return cfg["trainer"]["accelerator"] in ("gpu", "cuda")


def sharding_of(cfg: Node) -> Sharding:
    return sharding(target_of(cfg["strategy"]), cfg["strategy"].get("stage", 0))


def configured_saves(cfg: Node) -> Saves:
    """Returns what `callbacks.checkpoint` writes."""
    node = value_at(cfg, "callbacks.checkpoint")
    if not node:
        return Saves()
    # A callback object that the user passed is in `instance`; see `rlzoo.records.local.node`.
    if (callback := getattr(target_of(node), "instance", None)) is not None:
        return callback_saves([callback])
    keeps_best = bool(node.get("monitor")) and node.get("keep_best") != 0
    return Saves(weights=True, optimizer=True, best_weights=keeps_best)


def configured_hardware(cfg: Node) -> Hardware:
    """Returns the hardware that a config describes.

    The config is that of a run, or that of an evaluation, which has no strategy.
    """
    hardware = Hardware(
        on_gpu=on_gpu(cfg),
        devices=cfg["trainer"]["devices"],
        num_nodes=cfg["trainer"].get("num_nodes", 1),
        precision=str(cfg["trainer"]["precision"]),
        saves_asynchronously=bool(value_at(cfg, "callbacks.checkpoint.asynchronous")),
    )
    if "strategy" not in cfg:
        return hardware
    options = cfg["strategy"].get("options") or {}
    return hardware._replace(
        sharding=sharding_of(cfg),
        offload=offloads_optimizer(options, bool(cfg["strategy"].get("offload"))),
        bucket=bucket_size(options),
        saves=configured_saves(cfg),
    )
