"""Describes an algorithm to the training loop and to the memory and FLOPs estimators."""

from typing import Literal, NamedTuple, Protocol


class Traits(NamedTuple):
    """Properties that an algorithm declares because they cannot be read from its arguments."""

    # How many responses must stay together in one microbatch, such as 2 for a preference pair.
    responses_per_unit: int = 1
    # Whether a critic of the policy's size is trained as a second model.
    has_separate_critic: bool = False
    # Whether the algorithm needs a reference model even if it does not list `ref_logprobs` among
    # its per-token scores.
    needs_reference_model: bool = False
    # The teachers, each given as a directory, a hub name, a server address or a function.
    teacher_models: tuple[object, ...] = ()
    # False if the advantages do not depend on the values of rewards. Training may still use which
    # responses are correct, or rank responses by reward, as DPO does.
    uses_rewards: bool = True
    # Whether `compute_advantages` itself subtracts the KL penalty of each token.
    splits_kl: bool = False
    # False if the default learning rate must be a fixed number instead of `lr="auto"`.
    supports_auto_lr: bool = True
    # Whether a parameter group's learning-rate schedule pauses while the group is frozen.
    has_group_schedules: bool = False
    # Whether to load the critic from the `init_from` checkpoint. With None, the checkpoint's critic
    # is not loaded, and a warning says so.
    loads_critic: bool | None = None
    # Whether the loss compares the full next-token distributions of policy and teachers. If so, the
    # teachers run in each training pass.
    compares_distributions: bool = False
    # If the algorithm keeps a moving average of the policy, in frozen["average"], this is its
    # update rate. Each rollout step moves the average this fraction of the way towards the policy.
    average_rate: float | None = None
    # Whether the teacher is the policy itself, or a copy of it, with hints in its prompt.
    is_own_teacher: bool = False
    # Whether the gradients stay allocated between updates, and so while the engine generates.
    keeps_gradients: bool = False


class Described(Protocol):
    """The `PolicyAlgorithm` attributes that this module's functions read."""

    traits: Traits
    scores: tuple[str, ...]
    credit_scores: tuple[str, ...]
    updates: int
    passes: int
    kl_coef: float
    kl_in: Literal["loss", "reward"]


def needs_reference_model(algo: Described) -> bool:
    """Returns whether the algorithm needs log-probs of the initial policy, the reference model.

    With LoRA, they need no copy of the model.
    """
    is_declared = "ref_logprobs" in (*algo.scores, *algo.credit_scores)
    return is_declared or algo.traits.needs_reference_model


def kl_in_reward(algo: Described) -> bool:
    return algo.kl_coef > 0 and algo.kl_in == "reward"


def updates_per_step(algo: Described) -> int:
    """Returns the number of optimizer steps per rollout step."""
    return algo.updates * algo.passes
