"""OmegaConf resolvers for settings that depend on the model, the data or the run's length.

`${num_validated:256}` in conf/data is at most 256. It is lowered so that one validation generates
no more responses than the whole run trains on.

`rlzoo.config.assembly.sizes` replaces `${at_most:1024}` and `${passes:3}` once the data and the
model are known. `rlzoo.config.assembly.learning_rate` replaces `${default_lr:RATE}`. Unless RATE is
null, it is used as if the model had declared that rate. `rlzoo.config.assembly.schedule` replaces
`${updates:0.1}` with that fraction of the run's updates.
"""

import math
from collections.abc import Mapping
from os.path import expanduser, expandvars
from typing import Any, NamedTuple

from omegaconf import DictConfig, OmegaConf

from rlzoo.errors import UserError
from rlzoo.logs.limits import AddedResponses, Limits, StepCosts, run_length, step_costs
from rlzoo.models.defaults import declared_defaults, default_lr, model_defaults
from rlzoo.utils.run_names import job_name, run_name
from rlzoo.utils.values import LearningRate

PLACEHOLDERS = (
    "at_most",
    "auto_precision",
    "default_lr",
    "num_validated",
    "passes",
    "unless_class_sets",
    "unless_trained",
    "updates",
)
# `${updates:FRACTION}` assumes this many updates until the run's length is known.
PROVISIONAL_UPDATES = 1000


class Placeholder(NamedTuple):
    """A parsed `${name:argument}`, which `rlzoo.config.assembly` later replaces with a value."""

    name: str
    argument: str


def parse_placeholder(value: object) -> Placeholder | None:
    """Parses an unresolved config value as a placeholder, or returns None if it is not one."""
    if not (isinstance(value, str) and value.startswith("${") and value.endswith("}")):
        return None
    name, _, argument = value[2:-1].partition(":")
    # The fallback in `${declared:NAME,FALLBACK}` may itself be a placeholder.
    if name == "declared":
        return parse_placeholder(argument.partition(",")[2])
    return Placeholder(name, argument) if name in PLACEHOLDERS and argument else None


def placeholder_arguments(node: DictConfig | None, name: str) -> dict[str, str]:
    """Maps each key of `node` whose value is `${name:argument}` to that argument."""
    placeholders = {key: parse_placeholder(text) for key, text in written_values(node).items()}
    return {key: x.argument for key, x in placeholders.items() if x and x.name == name}


def written_values(node: DictConfig | None) -> dict[str, Any]:
    """Returns a node's values unresolved, with their `${...}` references as text."""
    values: Any = {} if node is None else OmegaConf.to_container(node, resolve=False)
    return dict(values)


