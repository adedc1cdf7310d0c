"""Computes a user's own loss over the microbatches of a rollout step, under any strategy."""

import math
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import contextmanager, nullcontext
from functools import partial
from typing import TYPE_CHECKING, Any, cast

import torch
from lightning import LightningModule, Trainer
from torch import Tensor, nn
from torch.nn.parallel import DistributedDataParallel
from transformers import PreTrainedModel

from rlzoo.algos.base.trainer_patches import zero_grad_early
from rlzoo.errors import UserError
from rlzoo.learning.episode_splitting import cuts_of
from rlzoo.learning.microbatching import AUTO_TOKENS, assign_microbatches, microbatch
from rlzoo.loop.checks.trainer_checks import zero_stage
from rlzoo.loop.plain.run import is_in_plain_run
from rlzoo.models.attention import is_packed
from rlzoo.models.lora.adapters import lora_of
from rlzoo.models.rounding import same_random_state
from rlzoo.models.wrappers import inner_model
from rlzoo.rollouts.data import RolloutData
from rlzoo.types import Credit, RolloutBatch, Rollouts
from rlzoo.types.conversion import as_mask, as_response_values, as_vector, describe_result
from rlzoo.utils.placement import WithoutTrainer
from rlzoo.utils.ranks import rank_status
from rlzoo.utils.rng import derive_seed

if TYPE_CHECKING:
    from rlzoo.strategies.deepspeed import DeepSpeed


def microbatched_loss(
    module: nn.Module,
    rollouts: Rollouts,
    loss_fn: Callable[[RolloutBatch], Tensor],
    *,
    max_tokens: int | None = None,
    needs_forward: Tensor | None = None,
    **values: Tensor | Sequence[Tensor],
) -> Tensor:
    """Computes the loss of a rollout step in microbatches, which the ranks share.

        def training_step(self, rollouts, batch_idx):
            return microbatched_loss(self, rollouts, self.loss, advantages=advantages)

    It calls `loss_fn` on each of this rank's microbatches, and runs the backward pass of all but
    the last. Backpropagate the result like any other loss: return it from `training_step`, pass it
    to `manual_backward`, or call its `backward` in a PyTorch loop. The gradient is then that of the
    sum of `loss_fn` over the microbatches of all ranks.

    Call it on every rank, once per backward pass. All ranks get the same number of microbatches, so
    one may hold only a masked dummy row.

    Args:
        module: your LightningModule, or the policy in a PyTorch loop.
        rollouts: the step. Only the responses in `rollouts.selected` train.
        loss_fn: returns a microbatch's part of the loss, as a scalar. For a mean over tokens, weigh
            the token losses with `batch.weights`, sum them, and divide by `batch.divisor`, which is
            the sum of the weights in the whole step.
        max_tokens: the tokens in a microbatch, prompts included. None chooses it from the memory
            estimate, or uses 16,384 without a Trainer.
        needs_forward: [N] bool. Responses marked False count in `batch.divisor`, but skip their
            passes. Use it for responses whose loss is 0, as with `advantages != 0`.
        values: what the loss reads as `batch.NAME`, [B, T], such as `advantages`. Each has one
            value per response, [N], or one per token, N x [L].

    Returns:
        This rank's loss, scaled so that its mean over the ranks is the loss of the step.
    """
    trainer = module._trainer if isinstance(module, LightningModule) else None
    if trainer is None and is_in_plain_run.get():
        raise UserError(
            f"microbatched_loss got a {type(module).__name__}, but in a Trainer it needs your"
            " LightningModule. Call microbatched_loss(self, ...)."
        )
    policy = inner_model(getattr(module, "policy", module))
    if max_tokens is None:
        max_tokens = AUTO_TOKENS if trainer is None else data_of(trainer).tokens_per_microbatch
    elif not isinstance(max_tokens, int) or max_tokens < 1:
        raise UserError(f"max_tokens must be a positive integer or None, but got {max_tokens!r}.")
    placement = trainer or WithoutTrainer()
    batches = rank_microbatches(
        rollouts,
        as_credit(rollouts, values),
        needs_forward,
        max_tokens=max_tokens,
        padded=not is_packed(policy),
        rank=placement.global_rank,
        world_size=placement.world_size,
    )
    is_fitting = trainer is not None and trainer.training
    passes = TrainerPasses(module, policy) if is_fitting else Passes(policy)

    def scaled_loss(batch: RolloutBatch) -> Tensor:
        # The factor cancels the strategy's averaging of gradients over the ranks.
        return checked_loss(loss_fn(batch.to(passes.device))) * placement.world_size

    return accumulate(passes, [partial(scaled_loss, batch) for batch in batches])


def data_of(trainer: Trainer) -> RolloutData:
    data = vars(trainer).get("datamodule")
    if not isinstance(data, RolloutData):
        raise UserError(
            "microbatched_loss needs a Trainer that has a RolloutDataModule. Call"
            " trainer.fit(module, datamodule=data)."
        )
    return data


# --- the microbatches -----------------------------------------------------------------------------


def as_credit(rollouts: Rollouts, values: Mapping[str, Any]) -> Credit:
    """Checks the values that the loss reads, and returns them on the CPU, without gradient."""
    targets: dict[str, Tensor | Sequence[Tensor]] = {}
    for name, given in values.items():
        source = f"microbatched_loss got {name}= with"
        if name != "advantages" and name in (*RolloutBatch.ALWAYS, "divisor"):
            raise UserError(f"microbatched_loss got {name}=, but sets batch.{name} itself.")
        rows = as_response_values(given, source, len(rollouts), "the value", keeps_discrete=True)
        for row, response in zip(rows, rollouts.responses, strict=True):
            if row.shape not in ((), (len(response),)):
                raise UserError(
                    f"{source} shape {list(row.shape)} for a response of {len(response)} tokens."
                    " Pass one number for each response, or one per token."
                )
        targets[name] = rows.detach() if isinstance(rows, Tensor) else [x.detach() for x in rows]
    return Credit(targets.pop("advantages", torch.zeros(len(rollouts))), targets)


