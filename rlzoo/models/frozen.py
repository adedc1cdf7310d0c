"""Models that score responses and are not trained, such as the reference or a teacher."""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext
from functools import cached_property
from typing import Any

import torch
from lightning import Trainer
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.gather import (
    HALF,
    collect_on_cpu,
    full_shape,
    gather_parameters,
    match_policy_precision,
    overwrite,
    reshard,
    stored_weights,
)
from rlzoo.models.logprobs import response_scores
from rlzoo.models.lora.adapters import initial_policy, lora_of
from rlzoo.models.vocabulary import vocabulary_size
from rlzoo.types import RolloutBatch
from rlzoo.utils.ranks import all_gather, world

SUFFIX = "_logprobs"  # the score of a frozen model is NAME_logprobs
AVERAGE = "average"  # the name of the model that follows the policy by `Traits.average_rate`


def within_vocabulary(batch: RolloutBatch, model: PreTrainedModel) -> RolloutBatch:
    """The batch for another model of the policy's family, whose padded embedding may be smaller.

    Only tokens that the tokenizer lacks are affected. They become the model's last one.
    """
    last = vocabulary_size(model.get_output_embeddings()) - 1
    ids = {name: getattr(batch, name).clamp(max=last) for name in ("input_ids", "response_ids")}
    return batch.replaced(**ids)


def lasting_weights(model: PreTrainedModel) -> dict[str, Tensor]:
    """`stored_weights`, without the gathered copies that FSDP keeps after a forward pass."""
    reshard(model)
    return stored_weights(model)


def checkpoint_key(name: str) -> str:
    """Where a checkpoint has a frozen model that has moved."""
    return "reset_reference" if name == "ref" else f"reset_reference/{name}"


def full_weight(weight: Tensor) -> Tensor:
    """Collective if the weight is sharded."""
    ((_, values),) = gather_parameters([("", weight)])
    return values.detach()


def advance_average(
    target: Tensor, previous: Tensor | None, values: Tensor, rate: float
) -> Tensor | None:
    """Moves a float32 average towards some values, and rounds it into a weight of half precision,
    which would lose such small steps by itself; collective.

    Returns:
        The new average, in the host memory of rank 0; None on the other ranks.
    """
    average = None
    rounded = torch.empty_like(values, dtype=target.dtype)
    if world()[0] == 0:
        assert previous is not None
        moved = previous.to(values.device, torch.float32).lerp(values.float(), rate)
        rounded.copy_(moved)
        average = moved.cpu()
    if world()[1] > 1:
        torch.distributed.broadcast(rounded, 0)
    overwrite(target, rounded)
    return average


