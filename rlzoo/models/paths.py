"""Resolves the name or path of a model to its directory. This module avoids slow imports."""

import functools
import os
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

from rlzoo.errors import UserError
from rlzoo.logs.run_settings import read_settings, resume_files
from rlzoo.models.adapter_paths import (
    AdapterLocation,
    base_advice,
    find_adapter,
    is_mistyped_folder,
    local_base,
)
from rlzoo.utils.known_files import RUN_FILES, is_run

TINY = Path(__file__).parent / "tiny"  # the policy that comes with rlzoo
# The names of the models that are included in rlzoo, with their directories.
INCLUDED = {"tiny": TINY}
# The file beside a policy's weights that holds the settings of its training.
SETTINGS = "rlzoo_config.yaml"
# A policy that is given as a model object or a function gets a temporary folder for its config. The
# folder's name starts with this prefix.
LOADED_MODEL = "rlzoo-loaded-model-"
# The keys of config.json that give a model's architecture and size.
SHAPE = ("model_type", "hidden_size", "num_hidden_layers", "vocab_size")


def local_folder(path: str | os.PathLike[str], start: Path = Path()) -> Path | None:
    """Returns the local model directory for a name or a path, or None if there is none.

    For an adapter, this is the directory of its base model.

    Args:
        start: the directory against which a relative path is resolved.
    """
    path = local_base(path, start) or os.fspath(path)
    folder = INCLUDED.get(path) or start / os.path.expanduser(path)
    return folder.resolve() if os.path.isfile(folder / "config.json") else None


def training_settings(path: Path) -> Mapping[str, Any]:
    """Returns the settings of the run that wrote a policy, a checkpoint or rollouts.

    They are read from beside the weights or from the run directory. The result is empty if neither
    has them.
    """
    files = [path / SETTINGS]
    for folder in path.parents[:2]:
        # A project's own config.yaml says nothing about the models that lie below it.
        if path.relative_to(folder).parts[0] in RUN_FILES or is_run(folder):
            files.append([folder / "config.yaml", *resume_files(folder)][-1])
    for file in filter(os.path.isfile, files):
        # A config.yaml in a parent folder may belong to another program.
        with suppress(UserError):
            if "datamodule" in (settings := read_settings(file)):
                return settings
        if file.name == SETTINGS:
            raise UserError(f"{file} doesn't contain run settings. Restore or delete it.")
    return {}


def run_of_weights(path: str, init_from: str | None) -> Path | None:
    """Returns the directory of the run that saved a checkpoint, or else a model, if it has one."""
    weights = Path(init_from or path).expanduser().resolve()
    is_export = weights.name in ("policy", "adapter")
    if init_from is None and not is_export:
        return None
    folder = weights.parent if is_export else weights.parent.parent
    return folder if (folder / "config.yaml").is_file() else None


def no_tokenizer(source: str) -> UserError:
    return UserError(
        f"{source} has missing or incomplete tokenizer files. Copy tokenizer.json and"
        " tokenizer_config.json from the original model to it."
    )


def model_directory(path: str, key: str = "model.path") -> str:
    """Resolves a model setting to a directory or hub name that transformers can load.

    The setting is "tiny", a local model directory, a hub name, or a hub name with a revision, such
    as OWNER/NAME@v1.0. The files of a revision are downloaded. For a peft adapter, the result is
    its base model; see `rlzoo.models.adapter_paths`.

    Raises:
        UserError: there is no such directory.
    """
    path = os.fspath(path)
    if path in INCLUDED:
        return str(INCLUDED[path])
    if adapter := find_adapter(path, key):
        with explaining_base(adapter, key):
            return model_directory(adapter.base, "base_model")
    local = Path(path).expanduser()
    if (local / "config.json").is_file():
        return str(local)
    if (local / "policy" / "config.json").is_file():
        raise UserError(
            f"{key}={path} is a run directory. To load its trained model, use {key}={local}/policy."
        )
    name, _, revision = path.partition("@")
    is_hub_name = name.count("/") == 1 and not path.startswith((".", "/", "~"))
    if is_hub_name and revision:
        return download_revision(name, revision, key)
    if local.exists() or not is_hub_name:
        hidden = (
            f" To load {path} from the Hub, rename the local folder {local}." if is_hub_name else ""
        )
        problem = " is not a directory with a config.json"
        raise UserError(
            f"{key}={path}{problem if local.exists() else ': there is no such folder'}. Use a"
            " directory written by save_pretrained, a hub name such as Qwen/Qwen2.5-Math-1.5B, or"
            " 'tiny'. Convert a GGUF file with `python -m rlzoo.models.from_gguf FILE"
            f" DIRECTORY`.{hidden}"
        )
    if is_mistyped_folder(path):
        raise UserError(
            f"{key}={path}: there is no folder {path}. For a model on the hub, use"
            f" {key}={path}@main."
        )
    return path


@contextmanager
def explaining_base(adapter: AdapterLocation, key: str = "model.path") -> Iterator[None]:
    """Adds to an error about a base model that an adapter names it, and how to name another."""
    try:
        yield
    except UserError as error:
        raise UserError(
            f"{key}={adapter.name} is an adapter, and its base model could not be loaded."
            f" {base_advice(adapter.name, key)} The error was: {error}"
        ) from error.__cause__ or error


@functools.cache
def download_revision(name: str, revision: str, key: str) -> str:
    """Downloads a branch, tag or commit of a hub model, and returns its directory."""
    from huggingface_hub import snapshot_download
    from huggingface_hub.errors import HfHubHTTPError, LocalEntryNotFoundError

    files = ["*.json", "*.jinja", "*.txt", "*.model", "*.py", SETTINGS]
    try:
        for weights in ("*.safetensors", "*.bin"):
            patterns = [*files, weights]
            folder = snapshot_download(name, revision=revision, allow_patterns=patterns)
            if any(Path(folder).glob(weights)):
                break
    except (HfHubHTTPError, LocalEntryNotFoundError) as error:
        reason = str(error).strip().partition("\n")[0]
        raise UserError(f"{key}={name}@{revision} could not be downloaded: {reason}") from error
    return folder


def is_address(model: Any) -> bool:
    """Returns whether a model is given as the URL of a server."""
    return isinstance(model, str) and model.startswith(("http://", "https://"))
