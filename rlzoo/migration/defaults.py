"""The defaults that have changed, of which a resumed run keeps the recorded value."""

from fnmatch import fnmatchcase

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
# The default sampler up to rlzoo 0.11.0. A resume takes no other class from a checkpoint.
FORMER_DEFAULT_SAMPLER = "rlzoo.samplers.Auto"


def is_changed_default(key: str) -> bool:
    return any(fnmatchcase(key, pattern) for pattern in CHANGED_DEFAULTS)
