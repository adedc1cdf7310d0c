"""Makes a model directory from transformers 5 readable by version 4, which many tools use.

Version 4 silently ignores `rope_parameters`, and would use other rotary positions. It needs the
keys that version 5 renamed or left out. Version 5 reads both the old and the new keys.
"""

import copy
import json
from collections.abc import Iterator
from contextlib import suppress
from pathlib import Path
from typing import Any

from huggingface_hub import try_to_load_from_cache
from transformers import PretrainedConfig

from rlzoo.utils.atomic_files import write_json

Json = dict[str, Any]
NOT_COPIED = {
    "transformers_version",
    "auto_map",
    "_name_or_path",
    "torch_dtype",
    "dtype",
    "quantization_config",
}
# Config keys with these prefixes describe the rotary embedding. They are added to config.json as a
# group, never one by one.
ROPE = ("rope", "rotary", "partial_rotary")
# The only fields besides `type` that Phi-3 allows in `rope_scaling`.
LONGROPE = ("short_factor", "long_factor")


def add_old_names(folder: Path, config: PretrainedConfig) -> None:
    """Adds the keys that transformers 4 expects to config.json and tokenizer_config.json.

    Args:
        config: the config of the saved model. The file that it was loaded from may have the old
            keys.
    """
    path = folder / "config.json"
    new = json.loads(path.read_text("utf-8"))
    kind = type(config)
    expected = settings_after_loading(kind, new)
    for section, additions in missing_keys(new, original_config(config)):
        merged = copy.deepcopy(new)
        (merged[section] if section else merged).update(additions)
        try:
            result = settings_after_loading(kind, merged)
        except Exception:
            # Some families, such as Gemma 4, refuse an old key. The class of the error varies.
            continue
        if all(result.get(key) == value for key, value in expected.items()):
            # The added transformers 4 keys are kept only if the config still loads with the same
            # values. In some model families, an old key overrides its new counterpart.
            new = merged
    write_json(path, new)
    add_old_tokenizer_names(folder)


def settings_after_loading(kind: type[PretrainedConfig], content: Json) -> Json:
    """Returns all values of the config that transformers makes of a config.json."""
    settings: Json = kind.from_dict(json.loads(json.dumps(content), object_hook=decode)).to_dict()
    return settings


def decode(node: Json) -> Json | float:
    """Restores a float that JSON lacks, which transformers writes as {"__float__": "Infinity"}."""
    return float(node["__float__"]) if [*node] == ["__float__"] else node


def add_old_tokenizer_names(folder: Path) -> None:
    path = folder / "tokenizer_config.json"
    if path.is_file():
        tokenizer = json.loads(path.read_text("utf-8"))
        if tokenizer.get("tokenizer_class") == "TokenizersBackend":
            tokenizer["tokenizer_class"] = "PreTrainedTokenizerFast"
        if isinstance(tokenizer.get("extra_special_tokens"), list):
            tokenizer["additional_special_tokens"] = tokenizer.pop("extra_special_tokens")
        write_json(path, tokenizer)


def missing_keys(
    new: Json, original: Json, section: str | None = None
) -> Iterator[tuple[str | None, Json]]:
    """Yields (section name, keys to add) for transformers 4 keys missing from config.json.

    Keys that only make sense together, such as those of RoPE, are yielded in one dictionary.
    """
    if original.get("model_type") != new.get("model_type") and "text_config" in original:
        # The saved model is only the language model of the original.
        original = original["text_config"]
    missing = {k: v for k, v in original.items() if k not in new and k not in NOT_COPIED}
    rope = {key: missing.pop(key) for key in [*missing] if key.startswith(ROPE)}
    # The keys for RoPE are derived from `rope_parameters`, which a program may have changed. The
    # original's keys follow, because they have the spelling that the model's family expects.
    model_type = new.get("model_type", "")
    derived = old_rope(new.get("rope_parameters") or {}, model_type)
    derived = {key: value for key, value in derived.items() if key not in new}
    rope = {k: v if isinstance(v, dict) else derived.get(k, v) for k, v in rope.items()}
    for keys in (derived, rope):
        if model_type.startswith("phi") and isinstance(scaling := keys.get("rope_scaling"), dict):
            keys["rope_scaling"] = {"type": scaling.get("type", scaling.get("rope_type"))}
            keys["rope_scaling"] |= {key: scaling[key] for key in LONGROPE if key in scaling}
        yield section, keys
    yield section, {"torch_dtype": new["dtype"]} if "dtype" in new else {}
    for key, value in missing.items():
        yield section, {key: value}
    for key, value in new.items():
        if section is None and key.endswith("_config") and isinstance(value, dict):
            yield from missing_keys(value, original.get(key) or {}, key)


def old_rope(rope: Json, model_type: str) -> Json:
    """Converts `rope_parameters` to the keys of transformers 4."""
    # Gemma 3 has separate parameters for each type of layer.
    if "full_attention" in rope:
        local = (rope.get("sliding_attention") or {}).get("rope_theta")
        old = {} if local is None else {"rope_local_base_freq": local}
        return old_rope(rope["full_attention"] or {}, model_type) | old
    if "rope_theta" not in rope:
        return {}
    scaling = {k: v for k, v in rope.items() if k not in ("rope_theta", "partial_rotary_factor")}
    is_plain = scaling.get("rope_type", "default") == "default" and "mrope_section" not in scaling
    old = {"rope_theta": rope["rope_theta"], "rope_scaling": None if is_plain else scaling}
    share = rope.get("partial_rotary_factor")
    if model_type.startswith("gpt_neox"):
        return old | {"rotary_emb_base": rope["rope_theta"], "rotary_pct": share or 0.25}
    return old if share is None else old | {"partial_rotary_factor": share}


def original_config(config: PretrainedConfig) -> Json:
    """Returns the config.json that a configuration was loaded from, or {} if it is gone."""
    source = config.name_or_path
    if not source:
        return {}
    file: Any = Path(source) / "config.json"
    if not file.is_file():
        file = None
        # Raised if `source` is not a valid hub name.
        with suppress(ValueError):
            file = try_to_load_from_cache(source, "config.json")
    return json.loads(Path(file).read_text("utf-8")) if isinstance(file, str | Path) else {}
