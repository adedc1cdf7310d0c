"""Resolves `strategy=auto` and `engine.tensor_parallel=auto` for a run on several GPUs.

A layout is a sharding strategy together with the number of GPUs per inference engine. The rules for
choosing one are in `rlzoo.memory.layouts`. The choice depends only on the settings, the model's
config, the size of the data, and the machine's hardware and packages. So identical machines agree
without communicating.
"""

import functools
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING, Any, NamedTuple, cast

import yaml
from transformers import PreTrainedModel

from rlzoo.config.assembly.build_inputs import Assumptions, Given
from rlzoo.config.assembly.step_time import StepSize, trainer_seconds, trainer_work
from rlzoo.config.names import AUTO_STRATEGY
from rlzoo.config.settings import Settings
from rlzoo.memory import layouts
from rlzoo.memory.forecast import (
    TENSOR_PARALLEL,
    Forecast,
    exceeding_phase,
    forecast_memory,
    forecast_phases,
    gb,
    step_generation_seconds,
)
from rlzoo.memory.formulas import Sharding
from rlzoo.memory.host import host_memory
from rlzoo.memory.inputs import SLACK, MemoryInputs, with_tensor_parallel
from rlzoo.memory.layout_limits import SHARDED, engine_features, strategy_obstacles
from rlzoo.memory.layouts import Candidate, Layout, layout_of
from rlzoo.memory.loading import loading_bytes
from rlzoo.memory.speed import PROMPT_LENGTH, RESPONSE_LENGTH, with_known_speed
from rlzoo.memory.workload import Workload
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import value_at

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


class Choice(NamedTuple):
    """A GPU layout (sharding and tensor parallelism), and the reasons why `auto` chose it."""

    layout: Layout
    reasons: Sequence[str]


