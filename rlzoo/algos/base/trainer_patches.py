"""rlzoo's patches to Lightning's Trainer and its parts, each with its reason.

A method is replaced only where Lightning has no hook for the job. It is replaced on the instance,
never on its class, and the replacement calls Lightning's own method. Replacements are partials, not
closures, since the Trainer is pickled for spawned ranks. `rlzoo.loop.plain.run` uses these tools
for a user's own LightningModule.
"""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, ExitStack, contextmanager, nullcontext
from functools import partial
from typing import Any

from lightning import Trainer
from lightning.pytorch.strategies import DDPStrategy, DeepSpeedStrategy, ModelParallelStrategy
from transformers import PreTrainedModel

from rlzoo.algos.base.checkpointing import dump_checkpoint, read_checkpoint, release_checkpoint
from rlzoo.logs.logger_outages import OutageGuard
from rlzoo.logs.loggers import CSVLogger
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.loading import has_trainable_tower
from rlzoo.models.malloc import restored_malloc
from rlzoo.models.resumed_run import CKPT_PATH, resuming
from rlzoo.models.serialization.saving import CheckpointPreparer
from rlzoo.utils.closed_output import output_may_close
from rlzoo.utils.loopback import on_loopback
from rlzoo.utils.network import set_gloo_interface
from rlzoo.utils.private_names import require_private, set_private
from rlzoo.utils.ranks import explaining_timeouts, raise_errors_of_others, world

Method = Callable[..., Any]
TrainerHook = Callable[[Trainer], None]


def wrap_method(owner: object, name: str, wrapper: Callable[..., Any], *arguments: Any) -> None:
    """Replaces a method of `owner` with `wrapper(original, *arguments, *call_arguments)`."""
    require_private(owner, name, "Lightning")
    original = partial(getattr(type(owner), name), owner)
    vars(owner)[name] = partial(wrapper, original, *arguments)


def unwrap_method(owner: object, name: str) -> None:
    vars(owner).pop(name, None)


@contextmanager
def wrapped_method(owner: object, name: str, wrapper: Method, *arguments: Any) -> Iterator[None]:
    """Applies `wrap_method` within a block."""
    wrap_method(owner, name, wrapper, *arguments)
    try:
        yield
    finally:
        unwrap_method(owner, name)


def call_hook_first(method: Method, hook: TrainerHook, trainer: Trainer) -> None:
    hook(trainer)
    method()


# --- callbacks ------------------------------------------------------------------------------------


def call_before_setup(trainer: Trainer, hook: TrainerHook) -> None:
    """Calls `hook` once, when the Trainer has the algorithm's callbacks but has set none up."""
    wrap_method(trainer.strategy, "setup_environment", set_up_environment, hook, trainer)


def set_up_environment(method: Method, hook: TrainerHook, trainer: Trainer) -> None:
    unwrap_method(trainer.strategy, "setup_environment")
    call_hook_first(method, hook, trainer)


# --- checkpoints ----------------------------------------------------------------------------------


def wrap_run(trainer: Trainer, preparer: CheckpointPreparer) -> None:
    """Makes the Trainer's next run write and read checkpoints through rlzoo's wrappers.

    The run can then read whatever it saves, whichever callback or strategy writes the checkpoint.
    It also survives a closed terminal and a logger's outage, and has rlzoo's `kernel_defaults`.
    On a single node, it listens only on the loopback interface.

    `Trainer._run` is wrapped for its argument `weights_only`. Lightning does not store it, and
    does not pass it on under DeepSpeed and FSDP, which would then run code from a checkpoint.
    """
    wrap_method(trainer, "_run", run_wrapped, trainer, preparer)


