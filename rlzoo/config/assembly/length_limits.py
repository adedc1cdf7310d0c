"""Finds the length limits that would drop data although the user has not asked for that."""

from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Given
from rlzoo.config.assembly.parts import build_environment, build_source, build_tokenizer
from rlzoo.config.environment_class import is_agent_node
from rlzoo.config.origins import Origin, origin_of
from rlzoo.config.placeholders import is_supervised, written_values
from rlzoo.config.settings import Settings
from rlzoo.data.length_limits import check_prompt_lengths
from rlzoo.models.tokenizer import eos_token_ids
from rlzoo.utils.targets import build


def default_limits(cfg: Settings) -> list[str]:
    """Returns the data module's length limits that drop rows and that nobody has chosen.

    Args:
        cfg: settings that still have their `${...}` references.
    """
    if cfg.datamodule.get("on_too_long") != "drop" or not is_default_size(cfg, "on_too_long"):
        return []
    return [x for x in ("max_prompt_tokens", "max_response_tokens") if is_default_size(cfg, x)]


def is_default_size(cfg: Settings, name: str) -> bool:
    """Returns whether a setting of the data module has the model's default from `sizes`."""
    text = str(written_values(cfg.datamodule).get(name))
    return text.startswith("${sizes.") and origin_of(cfg, text[2:-1]) is Origin.FILE


def check_default_limits(cfg: Settings, given: Given = SETTINGS_ONLY) -> None:
    """Raises a UserError if a default length limit drops more than a few outliers."""
    limits = default_limits(cfg)
    if limits and is_supervised(cfg):
        data = build(cfg.datamodule, build_source(cfg, given), build_tokenizer(cfg, given))
        data.check_limits_fit(limits)
    elif "max_prompt_tokens" in limits and cfg.datamodule.get("replay") is None:
        check_prompt_limit(cfg, given)


def check_prompt_limit(cfg: Settings, given: Given) -> None:
    tokenizer = build_tokenizer(cfg, given)
    source = build_source(cfg, given)
    environment = None
    # Tool descriptions and observations are part of a prompt.
    if not is_agent_node(cfg.get("environment")):
        stop_ids = eos_token_ids(cfg.model.path, tokenizer)
        environment = build_environment(cfg, given, [source], tokenizer, stop_ids)
    try:
        check_prompt_lengths(source, tokenizer, cfg.datamodule.max_prompt_tokens)
    finally:
        if environment is not None and given.environment is None:
            environment.close()
