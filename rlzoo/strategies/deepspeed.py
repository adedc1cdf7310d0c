"""DeepSpeed's ZeRO under Lightning, on GPUs and CPUs, with the same updates as other strategies."""

import math
import os
from argparse import Namespace
from collections import defaultdict
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from datetime import timedelta
from pathlib import Path
from typing import Any, Literal

import torch
from lightning.fabric.utilities.seed import reset_seed
from lightning.pytorch.accelerators import CPUAccelerator
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy
from lightning.pytorch.utilities.types import STEP_OUTPUT
from torch import Tensor, nn
from torch.optim import Optimizer

from rlzoo.errors import UserError
from rlzoo.learning.clipping import clipping_norms, group_name, norms_by_name
from rlzoo.learning.optimization import clip_limit
from rlzoo.logs.machine import IS_LINUX
from rlzoo.models.checkpoints import is_checkpoint, read_state, saved_weights, without_wildcards
from rlzoo.models.frozen import frozen_models
from rlzoo.models.gather import is_partitioned, replaced_forward
from rlzoo.models.serialization.mapping import unmap_optimizer_state
from rlzoo.rollouts.plain.connection import is_plain_module
from rlzoo.strategies.earlier_engines import detach_engines, track_engine
from rlzoo.strategies.optimizer_check import check_optimizer
from rlzoo.strategies.single_files import is_fitting, load_file_weights, read_single_file
from rlzoo.strategies.zero3_hooks import NO_LEAF_MODULES, adapt_hooks, allowing_no_leaf_modules
from rlzoo.strategies.zero3_linear import replace_linear, restore_linear
from rlzoo.types import Update
from rlzoo.utils.introspection import checked
from rlzoo.utils.optional_packages import import_optional
from rlzoo.utils.plain_values import plain_value
from rlzoo.utils.private_names import changed_library, require_private, set_private
from rlzoo.utils.ranks import all_gather, sharing_errors
from rlzoo.utils.values import AtLeast0, Positive

BYPASS = "its step bypasses gradient clipping"
# `DeepSpeed` overrides these private methods of Lightning's strategy, and checks that they still
# exist.
OVERRIDDEN = (
    "_setup_model_and_optimizer",
    "_initialize_deepspeed_train",
    "_initialize_deepspeed_inference",
)


