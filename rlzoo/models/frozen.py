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
    has_shards,
    match_policy_precision,
    overwrite,
    reshard,
    stored_weights,
)
from rlzoo.models.logprobs import response_scores
from rlzoo.models.lora.adapters import initial_policy, lora_of
from rlzoo.models.serialization.mapping import MOVED_REFERENCE
from rlzoo.models.vocabulary import vocabulary_size
from rlzoo.types import RolloutBatch
from rlzoo.utils.ranks import all_gather, world

# To request a frozen model's log-probs, add this suffix to the model's name, as in "ref_logprobs".
SUFFIX = "_logprobs"
# The name of the frozen model whose weights are a moving average of the policy's.
# `Traits.average_rate` sets how fast the average moves.
AVERAGE = "average"


def within_vocabulary(batch: RolloutBatch, model: PreTrainedModel) -> RolloutBatch:
    """Clamps a batch's token ids to the vocabulary size of `model`.

    `model` is another model of the policy's family, whose padded embedding may be smaller. Only ids
    that the tokenizer lacks are affected, and they become the model's last id.
    """
    last = vocabulary_size(model.get_output_embeddings()) - 1
    ids = {name: getattr(batch, name).clamp(max=last) for name in ("input_ids", "response_ids")}
    return batch.replaced(**ids)


def lasting_weights(model: PreTrainedModel) -> dict[str, Tensor]:
    """Returns a model's weights by name, after dropping FSDP's temporary gathered copies.

    See `stored_weights`.
    """
    reshard(model)
    return stored_weights(model)


def checkpoint_key(name: str) -> str:
    """Returns the checkpoint key for a frozen model whose weights changed during the run.

    Such a model has been moved towards the policy by `move_towards`.
    """
    return MOVED_REFERENCE if name == "ref" else f"{MOVED_REFERENCE}/{name}"


def full_weight(weight: Tensor) -> Tensor:
    """Returns the unsharded weight. All ranks must call it if the weight is sharded."""
    ((_, values),) = gather_parameters([("", weight)])
    return values.detach()


