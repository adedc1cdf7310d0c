"""Sets up, restores and closes the components that `rlzoo.loop.rollout` uses in each step."""

from __future__ import annotations

import logging
from collections.abc import Iterator, Sequence
from functools import cached_property
from typing import TYPE_CHECKING, Any, cast

from lightning import LightningModule, Trainer
from lightning.pytorch.callbacks import Timer
from lightning.pytorch.utilities import rank_zero_info

from rlzoo.algos.base.correction import resolve_auto_cap
from rlzoo.callbacks.rollout_log import RolloutLog, SFTLog
from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import Validation
from rlzoo.callbacks.weight_sync import WeightSync
from rlzoo.config.assembly.checks import check_parts
from rlzoo.config.assembly.connection import connect
from rlzoo.engines.capabilities import capabilities
from rlzoo.errors import UserError
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.limits import StepCosts, run_length, step_costs
from rlzoo.loop import reward_guard
from rlzoo.loop.child_watch import ChildWatch
from rlzoo.loop.costs import describe_costs
from rlzoo.loop.engine_checks import EngineChecks
from rlzoo.loop.engine_control import EngineControl
from rlzoo.loop.epochs import limited_length, updates_done
from rlzoo.loop.hook_checks import has_validation_hooks
from rlzoo.loop.lightning import LoopCallback
from rlzoo.loop.loader import UpdateLoader
from rlzoo.loop.mistakes.hook_names import warn_of_own_temperature
from rlzoo.loop.prompt_choice import count_prompts, describe_choice
from rlzoo.loop.requirement_checks import RequirementChecks
from rlzoo.loop.step_records import pass_tokens
from rlzoo.loop.step_start import StepStart
from rlzoo.loop.trainer_checks import check_monitors
from rlzoo.loop.trainer_state import get_callbacks, publish
from rlzoo.memory.offload import Offload
from rlzoo.models.checkpoints import run_state
from rlzoo.rewards.calling import close
from rlzoo.rewards.checks import find_sparse_columns
from rlzoo.rewards.trainer_state import RunLength
from rlzoo.rollouts.extension import ResponseGenerator
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.samplers.base import Sampler
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.ranks import all_gather, raise_errors_of_others

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.logs.progress import ProgressBars
    from rlzoo.rollouts.datamodule import RolloutDataModule  # noqa: F401  in a string
    from rlzoo.types import Prompt, Update


log = logging.getLogger(__name__)


