"""Inputs for building a run besides its config: user objects and hardware assumptions."""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from transformers import PretrainedConfig, PreTrainedTokenizerBase

from rlzoo.data.environment import Environment
from rlzoo.data.overlap import HeldOut
from rlzoo.data.sizes import DataSize
from rlzoo.data.templates import PromptSource
from rlzoo.engines.base import Engine
from rlzoo.memory.workload import Hardware, Trainee
from rlzoo.models.gpu_specs import Gpu
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler


class Given(NamedTuple):
    """The objects that already exist, such as those that the user's program passed in.

    Fields that are None are built from settings.
    """

    algo: Trainee | None = None
    # The hardware that the user's Trainer runs on.
    hardware: Hardware | None = None
    # The prompt template with which the algorithm's policy was last trained.
    trained_template: Mapping[str, Any] | None = None
    source: PromptSource | None = None
    tokenizer: PreTrainedTokenizerBase | None = None
    sampler: Sampler | None = None
    reward: WeightedReward | None = None
    engine: Engine | None = None
    environment: Environment | None = None
    # The questions of the benchmarks on which the Trainer's callbacks validate.
    benchmarks: HeldOut = {}


SETTINGS_ONLY = Given()


class Assumptions(NamedTuple):
    """The facts about machine, model and data that are needed to estimate memory use.

    A real run measures them. `plan=` assumes those that it cannot measure here, such as the memory
    of a GPU that this machine does not have.
    """

    device_bytes: float
    has_vllm: bool  # whether engine=auto chooses vLLM
    read_config: Callable[..., PretrainedConfig]
    data_size: DataSize | None
    gpu: Gpu | None = None  # None for a run on a CPU
    # The RAM of one machine, or the memory limit of its container or job if that is lower.
    host_bytes: float = math.inf
    has_deepspeed: bool = True
