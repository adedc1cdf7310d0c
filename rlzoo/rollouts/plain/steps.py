"""Hands out a stream's rollout steps to a user's own LightningModule or PyTorch loop.

It takes the place of `rlzoo.loop.RolloutLoop`, which does the same for rlzoo's algorithms.
"""

from __future__ import annotations

import logging
from collections.abc import Sequence
from contextlib import ExitStack
from typing import TYPE_CHECKING, Any

from lightning import Trainer
from torch import nn
from transformers import PreTrainedModel

from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.mismatch import MismatchMonitor
from rlzoo.engines.torch_modes import plain_torch_mode
from rlzoo.learning.requirements import record_requirements
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.allocator import use_expandable_segments
from rlzoo.models.checks import check_after_placement
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.rewards.trainer_state import RunLength
from rlzoo.rollouts.learner import Horizon
from rlzoo.rollouts.plain.checks import check_device
from rlzoo.rollouts.plain.learner import PlainLearner, PlainLog
from rlzoo.rollouts.plain.lost_updates import check_first_update
from rlzoo.rollouts.plain.training import PlainTraining
from rlzoo.rollouts.stream import RolloutStream
from rlzoo.rollouts.weight_sync import WeightSync
from rlzoo.samplers.filtering import select_and_weigh
from rlzoo.utils.placement import WithoutTrainer
from rlzoo.utils.ranks import all_gather
from rlzoo.utils.warn_once import WarnOnce

if TYPE_CHECKING:
    from rlzoo.rollouts.data import RolloutData
    from rlzoo.rollouts.generate import RolloutGenerator
    from rlzoo.types import Prompt, Rollouts

log = logging.getLogger(__name__)