def advance_average(
    target: Tensor, previous: Tensor | None, values: Tensor, rate: float
) -> Tensor | None:
    """Updates a float32 moving average with `values`, and writes a rounded copy to `target`.

    `target` is a half-precision weight, in which such small steps would be rounded away. All ranks
    must call this function.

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


def frozen_models(module: object) -> list[PreTrainedModel]:
    """Returns an algorithm's frozen models. A user's own `frozen` attribute is left alone."""
    frozen = getattr(module, "frozen", None)
    return list(frozen.values()) if isinstance(frozen, FrozenModels) else []


class FrozenModels(dict[str, PreTrainedModel]):
    """Maps names to models that are not trained, such as the reference or a teacher.

    This is deliberately not a ModuleDict: the algorithm's state_dict and its optimizers must not
    contain these models. A checkpoint holds one only if `move_towards` has changed it.
    """

    precision: str | None = None  # the Trainer's precision to which the models were converted

    @cached_property
    def averages(self) -> dict[str, dict[str, Tensor | None]]:
        """The float32 moving averages of frozen models' weights, as {model: {weight: tensor}}.

        `advance_average` computes them. Every model that has been moved towards the policy has an
        entry, even if it has no averages. Such a model differs from the one that a resumed run
        would build.
        """
        return {}

    def freeze(self, trainer: Trainer | None) -> None:
        """Freezes the models and converts them to the precision of the policy's passes."""
        for model in self.values():
            match_policy_precision(model.eval().requires_grad_(False), trainer)
        self.precision = trainer.precision if trainer else None

    def prepare_fit(self, trainer: Trainer) -> None:
        """Converts models that were built without a Trainer, or for one of another precision."""
        if trainer.precision == self.precision:
            return
        for model in self.values():
            if not isinstance(model, PreTrainedModel) or has_shards(model):
                continue
            # Undoes the conversion for autocast, which leaves the embeddings as they were.
            dtype = next(model.get_input_embeddings().parameters()).dtype
            for parameter in model.parameters():
                if parameter.dtype in HALF:
                    parameter.data = parameter.data.to(dtype)
            match_policy_precision(model, trainer)
        self.precision = trainer.precision

    def check_movable(self, name: str, policy: PreTrainedModel, rate: float) -> None:
        """Raises a UserError if `reset_reference` was called with invalid arguments."""
        if not 0 <= rate <= 1:
            raise UserError(f"self.reset_reference(rate={rate}) needs a rate from 0 to 1.")
        if name in self:
            return
        if name != "ref":
            raise UserError(
                f"self.reset_reference(model={name!r}) doesn't match any frozen model. In"
                f" build_models, set self.frozen[{name!r}] = self.policy_source.build()."
            )
        if lora_of(policy) is not None:
            raise UserError(
                "self.reset_reference() does not work with LoRA, whose reference is the policy with"
                " its initial adapters. Remove lora= to use full fine-tuning."
            )
        raise UserError(
            "self.reset_reference() needs a reference model. Set algo.kl_coef above 0, or"
            ' declare "ref_logprobs" in the algorithm\'s `scores`.'
        )

    def move_towards(self, name: str, policy: PreTrainedModel, rate: float) -> None:
        """Moves a frozen model's weights towards the policy's: w += rate * (policy_w - w).

        A rate of 1 copies the policy. One tensor is gathered at a time, and all ranks must call
        this method.
        """
        targets = lasting_weights(self[name])
        sources = lasting_weights(policy)
        for key, target in targets.items():
            if key not in sources or full_shape(sources[key]) != full_shape(target):
                raise UserError(
                    f"Cannot update the model {name} toward the policy, because the policy has no"
                    f" weight {key} of the same shape. Build the model with"
                    " self.policy_source.build()."
                )
        averages = self.averages.setdefault(name, {})
        for key, target in targets.items():
            values = full_weight(sources[key])
            if rate == 1 or not target.is_floating_point():
                averages.pop(key, None)
                overwrite(target, values)
            elif target.dtype not in HALF:
                averages.pop(key, None)
                overwrite(target, full_weight(target).lerp(values.to(target.dtype), rate))
            else:
                previous = averages[key] if key in averages else full_weight(target)
                averages[key] = advance_average(target, previous, values, rate)

    def moved_state(self, name: str) -> dict[str, Tensor]:
        """Returns the weights to checkpoint for a frozen model that `move_towards` has changed.

        Rank 0 gets the full weights, and all ranks get the buffers. A weight that has a float32
        average is returned in float32. All ranks must call this method.
        """
        weights = lasting_weights(self[name])
        buffers = {key: x.cpu() for key, x in self[name].named_buffers() if key in weights}
        averages = self.averages[name]
        others = gather_parameters(item for item in weights.items() if item[0] not in averages)
        state = buffers | collect_on_cpu(others, keep=world()[0] == 0)
        return state | {key: x for key, x in averages.items() if x is not None}

    def load_moved_state(self, name: str, state: Mapping[str, Tensor]) -> None:
        """Restores a frozen model's weights, as saved by `moved_state`. All ranks must call it."""
        targets = lasting_weights(self[name])
        for key, target in targets.items():
            overwrite(target, state.get(key))
        exact = all_gather([key for key, x in state.items() if x.dtype == torch.float32])[0]
        averaged = [key for key in exact if targets[key].dtype in HALF]
        # The tensors are cloned so that they do not keep the checkpoint file memory-mapped.
        self.averages[name] = {
            key: state[key].clone() if world()[0] == 0 else None for key in averaged
        }

    def check_restorable(self, checkpoint: Mapping[str, Any]) -> None:
        """Raises a UserError if a resume needs initial weights that a model no longer has."""
        for name in self.averages:
            if checkpoint_key(name) not in checkpoint:
                raise UserError(
                    f"The checkpoint was saved before reset_reference changed the model {name}."
                    " Resume it with a new algorithm object."
                )

    def load_moved_models(self, checkpoint: Mapping[str, Any]) -> None:
        """Restores from a checkpoint the frozen models that had been moved towards the policy.

        All ranks must call it.
        """
        for name in self:
            if checkpoint_key(name) in checkpoint:
                self.load_moved_state(name, checkpoint[checkpoint_key(name)])

    def gives(self, score: str) -> bool:
        """Returns whether `score`, such as "ref_logprobs", names a frozen model's log-probs."""
        name = score.removesuffix(SUFFIX)
        return name != score and (name in self or name == "ref")

    def passes(self, names: Iterable[str]) -> int:
        """Counts the forward passes needed for the outputs in `names`, such as log-probs.

        Each frozen model takes one pass, and all other names together take one more.
        """
        is_frozen = [self.gives(name) for name in names]
        return sum(is_frozen) + (not all(is_frozen))

    def scores(
        self, names: Iterable[str], policy: PreTrainedModel, batch: RolloutBatch, temperature: float
    ) -> dict[str, Tensor]:
        """Computes each frozen model's [batch, response tokens] log-probs on a microbatch.

        Only the log-probs listed in `names` are computed. The reference of a policy with LoRA is
        the same network with its initial adapters.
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
