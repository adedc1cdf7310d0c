"""Builds the objects that a rollout step uses, and serves Lightning's hooks around the steps."""

from __future__ import annotations

from typing import TYPE_CHECKING, Any, cast

from lightning import LightningModule, Trainer
from lightning.pytorch.utilities import rank_zero_info

from rlzoo.algos.base.correction import resolve_auto_cap
from rlzoo.callbacks.rollout_log import RolloutLog, SFTLog
from rlzoo.callbacks.state import Run
from rlzoo.callbacks.validation import Validation
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.diagnosis.mismatch import LogprobCheck
from rlzoo.engines.torch_modes import plain_torch_mode
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.ledger import IdleMeter
from rlzoo.loop.checks.engine_checks import EngineChecks, NoLogprobCheck
from rlzoo.loop.checks.hook_checks import has_validation_hooks
from rlzoo.loop.checks.mistakes.hook_names import check_own_temperature
from rlzoo.loop.checks.parts import check_parts
from rlzoo.loop.checks.requirement_checks import RequirementChecks
from rlzoo.loop.checks.step_checks import StepChecks
from rlzoo.loop.checks.trainer_checks import check_monitors
from rlzoo.loop.connection import connect
from rlzoo.loop.costs import ExpectedCosts
from rlzoo.loop.engine_control import EngineControl
from rlzoo.loop.error_exit import ValidationStage
from rlzoo.loop.lightning import LoopCallback
from rlzoo.loop.reward_guard import RewardGuard
from rlzoo.loop.step_records import pass_tokens
from rlzoo.loop.stream_log import RunLog
from rlzoo.loop.trainer_state import get_callbacks, publish
from rlzoo.loop.validator import Validator
from rlzoo.memory.offload import Offload
from rlzoo.models.checkpoints import run_state
from rlzoo.rewards.calling import close
from rlzoo.rollouts.stream import RolloutStream
from rlzoo.rollouts.weight_sync import WeightSync
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.ranks import all_gather

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm
    from rlzoo.logs.limits import StepCosts
    from rlzoo.logs.progress import ProgressBars
    from rlzoo.rollouts.data import RolloutData  # noqa: F401  in a string
    from rlzoo.samplers.base import Sampler


