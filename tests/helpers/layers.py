"""The layers of rlzoo, in the order in which they may import."""

from __future__ import annotations

LAYERS = (  # whole packages and the modules of the root, from the lowest up
    "declarations",
    "errors",  # the one exception a user reads
    "migration",  # converts stored data to the current format
    "utils",  # seeds, ranks, retries, the types of settings
    "types",  # prompts, rollouts, microbatches
    "logs",  # costs and their limits, metrics files, progress bars
    "models",  # policies, critics, adapters, checkpoints; their logits and log-probs
    "rewards",  # from a response to a reward
    "learning",  # from rewards to updates: advantages, microbatches, losses, optimizer steps
    "samplers",  # budgets: how many responses each prompt gets
    "engines",  # inference engines
    "data",  # prompts, templates, data sets
    "environments",  # tools that the policy calls
    "memory",  # the memory that a run needs
    "records",  # what a result depends on, and what has changed since
    "rollouts",  # the prompts of a run, and its stream of scored responses
    "strategies",  # how ranks share the model
    "algos",  # the algorithms
    "callbacks",  # the components of the loop that a configuration chooses
    "loop",  # the rollout step, in order
    "config",  # from the command line and conf/ to settings
    "datamodule",  # `RolloutDataModule`, which also takes the names of conf/
    "export",  # a checkpoint as a model directory
    "launch",  # from settings to a running Trainer
    "run",  # the command line
    "evaluation",  # benchmarks
    "testing",  # the check of a user's algorithm
    "cli",  # the other commands
    "api",  # `rlzoo.train`, `rlzoo.load` and `rlzoo ask`
    "__main__",  # all commands under one name
)
