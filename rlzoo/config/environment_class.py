"""Imports and checks `environment.target`: an environment class or an agent function."""

from collections.abc import Mapping
from typing import Any

from rlzoo.config.signatures import is_listed, signature_of
from rlzoo.data.environment_targets import (
    check_agent,
    check_environment_class,
    import_path,
)


def check_target(environment: Mapping[str, Any]) -> None:
    """Checks that `environment.target` is a valid agent or environment class."""
    target = environment.get("target")
    if is_agent_node(environment):
        check_agent(target and import_path(target))
    elif target:
        check_environment_class(import_path(target))


def is_agent_node(environment: Mapping[str, Any] | None) -> bool:
    """Returns whether the `environment` settings run the user's own agent program."""
    if environment is None:
        return False
    path = str(environment.get("_target_"))
    if "_target_" not in environment or is_listed(path):
        return path == "rlzoo.environments.agents.Agent"
    return "rlzoo.environments.agents.agent.Agent" in signature_of(environment).classes
