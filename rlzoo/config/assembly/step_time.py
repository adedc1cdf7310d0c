"""Estimates the trainer's time per rollout step for a given way of using the GPUs."""

from __future__ import annotations

import math
from typing import TYPE_CHECKING, NamedTuple

import torch
from transformers import PreTrainedModel

from rlzoo.learning.traits import needs_reference_model, updates_per_step
from rlzoo.memory.communication import trainer_traffic, waiting_seconds
from rlzoo.memory.forecast import Forecast, offloading_seconds
from rlzoo.memory.inputs import MemoryInputs
from rlzoo.memory.speed import float32_experts_factor, passing_seconds, update_passes
from rlzoo.models.flops import policy_flops
from rlzoo.models.gpu_specs import Gpu

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm


class StepSize(NamedTuple):
    """The number and mean lengths of a rollout step's responses, over all ranks."""

    responses: float
    group: int  # responses per prompt
    prompt: float  # Mean tokens of a prompt.
    mean: float  # Mean tokens of a response.


class TrainerWork(NamedTuple):
    """The trainer's work in a rollout step, independent of how it is spread over the GPUs.

    It assumes that all responses are trained on.
    """

    sequences: float
    length: float  # Mean tokens of a sequence.
    # FLOPs of the policy's forward pass over one sequence.
    forward: float
    # The number of scoring (forward-only) passes over all sequences. The passes of the policy, the
    # reference model and the critic are added up.
    scoring_passes: float
    # The number of teacher passes over all sequences, each weighted by the teacher's size relative
    # to the policy's.
    teacher_passes: float
    epochs: int  # Training passes over all sequences.
    updates: int  # Optimizer steps of an epoch.


def trainer_work(
    algo: PolicyAlgorithm, model: PreTrainedModel, inputs: MemoryInputs, step: StepSize
) -> TrainerWork:
    """Counts the forward and training passes that an algorithm makes in a rollout step.

    Args:
        model: the policy's model, which may be on the meta device.
    """
    setting = inputs.setting
    active = inputs.shape.active
    length = step.prompt + step.mean
    training = policy_flops(model, torch.tensor([length]), torch.tensor([step.mean]))
    sequences = step.responses
    # An algorithm that trains on pairs uses only one pair of each prompt's responses.
    if algo.traits.responses_per_unit > 1:
        sequences *= algo.traits.responses_per_unit / step.group
    elif (added := algo.estimate_added()) and added.trains:
        sequences *= 1 + added.number
    has_reference = needs_reference_model(algo)
    teacher = sum(x.active for x in setting.teachers) / max(1, len(setting.teachers)) / active
    if algo.traits.is_own_teacher:
        has_reference = "ref_logprobs" in algo.logprob_passes.read_scores
        teacher = 1
    old_logprobs = algo.logprob_passes.old_logprobs(is_first=False)
    unscored = old_logprobs.num_unscored_updates / updates_per_step(algo)
    return TrainerWork(
        sequences=sequences,
        length=length,
        forward=training / 3 if training else 2 * active * length,
        scoring_passes=1 - unscored + has_reference + setting.critic,
        teacher_passes=teacher * (algo.passes if setting.distributions else 1),
        epochs=algo.passes,
        updates=algo.updates,
    )


def trainer_seconds(forecast: Forecast, gpu: Gpu, work: TrainerWork) -> dict[str, float]:
    """Returns the seconds of each phase of a rollout step, except for generation."""
    setting = forecast.inputs.setting
    one_pass = passing_seconds(work.forward * work.sequences, gpu, setting.ranks)
    policy_pass = one_pass * float32_experts_factor(forecast.inputs.shape, setting, gpu)
    seconds = {
        "scoring": policy_pass * work.scoring_passes,
        "teacher": one_pass * work.teacher_passes,
        "training": policy_pass * work.epochs * update_passes(setting),
    }
    size = exchanged_bytes(forecast, work)
    seconds["communication"] = waiting_seconds(size, sum(seconds.values()), setting, gpu)
    seconds["offloading"] = offloading_seconds(forecast)
    return seconds


def exchanged_bytes(forecast: Forecast, work: TrainerWork) -> float:
    """Returns the bytes that the ranks exchange in a rollout step.

    The bytes are counted as in `Traffic`. With ZeRO-2, ZeRO-3 and FSDP, smaller microbatches cost
    more, since shards are exchanged for each one.
    """
    setting = forecast.inputs.setting
    traffic = trainer_traffic(forecast.inputs.shape, setting)
    update_tokens = work.sequences * work.length / setting.ranks / work.updates
    microbatches = work.updates * math.ceil(update_tokens / forecast.largest)
    epoch = microbatches * (traffic.forward + traffic.backward) + work.updates * traffic.update
    scoring = microbatches * traffic.forward * (work.scoring_passes + work.teacher_passes)
    return setting.models * work.epochs * epoch + scoring + traffic.weight_sync
