"""Estimates the hours of a planned run from the time per rollout step (`rlzoo.memory.speed`)."""

from __future__ import annotations

from collections.abc import Mapping
from functools import partial
from typing import TYPE_CHECKING, NamedTuple

from omegaconf import DictConfig
from transformers import PreTrainedModel

from rlzoo.cli.plan_work import Work
from rlzoo.cli.server_plan import plan_servers
from rlzoo.config.assembly.step_time import StepSize, trainer_seconds, trainer_work
from rlzoo.memory.forecast import Forecast, generation_seconds
from rlzoo.memory.inputs import MemoryInputs
from rlzoo.memory.speed import (
    PROMPT_LENGTH,
    GenerationWork,
    float32_experts_factor,
    passing_seconds,
    segment_length,
    update_passes,
)
from rlzoo.models.gpu_specs import Gpu

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

# A plan multiplies the time by data sheets with these lower and upper factors. They are fitted to
# contain the steps that other libraries have published (experiments/layouts/published.md).
ENGINE_RANGE = (0.9, 1.2)
TRAINER_RANGE = (1.0, 6.0)
# In asynchronous training, the trainer goes through these phases while servers generate. All other
# phases need both sides, or make one wait for the other.
UPDATE_PHASES = ("scoring", "teacher", "training", "communication")
PHASE_RANGES = {
    **dict.fromkeys(("generation", "added responses", "pilots", "validation"), ENGINE_RANGE),
    **dict.fromkeys((*UPDATE_PHASES, "planning"), TRAINER_RANGE),
    # The published steps give no time for moving the trainer, or for weight syncs.
    **dict.fromkeys(("offloading", "weight syncs"), (1.0, 1.0)),
}


class HoursEstimate(NamedTuple):
    """Estimates a run's hours for a given GPU layout and mean response length."""

    cfg: DictConfig
    algo: PolicyAlgorithm
    model: PreTrainedModel  # The model is on the meta device.
    gpu: Gpu
    # The value of `partial_rollout_tokens`, or None if responses are generated whole.
    segment_tokens: int | None

    @property
    def prompt(self) -> float:
        return PROMPT_LENGTH * int(self.cfg.datamodule.max_prompt_tokens)

    def by_phase(self, forecast: Forecast, work: Work) -> dict[str, float]:
        """Returns the estimated hours of each phase of the run.

        Generation is estimated only for vLLM, and weight syncs only for servers. The verifier,
        checkpoints and start-up are left out.
        """
        seconds = self.engine_seconds(forecast, work) | self.trainer_seconds(forecast, work)
        seconds["weight syncs"] = work.steps * forecast.inputs.server_sync.seconds
        return {name: value / 3600 for name, value in seconds.items() if value}

    def engine_seconds(self, forecast: Forecast, work: Work) -> dict[str, float]:
        inputs = forecast.inputs
        servers = plan_servers(self.cfg, inputs, self.gpu)
        if inputs.step is None and not (servers and servers.fits):
            return {}
        num_engines = inputs.setting.ranks / inputs.engine.parallel
        if servers:
            num_engines = servers.split.num_servers
        generate = servers.generation_seconds if servers else partial(generation_seconds, forecast)
        seconds = {}
        for name, (times, total) in self.calls(work).items():
            if total.responses:
                call = total._replace(responses=total.responses / max(1, times) / num_engines)
                seconds[name] = times * generate(call, self.gpu)
        return seconds

    def calls(self, work: Work) -> dict[str, tuple[int, GenerationWork]]:
        """Maps each generation phase to its number of engine calls and their total workload."""
        data = self.cfg.datamodule
        limit = data.max_response_tokens
        whole = GenerationWork(0, self.prompt, work.mean, limit)
        training = whole._replace(
            responses=work.responses - work.reused,
            segment=segment_length(limit, self.segment_tokens, data.max_staleness),
            group=data.responses_per_prompt,
        )
        added = whole.continuations(work.added, work.added_mean)
        validation = whole._replace(
            responses=work.validated,
            mean=work.validated_length * work.mean,
            longest=round(work.validated_length * limit),
            group=data.val_responses,
        )
        return {
            "generation": (work.steps, training),
            "added responses": (work.steps, added),
            "pilots": (work.plans, whole._replace(responses=work.pilots)),
            "validation": (work.validations, validation),
        }

    def trainer_seconds(self, forecast: Forecast, work: Work) -> dict[str, float]:
        group = self.cfg.datamodule.responses_per_prompt
        step = StepSize(work.responses / max(1, work.steps), group, self.prompt, work.mean)
        passes = trainer_work(self.algo, self.model, forecast.inputs, step)
        of_step = trainer_seconds(forecast, self.gpu, passes)
        seconds = {name: work.steps * value for name, value in of_step.items()}
        inputs = forecast.inputs
        operations = passes.forward * norm_passes(inputs, work)
        factor = float32_experts_factor(inputs.shape, inputs.setting, self.gpu)
        seconds["planning"] = factor * passing_seconds(operations, self.gpu, inputs.setting.ranks)
        return seconds


def norm_passes(inputs: MemoryInputs, work: Work) -> float:
    """Returns the cost of a run's gradient norms, in forward passes over one sequence.

    The norms are those of the pilots, or of the training responses if there are no pilots. This is
    an upper bound: it takes every response for correct, and a backward pass through all layers.
    """
    if inputs.norm_of is None:
        return 0
    passes = 1 if inputs.norm_of == "head" else update_passes(inputs.setting._replace(critic=False))
    return passes * (work.pilots or work.responses)


def wall_clock_hours(hours: Mapping[str, float], overlap: float = 0.0) -> float:
    """Returns the hours that some phases take together.

    Args:
        overlap: see `Work`. In that fraction of the steps, only the slower of generation and the
            updates counts.
    """
    updating = sum(hours.get(phase, 0) for phase in UPDATE_PHASES)
    return sum(hours.values()) - overlap * min(hours.get("generation", 0), updating)


def hours_range(hours: Mapping[str, float], overlap: float = 0.0) -> tuple[float, float]:
    """Returns the fewest and the most hours to expect, given those of each phase by data sheets."""
    low = {phase: PHASE_RANGES[phase][0] * value for phase, value in hours.items()}
    high = {phase: PHASE_RANGES[phase][1] * value for phase, value in hours.items()}
    return wall_clock_hours(low, overlap), wall_clock_hours(high, overlap)