def run_wrapped(
    run: Method, trainer: Trainer, preparer: CheckpointPreparer, *args: Any, **kwargs: Any
) -> Any:
    unwrap_method(trainer, "_run")
    connector = trainer._checkpoint_connector
    # Wrapped because Lightning has no hook after the last `on_save_checkpoint` call. A CheckpointIO
    # plugin is no substitute, since sharded strategies bypass it.
    wrap_method(connector, "dump_checkpoint", dump_checkpoint, trainer, preparer)
    # Wrapped because the ranks must agree on which checkpoint to resume from, and no hook gets the
    # checkpoint's path before the file is read.
    wrap_method(connector, "resume_start", read_checkpoint, trainer, kwargs.get("weights_only"))
    wrap_method(connector, "resume_end", release_checkpoint, trainer)
    vars(trainer)[CKPT_PATH] = kwargs.get("ckpt_path")
    guard_loggers(trainer)
    with resuming(kwargs.get("ckpt_path")), run_environment(trainer):
        return run(*args, **kwargs)


# --- processes and devices ------------------------------------------------------------------------


@contextmanager
def run_environment(trainer: Trainer) -> Iterator[None]:
    """Sets up the process for a Trainer's run: its output, kernels, timeout errors and sockets."""
    strategy = trainer.strategy
    timeout = None
    if isinstance(strategy, DDPStrategy | ModelParallelStrategy):
        timeout = strategy._timeout
    with output_may_close(), kernel_defaults():
        with explaining_timeouts(timeout), loopback_if_single_node(trainer):
            yield


def choose_network_interface(trainer: Trainer) -> None:
    """Lets gloo reach the other nodes, if there are any. Call it before the ranks connect."""
    environment = getattr(trainer.strategy, "cluster_environment", None)
    if environment is not None and trainer.num_nodes > 1:
        set_gloo_interface(environment.main_address)


def allow_unused_towers(strategy: object, policy: PreTrainedModel) -> None:
    """Tells DDP not to wait for gradients of a vision or audio encoder unused by text."""
    if not isinstance(strategy, DDPStrategy) or isinstance(strategy, DeepSpeedStrategy):
        return
    if has_trainable_tower(policy):
        strategy._ddp_kwargs.setdefault("find_unused_parameters", True)


def loopback_if_single_node(trainer: Trainer) -> AbstractContextManager[None]:
    """Returns the context in which a Trainer's run creates its process groups."""
    # The program may have created a larger process group itself.
    if max(trainer.world_size, world()[1]) > trainer.num_devices:
        return nullcontext()
    environment = getattr(trainer.strategy, "cluster_environment", None)
    data = vars(trainer).get("datamodule")
    return on_loopback(environment, remote_nccl=getattr(data, "has_remote_servers", False))


# --- gradients ------------------------------------------------------------------------------------


@contextmanager
def tracking_closures(trainer: Trainer) -> Iterator[None]:
    """Keeps the closure of each automatic optimization step, for `zero_grad_early`."""
    loop = trainer.fit_loop.epoch_loop.automatic_optimization
    try:
        with wrapped_method(loop, "_make_closure", keep_closure, loop):
            yield
    finally:
        vars(loop).pop("closure", None)


def keep_closure(make_closure: Method, loop: object, *args: Any, **kwargs: Any) -> Any:
    vars(loop)["closure"] = make_closure(*args, **kwargs)
    return vars(loop)["closure"]


def zero_grad_early(trainer: Trainer) -> None:
    """Clears the gradients at once if Lightning would do so after the current `training_step`.

    Lightning's order would erase the gradients of backward passes within `training_step`.
    """
    closure = vars(trainer.fit_loop.epoch_loop.automatic_optimization).get("closure")
    if closure is not None and closure._zero_grad_fn is not None:
        closure._zero_grad_fn()
        set_private(closure, "_zero_grad_fn", None, "Lightning")


# --- loggers --------------------------------------------------------------------------------------


def guard_loggers(trainer: Trainer) -> None:
    """Turns the outages of the Trainer's loggers into warnings.

    Lightning calls its loggers outside of any hook. An error in writing `metrics.csv` still ends
    the run, since that file is one of its results.
    """
    for logger in trainer.loggers:
        if isinstance(logger, CSVLogger):
            continue
        guard = OutageGuard(type(logger).__name__)
        for name in ("log_metrics", "save", "after_save_checkpoint", "finalize"):
            if name not in vars(logger) and hasattr(type(logger), name):
                wrap_method(logger, name, call_logger, guard, name)