@checked
class DeepSpeed(DeepSpeedStrategy):
    """ZeRO stages 1 to 3 (arXiv:1910.02054).

    It differs from Lightning's strategy in five ways: it also runs on CPUs (with gloo), a batch is
    an update of several microbatches, each parameter group is clipped by its own norm, updates with
    an empty gradient are skipped, and transformers models are sharded while they load. Your own
    LightningModule keeps Lightning's batches and clipping, and none of its updates are skipped.

    ZeRO flattens the parameters. An optimizer whose update depends on their shapes, such as Muon or
    LAMB, raises an error at startup.

    Args: see conf/strategy/deepspeed_zero3.yaml.
    """

    def __init__(
        self,
        stage: Literal[1, 2, 3] = 2,
        offload: bool = False,
        persistence_threshold: AtLeast0 = 100_000,
        timeout: Positive = 1800.0,
        options: dict[str, Any] | None = None,
    ) -> None:
        if torch.cuda.device_count():
            # DeepSpeed's import would look for nvcc, and warn of each kernel that it cannot
            # compile. This strategy uses none of them.
            os.environ.setdefault("DS_IGNORE_CUDA_DETECTION", "1")
        import_optional("deepspeed", "deepspeed", f"strategy=deepspeed_zero{stage}")
        if not IS_LINUX:
            # On a Mac, DeepSpeed would otherwise choose the mps device.
            os.environ.setdefault("DS_ACCELERATOR", "cpu")
        for name in OVERRIDDEN:
            require_private(DeepSpeedStrategy, name, "Lightning")
        zero: dict[str, Any] = {"contiguous_gradients": True, "overlap_comm": False}
        if stage == 3:
            zero["stage3_param_persistence_threshold"] = persistence_threshold
            zero["leaf_module"] = NO_LEAF_MODULES
        if offload:
            zero["offload_optimizer"] = {"device": "cpu"}
            if stage == 3:
                zero["offload_param"] = {"device": "cpu"}
        config = {
            "zero_optimization": zero | plain_value(options or {}) | {"stage": stage},
            "zero_allow_untested_optimizer": True,
            # This allows any torch optimizer with offloading to host memory, not only DeepSpeed's
            # CPU Adam.
            "zero_force_ds_cpu_optimizer": False,
            # DeepSpeed's clipping is off, since `group_updates` clips each parameter group.
            "gradient_clipping": 0.0,
            "steps_per_print": None,
            # Without this, Lightning would ask for the data loader before the policy exists.
            "train_micro_batch_size_per_gpu": 1,
        }
        # In ZeRO stages 2 and 3, accumulate gradients in float32. Stage 1 is left out: with
        # `grad_accum_dtype`, DeepSpeed would choose an optimizer class that `group_updates` cannot
        # patch.
        if stage > 1:
            config["data_types"] = {"grad_accum_dtype": "fp32"}
        self.timeout = timedelta(seconds=timeout)
        super().__init__(config=config, timeout=self.timeout)
        self.stage = stage
        self._side_engines: list[Any] = []
        # Whether a backward pass has completed the gradient of the next optimizer step.
        self.has_whole_gradient = False

    @property
    def handles_gradient_accumulation(self) -> bool:
        """False, since DeepSpeed would divide the loss by `accumulate_grad_batches` once more."""
        return False

    @property
    def on_cpu(self) -> bool:
        return isinstance(self.accelerator, CPUAccelerator)

    @property
    def optimizer_device(self) -> torch.device:
        offload = (self.config or {})["zero_optimization"].get("offload_optimizer") or {}
        return self.root_device if offload.get("device", "none") == "none" else torch.device("cpu")

    def setup_environment(self) -> None:
        parent = DDPStrategy if self.on_cpu else DeepSpeedStrategy
        parent.setup_environment(self)

    def teardown(self) -> None:
        restore_linear()
        super().teardown()

    def setup_distributed(self) -> None:
        if not self.on_cpu:
            super().setup_distributed()
            return
        import deepspeed

        # Communicate only through gloo, without DeepSpeed's shared-memory extension. The extension
        # compiles for most of a minute at first use. A run that is killed during that time leaves a
        # lock that blocks all later runs.
        deepspeed.ops.__compatible_ops__["deepspeed_shm_comm"] = False
        reset_seed()
        self.set_world_ranks()
        self._init_deepspeed_distributed()

    def init_deepspeed(self) -> None:
        zero = (self.config or {})["zero_optimization"]
        with allowing_no_leaf_modules(zero):
            super().init_deepspeed()
        if self.zero_stage_3 and zero.get("memory_efficient_linear", True):
            replace_linear()

    def _setup_model_and_optimizer(
        self, model: nn.Module, optimizer: Optimizer | None, lr_scheduler: Any = None
    ) -> tuple[Any, Optimizer]:
        import deepspeed
        from deepspeed.runtime.zero.utils import ZERO_SUPPORTED_OPTIMIZERS

        if optimizer is not None and type(optimizer) not in ZERO_SUPPORTED_OPTIMIZERS:
            check_optimizer(optimizer, model, self.optimizer_device)
        parameters = [p for p in model.parameters() if p.requires_grad]
        match_sharded_dtype(parameters)
        engine, zero_optimizer, _, _ = deepspeed.initialize(
            # Lightning would pass the device index, but a CPU has none, so pass the local rank.
            args=Namespace(device_rank=self.local_rank),
            config=(self.config or {}) | {"gradient_accumulation_steps": 1},
            model=model,
            model_parameters=parameters,
            optimizer=optimizer,
            lr_scheduler=lr_scheduler,
            dist_init_required=False,
        )
        # Set the timeout again, since DeepSpeed drops it when it copies the default process group.
        zero_optimizer.dp_process_group.set_timeout(self.timeout)
        self.has_whole_gradient = False
        if not is_plain_module(self.lightning_module):
            group_updates(zero_optimizer, self)
        return engine, zero_optimizer

    @contextmanager
    def model_sharded_context(self) -> Iterator[None]:
        """In stage 3, makes transformers shard a model while it loads.

        Other models are sharded when training is set up.
        """
        self._init_config_if_needed()
        config = None
        if self.zero_stage_3:
            from transformers.integrations.deepspeed import HfDeepSpeedConfig

            # The variable keeps the config alive, since transformers holds only a weak reference to
            # it.
            config = HfDeepSpeedConfig(self.config)
        try:
            yield
        finally:
            del config

    def _initialize_deepspeed_train(self, model: nn.Module) -> None:
        detach_engines(model)
        super()._initialize_deepspeed_train(model)
        track_engine(self.deepspeed_engine)
        if not self.zero_stage_3:
            return
        import deepspeed

        adapt_hooks(self.deepspeed_engine)
        config = dict(self.config or {})
        config.pop("gradient_accumulation_steps", None)
        zero = dict(config["zero_optimization"])
        zero.pop("offload_optimizer", None)
        for side_model in frozen_models(self.lightning_module):
            detach_engines(side_model)
            # Each frozen model needs its own DeepSpeed engine to gather its sharded weights. This
            # engine has no optimizer.
            engine = deepspeed.initialize(
                args=Namespace(device_rank=self.local_rank),
                config=config | {"zero_optimization": zero},
                model=side_model,
                dist_init_required=False,
            )[0]
            track_engine(engine)
            adapt_hooks(engine)
            self._side_engines.append(engine.eval())

    def _initialize_deepspeed_inference(self, model: nn.Module) -> None:
        """Sets up DeepSpeed for `trainer.validate` and `trainer.test`, also on CPUs.

        Lightning passes the device's index to DeepSpeed, so CPU devices get a temporary index.
        """
        devices = self.parallel_devices or []
        if self.on_cpu:
            self.parallel_devices = [torch.device("cpu", index) for index in range(len(devices))]
        try:
            super()._initialize_deepspeed_inference(model)
        finally:
            self.parallel_devices = devices
        track_engine(self.deepspeed_engine)
        if self.zero_stage_3:
            adapt_hooks(self.deepspeed_engine)

    def load_checkpoint(
        self, checkpoint_path: str | Path, weights_only: bool | None = None
    ) -> dict[str, Any]:
        if checkpoint := read_single_file(self, checkpoint_path, weights_only):
            return checkpoint
        if self.zero_stage_3 and not is_fitting(self) and is_checkpoint(Path(checkpoint_path)):
            return join_shards(Path(checkpoint_path), self.is_global_zero)
        with without_wildcards(checkpoint_path) as folder, ExitStack() as hooks:
            for zero_optimizer in self.optimizers:
                # The states are copied in a hook, since ZeRO takes views of them right afterwards.
                optimizer: Optimizer = vars(zero_optimizer)["optimizer"]
                hook = optimizer.register_load_state_dict_post_hook(unmap_optimizer_state)
                hooks.callback(hook.remove)
            return super().load_checkpoint(folder, weights_only)

    def load_model_state_dict(self, checkpoint: Mapping[str, Any], strict: bool = True) -> None:
        load_file_weights(self.lightning_module, checkpoint, strict)

    def training_step(self, batch: Any, *args: Any, **kwargs: Any) -> STEP_OUTPUT:
        if isinstance(batch, Update):
            return self.train_on_update(batch, *args, **kwargs)
        self.deepspeed_engine.set_gradient_accumulation_boundary(self.steps_after_batch)
        return super().training_step(batch, *args, **kwargs)

    def train_on_update(self, update: Update, batch_idx: int) -> STEP_OUTPUT:
        """Runs DeepSpeed's forward and backward pass for each microbatch of an update.

        The last backward pass is left to Lightning.
        """
        engine = self.deepspeed_engine
        *earlier, last = update.split()
        for microbatch in earlier:
            engine.set_gradient_accumulation_boundary(False)
            loss = super().training_step(microbatch, batch_idx)
            assert isinstance(loss, Tensor)
            self.backward(loss, None)
        engine.set_gradient_accumulation_boundary(True)
        return super().training_step(last, batch_idx)

    # --- a user's own LightningModule -------------------------------------------------------

    @property
    def steps_after_batch(self) -> bool:
        """False if `accumulate_grad_batches` postpones the optimizer step to a later batch."""
        assert self.lightning_module is not None
        return not self.lightning_module.trainer.fit_loop._should_accumulate()

    @contextmanager
    def block_backward_sync(self) -> Iterator[None]:
        """Does nothing, since the accumulation boundary tells DeepSpeed when to communicate."""
        yield

    def forward_microbatch(self, compute_loss: Callable[[], Tensor], is_last: bool) -> Tensor:
        """Computes a microbatch's loss within `training_step`, as a forward pass of the engine.

        ZeRO adds a gradient to the previous one only if such a pass lies between them.
        """
        module = self.lightning_module
        assert module is not None
        engine = self.deepspeed_engine
        engine.set_gradient_accumulation_boundary(is_last and self.steps_after_batch)
        own_forward = module.forward
        # The engine hooks into the backward pass of its output. A loss that `training_step` returns
        # gets these hooks from the outer pass, and must not get them twice.
        is_returned = is_last and module.automatic_optimization
        losses: list[Tensor] = []

        def forward() -> Tensor | None:
            with replaced_forward(module, own_forward):
                losses.append(compute_loss())
            return None if is_returned else losses[0]

        with replaced_forward(module, forward):
            output: Tensor = engine()
        return losses[0] if is_returned else output

    def pre_backward(self, closure_loss: Tensor) -> None:
        """Raises a UserError for a manual backward pass that could replace an earlier gradient."""
        assert self.lightning_module is not None
        if self.has_whole_gradient and not self.lightning_module.automatic_optimization:
            raise UserError(
                "manual_backward was called twice before an optimizer step, but DeepSpeed may keep"
                " only the last gradient. Add up the losses, or accumulate their gradients in one"
                " call of rlzoo.microbatched_loss."
            )
        self.has_whole_gradient = self.deepspeed_engine.is_gradient_accumulation_boundary()

    def clip_next_step(self, limit: float) -> None:
        """Makes the next optimizer step clip the joint norm of all gradients to `limit`."""
        set_private(self.optimizers[0], "clip_grad", limit, "DeepSpeed")

    def optimizer_step(self, *args: Any, **kwargs: Any) -> Any:
        result = super().optimizer_step(*args, **kwargs)
        self.has_whole_gradient = False
        # To DeepSpeed, a limit of 0 means no clipping.
        self.clip_next_step(0.0)
        return result


