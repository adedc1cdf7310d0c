"""Recognizes draft heads for multi-token prediction, which transformers does not load.

Inference servers use them for speculative decoding. They do not train, and do not affect log-probs.
"""

import re

from transformers import PretrainedConfig

# Matches the keys of a config that count the layers of a draft head, such as
# `num_nextn_predict_layers` and `mtp_num_hidden_layers`.
DRAFT_LAYERS = re.compile(r".*(mtp|nextn).*_(layers|modules)")
# Matches the name of a weight in a draft head that is a module of its own.
DRAFT_MODULE = re.compile(r"(^|\.)mtp[._]")
LAYER_NUMBER = re.compile(r"(?:^|\.)layers\.(\d+)\.")


def draft_settings(config: PretrainedConfig) -> list[tuple[PretrainedConfig, str]]:
    """Returns the sections and keys with which a config announces a draft head."""
    text_config = config.get_text_config()
    sections = [config] if text_config is config else [config, text_config]
    return [
        (section, key)
        for section in sections
        for key, value in vars(section).items()
        if DRAFT_LAYERS.fullmatch(key) and isinstance(value, int) and value > 0
    ]


def is_draft_weight(name: str, config: PretrainedConfig) -> bool:
    """Returns whether a tensor of a model's files belongs to the draft head in its config.

    The head is either a module of its own, or consists of layers that follow the model's last one.
    """
    counts = [getattr(section, key) for section, key in draft_settings(config)]
    if not counts:
        return False
    if DRAFT_MODULE.search(name):
        return True
    layer = LAYER_NUMBER.search(name)
    first = config.get_text_config().num_hidden_layers
    return layer is not None and first <= int(layer[1]) < first + max(counts)


def remove_draft_head(config: PretrainedConfig) -> None:
    """Changes a config so that it announces no draft head."""
    for section, key in draft_settings(config):
        setattr(section, key, 0)