def call_logger(method: Method, guard: OutageGuard, name: str, *args: Any, **kwargs: Any) -> None:
    if name == "finalize":
        guard.end_pause()
    guard.attempt(partial(method, *args, **kwargs), only_outages=True)


# --- errors ---------------------------------------------------------------------------------------


def wrap_fit_loop(trainer: Trainer, wrapper: Callable[[Method, Trainer], None]) -> None:
    """Wraps the fit loop's `run`, so that a checkpoint can be saved after an error.

    `on_exception` cannot do this: it runs after the hooks of other callbacks, cannot turn the error
    into `Preempted`, and is not called in spawned ranks.
    """
    wrap_method(trainer.fit_loop, "run", wrapper, trainer)


def unwrap_fit_loop(trainer: Trainer) -> None:
    unwrap_method(trainer.fit_loop, "run")


def meet_before_collectives(trainer: Trainer) -> None:
    """Makes the ranks check each other for errors before Lightning's collective operations.

    A rank that waits in a tensor collective cannot learn that another rank has failed. These
    collectives come after the last hook of rlzoo's loop, so no hook can do the exchange.
    """
    epoch_loop = trainer.fit_loop.epoch_loop
    # Check whether another rank has failed before calling `advance`, which broadcasts whether
    # SIGTERM was received.
    wrap_method(epoch_loop, "advance", call_unless_others_failed)
    # Check whether another rank has failed before calling `val_loop.run`, which sets up the
    # validation data loader.
    wrap_method(epoch_loop.val_loop, "run", call_unless_others_failed)
    # Check whether another rank has failed before calling `validation_step`, which broadcasts
    # buffers or gathers sharded weights.
    wrap_method(trainer.strategy, "validation_step", call_unless_others_failed)
    # Check whether another rank has failed before calling `_store_dataloader_outputs`, which
    # averages the logged scores over the ranks.
    wrap_method(epoch_loop.val_loop, "_store_dataloader_outputs", call_unless_others_failed)


def call_unless_others_failed(method: Method, *args: Any, **kwargs: Any) -> Any:
    raise_errors_of_others()
    return method(*args, **kwargs)


# --- the end of a run -----------------------------------------------------------------------------


def call_before_ends(trainer: Trainer, of_epoch: TrainerHook, of_training: TrainerHook) -> None:
    """Calls two hooks before Lightning ends an epoch and the training, for the current fit.

    Its own hooks are too late for an exact checkpoint. In `on_train_epoch_end`, even an unfinished
    epoch counts as done. In `on_train_end`, WeightAveraging has replaced the weights.
    """
    wrap_method(trainer.fit_loop, "on_advance_end", call_hook_first, of_epoch, trainer)
    wrap_method(trainer.fit_loop, "on_run_end", call_hook_first, of_training, trainer)


def release_at_end(trainer: Trainer) -> None:
    """Registers a cleanup for the end of the current `fit`, `validate` or `test`.

    The cleanup restores malloc's settings, and removes the callbacks' references to the algorithm.

    `Trainer._teardown` is wrapped, since a LightningModule has no hook that runs after an error.
    """
    if "_teardown" in vars(trainer):
        return
    cleanup = ExitStack()
    cleanup.enter_context(restored_malloc())
    cleanup.callback(unbind_logging, trainer)
    for name in ("on_advance_end", "on_run_end"):
        cleanup.callback(unwrap_method, trainer.fit_loop, name)
    wrap_method(trainer, "_teardown", tear_down, trainer, cleanup)


def tear_down(teardown: Method, trainer: Trainer, cleanup: ExitStack) -> None:
    unwrap_method(trainer, "_teardown")
    with cleanup:
        teardown()


def unbind_logging(trainer: Trainer) -> None:
    """Unbinds the algorithm's `log` and `log_dict` methods from all callbacks and the sampler.

    A program may keep those objects for their results, and they would keep the algorithm alive.
    Each run binds the methods again.
    """
    sampler = getattr(vars(trainer).get("datamodule"), "sampler", None)
    for callback in (*vars(trainer)["callbacks"], sampler):
        attributes = getattr(callback, "__dict__", {})
        attributes.pop("log", None)
        attributes.pop("log_dict", None)
