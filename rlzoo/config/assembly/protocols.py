"""Protocols for algorithms and data modules, whose packages `config` must not import."""

from typing import Any, Literal, Protocol

from transformers import PreTrainedTokenizerBase

from rlzoo.data.environment import Environment
from rlzoo.engines.base import Engine, SamplingParams
from rlzoo.memory.forecast import Forecast
from rlzoo.memory.workload import Trainable
from rlzoo.models.head_dtype import ModelOwner
from rlzoo.models.origin import Origin
from rlzoo.models.source import PolicySource
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.samplers.base import Sampler
from rlzoo.types import SchedulerFactory
from rlzoo.utils.values import LearningRate


class AssembledData(Protocol):
    """A `RolloutDataModule` whose components have been built."""

    tokenizer: PreTrainedTokenizerBase
    sampler: Sampler
    reward: WeightedReward | None
    engine: Engine | None
    environment: Environment | None
    params: SamplingParams
    responses_per_prompt: int
    prompts_per_allocation: int
    responses_per_allocation: int
    steps_per_allocation: int
    partial_rollout_tokens: int | None
    prefetch: bool
    max_staleness: int
    replay: str | None
    tokens_per_microbatch: int
    needs_offload: bool
    forecast: Forecast | None


class RateChoice(Protocol):
    """The interface of the object that chooses an algorithm's learning rate.

    `rlzoo.algos.base.learning_rate.LRChoice` documents the members.
    """

    @property
    def configured(self) -> LearningRate | None: ...

    @property
    def is_default(self) -> bool: ...

    @property
    def declared(self) -> LearningRate | None: ...

    def default(self, num_parameters: int, declared: LearningRate | None) -> LearningRate: ...

    def fix(self, lr: LearningRate) -> None: ...


class Algorithm(Trainable, ModelOwner, Protocol):
    """A `PolicyAlgorithm` before its models are built."""

    policy_source: PolicySource
    policy_origin: Origin
    scheduler_factory: SchedulerFactory | None
    seed: int
    from_data: set[str]
    temperature: float
    max_response_tokens: int
    pad_token_id: int
    overlong_filter: bool
    right_reward: float
    part_weights: dict[str, float]
    uses_advantages: bool
    smallest_group: int
    reward_scale: Literal["zero_one", "plus_minus_one"]
    overlong_buffer: float
    old_logprobs: Literal["auto", "trainer", "engine"]
    tis_cap: float | None
    has_auto_tis_cap: bool
    routing_replay: bool
    # A `Teachers` object or None. It is typed as Any because distillation is an optional part of
    # rlzoo.
    teachers: Any

    @property
    def extends_rollouts(self) -> bool: ...

    @property
    def lr_choice(self) -> RateChoice: ...

    def build_models(self) -> None: ...
