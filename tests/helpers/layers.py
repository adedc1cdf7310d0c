"""The layers of rlzoo, in the order in which they may import."""

from __future__ import annotations

LAYERS = (  # whole packages and the modules of the root, from the lowest up
    "declarations",
    "compatibility",  # names, settings and stored formats of released versions
    "errors",  # the one exception a user reads
    "utils",  # seeds, ranks, retries, the types of settings
    "types",  # prompts, rollouts, microbatches
    "logs",  # costs and their limits, metrics files, progress bars
    "models",  # policies, critics, adapters, checkpoints; their logits and log-probs
    "rewards",  # from a response to a reward
    "learning",  # from rewards to updates: advantages, microbatches, losses, optimizer steps
    "samplers",  # budgets: how many responses each prompt gets
    "engines",  # inference engines
    "data",  # prompts, templates, data sets
    "memory",  # the memory that a run needs
    "config",  # from the command line and conf/ to settings
    "rollouts",  # the data module, and its stream of scored responses
    "strategies",  # how ranks share the model
    "algos",  # the algorithms
    "export",  # a checkpoint as a model directory
    "callbacks",  # the components of the loop that a configuration chooses
    "loop",  # the rollout step, in order
    "run",  # the command line
    "environments",  # tools that the policy calls
    "evaluation",  # benchmarks
    "testing",  # the check of a user's algorithm
    "cli",  # the other commands
    "api",  # `rlzoo.train`, `rlzoo.load` and `rlzoo ask`
    "__main__",  # all commands under one name
)