class RolloutLoopBase(LoopCallback["RolloutDataModule", "PolicyAlgorithm"]):
    """Holds the components and state of `RolloutLoop`, the subclass that runs the steps."""

    unsupported = (SFTLog,)
    rollout_log: RolloutLog
    validation: Validation | None
    requirement_checks: RequirementChecks
    # The run's total seconds and idle seconds when the current step began.
    step_began = (0.0, 0.0)
    test_prompts: Sequence[Prompt] = ()
    # A snapshot for undoing a failed rollout step. It is kept from the start of a step until the
    # step's first update.
    step_start: StepStart | None = None
    # Generates the responses that the hook `extend_rollouts` asks for. It is None without that
    # hook, and with `replay=`.
    response_generator: ResponseGenerator | None = None
    # Detects subprocesses that a signal has killed. It exists only while the run handles signals.
    child_watch: ChildWatch | None = None
    has_begun = False

    @cached_property
    def engine_control(self) -> EngineControl:
        return EngineControl(self)

    @cached_property
    def engine_checks(self) -> EngineChecks:
        return EngineChecks()

    @property
    def sampler(self) -> Sampler:
        return self.data.sampler

    def updates(self) -> Iterator[Update]:
        """Yields the updates that the data loader hands to Lightning."""
        raise NotImplementedError

    # --- before the first rollout step ------------------------------------------------------

    def attach(self, trainer: Trainer) -> None:
        super().attach(trainer)
        algo = cast("PolicyAlgorithm", trainer.lightning_module)
        warn_of_own_temperature(algo, vars(trainer)["datamodule"].temperature)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        earlier = getattr(self, "run", None)
        is_same_data = getattr(self, "data", None) is vars(trainer)["datamodule"]
        super().setup(trainer, pl_module, stage)
        data = self.data
        # Check the components only if the user built them by hand. Components from a config were
        # checked when they were built, and have a memory estimate (`forecast`).
        if stage == "fit" and data.forecast is None:
            check_parts(self.algo, data, self.limits)
        if earlier and earlier.ledger is self.run.ledger and is_same_data:
            # A second `fit` continues with the work left by the first: unfinished groups, unused
            # pilot responses (generated to estimate difficulty), and steps generated ahead of time.
            self.run.partial = earlier.partial
            self.run.pilots = earlier.pilots
            self.run.prompt_counts = earlier.prompt_counts
            self.run.queue.resume(earlier.queue.steps)
            # The last step of the earlier `fit` failed, so the data module is rewound to repeat it.
            if self.step_start is not None and self.step_start.is_restored:
                data.load_state_dict(self.step_start.data_state)
        self.step_start = None
        self.algo.mismatch.is_asynchronous = data.max_staleness > 0
        # The sampler gets `log` and `log_dict`, which Lightning gives to every callback.
        self.sampler.log = self.algo.log  # type: ignore[attr-defined]
        self.sampler.log_dict = self.algo.log_dict  # type: ignore[attr-defined]
        if stage == "test":
            self.test_prompts = data.test_prompts()
            if not self.test_prompts:
                raise UserError(
                    "trainer.test found no prompts in the data's test split. Give the data module"
                    " `test_path` or `test_fraction`, or use trainer.validate."
                )
        if data.offloads_trainer:
            self.run.offload = Offload(self.algo, self.run.engine, self.run.prefetches)
        self.response_generator = None
        if self.algo.extends_rollouts and not data.replay_files:
            self.response_generator = ResponseGenerator(self.run.generator, data, self.sync_weights)
        self.has_begun = False
        self.engine_control.weight_sync = self.find(WeightSync) or WeightSync()
        self.rollout_log = self.find(RolloutLog) or RolloutLog()
        self.validation = self.find(Validation)
        self.engine_checks.setup(self, stage)
        self.requirement_checks = RequirementChecks(self.algo, data)
        self.loader = UpdateLoader(self.updates, data.steps_per_epoch * self.updates_per_step)
        is_endless = self.run.is_endless(trainer.max_epochs) and trainer.max_steps == -1
        if stage == "fit" and is_endless and not (data.replay_files or self.find(Timer)):
            log.warning(
                "No limit ends this run: limits.* are null and trainer.max_epochs is -1. It"
                " continues until a callback or a signal stops it."
            )

    def validates(self, trainer: Trainer) -> bool:
        return any(isinstance(callback, Validation) for callback in get_callbacks(trainer))

    def make_run(self, bars: ProgressBars) -> Run:
        data = self.data
        algo = self.algo
        if data.engine is None or data.reward is None:
            raise UserError(
                "This RolloutDataModule has no engine or no reward. Use rlzoo.RolloutDataModule,"
                " which takes both by name, or pass engine= and reward=."
            )
        connect(algo, data)
        prompts = data.answers_to_check()
        num_train = len(prompts) - len(data.val_prompts)
        find_sparse_columns(data.reward, prompts[:num_train])
        generator = RolloutGenerator(
            data.engine,
            data.reward,
            data.tokenizer,
            data.params,
            algo.ledger,
            bars,
            data.seed,
            data.environment,
            prompts,
            data.group_sizes(),
            overlong_filter=algo.overlong_filter,
        )
        return Run(
            self.limits,
            algo.ledger,
            bars,
            generator,
            self.recording.record,
            self.exact,
            data.prefetch,
            data.max_staleness,
        )

    def begin(self) -> None:
        """Prints the run's expected costs and starts the engine. Later calls do nothing."""
        run = self.run
        data = self.data
        algo = self.algo
        if self.has_begun:
            return
        self.has_begun = True
        run.generator.reward.run_length = self.expected_run_length(algo.trainer)
        is_fitting = algo.trainer.state.fn == "fit"
        choice = describe_choice(data, self.recording.is_given) if is_fitting else None
        if not data.replay_files:
            sizes = (self.step_costs, run.limits, self.validation)
            costs = describe_costs(data, *sizes, algo.extends_rollouts, algo.trainer.max_epochs)
            run.bars.print_line(f"{costs}{choice}\n" if choice else costs)
        # A plain Lightning Trainer prints no table of costs, but the user must still learn that the
        # sampler favours some prompts.
        if choice and not run.bars.enabled:
            rank_zero_info(choice)
        self.engine_control.start(self.engine_checks)
        # The dtype of inference servers is known only after the engine has started.
        engine_dtype = capabilities(run.engine).dtype
        if is_fitting and (line := resolve_auto_cap(algo, engine_dtype, data.prefetch)):
            self.engine_checks.log_result(line, summary=None)
            # This message is printed even under a plain Trainer, which hides rlzoo's progress
            # output, because it reports a setting that affects the loss.
            if not run.bars.enabled:
                rank_zero_info(line)

    def skip_lost_steps(self) -> None:
        """Skips the prompts of steps that were started ahead of time but are no longer queued."""
        while self.data.steps_ahead > len(self.run.queue.steps):
            self.data.step_drawn()

    def log_first_row(self, trainer: Trainer) -> None:
        self.start_progress(trainer)
        self.rollout_log.begin(self.run, self.data, trainer)
        publish(trainer, self.run.last_row)
        # A validation hook may log a callback's monitored metric later. So check that those metrics
        # exist only if there is no such hook.
        if not has_validation_hooks(trainer):
            check_monitors(trainer)

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        super().on_train_start(trainer, pl_module)
        if self.preemption:
            self.child_watch = ChildWatch()
        self.mark_step_start()

    # --- the engine and the GPU's memory ----------------------------------------------------

    def start_engine_early(self, trainer: Trainer) -> None:
        self.engine_control.start_early(trainer)

    def sync_weights(self) -> None:
        """Wakes the engine and gives it the policy's current weights. All ranks must call it."""
        self.engine_control.sync_weights()

    def clear_gpu(self) -> int:
        # Start the engine before putting it to sleep. Even a sleeping engine occupies some GPU
        # memory, and the trainer must not count on that memory.
        self.begin()
        return self.engine_control.clear_gpu()

    def bring_trainer_back(self) -> None:
        if self.response_generator is not None and self.response_generator.history:
            # The engine wakes up again when `extend_rollouts` next asks for responses.
            self.run.sleep_engine()

    def repack_update(self, is_repeated: bool) -> None:
        """Splits the update into new microbatches, and corrects the training token count.

        The new microbatches are counted. The old ones stay counted only if their passes had begun.
        """
        update = self.training_phase.update
        replaced = 0 if is_repeated else pass_tokens(self.algo, update.microbatches)
        super().repack_update(is_repeated)
        added = pass_tokens(self.algo, update.microbatches) - replaced
        self.run.ledger.record_passes("training", sum(all_gather(added)), backward=True)

    # --- errors and checkpoints -------------------------------------------------------------

    def begin_step(self) -> None:
        """Takes the snapshot that `abandon_step` restores, unless this step already has one."""
        if self.step_start is None:
            self.step_start = StepStart(self.run, self.data)
            self.algo.rollout_step = self.data.rollout_step

    def on_train_batch_start(self, *args: Any) -> None:
        if self.step_start is not None:
            raise_errors_of_others()
            self.step_start = None
            # Count the step's prompts now. From here on the step cannot be undone, so every later
            # checkpoint must include them.
            assert self.run.rollouts is not None
            count_prompts(self.run.prompt_counts, self.run.rollouts, self.data)
        super().on_train_batch_start(*args)

    def abandon_step(self) -> None:
        self.stop_generation()
        if self.step_start is not None:
            self.step_start.restore(self.run)

    def drop_spoiled_rewards(self) -> None:
        reward_guard.drop_spoiled_rewards(self)

    def stop_generation(self) -> None:
        with warn_on_error("Stopping the generation"):
            self.run.queue.close()

    def clean_up(self) -> None:
        self.stop_generation()
        for part in (self.child_watch, self.data.environment, self.response_generator):
            close(part)
        self.child_watch = None

    def state_dict(self) -> dict[str, Any]:
        state = super().state_dict()
        if kinds := self.algo.warn_once.logged_kinds():
            state["warnings"] = kinds
        return state

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        super().on_save_checkpoint(trainer, pl_module, checkpoint)
        if self.step_start is not None and self.step_start.is_restored:
            checkpoint[type(self.data).__qualname__] = self.step_start.data_state

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        super().on_load_checkpoint(trainer, pl_module, checkpoint)
        state = run_state(checkpoint)
        self.run.queue.load_state_dict(state["queue"], self.data)
        if trainer.state.fn == "fit":
            self.algo.warn_once.silence(state.get("warnings", []))

    def still_due(self, updates: list[Update]) -> list[Update]:
        """Returns the updates of a rollout step that are still to be made.

        That is all of them, except after a resume from the middle of a step. Then the first ones
        are skipped, so that later steps end where Lightning validates and saves.
        """
        done = updates_done(self.algo.trainer) % len(updates)
        return updates[done:]

    # --- the length and the costs of a run --------------------------------------------------

    @property
    def updates_per_step(self) -> int:
        return updates_per_step(self.algo)

    @property
    def step_costs(self) -> StepCosts:
        data = self.data
        return step_costs(self.sampler, data, self.updates_per_step, data.prompts_per_epoch)

    @property
    def allocation_costs(self) -> StepCosts:
        data = self.data
        if data.replay_files:
            return super().allocation_costs
        return step_costs(self.sampler, data, self.updates_per_step, data.prompts_per_allocation)

    def last_step(self, trainer: Trainer) -> int | None:
        ends = (super().last_step(trainer), len(self.data.replay_files or ()))
        return min((end for end in ends if end), default=None)

    def expected_run_length(self, trainer: Trainer) -> RunLength:
        """Returns the number of updates per step, per epoch and, if limited, in the run."""
        updates = self.updates_per_step
        totals = [trainer.max_steps] if trainer.max_steps > 0 else []
        if length := run_length(self.run.limits, self.step_costs, trainer.max_epochs):
            totals.append(length[0] * updates)
        # `limit_train_batches=0` still allows a validation, whose rewards divide by this length.
        epoch = max(limited_length(trainer, len(self.loader)), 1)
        if trainer.max_epochs is not None and trainer.max_epochs > 0:
            totals.append(trainer.max_epochs * epoch)
        return RunLength(updates, epoch, min(totals, default=None))

    def mark_step_start(self) -> None:
        self.step_began = (self.run.ledger.seconds, self.run.ledger.idle_seconds)

    def idle_share(self) -> float:
        """Returns the share of this step's time in which neither engine nor trainer worked."""
        ledger = self.run.ledger
        seconds, idle_seconds = self.step_began
        return (ledger.idle_seconds - idle_seconds) / (ledger.seconds - seconds)