class FrozenModels(dict[str, PreTrainedModel]):
    """Models that are not trained, by name, such as the reference or a teacher.

    It is no ModuleDict: checkpoints and optimizers must not contain these models.
    """

    @cached_property
    def averages(self) -> dict[str, dict[str, Tensor | None]]:
        """For each model that has moved, and so differs from the one that a resume builds: the
        results of `advance_average` by the name of the weight, if it has any."""
        return {}

    def freeze(self, trainer: Trainer | None) -> None:
        """Freezes the models and converts them to the precision of the policy's passes."""
        for model in self.values():
            match_policy_precision(model.eval().requires_grad_(False), trainer)

    def check_movable(self, name: str, policy: PreTrainedModel, rate: float) -> None:
        """Raises a UserError for wrong arguments of an algorithm's `reset_reference`."""
        if not 0 <= rate <= 1:
            raise UserError(f"self.reset_reference(rate={rate}) needs a rate from 0 to 1.")
        if name in self:
            return
        if name != "ref":
            raise UserError(
                f"self.reset_reference(model={name!r}) names no frozen model. In build_models, set"
                f" self.frozen[{name!r}] = self.policy_source.build()."
            )
        if lora_of(policy) is not None:
            raise UserError(
                "self.reset_reference() does not work with LoRA, whose reference is the policy with"
                " its initial adapters. Train all weights, without lora=."
            )
        raise UserError(
            "self.reset_reference() needs a reference model. Set algo.kl_coef above 0, or"
            ' declare "ref_logprobs" in the algorithm\'s `scores`.'
        )

    def move_towards(self, name: str, policy: PreTrainedModel, rate: float) -> None:
        """Moves each weight of a model a share of the way to the policy's, one tensor at a time;
        collective. A rate of 1 copies the policy."""
        targets = lasting_weights(self[name])
        sources = lasting_weights(policy)
        for key, target in targets.items():
            if key not in sources or full_shape(sources[key]) != full_shape(target):
                raise UserError(
                    f"The model {name} cannot move towards the policy, which has no weight {key} of"
                    " the same shape. Build it with self.policy_source.build()."
                )
        averages = self.averages.setdefault(name, {})
        for key, target in targets.items():
            values = full_weight(sources[key])
            if rate == 1 or not target.is_floating_point():
                averages.pop(key, None)
                overwrite(target, values)
            elif target.dtype not in HALF:
                overwrite(target, full_weight(target).lerp(values.to(target.dtype), rate))
            else:
                previous = averages[key] if key in averages else full_weight(target)
                averages[key] = advance_average(target, previous, values, rate)

    def moved_state(self, name: str) -> dict[str, Tensor]:
        """A model's full weights on rank 0, and its buffers on all ranks; collective. The weights
        with a float32 average are in float32."""
        weights = lasting_weights(self[name])
        buffers = {key: x.cpu() for key, x in self[name].named_buffers() if key in weights}
        averages = self.averages[name]
        others = gather_parameters(item for item in weights.items() if item[0] not in averages)
        state = buffers | collect_on_cpu(others, keep=world()[0] == 0)
        return state | {key: x for key, x in averages.items() if x is not None}

    def load_moved_state(self, name: str, state: Mapping[str, Tensor]) -> None:
        """The inverse of `moved_state`; collective."""
        targets = lasting_weights(self[name])
        for key, target in targets.items():
            overwrite(target, state.get(key))
        exact = all_gather([key for key, x in state.items() if x.dtype == torch.float32])[0]
        averaged = [key for key in exact if targets[key].dtype in HALF]
        # A copy does not keep the checkpoint's file mapped.
        self.averages[name] = {
            key: state[key].clone() if world()[0] == 0 else None for key in averaged
        }

    def load_moved_models(self, checkpoint: Mapping[str, Any]) -> None:
        """Loads the models that a checkpoint holds because they had moved; collective."""
        for name in self:
            if checkpoint_key(name) in checkpoint:
                self.load_moved_state(name, checkpoint[checkpoint_key(name)])

    def gives(self, score: str) -> bool:
        """Whether one of these models computes the score."""
        name = score.removesuffix(SUFFIX)
        return name != score and (name in self or name == "ref")

    def passes(self, names: Iterable[str]) -> int:
        """Forward passes that scores need: one for each frozen model, one for all others."""
        is_frozen = [self.gives(name) for name in names]
        return sum(is_frozen) + (not all(is_frozen))

    def scores(
        self, names: Iterable[str], policy: PreTrainedModel, batch: RolloutBatch, temperature: float
    ) -> dict[str, Tensor]:
        """Log-probs [B, T] of a microbatch, for those names that a frozen model computes.

        The reference of a policy with LoRA is the same network with its initial adapters.
        """
        logprobs = {}
        for score in filter(self.gives, names):
            name = score.removesuffix(SUFFIX)
            context: AbstractContextManager[PreTrainedModel] = initial_policy(policy)
            if name in self:
                context = nullcontext(self[name])
            with context as model:
                ids = within_vocabulary(batch, model)
                scores = response_scores(model, ids, temperature)
            logprobs[score] = scores.logprobs
        return logprobs