def match_sharded_dtype(parameters: Sequence[nn.Parameter]) -> None:
    """Casts unsharded parameters, such as a critic's head, to the dtype of the sharded ones.

    ZeRO-3's optimizer needs a single dtype. DeepSpeed converts no parameter if some were already
    sharded while they loaded.
    """
    sharded = next(filter(is_partitioned, parameters), None)
    if sharded is None:
        return
    for parameter in parameters:
        if not is_partitioned(parameter):
            parameter.data = parameter.data.to(sharded.dtype)


def join_shards(folder: Path, is_first: bool) -> dict[str, Any]:
    """Reads a sharded ZeRO-3 checkpoint as if it were one file, for an evaluation.

    DeepSpeed keeps the weights in the optimizer's shards, and cannot load them without an
    optimizer. All ranks must call it.

    Only rank 0 reads the parameters, and later sends them to the other ranks. These get
    placeholders of the right shapes.
    """
    with sharing_errors():
        state = read_state(folder)
        weights = saved_weights(folder) if is_first else {}
    shapes = all_gather({name: tensor.shape for name, tensor in weights.items()})[0]
    placeholders = {name: torch.zeros(()).expand(shape) for name, shape in shapes.items()}
    buffers = {name: x for name, x in state["module"].items() if name in state["buffer_names"]}
    return state | {"state_dict": placeholders | buffers | weights}


