"""Describes a user's own training code to the memory estimate and to the engine's builder."""

from typing import Any, Literal

from torch import nn
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.learning.microbatching import AUTO_TOKENS
from rlzoo.learning.traits import Traits
from rlzoo.logs.limits import AddedResponses
from rlzoo.memory.workload import Hardware
from rlzoo.models.gradient_checkpointing import is_checkpointing
from rlzoo.models.loaded import check_model
from rlzoo.models.origin import Origin
from rlzoo.models.quantization import quantization_of
from rlzoo.models.source import PolicySource
from rlzoo.models.wrappers import without_compile


class UsersPolicy(PolicySource):
    """A loaded model that the user's own code trains, or only samples from."""

    def check(self, given: nn.Module) -> PreTrainedModel:
        model = check_model(without_compile(given))
        if kind := quantization_of(model):
            raise UserError(
                f"The policy is quantized to {kind}, which needs an rlzoo algorithm such as GRPO."
                " For your own training code, load it without quantization."
            )
        return model

    def needs_float32(self, model: PreTrainedModel) -> bool:
        """Keeps the model's dtype; see `rlzoo.rollouts.plain.lost_updates`."""
        return False

    def options_of(self, model: PreTrainedModel) -> dict[str, Any]:
        """Keeps the model's attention and gradient checkpointing as the user has set them."""
        return super().options_of(model) | {
            "attention": model.config._attn_implementation,
            "gradient_checkpointing": is_checkpointing(model),
        }


class PlainTraining:
    """What rlzoo assumes about a user's own training code; see `rlzoo.memory.workload.Trainee`.

    The optimizer is unknown, so it counts as AdamW and the estimate rejects nothing. The gradients
    count as allocated during generation, since Lightning clears them only in the next step.

    Attributes:
        tokens_per_microbatch: the size of rlzoo's own forward passes, for checks and for the
            sampler's gradient norms.
    """

    traits = Traits(keeps_gradients=True)
    scores: tuple[str, ...] = ()
    credit_scores: tuple[str, ...] = ()
    updates = 1
    passes = 1
    kl_coef = 0.0
    kl_in: Literal["loss", "reward"] = "loss"
    optimizer_factory = None
    routing_replay = False
    extends_rollouts = False
    has_auto_microbatches = True

    def __init__(self, policy: nn.Module) -> None:
        self.policy_source: PolicySource = UsersPolicy(policy)
        self.policy_origin: Origin = {}
        self.tokens_per_microbatch = AUTO_TOKENS

    def estimate_added(self) -> AddedResponses:
        return AddedResponses()


def hardware_of(policy: PreTrainedModel) -> Hardware:
    """Returns the hardware of a plain PyTorch loop: the one device that the policy is on."""
    device = policy.device
    return Hardware(
        on_gpu=device.type == "cuda",
        devices=1,
        num_nodes=1,
        precision="32-true",
        device_ids=() if device.index is None else (device.index,),
    )
