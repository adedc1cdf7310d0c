"""What a program or `plan=true` gives the assembly besides settings."""

import math
from collections.abc import Callable, Mapping
from typing import Any, NamedTuple

from transformers import PretrainedConfig, PreTrainedTokenizerBase

from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.data.environment import Environment
from rlzoo.data.sizes import DataSize
from rlzoo.data.templates import PromptSource
from rlzoo.engines.base import Engine
from rlzoo.memory.workload import Hardware
from rlzoo.models.flops import Gpu
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler


class Given(NamedTuple):
    """The objects that a program has built. Those that are None are built from the settings."""

    algo: Algorithm | None = None
    hardware: Hardware | None = None  # of its Trainer
    trained_template: Mapping[str, Any] | None = None  # of the algorithm's last training
    source: PromptSource | None = None
    tokenizer: PreTrainedTokenizerBase | None = None
    sampler: Sampler | None = None
    reward: WeightedReward | None = None
    engine: Engine | None = None
    environment: Environment | None = None


SETTINGS_ONLY = Given()


class Assumptions(NamedTuple):
    """What a forecast knows of the machine, the hub and the data. `plan=true` assumes it."""

    device_bytes: float
    has_vllm: bool  # whether engine=auto is vLLM
    read_config: Callable[..., PretrainedConfig]
    data_size: DataSize | None
    gpu: Gpu | None = None  # None for a run on a CPU
    host_bytes: float = math.inf  # of a machine
    has_deepspeed: bool = True