def partition_norms(optimizer: Any) -> list[Tensor]:
    """Returns the norm of each parameter group's averaged gradient, in stages 1 and 2.

    All ranks must call it.
    """
    if optimizer.cpu_offload:
        norm = optimizer.complete_grad_norm_calculation_for_cpu_offload
        return [norm(parameters) for parameters in optimizer.params_in_partition]
    return [
        optimizer.get_grad_norm_direct(optimizer.averaged_gradients[i], parameters)
        for i, parameters in enumerate(optimizer.params_in_partition)
    ]


def group_updates(optimizer: Any, strategy: DeepSpeed) -> None:
    """Patches a ZeRO optimizer to clip each parameter group and skip bad updates.

    ZeRO computes the norms of its partitioned gradients, then steps group by group (in stage 3 by
    subgroups). The LightningModule gets the norms and decides whether to skip the update. ZeRO is
    told that a skipped update overflowed, so it leaves the weights and Adam's state unchanged.
    Clipping and skipping replace private methods of DeepSpeed, so each step checks that DeepSpeed
    has called the replacements.

    Args:
        optimizer: a DeepSpeedZeroOptimizer or DeepSpeedZeroOptimizer_Stage3.
        strategy: the strategy, whose LightningModule is a PolicyAlgorithm.
    """
    updates = GroupUpdates(optimizer, strategy)
    replacements = {
        "step": updates.checked_step,
        "_get_norm_groups" if updates.stage_3 else "scaled_global_norm": updates.checked_norms,
        "_update_scale": updates.report_overflow,
        "_optimizer_step": updates.clipped_step,
    }
    for name, method in replacements.items():
        require_private(optimizer, name, "DeepSpeed")
        updates.originals[name] = getattr(optimizer, name)
        setattr(optimizer, name, method)
    # From DeepSpeed 0.20 on, ZeRO stage 3 has a shortcut for DeepSpeedCPUAdam. Disable the
    # shortcut, since it bypasses the patched `_optimizer_step`.
    optimizer._grad_scale_for_cpu_adam = lambda *_: None
    optimizer.clips_and_skips = True
    optimizer.group_updates = updates


