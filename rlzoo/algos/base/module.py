"""The LightningModule of every algorithm: its models, optimizer and hyperparameters."""

import os
import pkgutil
from collections.abc import Callable, Mapping
from dataclasses import asdict
from functools import partial, wraps
from pathlib import Path
from typing import TYPE_CHECKING, Any, Literal, NoReturn, Self, cast

import lightning
import torch
from lightning import Callback
from lightning.fabric.utilities.data import AttributeDict
from lightning.pytorch.core.hooks import ModelHooks
from lightning.pytorch.core.optimizer import LightningOptimizer
from lightning.pytorch.utilities.model_helpers import is_overridden
from lightning.pytorch.utilities.types import OptimizerLRScheduler
from torch import Tensor
from torch.optim import Optimizer
from transformers import PreTrainedModel, PreTrainedTokenizerBase

from rlzoo.algos.base import arguments, pretrained
from rlzoo.algos.base.half_precision import compute_dtype_of, keeps_bfloat16
from rlzoo.algos.base.hyperparameters import HyperparameterRecord, for_loggers
from rlzoo.algos.base.learning_rate import LRChoice
from rlzoo.algos.base.protocols import LoopData, TrainingLoop
from rlzoo.algos.base.trainer_patches import (
    allow_unused_towers,
    choose_network_interface,
    release_at_end,
    wrap_run,
)
from rlzoo.errors import UserError
from rlzoo.learning.auto_lr import AutoLR
from rlzoo.learning.clipping import clip_gradients
from rlzoo.learning.group_schedules import FROZEN_UPDATES, GroupSchedules, count_frozen_updates
from rlzoo.learning.optimization import (
    UpdateWatch,
    build_schedule,
    check_schedule_length,
    clip_limit,
    for_auto_lr,
    get_constant_schedule_with_warmup,
    warn_of_lost_updates,
)
from rlzoo.learning.traits import Traits
from rlzoo.logs.hook_values import OPTIONS
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.log_calls import as_batch_size
from rlzoo.migration import SCHEMA, SCHEMA_KEY, migrate_checkpoint
from rlzoo.models.checkpoints import QUANTIZATION, is_sharded
from rlzoo.models.cpu import is_wide, limit_kernel_caches
from rlzoo.models.freeing import return_memory_when_freed
from rlzoo.models.from_checkpoint import loading_safely
from rlzoo.models.frozen import FrozenModels
from rlzoo.models.fused import use_bfloat16_norms
from rlzoo.models.gather import (
    float_buffers,
    is_fsdp,
    load_full_state,
    restore_buffers,
)
from rlzoo.models.images import expect_images
from rlzoo.models.initial_critic import warn_of_dropped_critic
from rlzoo.models.lora.adapters import count_base_parameters
from rlzoo.models.lora.frozen_weights import FROZEN_WEIGHTS, with_frozen_weights
from rlzoo.models.malloc import keep_freed_memory
from rlzoo.models.origin import ORIGIN, Origin
from rlzoo.models.quantization import (
    Quantization,
    check_not_sharded,
    quantization_of,
    replaces_conv1d,
)
from rlzoo.models.resumed_run import is_resuming
from rlzoo.models.serialization.saving import CheckpointPreparer, use_plain_lists
from rlzoo.models.shared_loading import load_once
from rlzoo.models.source import Policy, PolicySource
from rlzoo.types import OptimizerFactory, SchedulerFactory
from rlzoo.utils.introspection import ClassSignature
from rlzoo.utils.overriding import default_hooks
from rlzoo.utils.ranks import world
from rlzoo.utils.values import LearningRate

if TYPE_CHECKING:

    class TrainerWithData(lightning.Trainer):
        # Lightning sets this attribute, but does not declare it for type checkers.
        datamodule: Any


def refuse_compiled(policy: torch.nn.Module) -> None:
    """Raises a UserError if `torch.compile` has wrapped the policy or a part of it."""
    if any(name.endswith("_orig_mod") for name, _ in policy.named_modules()):
        raise UserError(
            "The policy is wrapped by torch.compile, which renames its weights, so the inference"
            " engine could not load them. Remove the torch.compile call. On a GPU, rlzoo already"
            " compiles the MLP activation and the softmax."
        )


