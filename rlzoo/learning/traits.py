"""What the loop, the memory forecast and the count of FLOPs need to know about an algorithm."""

from typing import Literal, NamedTuple, Protocol


class Traits(NamedTuple):
    """What an algorithm declares, since it does not show in its arguments."""

    responses_per_unit: int = 1  # responses that must be in one microbatch
    has_separate_critic: bool = False  # whether a second model of the policy's size is trained
    needs_reference_model: bool = False  # even if no score of the initial policy is declared
    teacher_models: tuple[object, ...] = ()  # each a directory, hub name, address or function
    uses_rewards: bool = True  # False if the values of rewards do not train, only correctness
    splits_kl: bool = False  # whether `compute_advantages` subtracts the KL of each token
    supports_auto_lr: bool = True  # False if the default learning rate must be a number
    has_group_schedules: bool = False  # whether the schedule of a frozen parameter group waits
    loads_critic: bool | None = None  # that of `init_from`; None drops it with a warning
    compares_distributions: bool = False  # whether teachers run in each training pass
    average_rate: float | None = None  # by which frozen["average"] follows the policy in each step
    is_own_teacher: bool = False  # Whether a model of the policy's size scores with hints.


class Described(Protocol):
    """What the functions below read of a `PolicyAlgorithm`."""

    traits: Traits
    scores: tuple[str, ...]
    credit_scores: tuple[str, ...]
    updates: int
    passes: int
    kl_coef: float
    kl_in: Literal["loss", "reward"]


def needs_reference_model(algo: Described) -> bool:
    """Whether the initial policy scores responses. With LoRA that takes no second model."""
    is_declared = "ref_logprobs" in (*algo.scores, *algo.credit_scores)
    return is_declared or algo.traits.needs_reference_model


def kl_in_reward(algo: Described) -> bool:
    return algo.kl_coef > 0 and algo.kl_in == "reward"


def updates_per_step(algo: Described) -> int:
    """Optimizer steps per rollout step."""
    return algo.updates * algo.passes