class LayoutSearch:
    """Estimates memory and speed for each way to shard a run over GPUs, and picks one.

    Args:
        model: the policy model, on the meta device.
        machine: the machine to plan for, which must have a GPU.
        read_inputs: a function that returns the memory forecast's inputs for a workload on
            `machine`.

    Attributes:
        inputs: the forecast's inputs for the run as configured. Settings that are `auto` count as
            DDP and as one GPU per engine.
        obstacles: for each strategy that the run cannot use, the reason.
        untried: the run's features that have never been run with tensor parallelism.
        sizes: the values that `engine.tensor_parallel=auto` may take.
    """

    def __init__(
        self,
        cfg: Settings,
        given: Given,
        workload: Workload,
        model: PreTrainedModel,
        machine: Assumptions,
        read_inputs: Callable[[Workload], MemoryInputs],
    ) -> None:
        assert machine.gpu is not None
        self.cfg = cfg
        self.workload = workload
        self.model = model
        self.machine = machine
        self.gpu = with_known_speed(machine.gpu)
        self.inputs_for = functools.cache(lambda x: read_inputs(with_sharding(workload, x)))
        self.inputs = self.inputs_for(workload.hardware.sharding)
        self.obstacles = strategy_obstacles(cfg, workload, machine.has_deepspeed)
        self.untried: list[str] = []
        self.sizes: tuple[int, ...] = (1,)
        if self.inputs.step is not None:
            has_environment = given.environment is not None or bool(cfg.get("environment"))
            features = engine_features(cfg, workload, self.inputs, has_environment)
            self.untried = [x for x in features if x not in layouts.RUN_WITH_TENSOR_PARALLELISM]
            self.sizes = (1,) if self.untried else layouts.parallel_sizes(self.inputs)

    def forecasts(self, shardings: Iterable[Sharding], size: int | None) -> list[Forecast]:
        """Returns the memory estimate of each GPU layout. `size` is as in `fitting`."""
        sizes = self.sizes if size is None else (size,)
        inputs = [with_tensor_parallel(self.inputs_for(x), n) for x in shardings for n in sizes]
        return [x for x in map(forecast_memory, inputs) if size or has_run(x)]

    def fits(self, forecast: Forecast) -> bool:
        fits_host = host_memory(forecast).required <= self.machine.host_bytes
        return exceeding_phase(forecast) is None and fits_host

    def fitting(self, shardings: Iterable[Sharding], size: int | None) -> list[Forecast]:
        """Returns the memory estimates of those GPU layouts that fit into memory.

        A layout is skipped if it may exhaust host memory, as in loading, unless nothing else fits.

        Args:
            size: the number of GPUs per engine. None tries every number that `auto` may choose.
        """
        forecasts = [x for x in self.forecasts(shardings, size) if self.fits(x)]
        host_bytes = self.machine.host_bytes
        loadable = [x for x in forecasts if not fills_host(x.inputs, host_bytes)] or forecasts
        return [x for x in loadable if host_memory(x).peak <= host_bytes] or loadable

    def fitting_gpus(self, shardings: Iterable[Sharding], size: int | None) -> list[Forecast]:
        """Returns the estimates of the layouts that fit the GPUs and need the least host memory."""
        forecasts = [x for x in self.forecasts(shardings, size) if exceeding_phase(x) is None]
        least = min((host_memory(x).required for x in forecasts), default=0)
        return [x for x in forecasts if host_memory(x).required == least]

    def allowed(self, shardings: Iterable[Sharding]) -> list[Sharding]:
        return [sharding for sharding in shardings if sharding not in self.obstacles]

    def all_layouts(self) -> list[Forecast]:
        """Returns a memory estimate for each allowed GPU layout that fits.

        The layout in the settings is ignored.
        """
        return self.fitting(self.allowed(layouts.SHARDINGS), None)

    @property
    def ddp_fits(self) -> bool:
        """Whether the run fits into memory as configured, without further sharding.

        An unknown optimizer is counted as stateless here, because it may keep no state at all.
        """
        inputs = self.inputs
        if inputs.is_estimate:
            inputs = inputs._replace(setting=inputs.setting._replace(moments=0))
        return self.fits(forecast_memory(inputs))

    def choose(self, has_auto_strategy: bool) -> Choice:
        """Chooses the strategy and tensor parallelism where they are set to `auto`.

        If no choice fits into memory, `strategy=auto` takes the one that comes closest.
        """
        engine = self.inputs.engine
        size = None if engine.is_parallel_auto else engine.parallel
        shards = has_auto_strategy and not self.ddp_fits
        sharded = self.allowed(SHARDED) if shards else []
        configured = [self.inputs.setting.sharding]
        forecasts = self.fitting(sharded, size) or self.fitting(configured, size)
        # If only host memory is short, `check_host_memory` reports that for the closest layout.
        forecasts = forecasts or self.fitting_gpus(sharded or configured, size)
        if not forecasts:
            return self.leanest(size) if shards else Choice(layout_of(self.inputs), [])
        candidates = self.timed(forecasts)
        chosen = layouts.choose(candidates, self.gpu.nvlink is not None)
        reasons = self.strategy_reasons(chosen, candidates, shards) if has_auto_strategy else []
        if engine.is_parallel_auto:
            reasons.append(self.engine_reason(chosen, candidates))
        return Choice(chosen.layout, reasons)

    def leanest(self, size: int | None) -> Choice:
        """Returns the allowed GPU layout that needs the least memory, for a run that none fits.

        `size` is as in `fitting`.
        """
        if not self.allowed(SHARDED):
            return Choice(layout_of(self.inputs), [self.obstacles["fsdp"]])
        smallest = min(self.forecasts(self.allowed(layouts.SHARDINGS), size), key=needed_bytes)
        needed = f"this one needs the least memory, {gb(needed_bytes(smallest))} GB per GPU"
        return Choice(layout_of(smallest.inputs), ["no layout fits", needed])

    def keep(self, resumed: Mapping[str, Any]) -> Choice:
        """Returns the GPU layout of a resumed run, which keeps its saved strategy.

        The number of GPUs per engine changes only if `auto` cannot use the recorded number.
        """
        inputs = self.inputs
        if inputs.engine.is_parallel_auto:
            size = recorded_parallel(resumed)
            if size not in self.sizes:
                return self.choose(has_auto_strategy=False)
            inputs = with_tensor_parallel(inputs, size)
        return Choice(layout_of(inputs), ["the resumed run used it"])

    def workload_in(self, layout: Layout) -> Workload:
        workload = with_sharding(self.workload, layout.sharding)
        if workload.generation is None:
            return workload
        generation = workload.generation._replace(
            tensor_parallel=layout.engine_gpus, parallel_sizes=self.sizes
        )
        return workload._replace(generation=generation)

    def timed(self, forecasts: Iterable[Forecast]) -> list[Candidate]:
        """Estimates the seconds per rollout step in each GPU layout.

        Responses are assumed to reach half of the length limit.
        """
        data = self.cfg.datamodule
        step = StepSize(
            responses=data.get("responses_per_step") or data.get("batch_size") or 1,
            group=data.get("responses_per_prompt") or 1,
            prompt=PROMPT_LENGTH * self.workload.max_prompt_tokens,
            mean=RESPONSE_LENGTH * self.workload.max_response_tokens,
        )
        # Only rlzoo's algorithms train on several GPUs.
        algo = cast("PolicyAlgorithm", self.workload.algo)
        work = trainer_work(algo, self.model, self.inputs, step)
        candidates = []
        for forecast in forecasts:
            generation = step_generation_seconds(forecast, self.gpu)
            trainer = sum(trainer_seconds(forecast, self.gpu, work).values())
            layout = layout_of(forecast.inputs)
            candidates.append(Candidate(layout, generation + trainer, needs_offload(forecast)))
        return candidates

    # --- the reasons ------------------------------------------------------------------------

    def strategy_reasons(
        self, chosen: Candidate, candidates: Sequence[Candidate], shards: bool
    ) -> list[str]:
        if not shards:
            return ["DDP fits"]
        if chosen.layout.sharding == "ddp":
            return [self.obstacles.get("fsdp", "no sharded strategy fits")]
        reasons = ["DDP does not fit"]
        if chosen.layout.sharding != "fsdp":
            return reasons
        if with_zero := [x for x in candidates if x.layout.sharding != "fsdp"]:
            other = layouts.choose(with_zero, self.gpu.nvlink is not None)
            if other.layout.engine_gpus <= chosen.layout.engine_gpus or other.step > chosen.step:
                gain = other.step / chosen.step
                return [*reasons, f"FSDP is an estimated {gain:.1f} times as fast as DeepSpeed"]
            return [*reasons, "DeepSpeed would leave too little memory for a single-GPU engine"]
        return [*reasons, self.obstacles.get("zero3", "DeepSpeed does not fit")]

    def engine_reason(self, chosen: Candidate, candidates: Sequence[Candidate]) -> str:
        if not any(x.layout.engine_gpus == 1 for x in candidates):
            return "the engine does not fit on one GPU"
        if chosen.layout.engine_gpus > 1:
            gain = layouts.step_gain(chosen, candidates)
            return f"tensor parallelism makes a step an estimated {gain:.2f} times as fast"
        if self.untried:
            return f"auto doesn't use tensor parallelism with {self.untried[0]}"
        if self.gpu.nvlink is None:
            return "these GPUs are not known to have NVLink"
        if self.sizes == (1,):
            return "no power of two divides both the GPUs per node and the model evenly"
        if all(x.layout.engine_gpus == 1 for x in candidates):
            return "auto doesn't use tensor parallelism with ZeRO-1 or with strategy.offload"
        # Where DDP fits, no other strategy was compared, and one of them may gain more.
        if chosen.layout.sharding == "ddp":
            return "tensor parallelism would gain too little under DDP"
        return "tensor parallelism would gain too little"