class PlainSteps:
    """Generates on-policy rollout steps for a policy, with the sampler's selection and weights.

    Each step counts as one update in the ledger, however many optimizer steps the user makes. All
    ranks must make the same calls.

    Args:
        policy: the user's transformers or peft model.

    Attributes:
        training: describes the user's training to the data module's builder.
        metrics: the metrics of the latest step, and the costs so far.
        is_open: True from `open` to `close`.
    """

    stream: RolloutStream
    learner: PlainLearner
    stream_log: PlainLog

    def __init__(self, policy: nn.Module) -> None:
        self.policy = policy
        self.training = PlainTraining(policy)
        self.generator: RolloutGenerator | None = None
        self.mismatch = MismatchMonitor("auto")
        self.metrics: dict[str, float] = {}
        self.warn_once = WarnOnce(log)
        # The data module's state from before the step that was handed out last.
        self.previous_state: dict[str, Any] | None = None
        # Undoes the changes that `open` makes to the process.
        self.cleanup = ExitStack()
        self.is_open = False

    @property
    def model(self) -> PreTrainedModel:
        """The transformers model inside the policy, which the first access prepares."""
        return self.training.policy_source.initial_model()

    def replace_policy(self, policy: nn.Module) -> None:
        """Continues with another model, such as a reloaded one. Totals and pilots are kept."""
        self.close()
        self.training = PlainTraining(policy)
        self.policy = policy

    def open(self, data: RolloutData, saved: dict[str, Any] | None) -> None:
        """Opens the data module's stream. The engine starts when it is first needed.

        Args:
            saved: a `state_dict` to resume from. None continues from the last `close`, if any.
        """
        trainer = data.trainer
        model = self.model
        device = model.device if trainer is None else trainer.strategy.root_device
        check_device(device)
        use_expandable_segments(device)
        with plain_torch_mode(device):
            check_after_placement(model)
        # The estimate depends on each machine's memory, but all ranks must use the same size.
        data.tokens_per_microbatch = min(all_gather(data.tokens_per_microbatch))
        if self.generator is None or saved is not None:
            self.generator = data.make_generator(Ledger(), ProgressBars(enabled=False))
        generator = self.generator
        generator.ledger.start()
        generator.reward.run_length = run_length(trainer, data.steps_per_epoch)
        callbacks = () if trainer is None else vars(trainer)["callbacks"]
        weight_sync = next((x for x in callbacks if isinstance(x, WeightSync)), WeightSync())
        placement = WithoutTrainer() if trainer is None else trainer
        self.learner = PlainLearner(
            model, placement, device, data, generator, weight_sync, self.mismatch
        )
        self.stream_log = PlainLog(data.sampler)
        earlier = getattr(self, "stream", None)
        self.stream = RolloutStream(data, generator, self.learner, self.stream_log)
        self.stream.take_over(earlier)
        if saved is not None:
            generator.ledger.load_state_dict(saved["ledger"])
            self.stream.load_state_dict(saved)
            self.mismatch.first = saved["first_gap"]
        self.stream.skip_lost_steps()
        if not self.is_open:
            self.cleanup.enter_context(kernel_defaults())
            if update_check := check_first_update(model):
                self.cleanup.callback(update_check.remove)
        self.is_open = True

    def next(self) -> Rollouts:
        """Returns the next step, generated with the weights that the policy has now."""
        stream = self.stream
        with plain_torch_mode(self.learner.device), record_requirements() as requirements:
            rollouts = stream.next(Horizon())
            # The caller's optimizer would step even without responses, so skip such steps.
            while not len(rollouts) and stream.data.sampler.max_step_ratio is not None:
                stream.commit_step()
                stream.ledger.record_update("empty")
                rollouts = stream.next(Horizon())
            self.learner.check_step(rollouts)
        if not rollouts.has_verdicts and any(x.name == "verdicts" for x in requirements):
            self.warn_once(
                f"{type(stream.data.sampler).__name__} needs to know which responses are correct,"
                " but the reward gives only a score. Set reward.correct_above to the threshold"
                " above which a response counts as correct."
            )
        with self.stream_log.recording():
            select_and_weigh(rollouts, stream.data.sampler)
        assert stream.step_start is not None
        self.previous_state = stream.step_start.data_state
        stream.commit_step()
        # The caller may now change the weights, so they count as a new version.
        stream.ledger.record_update(None)
        gap = self.mismatch.metrics() if len(rollouts) else {}
        self.metrics = self.stream_log.take_metrics() | gap | stream.ledger.row()
        return rollouts

    def held_out(self, prompts: Sequence[Prompt]) -> Rollouts:
        """Returns scored responses to validation or test prompts."""
        stream = self.stream
        data = stream.data
        budgets = [data.val_responses] * len(prompts)
        with plain_torch_mode(self.learner.device):
            stream.sync_weights()
            rollouts = stream.generator.generate(
                prompts, budgets, "val", data.rollout_step, params=data.val_params
            )
            self.learner.sleep_engine()
        self.metrics |= stream.ledger.row()
        # No sampler filters these, but a loss that is written for training should accept them.
        rollouts.selected = rollouts.baseline_mask = ~rollouts.excluded
        rollouts.weights = rollouts.selected.float()
        return rollouts

    def close(self) -> None:
        """Undoes a step that was begun but not handed out, so that the next `open` repeats it."""
        if not self.is_open:
            return
        self.is_open = False
        self.cleanup.close()
        self.stream.abandon_step()
        # After an error in the middle of a step, the engine still holds GPU memory.
        if capabilities(self.learner.engine).asleep is False:
            self.learner.sleep_engine()

    def state_dict(self, position: dict[str, Any]) -> dict[str, Any]:
        """Returns the data module's whole state, as it was after the last step handed out.

        If a Trainer has not finished that step, as after an error in `training_step`, Lightning
        will repeat its batch. The state is then the one from before the step.

        Args:
            position: the data module's current state without that of the stream.
        """
        if self.generator is None:
            return position
        stream = self.stream
        start = stream.step_start
        if start is not None and not start.is_restored:
            return start.data_state
        if self.previous_state is not None and is_within_batch(stream.data.trainer):
            return self.previous_state
        state = {
            "ledger": stream.ledger.state_dict(),
            "first_gap": self.mismatch.first,
            "sampler": type(stream.data.sampler).__name__,
        }
        return (stream.rewound_data_state or position) | {"stream": stream.state_dict() | state}


def is_within_batch(trainer: Trainer | None) -> bool:
    """Returns whether a Trainer has begun a training batch without finishing it."""
    if trainer is None:
        return False
    counts: dict[str, int] = vars(trainer.fit_loop.epoch_loop.batch_progress.current)
    return counts["ready"] > counts["processed"]


def run_length(trainer: Trainer | None, steps_per_epoch: int) -> RunLength:
    """Returns the lengths that a reward reads from `trainer_state`, in rollout steps."""
    totals = []
    if trainer is not None and trainer.max_steps > 0:
        totals.append(trainer.max_steps * trainer.accumulate_grad_batches)
    if trainer is not None and trainer.max_epochs is not None and trainer.max_epochs > 0:
        totals.append(trainer.max_epochs * steps_per_epoch)
    return RunLength(1, steps_per_epoch, min(totals, default=None))