@default_hooks
class RolloutWiring(LoopCallback["RolloutData", "PolicyAlgorithm"]):
    """The setup, checkpoints and cleanup of `rlzoo.loop.step.RolloutLoop`.

    Attributes:
        has_begun: whether the engine has been started since `setup`.
    """

    unsupported = (SFTLog,)
    stream: RolloutStream
    engine_control: EngineControl
    reward_guard: RewardGuard
    validator: Validator
    checks: StepChecks
    costs: ExpectedCosts
    idle_meter: IdleMeter
    rollout_log: RolloutLog
    has_begun = False

    # --- setup ------------------------------------------------------------------------------

    def attach(self, trainer: Trainer) -> None:
        super().attach(trainer)
        algo = cast("PolicyAlgorithm", trainer.lightning_module)
        check_own_temperature(algo, vars(trainer)["datamodule"].temperature)

    def setup(self, trainer: Trainer, pl_module: LightningModule, stage: str) -> None:
        earlier = getattr(self, "run", None)
        is_same_data = getattr(self, "data", None) is vars(trainer)["datamodule"]
        super().setup(trainer, pl_module, stage)
        run = self.run
        data = self.data
        # Components from a config were checked when they were built, and have a memory estimate.
        if stage == "fit" and data.forecast is None:
            check_parts(self.algo, data, self.limits)
        if earlier and earlier.ledger is run.ledger and is_same_data:
            run.prompt_counts = earlier.prompt_counts
        # The sampler gets `log` and `log_dict`, which Lightning gives to every callback.
        self.sampler.log = self.algo.log  # type: ignore[attr-defined]
        self.sampler.log_dict = self.algo.log_dict  # type: ignore[attr-defined]
        if data.offloads_trainer:
            run.offload = Offload(self.algo, run.engine, run.prefetches)
        self.has_begun = False
        self.reward_guard = RewardGuard(run, self.stream)
        self.validator = Validator(
            self.find(Validation), run, self.stream, self.engine_control, self.reward_guard
        )
        self.checks = self.make_checks(is_fitting=stage == "fit")
        self.costs = ExpectedCosts(data, run.limits, self.updates_per_step)
        self.idle_meter = IdleMeter(run.ledger)
        if stage == "test":
            self.validator.test_prompts = data.required_test_prompts()
        if stage == "fit":
            self.costs.warn_if_endless(trainer)

    def make_run(self, bars: ProgressBars) -> Run:
        data = self.data
        algo = self.algo
        connect(algo, data)
        return Run(
            self.limits,
            algo.ledger,
            bars,
            data.make_generator(algo.ledger, bars, algo.overlong_filter),
            self.recording.record,
            self.exact,
            data.prefetch,
            data.max_staleness,
        )

    def connect_engine(self, trainer: Trainer) -> None:
        run = self.run
        data = self.data
        weight_sync = self.find(WeightSync) or WeightSync()
        self.engine_control = EngineControl(self.algo, data, run, self.memory, weight_sync)
        self.rollout_log = self.find(RolloutLog) or RolloutLog()
        stream_log = RunLog(run, data, self.step_metrics, self.rollout_log)
        earlier = getattr(self, "stream", None)
        self.stream = RolloutStream(
            data,
            run.generator,
            self.engine_control,
            stream_log,
            run.prefetches,
            run.max_staleness,
            run.limits,
        )
        self.stream.take_over(earlier)
        run.stream = self.stream
        self.engine_control.prepare_extension(self.stream.sync_weights)
        self.engine_control.start_early(trainer)

    def make_checks(self, is_fitting: bool) -> StepChecks:
        logprob_check = self.find(LogprobCheck)
        if logprob_check is None and not self.find(NoLogprobCheck):
            logprob_check = LogprobCheck()
        tested_engine = self.checks.engine.tested_engine if hasattr(self, "checks") else None
        engine_checks = EngineChecks(
            self.algo,
            self.data,
            self.run,
            self.memory.repeat,
            logprob_check,
            is_fitting,
            tested_engine,
        )
        return StepChecks(engine_checks, RequirementChecks(self.algo, self.data))

    # --- before the first rollout step ------------------------------------------------------

    def on_train_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        run = self.run
        self.folders.prepare(trainer)
        self.stream.skip_lost_steps()
        self.fit_into_memory()
        self.algo.rollout_step = self.data.rollout_step
        self.begin()
        # A resumed run validates again only if new scores cannot be compared with the earlier ones.
        restarts = self.checkpoint.restart_marks(run, trainer) if self.checkpoint else {}
        if self.validator.validation and (self.data.rollout_step == 0 or restarts):
            run.row |= self.validator.validate() | restarts
        self.start_progress(trainer)
        self.rollout_log.begin(run, self.data, trainer)
        publish(trainer, run.last_row)
        # A validation hook may log a monitored metric later, so it need not exist yet.
        if not has_validation_hooks(trainer):
            check_monitors(trainer)
        super().on_train_start(trainer, pl_module)
        if self.preemption:
            self.reward_guard.watch()
        self.idle_meter.restart()

    def begin(self) -> None:
        """Prints the run's expected costs and starts the engine. Later calls do nothing."""
        if self.has_begun:
            return
        self.has_begun = True
        run = self.run
        algo = self.algo
        run.generator.reward.run_length = self.costs.run_length(algo.trainer)
        validation = self.validator.validation
        self.costs.announce(algo.trainer, run.bars, validation, algo.extends_rollouts)
        self.engine_control.start(self.checks.engine)
        # The dtype of inference servers is known only after the engine has started.
        engine_dtype = capabilities(run.engine).dtype
        is_fitting = algo.trainer.state.fn == "fit"
        if is_fitting and (line := resolve_auto_cap(algo, engine_dtype, self.data.prefetch)):
            self.checks.engine.log_result(line, summary=None)
            # A plain Trainer hides rlzoo's progress output, but this setting affects the loss.
            if not run.bars.enabled:
                rank_zero_info(line)

    # --- validations that Lightning starts --------------------------------------------------

    def validates(self, trainer: Trainer) -> bool:
        return any(isinstance(callback, Validation) for callback in get_callbacks(trainer))

    def on_validation_start(self, trainer: Trainer, pl_module: LightningModule) -> None:
        # Paused episodes might hold sandboxes or locks that the validation's episodes need.
        if self.stream.has_running_episodes:
            with plain_torch_mode(self.algo.device):
                self.stream.finish_queued_steps(gives_up=self.is_ending)
                self.stop_generation_if_ending()
                self.run.offload.bring_back()
        super().on_validation_start(trainer, pl_module)

    def validate(self, trainer: Trainer) -> dict[str, float]:
        """Returns the metrics of a validation that Lightning has started.

        Lightning's sanity check serves as the validation of the untrained policy, and is logged. A
        resumed run skips it.
        """
        if trainer.sanity_checking and self.data.rollout_step:
            return {}
        with plain_torch_mode(self.algo.device):
            self.begin()
            metrics = self.validator.validate()
            # With a small `val_check_interval`, the rest of the step's updates need the GPU next.
            if self.training_phase.is_open:
                self.run.sleep_engine()
        if trainer.sanity_checking:
            self.run.row |= metrics
        self.error_exit.validation_stage = ValidationStage.IN_HOOKS
        return metrics

    def test(self) -> dict[str, float]:
        with plain_torch_mode(self.algo.device):
            self.begin()
            return self.validator.test()

    # --- the GPU's memory -------------------------------------------------------------------

    def clear_gpu(self) -> int:
        # Start the engine before putting it to sleep. Even a sleeping engine occupies some GPU
        # memory, and the trainer must not count on that memory.
        self.begin()
        return 0 if self.stream.generates_during_updates else self.engine_control.clear_gpu()

    def bring_trainer_back(self) -> None:
        self.engine_control.bring_trainer_back()

    def repack_update(self, is_repeated: bool) -> None:
        """Splits the update into new microbatches, and corrects the training token count.

        The new microbatches are counted. The old ones stay counted only if their passes had begun.
        """
        update = self.training_phase.update
        replaced = 0 if is_repeated else pass_tokens(self.algo, update.microbatches)
        super().repack_update(is_repeated)
        added = pass_tokens(self.algo, update.microbatches) - replaced
        self.run.ledger.record_passes("training", sum(all_gather(added)), backward=True)

    # --- stopping ---------------------------------------------------------------------------

    def is_ending(self) -> bool:
        """Returns whether this rank knows that no further rollout step will be trained on."""
        return self.run.ended_by is not None or self.run.received_signal is not None

    def stop_generation_if_ending(self) -> None:
        """Stops generating queued steps on all ranks if any rank knows that the run is ending."""
        if any(all_gather(self.is_ending())):
            self.stream.stop()

    def abandon_step(self) -> None:
        with warn_on_error("Stopping the generation"):
            self.stream.close()
        self.stream.abandon_step()

    def drop_spoiled_rewards(self) -> None:
        self.reward_guard.drop_spoiled()

    def clean_up(self) -> None:
        for part in (self.stream, self.reward_guard, self.data.environment, self.engine_control):
            close(part)

    # --- checkpoints ------------------------------------------------------------------------

    def state_dict(self) -> dict[str, Any]:
        state = self.stream.state_dict() | super().state_dict()
        if kinds := self.algo.warn_once.logged_kinds():
            state["warnings"] = kinds
        return state

    def on_save_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        super().on_save_checkpoint(trainer, pl_module, checkpoint)
        if (data_state := self.stream.rewound_data_state) is not None:
            checkpoint[type(self.data).__qualname__] = data_state

    def on_load_checkpoint(
        self, trainer: Trainer, pl_module: LightningModule, checkpoint: dict[str, Any]
    ) -> None:
        super().on_load_checkpoint(trainer, pl_module, checkpoint)
        state = run_state(checkpoint)
        self.stream.load_state_dict(state)
        if trainer.state.fn == "fit":
            self.algo.warn_once.silence(state.get("warnings", []))

    # --- what the base class and callbacks read ---------------------------------------------

    @property
    def sampler(self) -> Sampler:
        return self.data.sampler

    @property
    def updates_per_step(self) -> int:
        return updates_per_step(self.algo)

    @property
    def updates_per_epoch(self) -> int:
        return self.data.steps_per_epoch * self.updates_per_step

    @property
    def validation_seconds(self) -> float:
        return self.validator.seconds

    @property
    def allocation_costs(self) -> StepCosts:
        return super().allocation_costs if self.data.replay_files else self.costs.per_allocation

    def last_step(self, trainer: Trainer) -> int | None:
        ends = (super().last_step(trainer), len(self.data.replay_files or ()))
        return min((end for end in ends if end), default=None)

    def row_step(self, trainer: Trainer) -> int:
        return self.rollout_log.row_step(self.data, trainer)
