"""Connects a data module to the policy of a user's own LightningModule or PyTorch loop."""

from __future__ import annotations

from collections.abc import Callable, Generator, Sequence
from typing import TYPE_CHECKING, Any

from lightning import LightningModule, Trainer
from torch import nn

from rlzoo.errors import UserError
from rlzoo.models.allocator import use_expandable_segments
from rlzoo.models.source import PolicySource
from rlzoo.rollouts.loader import UpdateLoader
from rlzoo.rollouts.plain import checks
from rlzoo.rollouts.plain.steps import PlainSteps

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData
    from rlzoo.types import Prompt, Rollouts


def is_plain_module(module: object) -> bool:
    """Returns whether this is a LightningModule other than an rlzoo algorithm."""
    is_algorithm = isinstance(getattr(module, "policy_source", None), PolicySource)
    return isinstance(module, LightningModule) and not is_algorithm


class PlainConnection:
    """Tracks which policy a data module generates for, and sets the data module up for it.

    Attributes:
        steps: generates the steps of the current policy; None while an rlzoo algorithm trains.
        waits_for_policy: whether the setup is postponed because the module has no policy yet.
        saved_stream: the stream's part of a loaded state, until the stream is opened with it.
    """

    def __init__(self) -> None:
        self.steps: PlainSteps | None = None
        self.waits_for_policy = False
        self.saved_stream: dict[str, Any] | None = None

    @property
    def is_active(self) -> bool:
        return self.steps is not None or self.waits_for_policy

    def use_policy(self, policy: nn.Module) -> PlainSteps:
        if self.steps is None:
            self.steps = PlainSteps(policy)
        elif self.steps.policy is not policy:
            self.steps.replace_policy(policy)
        return self.steps

    def set_up(self, data: RolloutData, policy: nn.Module) -> None:
        """Builds the data module's components for a policy, and checks them."""
        self.close()
        self.waits_for_policy = False
        checks.check_settings(data)
        steps = self.use_policy(policy)
        data.set_up_for(steps.training)
        checks.check_parts(data)
        # The model is prepared in place, which must happen before a strategy wraps or shards it.
        steps.training.policy_source.initial_model()

    def open(self, data: RolloutData, steps: PlainSteps) -> PlainSteps:
        if not steps.is_open or self.saved_stream is not None:
            steps.open(data, self.saved_stream)
            self.saved_stream = None
        return steps

    def close(self) -> None:
        if self.steps is not None:
            self.steps.close()

    def disconnect(self) -> None:
        """Forgets the policy, since an rlzoo algorithm takes over the data module."""
        self.steps = None
        self.waits_for_policy = False
        self.saved_stream = None

    def state_dict(self, position: dict[str, Any]) -> dict[str, Any]:
        """Adds the stream's state to the data module's. An rlzoo algorithm saves it elsewhere."""
        if self.saved_stream is not None:
            return position | {"stream": self.saved_stream}
        return position if self.steps is None else self.steps.state_dict(position)

    # --- in a Trainer -----------------------------------------------------------------------

    def set_up_module(self, data: RolloutData, trainer: Trainer) -> None:
        checks.check_trainer(trainer)
        use_expandable_segments(trainer.strategy.root_device)
        policy = getattr(trainer.lightning_module, "policy", None)
        if policy is None:
            # The module may build its policy later, in its own `setup` or in `configure_model`.
            self.waits_for_policy = True
        else:
            self.set_up(data, policy)

    def steps_for_module(self, data: RolloutData) -> PlainSteps:
        """Returns the steps of the Trainer's module, whose policy must exist by now."""
        module = checks.check_has_trainer(data).lightning_module
        policy = getattr(module, "policy", None)
        if policy is None:
            raise UserError(
                f"{type(module).__name__} has no attribute `policy`, so RolloutDataModule has no"
                " model to generate with. Store your transformers or peft model as self.policy."
            )
        if self.waits_for_policy or self.steps is None or self.steps.policy is not policy:
            self.set_up(data, policy)
        return self.use_policy(policy)

    def open_for_module(self, data: RolloutData) -> PlainSteps:
        return self.open(data, self.steps_for_module(data))

    def train_loader(self, data: RolloutData) -> UpdateLoader:
        """Returns a loader whose batches are the rollout steps of an epoch.

        The stream opens with the first batch. A module may ask for the loader's length before the
        strategy has placed the policy or restored a checkpoint.
        """
        self.steps_for_module(data)
        num_steps = data.steps_per_epoch
        return UpdateLoader(
            lambda: (self.open_for_module(data).next() for _ in range(num_steps)), num_steps
        )

    def held_out_loader(
        self, data: RolloutData, get_prompts: Callable[[], Sequence[Prompt]]
    ) -> UpdateLoader:
        """Returns a loader whose one batch is generated with the weights of that moment."""
        self.steps_for_module(data)
        splits = [get_prompts()]
        return UpdateLoader(lambda: (self.open_for_module(data).held_out(x) for x in splits), 1)

    # --- without a Trainer ------------------------------------------------------------------

    def iterate(self, data: RolloutData, policy: nn.Module) -> Generator[Rollouts]:
        """Implements `RolloutDataModule.rollouts`.

        Each step connects again if needed, since the data module may have had other uses while this
        generator was suspended.
        """
        try:
            while True:
                checks.check_not_prefetched()
                leave_trainer(data)
                steps = self.use_policy(policy)
                if not steps.is_open:
                    data.setup("fit")
                yield self.open(data, steps).next()
        finally:
            if data.trainer is None:
                data.teardown("fit")


def leave_trainer(data: RolloutData) -> None:
    """Detaches the data module from the Trainer that has used it before, if any."""
    if data.trainer is not None and data.trainer.state.status == "running":
        raise UserError(
            "RolloutDataModule.rollouts was called while a Trainer is using this data module. Use"
            " the Rollouts that training_step receives, or create a second RolloutDataModule."
        )
    data.trainer = None
