"""Reads the prompt template that a policy was trained with."""

from collections.abc import Mapping
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError
from rlzoo.logs.run_settings import read_settings, without_calls
from rlzoo.models.adapter_paths import find_adapter
from rlzoo.models.checkpoints import is_checkpoint, read_state
from rlzoo.models.loading import model_file
from rlzoo.models.origin import ORIGIN
from rlzoo.models.paths import (
    SETTINGS,
    local_folder,
    model_directory,
    training_settings,
)
from rlzoo.utils.plain_values import unescape

# When a run mixes several data sets, its saved prompt template stores each data set's template
# under this key, by name.
SOURCES = "sources"
# Under this key, a template names the custom class that rendered its prompts. It is never imported.
CLASS_NAME = "class_name"
NO_TEXTS: dict[str, Any] = {"system": None, "user_prefix": "", "user_suffix": ""}
# The prompt template settings that affect a prompt, each with the value at which it has no effect.
PLAIN = NO_TEXTS | {
    "apply_chat_template": True,
    "arguments": None,
    "date": None,
    "only_with_answer": False,
    "max_image_pixels": None,
}


def trained_template(*paths: str | None) -> dict[str, Any] | None:
    """Returns the first saved prompt template that is found in `paths`, or None.

    The result has the keys of `PLAIN`. For a mixture of data sets, it also has their templates
    under `SOURCES`. For a custom class, it has `CLASS_NAME`.

    Args:
        paths: model directories, hub names, checkpoints, or the rollouts of a run.
    """
    for path in filter(None, paths):
        if template := recorded_template(path):
            return with_class_name(prompt_keys(template), template)
    return None


def recorded_template(path: str) -> Mapping[str, Any] | None:
    if adapter := find_adapter(path):
        return template_in(training_settings(adapter.folder)) or recorded_template(adapter.base)
    local = local_folder(path) or Path(path).expanduser().resolve()
    if not local.exists():
        return template_in(hub_settings(path))
    template = template_in(training_settings(local))
    # `is_checkpoint` accepts any file, so rollout files are excluded by their suffix.
    is_rollout_file = local.suffix == ".parquet"
    if template is None and is_checkpoint(local) and not is_rollout_file:
        template = read_state(local).get(ORIGIN, {}).get("template")
    return template


def hub_settings(name: str) -> Any:
    """Returns the rlzoo settings that were uploaded with a hub model, or None."""
    try:
        file = model_file(model_directory(name), SETTINGS)
        return None if file is None else read_settings(file)
    except UserError, OSError, ValueError:
        # Loading the model reports these errors later.
        return None


def template_in(settings: Any) -> Mapping[str, Any] | None:
    """Returns the prompt template in a run's settings, or None if there is none.

    It is `data.template`, plus the template of each data set in a mixture.
    """
    data = settings.get("data") if isinstance(settings, Mapping) else None
    template = data.get("template") if isinstance(data, Mapping) else None
    if not isinstance(template, Mapping):
        return None
    sources = (data.get(SOURCES) or {}).values()  # type: ignore[union-attr]
    templates = {unescape(x["name"]): own for x in sources if (own := template_in(x))}
    return {**template, SOURCES: templates} if templates else template


def prompt_keys(template: Mapping[str, Any]) -> dict[str, Any]:
    """Keeps only the template settings that affect a prompt, which are the keys of `PLAIN`.

    The result names no class, because settings that are read from files must not run code.
    """
    keys = {key: without_calls(template.get(key, default)) for key, default in PLAIN.items()}
    if sources := template.get(SOURCES):
        keys[SOURCES] = {name: prompt_keys(own) for name, own in sources.items()}
    return keys | {"arguments": dict(keys["arguments"] or {}) or None}


def with_class_name(keys: dict[str, Any], template: Mapping[str, Any]) -> dict[str, Any]:
    """Adds the name of each template's custom class, if any, to the result of `prompt_keys`."""
    for name, own in keys.get(SOURCES, {}).items():
        keys[SOURCES][name] = with_class_name(own, template[SOURCES][name])
    target = str(template.get(CLASS_NAME) or template.get("_target_") or "rlzoo.")
    return keys if target.startswith("rlzoo.") else keys | {CLASS_NAME: target}