def num_validated(most: int, *, _root_: DictConfig) -> int:
    """Resolves `${num_validated:MOST}`, the number of validation prompts.

    It is MOST if the run has no limit. A time limit below one hour, as in a speed test, lowers it
    in proportion, but not below 8. Limits on responses or updates may lower it further.
    """

    def number(key: str) -> int | None:
        value = OmegaConf.select(_root_, key)
        return value if isinstance(value, int) and value > 0 else None

    step = number("datamodule.responses_per_step")
    k = number("datamodule.val_responses")
    if step is None or k is None:
        # Return the maximum number of validation prompts. The batch sizes are missing if training
        # is supervised, or if a value is invalid. An invalid value is reported later.
        return most
    seconds = OmegaConf.select(_root_, "limits.max_seconds")
    if isinstance(seconds, int | float):
        most = min(most, max(8, int(most * seconds / 3600)))
    max_responses = number("limits.max_own_responses") or number("limits.max_responses")
    max_updates = number("limits.max_updates")
    per_step = (number("algo.updates") or 1) * (number("algo.passes") or 1)
    length = run_length(Limits(max_updates=max_updates), StepCosts(step, per_step))
    num_sources = len(OmegaConf.select(_root_, "data.sources") or ()) or 1
    enough = most * k * num_sources
    trained = min(max_responses or enough, length[0] * step if length else enough)
    return min(most, max(1, max(trained, step) // k // num_sources))


def is_supervised(cfg: DictConfig) -> bool:
    """Returns whether a run trains on written solutions and generates no responses."""
    return "responses_per_step" not in cfg.datamodule


def expected_length(
    cfg: DictConfig,
    tokens: float,
    updates: int | None = None,
    added: AddedResponses | None = None,
    sampler: object = None,
    sampled: float = 1.0,
) -> tuple[StepCosts, tuple[int, str] | None]:
    """Returns the costs of one rollout step, and the RL run's length (see `run_length`).

    Args:
        tokens: the mean number of tokens in a response.
        updates: the algorithm's `updates_per_step`. None reads it from the settings, which lack the
            defaults of a user's class.
        added: the responses that the algorithm's `extend_rollouts` adds.
        sampler: the run's sampler. None uses the sampler's settings.
        sampled: the number of responses sampled in a rollout step, as a multiple of
            `responses_per_step`.
    """
    data = cfg.datamodule
    updates = updates or cfg.algo.updates * cfg.algo.passes
    costs = step_costs(sampler or cfg.get("sampler"), data, updates, data.prompts_per_epoch)
    costs = costs._replace(tokens=tokens, responses=round(sampled * costs.responses))
    costs = costs.with_added(added or AddedResponses())
    return costs, run_length(Limits(**cfg.limits), costs, cfg.trainer.get("max_epochs"))


def register() -> None:
    """Registers all OmegaConf resolvers that the files in conf/ use."""
    if not OmegaConf.has_resolver("num_validated"):
        OmegaConf.register_new_resolver("num_validated", num_validated)
        OmegaConf.register_new_resolver("declared", declared_value)
        OmegaConf.register_new_resolver("default_lr", provisional_lr)
        OmegaConf.register_new_resolver("unless_class_sets", lambda value: value)
        OmegaConf.register_new_resolver("at_most", int)
        OmegaConf.register_new_resolver("auto_precision", str)
        OmegaConf.register_new_resolver("passes", lambda number: None)
        OmegaConf.register_new_resolver("unless_trained", lambda value: value)
        OmegaConf.register_new_resolver("updates", provisional_updates)
        OmegaConf.register_new_resolver("run_name", lambda *_: run_name(), use_cache=True)
        OmegaConf.register_new_resolver("job_name", job_name)
    # This resolver expands ~ and environment variables early, because Hydra creates a sweep's
    # directory before `rlzoo.config.schema` expands them.
    OmegaConf.register_new_resolver("path", lambda path: expandvars(expanduser(path)), replace=True)


def provisional_updates(fraction: float) -> int:
    """Resolves `${updates:FRACTION}` provisionally, so that the settings can be checked."""
    if not isinstance(fraction, int | float) or not 0 <= fraction < math.inf:
        raise UserError(f"${{updates:{fraction}}} needs a fraction of the run, such as 0.1.")
    return math.ceil(fraction * PROVISIONAL_UPDATES)


def automatic_sizes(cfg: DictConfig) -> list[str]:
    """Returns the data module's size settings that may still shrink to fit the data.

    These are the keys that still have their `${at_most:...}` default.
    """
    bounded = placeholder_arguments(cfg.get("sizes"), "at_most")
    return [name for name in default_sizes(cfg.datamodule) if name in bounded]


def written_passes(node: DictConfig | None) -> str | None:
    """Returns N if the node (`limits` or `sizes`) has `max_responses: ${passes:N}`, else None."""
    return placeholder_arguments(node, "passes").get("max_responses")


def has_automatic_limit(cfg: DictConfig) -> bool:
    """Returns whether `limits.max_responses` is the model's default or a number of data passes."""
    return "max_responses" in default_sizes(cfg.limits) or written_passes(cfg.limits) is not None


def automatic_passes(cfg: DictConfig) -> int:
    """Returns the run's limit on passes over the data, or 0 if it has no such limit.

    `${passes:N}` in `limits` always applies. In `sizes` it is only a default, which any other limit
    replaces.
    """
    if passes := written_passes(cfg.limits):
        if is_supervised(cfg) or cfg.get("replay"):
            raise UserError(
                f"limits.max_responses=${{passes:{passes}}} counts generated responses, but "
                "algo=sft and replay= don't generate any. Set limits.max_updates instead."
            )
        return parse_passes("limits", passes)
    passes = written_passes(cfg.get("sizes"))
    if passes is None or "max_responses" not in default_sizes(cfg.limits):
        return 0
    has_epochs = (cfg.trainer.get("max_epochs") or -1) >= 0
    if any(cfg.limits.values()) or has_epochs or cfg.get("replay"):
        return 0
    return parse_passes("sizes", passes)


def parse_passes(group: str, passes: str) -> int:
    if not passes.strip().isdecimal() or int(passes) == 0:
        raise UserError(
            f"{group}.max_responses=${{passes:{passes}}} needs a positive integer number of "
            "passes. For a fraction of a pass, set max_responses=NUMBER."
        )
    return int(passes)


def default_sizes(node: DictConfig) -> list[str]:
    """Returns the keys of a config node that still have their default `${sizes.KEY}` value."""
    return [name for name, text in written_values(node).items() if text == f"${{sizes.{name}}}"]


def declared_value(name: str, fallback: Any = None, *, _root_: DictConfig) -> Any:
    """Resolves `${declared:NAME}` to the model's own default for the setting NAME.

    The model is the one at `model.path`. If it declares no value, the default in `ModelDefaults` is
    used, or `fallback` if that is None.
    """
    value = getattr(model_defaults(model_path(_root_)), name)
    return fallback if value is None else value


def model_path(cfg: DictConfig) -> str | None:
    """Returns `model.path`, or None if it is missing or invalid (an error reported later)."""
    path = OmegaConf.select(cfg, "model.path")
    return path if isinstance(path, str) else None


def declared_lr(cfg: DictConfig, declared: Mapping[str, Any]) -> LearningRate | None:
    """Returns RATE from `lr: ${default_lr:RATE}`, or else the model's own default LR.

    Returns None if there is neither.
    """
    argument = placeholder_arguments(cfg, "default_lr").get("lr", "null")
    return declared.get("lr") if argument == "null" else float(argument)


def provisional_lr(declared: LearningRate | None, *, _root_: DictConfig) -> LearningRate:
    """Resolves `${default_lr:RATE}` provisionally, until the model size and algorithm are known."""
    if declared is None:
        declared = declared_defaults(model_path(_root_)).get("lr")
    has_lora = OmegaConf.select(_root_, "model.lora") is not None
    return default_lr(None, has_lora, declared)
