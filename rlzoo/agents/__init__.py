"""Agents: programs that call the policy through OpenAI's chat completions (docs/agents.md)."""

from rlzoo.agents.agent import Agent
from rlzoo.agents.clients import set_reward

__all__ = ["Agent", "set_reward"]