def rank_microbatches(
    rollouts: Rollouts,
    credit: Credit,
    needs_forward: Tensor | None,
    *,
    max_tokens: int,
    padded: bool,
    rank: int,
    world_size: int,
) -> list[RolloutBatch]:
    """Returns a rank's share of the selected responses, split as for an algorithm's one update."""
    if needs_forward is not None:
        source = "microbatched_loss got needs_forward= with"
        needs_forward = as_mask(as_vector(needs_forward, source, len(rollouts)), source)
    selected = ~rollouts.excluded if rollouts.selected is None else rollouts.selected
    (assignments,) = assign_microbatches(
        selected.nonzero().tolist(),
        rollouts.lengths,
        [rollouts.num_tokens(i) for i in range(len(rollouts))],
        rollouts.weights,
        needs_forward,
        rollouts.group_ids.tolist(),
        updates=1,
        budget=max_tokens,
        padded=padded,
        # An episode stays whole, since the loss may not be a sum over its tokens.
        cuts=cuts_of(rollouts, may_split=False),
        rank=rank,
        world_size=world_size,
        aggregation="token_mean",
        max_length=1,
        seed=0,
        rollout_step=rollouts.rollout_step,
    )
    # In a step without selected tokens, the loss must be 0 and not NaN.
    assignments = [x._replace(divisor=x.divisor or 1.0) for x in assignments]
    return [microbatch(rollouts, x, credit, pad_token_id=0) for x in assignments]


# --- the passes -----------------------------------------------------------------------------------


class Passes:
    """Runs the forward and backward passes of microbatches in plain PyTorch.

    Attributes:
        scale: the factor by which the caller multiplies the returned loss in its backward pass.
    """

    scale = 1.0

    def __init__(self, policy: nn.Module) -> None:
        self.device = next(policy.parameters()).device

    def forward(self, compute_loss: Callable[[], Tensor], index: int, is_last: bool) -> Tensor:
        return compute_loss()

    def backward(self, loss: Tensor) -> None:
        loss.backward()


class TrainerPasses(Passes):
    """Runs the passes within a `training_step`, through the Trainer's strategy."""

    def __init__(self, module: nn.Module, policy: PreTrainedModel) -> None:
        self.module = cast(LightningModule, module)
        self.trainer = self.module.trainer
        self.device = self.module.device
        self.scale = 1 / self.trainer.accumulate_grad_batches
        self.seed = data_of(self.trainer).seed
        lora = lora_of(policy)
        self.has_dropout = lora is not None and lora["dropout"] > 0

    def forward(self, compute_loss: Callable[[], Tensor], index: int, is_last: bool) -> Tensor:
        strategy = self.trainer.strategy
        if not torch.is_grad_enabled():
            return compute_loss()
        if index == 0:
            zero_grad_early(self.trainer)
        with self.seeded_dropout(index) if self.has_dropout else nullcontext():
            if zero_stage(strategy):
                return cast("DeepSpeed", strategy).forward_microbatch(compute_loss, is_last)
            return compute_loss()

    def backward(self, loss: Tensor) -> None:
        strategy = self.trainer.strategy
        model = strategy.model
        # DDP communicates only in the last backward pass.
        with model.no_sync() if isinstance(model, DistributedDataParallel) else nullcontext():
            strategy.backward(loss * self.scale, None)

    @contextmanager
    def seeded_dropout(self, index: int) -> Iterator[None]:
        """Seeds LoRA's dropout from the step counters, so that a resume gets the same masks."""
        trainer = self.trainer
        position = data_of(trainer).rollout_step, trainer.global_step, index, trainer.global_rank
        with same_random_state(self.device):
            torch.manual_seed(derive_seed(self.seed, "dropout", *position))
            yield


def accumulate(passes: Passes, losses: Sequence[Callable[[], Tensor]]) -> Tensor:
    """Returns the sum of the losses, after the backward pass of all but the last."""
    *earlier, last = losses
    total: Tensor | float = 0.0
    for index, compute_loss in enumerate(earlier):
        loss = passes.forward(compute_loss, index, is_last=False)
        if torch.is_grad_enabled():
            with torch.autocast(passes.device.type, enabled=False):
                passes.backward(loss)
        total = total + loss.detach()
        rank_status.record_progress()
    loss = passes.forward(last, len(earlier), is_last=True)
    if loss.requires_grad:
        loss.register_hook(partial(check_scale, passes.scale))
    return loss + total


def checked_loss(loss: object) -> Tensor:
    if not isinstance(loss, Tensor) or loss.ndim:
        raise UserError(
            f"The loss_fn of microbatched_loss returned {describe_result(loss)}. Return a scalar"
            " tensor."
        )
    if torch.is_grad_enabled() and not loss.requires_grad:
        raise UserError(
            "The loss_fn of microbatched_loss returned a loss that does not require grad. Run the"
            " model on every microbatch, even an empty one. To only evaluate, use torch.no_grad()."
        )
    return loss


def check_scale(expected: float, gradient: Tensor) -> None:
    """Raises a UserError if the caller has scaled the loss, which only the last pass would see."""
    # The tolerance allows for a loss in bfloat16.
    if not math.isclose(float(gradient), expected, rel_tol=1e-2):
        raise UserError(
            f"The result of microbatched_loss was scaled by {float(gradient) / expected:.3g}, which"
            " would only affect its last microbatch. Scale the loss inside loss_fn instead."
        )
