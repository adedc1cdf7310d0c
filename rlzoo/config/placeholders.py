"""Placeholders of conf/ for settings that depend on the model, the data and the length of a run.

`${num_validated:256}` in conf/data is at most 256, and so few that a validation generates no more
responses than the whole run trains on. `rlzoo.assembly.sizes` replaces `${at_most:1024}` and
`${passes:3}` when it knows the data and the model.
"""

import re
from typing import Any

from hydra.utils import instantiate
from omegaconf import DictConfig, OmegaConf

from rlzoo.logs.limits import Limits, StepCosts, run_length
from rlzoo.models.defaults import model_defaults

NUM_VALIDATED = re.compile(r"\$\{num_validated:(\d+)\}")
AT_MOST = re.compile(r"\$\{at_most:.+\}")
AUTO_PRECISION = re.compile(r"\$\{auto_precision:.+\}")
PASSES = re.compile(r"(?:\$\{declared:\w+,)?\$\{passes:(\d+)\}+")  # unless the model has a limit


def num_validated(most: int, *, _root_: DictConfig) -> int:
    """The value of `${num_validated:MOST}`; MOST without a limit. A run of less than an hour, as
    one that measures the speed, has a share of it, and at least 8."""

    def number(key: str) -> int | None:
        value = OmegaConf.select(_root_, key)
        return value if isinstance(value, int) and value > 0 else None

    step = number("datamodule.responses_per_step")
    k = number("datamodule.val_responses")
    if step is None or k is None:
        return most  # supervised training, or a value that is reported later
    seconds = OmegaConf.select(_root_, "limits.max_seconds")
    if isinstance(seconds, int | float):
        most = min(most, max(8, int(most * seconds / 3600)))
    max_responses = number("limits.max_responses")
    max_updates = number("limits.max_updates")
    per_step = (number("algo.updates") or 1) * (number("algo.passes") or 1)
    length = run_length(Limits(max_updates=max_updates), StepCosts(step, per_step))
    num_sources = len(OmegaConf.select(_root_, "data.sources") or ()) or 1
    enough = most * k * num_sources
    trained = min(max_responses or enough, length[0] * step if length else enough)
    return min(most, max(1, max(trained, step) // k // num_sources))


def is_supervised(cfg: DictConfig) -> bool:
    """Whether a run trains on written solutions, and generates no responses."""
    return "responses_per_step" not in cfg.datamodule


def expected_length(cfg: DictConfig, tokens: float) -> tuple[StepCosts, tuple[int, str] | None]:
    """The costs of a run that generates responses, and its `run_length`.

    Args:
        tokens: of a mean response.
    """
    data = cfg.datamodule
    step = cfg.datamodule.responses_per_step
    costs = StepCosts(
        responses=step,
        updates=updates_per_step(cfg.algo),
        pilots=data.prompts_per_epoch * (OmegaConf.select(cfg, "sampler.pilots") or 0),
        steps_per_epoch=data.prompts_per_epoch * data.responses_per_prompt // step or 1,
        tokens=tokens,
    )
    return costs, run_length(Limits(**cfg.limits), costs, cfg.trainer.get("max_epochs"))


def updates_per_step(algo: DictConfig) -> int:
    """Optimizer steps of a rollout step. A subclass knows them itself if the settings do not."""
    if "updates" in algo and "passes" in algo:
        return int(algo.updates * algo.passes)
    return int(instantiate(algo).updates_per_step)


def register() -> None:
    if not OmegaConf.has_resolver("num_validated"):
        OmegaConf.register_new_resolver("num_validated", num_validated)
        OmegaConf.register_new_resolver("declared", declared_value)
        OmegaConf.register_new_resolver("at_most", int)
        OmegaConf.register_new_resolver("auto_precision", str)
        OmegaConf.register_new_resolver("passes", lambda number: None)


def automatic_sizes(cfg: DictConfig) -> list[str]:
    """The keys of `datamodule` that nobody has set."""
    return [
        name
        for name in map(str, cfg.datamodule)
        if raw_text(cfg.datamodule, name) == f"${{sizes.{name}}}"
        and AT_MOST.fullmatch(raw_text(cfg.get("sizes"), name))
    ]


def raw_text(node: DictConfig | None, name: str) -> str:
    """A value as it is written, with `${...}`."""
    if node is None or name not in node:
        return ""
    container: Any = OmegaConf.to_container(node, resolve=False)
    return str(container[name])


def declared_value(name: str, fallback: Any = None, *, _root_: DictConfig) -> Any:
    """The value of `${declared:NAME}`: a default of the model at `model.path`."""
    path = OmegaConf.select(_root_, "model.path")
    value = getattr(model_defaults(path if isinstance(path, str) else None), name)
    return fallback if value is None else value