def find_loop(trainer: lightning.Trainer) -> TrainingLoop | None:
    """Returns rlzoo's training loop among the Trainer's callbacks, or None."""
    return next((x for x in vars(trainer)["callbacks"] if isinstance(x, TrainingLoop)), None)


def postponing_stop(hook: Callable[..., None], begins_step: bool) -> Callable[..., None]:
    """Wraps a hook so that `trainer.should_stop` takes effect only after the rollout step.

    A callback cannot do this: Lightning calls none between the algorithm's hook and its own check
    of the flag.
    """

    @wraps(hook)
    def call(self: "PolicyModule", *args: Any, **kwargs: Any) -> None:
        hook(self, *args, **kwargs)
        if self.loop is None:
            return
        if begins_step:
            self.loop.postpone_stop(self.trainer)
        else:
            self.loop.postpone_stop_within_step(self.trainer)

    return call


@default_hooks
class PolicyModule(lightning.LightningModule):
    """A LightningModule that holds the policy, its optimizer and any frozen models.

    It works on a single device, with DDP, and with rlzoo's FSDP and DeepSpeed. `PolicyAlgorithm`
    explains the arguments.

    Attributes:
        policy_source: builds the policy and its copies.
        lr_choice: sets `optimizer_factory`, and also `auto_lr` if the learning rate is "auto".
    """

    __signature__ = ClassSignature()
    policy: PreTrainedModel
    optimizer_factory: OptimizerFactory
    auto_lr: AutoLR | None
    traits = Traits()

    if TYPE_CHECKING:

        @property
        def trainer(self) -> TrainerWithData: ...
        @trainer.setter
        def trainer(self, trainer: lightning.Trainer | None) -> None: ...
    else:

        @lightning.LightningModule.trainer.setter
        def trainer(self, trainer: lightning.Trainer | None) -> None:
            """Sets the Trainer, and installs rlzoo's checkpoint handling for its next run.

            Lightning sets this attribute just before a run starts. Any hook would come later,
            within the run.
            """
            lightning.LightningModule.trainer.fset(self, trainer)
            if isinstance(trainer, lightning.Trainer):
                wrap_run(trainer, self.checkpoint_preparer)

    def __init_subclass__(cls, **kwargs: Any) -> None:
        super().__init_subclass__(**kwargs)
        for name, begins_step in (("on_train_epoch_start", True), ("on_train_batch_end", False)):
            owner = next(base for base in cls.__mro__ if name in vars(base))
            is_mixin = not issubclass(owner, PolicyModule) and owner is not ModelHooks
            if owner is cls or is_mixin:
                setattr(cls, name, postponing_stop(getattr(cls, name), begins_step))

    def __new__(cls, *args: Any, **kwargs: Any) -> Self:
        """Records the arguments of the outermost constructor, for `hparams`."""
        module = super().__new__(cls)
        vars(module)["_given_arguments"] = arguments.given_arguments(cls, args, kwargs)
        return module

    def __init__(
        self,
        policy: Policy,
        optimizer: OptimizerFactory | None,
        scheduler: SchedulerFactory | Literal["auto"] | None,
        *,
        lr: LearningRate | None,
        lora: Mapping[str, Any] | None,
        max_skipped_updates: int,
        quantization: Quantization | None = None,
    ) -> None:
        super().__init__()
        self.hparams_record = HyperparameterRecord(self, vars(self).pop("_given_arguments"))
        self.policy_source = PolicySource(policy, lora, quantization)
        self.policy_origin: Origin = {}
        pretrained.carry_origin_in_state_dict(self)
        self.lr_choice = LRChoice(self)
        self.lr_choice.choose(optimizer, lr)
        if scheduler == "auto":
            scheduler = self.default_scheduler() if optimizer is None else None
        arguments.check_factory(type(self), "scheduler", scheduler)
        check_schedule_length(scheduler)
        self.scheduler_factory = scheduler
        self.update_watch = UpdateWatch(max_skipped_updates)
        self.ledger = Ledger()
        self.checkpoint_preparer = CheckpointPreparer()
        # `configure_callbacks` sets this to the callback that runs the training loop.
        self.loop: TrainingLoop | None = None
        # Models that do not train, by name, such as the KL reference "ref".
        self.frozen = FrozenModels()
        self.is_built = False
        # True from the start of a Trainer's run until the models are built. While it is True,
        # accessing `self.policy` builds the models on demand.
        self._may_build_early = False
        # The models' floating-point buffers, saved before the Lightning strategy converts their
        # dtype.
        self.float_buffers: dict[str, Tensor] = {}
        # If set, this function returns a checkpoint's weights, to load once the models are built.
        self.restored_weights: Callable[[], dict[str, Tensor]] | None = None
        # The loss's denominator in the current update (`RolloutBatch.divisor`). It is 0 if the
        # update trains on no token.
        self.divisor = 1.0

    # --- hooks ------------------------------------------------------------------------------

    def build_models(self) -> None:
        """Builds `self.policy`. Called once, from Lightning's `configure_model`.

        Override it to build further models, after calling `super().build_models()`. A model in
        `self.frozen[NAME]` does not train, and provides the score `NAME_logprobs`.
        """
        self.noise_seed = torch.initial_seed()
        self.policy = self.policy_source.build().train()

    def parameter_groups(self) -> list[dict[str, Any]]:
        """Returns the optimizer's parameter groups. Called when the optimizer is built.

        Each group has `params`, a `name` and optionally its own `lr`. The default is one group,
        "policy", with the policy's trainable parameters.

        Each group's gradient is clipped by its own norm. Groups that have the same value under the
        optional key `clip_group`, such as "all", are clipped by their joint norm instead.
        """
        parameters = [p for p in self.policy.parameters() if p.requires_grad]
        return [{"name": "policy", "params": parameters}]

    @property
    def frozen_groups(self) -> tuple[str, ...]:
        """Names of the parameter groups that this update leaves unchanged; none by default."""
        return ()

    def default_optimizer(self) -> OptimizerFactory:
        """Returns a function that builds the optimizer from the parameter groups; AdamW by default.

        The constructor calls it if it gets no `optimizer`, and adds the learning rate.
        """
        return partial(torch.optim.AdamW, betas=(0.9, 0.95), weight_decay=0.01, fused=True)

    def default_scheduler(self) -> SchedulerFactory:
        """Returns a function that builds the learning-rate schedule from the optimizer.

        The constructor calls it if it gets neither `optimizer` nor `scheduler`. The default is a
        linear warm-up of 8 updates, followed by a constant rate.
        """
        return partial(get_constant_schedule_with_warmup, num_warmup_steps=8)

    # --- checkpoints and hyperparameters ----------------------------------------------------

    @property
    def hparams_initial(self) -> AttributeDict:
        """The hyperparameters that loggers receive, as plain values."""
        data = getattr(self._trainer, "datamodule", None)
        hparams = self.hparams_record.without_secrets(super().hparams_initial)
        return for_loggers(hparams, {} if data is None else data.hparams_initial)

    # Hidden from type checkers, so that editors keep showing Lightning's signature.
    if not TYPE_CHECKING:
        load_from_checkpoint = loading_safely(
            lightning.LightningModule, arguments.check_stored_teacher
        )

    def on_save_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        checkpoint[self.CHECKPOINT_HYPER_PARAMS_KEY] = self.hparams_record.for_checkpoint()
        checkpoint[ORIGIN] = self.policy_origin
        checkpoint[SCHEMA_KEY] = SCHEMA
        configs = getattr(self._trainer, "lr_scheduler_configs", ())
        checkpoint[FROZEN_UPDATES] = count_frozen_updates(x.scheduler for x in configs)
        if self.auto_lr is not None:
            checkpoint["auto_lr"] = asdict(self.auto_lr)
        if kind := quantization_of(self):
            checkpoint[QUANTIZATION] = {"type": kind, "was_conv1d": replaces_conv1d(self)}

    def on_load_checkpoint(self, checkpoint: dict[str, Any]) -> None:
        migrate_checkpoint(checkpoint)
        # With `lr="auto"`, restore the learning-rate search only when a Trainer resumes.
        # `load_from_checkpoint` has no Trainer, so the search then starts again.
        if self.auto_lr is not None and self._trainer is not None:
            self.auto_lr = AutoLR(**checkpoint.get("auto_lr", {}))
        self.policy_origin = checkpoint[ORIGIN]
        if self.is_built and self._trainer is not None and self.trainer.state.fn == "fit":
            self.frozen.check_restorable(checkpoint)
        saved = checkpoint.get(QUANTIZATION, {}).get("type")
        if self.is_built and saved != quantization_of(self):
            raise UserError(
                f"The checkpoint was saved with quantization={saved}, but this policy has"
                f" {quantization_of(self)}. Use the same quantization, or load only the"
                " checkpoint's weights with init_from."
            )

    def save_pretrained(
        self, directory: str | os.PathLike[str], tokenizer: PreTrainedTokenizerBase | None = None
    ) -> None:
        """Writes the policy with its tokenizer and prompt template as a Hugging Face directory.

        LoRA adapters are merged into the weights, and also written to `directory/adapter`. Call it
        on all ranks: they gather the weights, and rank 0 writes them.

        Args:
            tokenizer: the tokenizer to save. None saves the one that the policy was trained with.
        """
        pretrained.save_algorithm(self, Path(directory).expanduser(), tokenizer)

    # --- the Trainer ------------------------------------------------------------------------

    def configure_callbacks(self) -> list[Callback]:
        """Returns rlzoo's training loop as a callback, unless the Trainer already has one.

        The data module's `loop_class` names the loop, usually `rlzoo.loop.RolloutLoop`. An override
        must return `super().configure_callbacks()` along with its own callbacks.
        """
        can_predict = is_overridden("predict_step", self) or is_overridden("forward", self)
        if self.trainer.state.fn == "predict" and not can_predict:
            raise UserError(
                f"trainer.predict needs a predict_step, which {type(self).__name__} does not have."
                " To score the test split, use trainer.test(). To generate text, call"
                " save_pretrained(DIR) and generate with transformers or vLLM."
            )
        choose_network_interface(self.trainer)
        if not self.is_built:
            source = self.policy_source
            source.use_precision(compute_dtype_of(self.trainer), keeps_bfloat16(self.trainer))
            if not is_resuming.get():
                source.check_initial_weights()
        self._may_build_early = not self.is_built
        release_at_end(self.trainer)
        data = vars(self.trainer).get("datamodule")
        # Without one of rlzoo's data modules, the user's program supplies the batches itself.
        if not isinstance(data, LoopData):
            return []
        found = find_loop(self.trainer)
        loop: TrainingLoop = found or pkgutil.resolve_name(data.loop_class)()
        self.loop = loop
        loop.attach(self.trainer)
        self.ledger.start()
        return [] if found else [cast(Callback, loop)]

    def train_dataloader(self) -> NoReturn:
        """Always raises an error that asks for a data module.

        Lightning calls this method if `fit` got no data.
        """
        raise UserError(
            f"{type(self).__name__} requires a rlzoo.RolloutDataModule. Pass one with"
            " trainer.fit(algorithm, datamodule=...)."
        )

    # --- networks ---------------------------------------------------------------------------

    def _check_loop_is_attached(self) -> None:
        """Raises a UserError if an overridden `configure_callbacks` omits the training loop."""
        settings = vars(self._trainer) if self._trainer else {}
        if isinstance(settings.get("datamodule"), LoopData) and find_loop(self.trainer) is None:
            raise UserError(
                f"{type(self).__name__}.configure_callbacks dropped rlzoo's training loop callback."
                " Return [*your_callbacks, *super().configure_callbacks()]."
            )

    def configure_model(self) -> None:
        self._check_loop_is_attached()
        if getattr(getattr(self._trainer, "datamodule", None), "has_images", False):
            self.policy_source.require_images()
        if not self.is_built:
            self._build_and_restore()
        elif not is_fsdp(self._trainer):
            self._restore_weights()
        self._update_float_buffers()
        # Check here that the policy accepts images, since the policy may have been built before the
        # data module was known.
        if self.policy_source.reads_images:
            expect_images(self.policy, "The policy")
        allow_unused_towers(getattr(self._trainer, "strategy", None), self.policy)
        choice = self.lr_choice
        # Choose the final default learning rate only if rlzoo's training loop is in use. The
        # default may be "auto", which only that loop can adjust.
        if self.loop is not None and choice.is_default and not choice.is_fixed:
            choice.fix(choice.default(count_base_parameters(self.policy), choice.declared))

    def _update_float_buffers(self) -> None:
        """Saves the current values of the buffers that still have their original dtype."""
        for name, buffer in self.named_buffers():
            if name in self.float_buffers and buffer.dtype == self.float_buffers[name].dtype:
                self.float_buffers[name] = buffer.clone()

    def _build_and_restore(self) -> None:
        self._may_build_early = False
        strategy = getattr(self._trainer, "strategy", None)
        check_not_sharded(self.policy_source.options.get("quantization"), is_sharded(strategy))
        self.build_models()
        self.is_built = True
        refuse_compiled(self.policy)
        if self.device.type != "cpu" or is_wide(self.policy):
            return_memory_when_freed(self)
        self.frozen.freeze(self._trainer)
        self.float_buffers = float_buffers(self)
        # The ranks of FSDP share the weights until they are sharded, and changing them would give
        # each rank a whole copy. So `on_fit_start` restores them.
        if not is_fsdp(self._trainer):
            self._restore_weights()
        if self.loop is not None:
            # If the run offloads the training weights to the CPU, move them into ordinary CPU
            # tensors now, so that their GPU memory can be freed later. The Lightning strategy moves
            # them back to the GPU.
            self.loop.release_offload()

    def _restore_weights(self) -> None:
        """Loads `restored_weights`, unless that has been done. All ranks must call it."""
        read = self.restored_weights
        if read is None:
            return
        self.restored_weights = None
        # The ranks of a node share one copy, since joining a checkpoint's shards takes memory.
        load_full_state(self, load_once(read) if world()[1] > 1 else read())
        self._update_float_buffers()

    # Hidden from type checkers: with `__getattr__` they would accept any attribute name.
    if not TYPE_CHECKING:

        def __getattr__(self, name: str) -> Any:
            """Builds the models on demand if a `setup` hook reads `policy` before it exists."""
            if name == "policy" and vars(self).get("_may_build_early"):
                self._build_early()
            return super().__getattr__(name)

    def _build_early(self) -> None:
        """Calls `configure_model` as Lightning does after the `setup` hooks."""
        strategy = self.trainer.strategy
        if getattr(strategy, "zero_stage_3", False):
            raise UserError(
                "The policy does not exist yet in `setup`, since ZeRO-3 shards it while it is"
                " built. Use it in `on_fit_start`, or change it in `build_models`."
            )
        # The hook may run on a single rank, so Lightning's own call restores the weights.
        restored_weights, self.restored_weights = self.restored_weights, None
        with (
            strategy.tensor_init_context(),
            strategy.model_sharded_context(),
            self.trainer.precision_plugin.module_init_context(),
        ):
            self.configure_model()
        self.restored_weights = restored_weights

    def load_state_dict(self, state_dict: Any, *args: Any, **kwargs: Any) -> Any:
        # A program may load weights before the Trainer has built the models.
        if not self.is_built:
            self.configure_model()
        if FROZEN_WEIGHTS in state_dict:
            state_dict = with_frozen_weights(state_dict, self.state_dict())
        result = super().load_state_dict(state_dict, *args, **kwargs)
        self._update_float_buffers()
        return result

    def log(self, name: str, value: Any, *args: Any, **settings: Any) -> None:
        """Logs a value as Lightning does, also from rlzoo's hooks, such as `compute_advantages`.

        In these hooks, all calls of a rollout step on all ranks are reduced to one value, by
        default their mean; see docs/extending.md.
        """
        settings |= dict(zip(OPTIONS, args, strict=False))
        # Lightning cannot infer a batch size from rlzoo's batch type, `Update`.
        settings["batch_size"] = as_batch_size(settings.get("batch_size"))
        metrics = None if self.loop is None else self.loop.step_metrics
        has_logger = settings.get("logger") is not False
        if metrics is not None and metrics.is_active:
            metrics.record(name, value, **settings)
        elif metrics is not None and metrics.has_rows and has_logger:
            without_logger: dict[str, Any] = settings | {"logger": False}
            super().log(name, value, **without_logger)
            metrics.hook_values.record(self, name, value, settings)
        else:
            super().log(name, value, **settings)

    def on_fit_start(self) -> None:
        data = getattr(self.trainer, "datamodule", None)
        self.policy_origin = pretrained.policy_origin(self.policy_source, data)
        refuse_compiled(self.policy)
        restore_buffers(self, self.float_buffers)
        self._restore_weights()
        self.frozen.prepare_fit(self.trainer)
        for model in self.frozen.values():
            model.to(self.device)
        self._switch_bfloat16_norms()
        if self.device.type == "cpu" and is_wide(self.policy):
            # `configure_callbacks` normally registers the end-of-run cleanup. Register it again, in
            # case a subclass has overridden that method.
            release_at_end(self.trainer)
            limit_kernel_caches()
            keep_freed_memory()
        if self.trainer.is_global_zero:
            for optimizer in self.trainer.optimizers:
                warn_of_lost_updates(optimizer)
            if self.traits.loads_critic is None and self.trainer.ckpt_path is None:
                warn_of_dropped_critic(self.policy_source)

    def _switch_bfloat16_norms(self) -> None:
        """Turns the fused bfloat16 normalization layers on or off in all models.

        A run in float32 leaves them off, even in a teacher whose weights are bfloat16.
        """
        has_bfloat16_weights = next(self.policy.parameters()).dtype == torch.bfloat16
        is_bfloat16 = has_bfloat16_weights or self.trainer.precision.startswith("bf16")
        for model in (self, *self.frozen.values()):
            use_bfloat16_norms(model, is_bfloat16)

    # --- optimizer --------------------------------------------------------------------------

    def optimizer_zero_grad(self, epoch: int, batch_idx: int, optimizer: Optimizer) -> None:
        """Does nothing, since Lightning would clear the gradients between microbatches here."""

    def optimizer_step(
        self,
        epoch: int,
        batch_idx: int,
        optimizer: Optimizer | LightningOptimizer,
        optimizer_closure: Callable[[], Any] | None = None,
    ) -> None:
        """Steps the optimizer, then frees the gradients to save memory during generation."""
        lr = float(optimizer.param_groups[0]["lr"])
        if self.loop is not None and optimizer_closure is not None:
            optimizer_closure = partial(self.loop.run_update, optimizer_closure)
        super().optimizer_step(epoch, batch_idx, optimizer, optimizer_closure)
        if not self.update_watch.skipped:
            self.update_watch.lr = lr
        optimizer.zero_grad()

    def configure_optimizers(self) -> OptimizerLRScheduler:
        if not self.is_built:
            raise UserError(
                f"{type(self).__name__}.configure_model does not build the policy. Call"
                " super().configure_model() in it, or override build_models instead."
            )
        arguments.require_saved(
            {"optimizer": self.optimizer_factory, "scheduler": self.scheduler_factory}
        )
        optimizer = self.optimizer_factory(self.parameter_groups())
        use_plain_lists(optimizer)
        if self.scheduler_factory is None:
            return {"optimizer": optimizer}
        scheduler = self.scheduler_factory
        if self.auto_lr is not None:
            scheduler = for_auto_lr(scheduler)
        if self.traits.has_group_schedules:
            schedule = GroupSchedules(scheduler, optimizer, lambda: self.frozen_groups)
        else:
            schedule = build_schedule(scheduler, optimizer)
        return {"optimizer": optimizer, "lr_scheduler": {"scheduler": schedule, "interval": "step"}}

    def configure_gradient_clipping(
        self,
        optimizer: Optimizer,
        gradient_clip_val: float | None = None,
        gradient_clip_algorithm: str | None = None,
    ) -> None:
        """Clips each parameter group by its norm, or removes all gradients to skip the update.

        Under DeepSpeed, the strategy clips and skips instead.
        """
        if getattr(optimizer, "clips_and_skips", False):
            return
        limit = clip_limit(gradient_clip_val, gradient_clip_algorithm)
        norms = clip_gradients(optimizer, limit, self.frozen_groups)
        if self.update_watch.check(norms, self.divisor, self.ledger):
            optimizer.zero_grad(set_to_none=True)

    def lr_scheduler_step(self, scheduler: Any, metric: Any) -> None:
        """Steps the schedule, except after a skipped update.

        A schedule that follows a metric is always stepped.
        """
        if metric is not None or not self.update_watch.skipped:
            super().lr_scheduler_step(scheduler, metric)