class GroupUpdates:
    """Holds the methods that `group_updates` patches into a ZeRO optimizer."""

    def __init__(self, optimizer: Any, strategy: DeepSpeed) -> None:
        self.optimizer = optimizer
        self.module: Any = strategy.lightning_module  # a PolicyModule
        self.device = strategy.root_device
        self.stage_3 = strategy.zero_stage_3
        # DeepSpeed's original methods, by name.
        self.originals: dict[str, Callable[..., Any]] = {}
        # The factor by which clipping scales each parameter group's gradient in the current update,
        # by the group's index. Frozen groups have none.
        self.scales: dict[int, float] = {}
        # Shows which patched methods DeepSpeed called in this update: ["skip"] for a skipped
        # update, otherwise ["step", 0, 1, ...]. The numbers are the indices of the parameter
        # subgroups, including frozen ones.
        self.calls: list[str | int] = []
        self.around_step: Callable[[], AbstractContextManager[None]] = nullcontext

    @property
    def shards(self) -> list[Any]:
        """This rank's shards of the float32 master weights, one per parameter subgroup."""
        name = "fp32_partitioned_groups_flat" if self.stage_3 else "single_partition_of_fp32_groups"
        return list(getattr(self.optimizer, name))

    @property
    def model_shards(self) -> list[Tensor]:
        """The flattened weights that forward passes use.

        Each optimizer step refreshes them from the float32 master weights, `shards`. Under ZeRO-3
        in float32, the two may be the same tensors.
        """
        name = "fp16_partitioned_groups_flat" if self.stage_3 else "bit16_groups_flat"
        # A partition is None if it is offloaded to disk.
        return [x for x in getattr(self.optimizer, name) if x is not None]

    def group_index(self, subgroup: int) -> int:
        return int(self.optimizer.sub_group_to_group_id[subgroup]) if self.stage_3 else subgroup

    def group_name(self, subgroup: int) -> str:
        return group_name(self.optimizer.param_groups, self.group_index(subgroup))

    def checked_step(self, *arguments: Any) -> None:
        self.calls.clear()
        with self.around_step():
            self.originals["step"](*arguments)
        if self.calls not in (["skip"], ["step", *range(len(self.shards))]):
            raise changed_library("DeepSpeed", BYPASS)

    def subgroup_norms(self) -> list[float]:
        if self.stage_3:
            norms = self.originals["_get_norm_groups"]()
        else:
            norms = partition_norms(self.optimizer)
        # DeepSpeed reports a non-finite norm as -1.
        return [float(norm) if norm >= 0 else math.inf for norm in norms]

    def checked_norms(self, *_: Any) -> Any:
        """Replaces ZeRO's method for computing gradient norms, and returns the norms.

        It also computes the clipping factors, and decides whether to skip the update.

        The norms are infinite if the update is to be skipped, which ZeRO treats as an overflow.
        """
        module = self.module
        limit = clip_limit(module.trainer.gradient_clip_val)
        subgroup_norms = self.subgroup_norms()
        squares: dict[int, float] = defaultdict(float)
        for subgroup, norm in enumerate(subgroup_norms):
            if self.group_name(subgroup) not in module.frozen_groups:
                squares[self.group_index(subgroup)] += norm**2
        own_norms = {index: math.sqrt(square) for index, square in squares.items()}
        clipped_by = clipping_norms(self.optimizer.param_groups, own_norms)
        self.scales = {index: min(1.0, limit / (norm + 1e-6)) for index, norm in clipped_by.items()}
        norms = norms_by_name(self.optimizer.param_groups, own_norms)
        is_skipped = module.update_watch.check(norms, module.divisor, module.ledger)
        self.calls.append("skip" if is_skipped else "step")
        if is_skipped:
            subgroup_norms = [math.inf]
        elif module.frozen_groups:
            subgroup_norms = list(norms.values())
        reported = torch.tensor(subgroup_norms, device=self.device)
        return list(reported) if self.stage_3 else reported.norm()

    def report_overflow(self, has_overflow: bool = False) -> None:
        """Reports a gradient overflow to DeepSpeed, unless the update had nothing to train on.

        DeepSpeed would otherwise print that the gradients of an empty update are not finite.
        """
        module = self.module
        # In bfloat16, ZeRO stages 1 and 2 detect an overflow before they call `checked_norms`. So
        # the skipped update is recorded here instead.
        if has_overflow and not self.calls:
            module.update_watch.check({"policy": math.inf}, module.divisor, module.ledger)
            self.calls.append("skip")
        self.originals["_update_scale"](has_overflow and module.update_watch.skipped != "empty")

    def clipped_step(self, subgroup: int) -> None:
        if self.calls[:1] != ["step"]:
            raise changed_library("DeepSpeed", BYPASS)
        self.calls.append(subgroup)
        name = self.group_name(subgroup)
        if name in self.module.frozen_groups:
            return
        self.shards[subgroup].grad.mul_(self.scales[self.group_index(subgroup)])
        self.originals["_optimizer_step"](subgroup)
