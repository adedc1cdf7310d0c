"""Models that score responses and are not trained, such as the reference or a teacher."""

from collections.abc import Iterable, Mapping
from contextlib import AbstractContextManager, nullcontext

from lightning import Trainer
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.errors import UserError
from rlzoo.models.gather import (
    collect_on_cpu,
    gather_parameters,
    match_policy_precision,
    overwrite,
    reshard,
    run_as_forward,
    stored_weights,
)
from rlzoo.models.logprobs import response_scores
from rlzoo.models.lora.adapters import initial_policy, lora_of
from rlzoo.models.vocabulary import vocabulary_size
from rlzoo.types import RolloutBatch
from rlzoo.utils.ranks import world

SUFFIX = "_logprobs"  # the score of a frozen model is NAME_logprobs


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


class FrozenModels(dict[str, PreTrainedModel]):
    """Models that are not trained, by name, such as the reference or a teacher.

    It is no ModuleDict: checkpoints and optimizers must not contain these models.
    """

    is_reference_reset = False  # whether it differs from the model that a resume builds

    def freeze(self, trainer: Trainer | None) -> None:
        """Freezes the models and converts them to the precision of the policy's passes."""
        for model in self.values():
            match_policy_precision(model.eval().requires_grad_(False), trainer)

    def reset_reference(self, policy: PreTrainedModel) -> None:
        """Copies the policy's weights to the reference, one tensor at a time; collective."""
        if lora_of(policy) is not None:
            raise UserError(
                "self.reset_reference() does not work with LoRA, whose reference is the policy with"
                " its initial adapters. Train all weights, without lora=."
            )
        if "ref" not in self:
            raise UserError(
                "self.reset_reference() needs a reference model. Set algo.kl_coef above 0, or"
                ' declare "ref_logprobs" in the algorithm\'s `scores`.'
            )
        targets = lasting_weights(self["ref"])
        sources = lasting_weights(policy)
        for name, values in gather_parameters((name, sources[name]) for name in targets):
            overwrite(targets[name], values.detach())
        self.is_reference_reset = True

    def reference_state(self) -> dict[str, Tensor]:
        """The reference's full weights on rank 0, and its buffers on all ranks; collective."""
        weights = lasting_weights(self["ref"])
        buffers = {name: x.cpu() for name, x in self["ref"].named_buffers() if name in weights}
        return buffers | collect_on_cpu(gather_parameters(weights.items()), keep=world()[0] == 0)

    def load_reference_state(self, state: Mapping[str, Tensor]) -> None:
        """The inverse of `reference_state`; collective."""
        for name, target in lasting_weights(self["ref"]).items():
            overwrite(target, state.get(name))
        self.is_reference_reset = True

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
                scores = run_as_forward(model, response_scores, model, ids, temperature)
            logprobs[score] = scores.logprobs
        return logprobs