def with_sharding(workload: Workload, sharding: Sharding) -> Workload:
    hardware = workload.hardware
    if sharding == hardware.sharding:
        return workload
    return workload._replace(hardware=hardware._replace(sharding=sharding, offload=False))


def has_run(forecast: Forecast) -> bool:
    """Returns whether rlzoo has ever been run with this sharding and tensor parallelism.

    Tensor parallelism has not been run with ZeRO-1, or with ZeRO's optimizer on the CPU.
    """
    inputs = forecast.inputs
    is_usual = inputs.setting.sharding in layouts.SHARDINGS and not inputs.setting.offload
    return is_usual or inputs.engine.parallel == 1


def needs_offload(forecast: Forecast) -> bool:
    """Returns whether a run fits only because it moves the trainer to host memory."""
    if not forecast.offloaded:
        return False
    return exceeding_phase(forecast_phases(forecast.inputs, offloads=False)) is not None


def fills_host(inputs: MemoryInputs, host_bytes: float) -> bool:
    """Returns whether loading the models would exhaust the memory of a machine."""
    return loading_bytes(inputs) > (1 - SLACK["cpu"]) * host_bytes


def needed_bytes(forecast: Forecast) -> float:
    """Returns how many bytes each GPU would need for a run that does not fit."""
    beside_engine = sum(forecast.syncing.values()) - forecast.syncing.get("engine", 0)
    return max(forecast.phases["training"], beside_engine + forecast.inputs.engine.minimum)


