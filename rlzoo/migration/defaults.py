"""The defaults that have changed, of which a resumed run keeps the recorded value."""

from fnmatch import fnmatchcase
from typing import Any

# Patterns of the settings whose default has changed in some version. List no setting that names
# code, a file or an address, since a checkpoint may be somebody else's.
CHANGED_DEFAULTS = (
    "algo.head_dtype",
    "algo.max_logprob_gap",
    "algo.old_logprobs",
    "algo.tis_cap",
    "data*.image_column",
    "data*.min_val_prompts",
    "data*.on_bad_row",
    "data*.skip_totals",
    "data*.template_arguments_column",
    "data*.tools_column",
    "datamodule.end_of_turn",
    "datamodule.loss_keys",
    "datamodule.on_overlap",
    "environment.describe_format",
    "eval.*.on_bad_row",
    "sampler.cost",
    "sampler.discount",
    "sampler.logprob",
    "sampler.n_max",
    "sampler.n_min",
    "sampler.pilots",
    "sampler.power",
    "sampler.reuse",
    "sampler.shrink",
    "sampler.unsolved",
    "sampler.weighting",
    "sizes.max_responses",
    "sizes.val_every",
)
# Maps each class that was the default of its group to its name in conf/. A resume takes no other
# class from a checkpoint.
DEFAULT_CLASSES = {"rlzoo.samplers.Auto": "auto"}


def is_changed_default(key: str) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in CHANGED_DEFAULTS)


def kept_choice(target: Any) -> str | None:
    """Returns the name in conf/ of a stored class that a resumed run keeps, or else None."""
    return DEFAULT_CLASSES.get(str(target))
