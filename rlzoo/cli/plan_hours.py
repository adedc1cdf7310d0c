"""Estimates the hours of a planned run from the time per rollout step (`rlzoo.memory.speed`)."""

from functools import partial
from typing import NamedTuple

from omegaconf import DictConfig
from transformers import PreTrainedModel

from rlzoo.cli.plan_work import Work
from rlzoo.cli.server_plan import plan_servers
from rlzoo.memory.forecast import Forecast, generation_seconds
from rlzoo.memory.speed import PROMPT_LENGTH, GenerationWork, passing_seconds, segment_length
from rlzoo.memory.step_time import StepSize, trainer_seconds, trainer_work
from rlzoo.memory.workload import Trainable
from rlzoo.models.flops import Gpu

BETWEEN_STEPS = ("pilots", "validation", "planning")


class HoursEstimate(NamedTuple):
    """Estimates a run's hours for a given GPU layout and mean response length."""

    cfg: DictConfig
    algo: Trainable
    model: PreTrainedModel  # The model is on the meta device.
    gpu: Gpu
    # The value of `partial_rollout_tokens`, or None if responses are generated whole.
    segment_tokens: int | None

    @property
    def prompt(self) -> float:
        return PROMPT_LENGTH * int(self.cfg.datamodule.max_prompt_tokens)

    def by_phase(self, forecast: Forecast, work: Work) -> dict[str, float]:
        """Returns the estimated hours of each phase of the run.

        Generation is estimated only for vLLM. Weight syncs, the verifier, checkpoints and start-up
        are left out.
        """
        seconds = self.engine_seconds(forecast, work) | self.trainer_seconds(forecast, work)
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
        prefix = self.prompt + work.mean - work.added_mean
        added = whole._replace(responses=work.added, prompt=prefix, mean=work.added_mean)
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
        # Pilot responses are sampled to estimate a prompt's difficulty. The time estimate counts
        # one forward pass per pilot response. In fact only correct pilots need one, and only if the
        # sampler uses gradient norms. The estimate omits the backward pass, which is needed unless
        # `sampler.norm_of` is "head".
        operations = passes.forward * work.pilots
        seconds["planning"] = passing_seconds(operations, self.gpu, forecast.inputs.setting.ranks)
        return seconds


def step_hours(hours: dict[str, float]) -> float:
    """Returns the total hours of the rollout steps, without the work done between steps."""
    return sum(value for name, value in hours.items() if name not in BETWEEN_STEPS)