def layout_line(layout: Layout, reasons: Sequence[str]) -> str:
    return f"The layout is {layout}, because {', and '.join(reasons)}." if reasons else ""


# --- the settings -------------------------------------------------------------------------------


def has_auto_strategy(cfg: Settings) -> bool:
    """Returns whether `strategy=auto` is set.

    The result is False with a user's own Trainer, whose settings have no strategy.
    """
    return bool(value_at(cfg, "strategy._target_") == AUTO_STRATEGY)


def replace_auto_strategy(cfg: Settings, settings: Mapping[str, Any]) -> None:
    """Replaces `strategy=auto` with the settings of another strategy, but keeps its timeout."""
    cfg.strategy = {**settings, "timeout": cfg.strategy.get("timeout", settings["timeout"])}


def strategy_settings(name: str) -> dict[str, Any]:
    """Reads a file of conf/strategy. The file must not include other files."""
    text = (conf_dir() / "strategy" / f"{name}.yaml").read_text("utf-8")
    return dict(yaml.safe_load(text))


def resumed_strategy(resumed: Mapping[str, Any]) -> dict[str, Any] | None:
    """Returns the strategy settings of a saved run, or None if the run was not sharded.

    The class comes from conf/, so that a checkpoint cannot decide what gets imported.
    """
    stored = resumed.get("strategy") or {}
    stage = stored.get("stage")
    if stage in (1, 2, 3):
        settings = strategy_settings(f"deepspeed_zero{stage}")
        return settings | {"offload": stored.get("offload") is True}
    is_fsdp = str(stored.get("_target_")).endswith(".FSDP")
    return strategy_settings("fsdp") if is_fsdp else None


def recorded_parallel(resumed: Mapping[str, Any]) -> int:
    """Returns the number of GPUs per inference engine in a saved run."""
    sizes = (value_at(resumed, key) for key in TENSOR_PARALLEL)
    return next((size for size in sizes if isinstance(size, int)), 1)


def keeps_layout(cfg: Settings, resumed: Mapping[str, Any]) -> bool:
    """Returns whether a resumed run keeps its sharding strategy and tensor parallelism.

    It does, unless `resume=weights` moves it to a different number of GPUs, or `strategy=auto`
    resumes a Trainer's run, whose record has no strategy.
    """
    if has_auto_strategy(cfg) and "strategy" not in resumed:
        return False
    if cfg.get("resume", "exact") == "exact":
        return True
    counts = ("trainer.devices", "trainer.num_nodes")
    return all(value_at(cfg, x) == value_at(resumed, x) for x in counts)
