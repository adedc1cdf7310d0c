"""Lists the arguments of Lightning's Trainer that rlzoo restricts, in configs and in Python.

A run started from a config stops, validates and saves only between rollout steps, so it restricts
more arguments than a user's own Trainer does.
"""

from typing import Annotated, Any, Literal, NamedTuple

from rlzoo.utils.values import AtLeast1, Hint, InvalidValue, NonNegative, Precision


class Fixed(NamedTuple):
    """A restriction of a Trainer argument to a few allowed values."""

    values: tuple[Any, ...]
    advice: str  # what the error tells the user to use instead
    # Whether the restriction also applies to a Trainer that the user constructs.
    in_programs: bool = False


# The `trainer` config must have these keys, because rlzoo reads them or does not work with
# Lightning's defaults for them.
REQUIRED = (
    "strategy",
    "accelerator",
    "devices",
    "num_nodes",
    "max_epochs",
    "enable_checkpointing",
    "use_distributed_sampler",
)
LIMITS = "The run would end without a checkpoint: use limits.max_updates or limits.max_seconds"
ROLLOUTS = "Responses would be generated and not trained on: use limits.* and datamodule.*"
ACCUMULATION = (
    "An update already accumulates the gradients over its microbatches. For larger updates, lower "
    "the algorithm's `updates`; to save memory, lower its `tokens_per_microbatch`"
)
FIXED = {
    "accumulate_grad_batches": Fixed((1,), ACCUMULATION, in_programs=True),
    "overfit_batches": Fixed(
        (0.0, 0),
        "Every rollout step generates new responses. To overfit, give the data module only as many"
        " prompts as `prompts_per_epoch`",
        in_programs=True,
    ),
    "gradient_clip_algorithm": Fixed(
        (None, "norm"), 'Each parameter group is clipped by its norm. Use "norm"', in_programs=True
    ),
    "model_registry": Fixed(
        (None,),
        "Upload the directory that the algorithm's `save_pretrained` writes",
        in_programs=True,
    ),
    "min_epochs": Fixed((None, 0), LIMITS),
    "max_steps": Fixed((-1,), LIMITS),
    "min_steps": Fixed((None, 0), LIMITS),
    "max_time": Fixed((None,), LIMITS),
    "fast_dev_run": Fixed((False,), f"{LIMITS}; trial=true trains one rollout step"),
    "limit_train_batches": Fixed((None, 1.0), ROLLOUTS),
    "reload_dataloaders_every_n_epochs": Fixed((0,), ROLLOUTS),
    "use_distributed_sampler": Fixed(
        (False,), "rlzoo distributes prompts across processes automatically"
    ),
    "enable_checkpointing": Fixed((False,), "Use callbacks.checkpoint"),
    "barebones": Fixed((False,), "rlzoo needs callbacks and loggers"),
    "logger": Fixed((), "Use the group: logger=csv, or +logger.NAME._target_=CLASS"),
    "callbacks": Fixed((), "Use the group: +callbacks.NAME._target_=CLASS"),
    "plugins": Fixed((), "Use strategy= and trainer.precision"),
    "strategy": Fixed((), "Use the group: strategy=ddp, fsdp, deepspeed_zero2"),
}
TRAINER: dict[str, Any] = {
    "accelerator": Literal["cpu", "gpu", "cuda"],
    "devices": AtLeast1,
    "num_nodes": AtLeast1,
    "precision": Precision,
    "max_epochs": Annotated[
        Literal[-1] | AtLeast1, Hint("with -1, limits.* decides when the run ends")
    ],
    "gradient_clip_val": Annotated[NonNegative | None, Hint("0 or null disables clipping")],
    "profiler": Literal["simple", "advanced", "pytorch"] | None,
    **{
        name: Annotated[Literal[values] if values else InvalidValue, Hint(hint)]
        for name, (values, hint, _) in FIXED.items()
    },
}
