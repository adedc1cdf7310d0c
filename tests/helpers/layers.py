"""The layers of rlzoo, in the order in which they may import."""

from __future__ import annotations

# The packages and the modules of the root, from the lowest up. docs/architecture.md explains them.
LAYERS = (
    "declarations",
    "redaction",  # removes secrets from texts
    "errors",
    "migration",
    "utils",
    "types",
    "logs",
    "models",
    "rewards",
    "learning",
    "samplers",
    "engines",
    "data",
    "environments",
    "memory",
    "records",
    "rollouts",
    "strategies",
    "algos",
    "callbacks",
    "loop",
    "config",
    "datamodule",
    "export",
    "launch",
    "run",
    "evaluation",
    "testing",
    "cli",
    "api",
    "__main__",
)
