"""Adapts a Trainer to a user's own LightningModule that trains on rlzoo's rollouts.

An algorithm does this in its own hooks. A user's module has none of them, so the data module wraps
the Trainer's run instead. Every change is undone when the run ends.
"""

from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from contextvars import ContextVar
from typing import TYPE_CHECKING, Any

from lightning import LightningModule, Trainer
from torch.optim import Optimizer

from rlzoo.algos.base.trainer_patches import (
    Method,
    allow_unused_towers,
    choose_network_interface,
    run_environment,
    tracking_closures,
    unwrap_method,
    wrap_method,
    wrapped_method,
)
from rlzoo.callbacks.rank_watch import RankWatch
from rlzoo.errors import is_out_of_memory
from rlzoo.learning.clipping import clip_with_norm, gradient_norm
from rlzoo.learning.optimization import clip_limit
from rlzoo.loop.checks.layout import check_same_layout
from rlzoo.loop.checks.trainer_checks import check_lora_strategy, check_strategy, zero_stage
from rlzoo.loop.plain.checkpoints import safe_checkpoints
from rlzoo.loop.trainer_state import get_callbacks
from rlzoo.models.gather import float_buffers, restore_buffers
from rlzoo.models.lora.adapters import lora_of
from rlzoo.rollouts.data import RolloutData
from rlzoo.rollouts.plain.connection import PlainConnection, is_plain_module
from rlzoo.strategies import FSDP
from rlzoo.types import Rollouts

if TYPE_CHECKING:
    from rlzoo.strategies.deepspeed import DeepSpeed

# Whether a Trainer is running a user's own module.
is_in_plain_run = ContextVar("is_in_plain_run", default=False)


def wrap_plain_run(trainer: Trainer, data: RolloutData, connection: PlainConnection) -> None:
    """Adapts the Trainer's next run. An rlzoo algorithm replaces this wrapper with its own."""
    wrap_method(trainer, "_run", run_plain, trainer, data, connection)


def run_plain(
    run: Method,
    trainer: Trainer,
    data: RolloutData,
    connection: PlainConnection,
    module: LightningModule,
    **options: Any,
) -> Any:
    unwrap_method(trainer, "_run")
    if not is_plain_module(module) or vars(trainer).get("datamodule") is not data:
        return run(module, **options)
    strategy = trainer.strategy
    plugin = trainer.precision_plugin
    check_strategy(strategy)
    choose_network_interface(trainer)
    with ExitStack() as stack:
        stack.callback(is_in_plain_run.reset, is_in_plain_run.set(True))
        stack.enter_context(run_environment(trainer))
        stack.enter_context(tracking_closures(trainer))
        # No hook runs between `configure_model` and the sharding of the module.
        stack.enter_context(wrapped_method(strategy, "setup", set_up_strategy, data, connection))
        stack.enter_context(wrapped_method(plugin, "convert_input", convert_unless_rollouts))
        if zero_stage(strategy):
            stack.enter_context(wrapped_method(plugin, "clip_gradients", clip_in_zero, strategy))
        if isinstance(strategy, FSDP):
            stack.enter_context(wrapped_method(plugin, "clip_grad_by_norm", clip_in_fsdp))
        stack.enter_context(safe_checkpoints(trainer, options.get("weights_only")))
        if trainer.world_size > 1:
            stack.enter_context(watching_ranks(trainer, module))
        return run(module, **options)


def set_up_strategy(
    setup: Method, data: RolloutData, connection: PlainConnection, trainer: Trainer
) -> None:
    """Prepares and checks the policy while it is whole, and then lets the strategy place it."""
    module = trainer.lightning_module
    if getattr(module, "policy", None) is not None:
        policy = connection.steps_for_module(data).model
        check_lora_strategy(trainer.strategy, lora_of(policy))
        check_same_layout(data.forecast)
        allow_unused_towers(trainer.strategy, policy)
    buffers = float_buffers(module)
    setup(trainer)
    restore_buffers(module, buffers)


def convert_unless_rollouts(convert: Method, batch: Any) -> Any:
    """Keeps rollouts as they are. DeepSpeed's plugin would round rewards and log-probs."""
    return batch if isinstance(batch, Rollouts) else convert(batch)


def clip_in_zero(
    clip: Method,
    strategy: DeepSpeed,
    optimizer: Optimizer,
    clip_val: float = 0.0,
    gradient_clip_algorithm: object = None,
) -> None:
    """Implements `LightningModule.clip_gradients`, which Lightning ignores under DeepSpeed."""
    strategy.clip_next_step(clip_limit(clip_val, gradient_clip_algorithm))


def clip_in_fsdp(clip: Method, optimizer: Optimizer, clip_val: float) -> None:
    """Clips by norm. Lightning's method fails if only some of the parameters are sharded."""
    parameters = [parameter for group in optimizer.param_groups for parameter in group["params"]]
    clip_with_norm(parameters, clip_val, gradient_norm(parameters))


@contextmanager
def watching_ranks(trainer: Trainer, module: LightningModule) -> Iterator[None]:
    """Ends all ranks if one fails. The Trainer gets a `RankWatch` unless it has one."""
    given = next((x for x in get_callbacks(trainer) if isinstance(x, RankWatch)), None)
    watch = given or RankWatch()
    if given is None:
        get_callbacks(trainer).insert(0, watch)
    try:
        yield
    except BaseException as error:
        if is_out_of_memory(error) and watch.thread is not None:
            watch.close("failed:out of memory")
        watch.report_exception(trainer, module, error)
        raise
    finally:
        if watch is not given and watch in get_callbacks(trainer):
            get_callbacks(trainer).remove(watch)
