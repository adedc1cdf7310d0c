"""Computes digests of the things that settings refer to: user code, local files and the model."""

import glob
import hashlib
import json
import re
from collections.abc import Callable, Iterable, Sequence
from contextlib import suppress
from os.path import expanduser, expandvars, isdir, isfile
from pathlib import Path
from typing import Any

from rlzoo.data.files import folder_splits
from rlzoo.errors import UserError
from rlzoo.models.adapter_paths import find_adapter, read_adapter_config, split_base
from rlzoo.models.checkpoints import is_checkpoint
from rlzoo.models.defaults import DECLARED
from rlzoo.models.paths import model_directory
from rlzoo.models.weight_digests import WEIGHT_FILES, weight_digests
from rlzoo.records.user_code import definition_path, used_code
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.targets import IMPORT_PATH

MODEL_WEIGHTS = "model.weights"
INITIAL_WEIGHTS = "init_from.weights"
# Matches the keys under which the hashes of a run's weight tensors are saved.
WEIGHTS_KEY = re.compile(r"(model|init_from|algo\.teacher(\..+)?)\.weights")
MODEL_CONFIG = "model.config"
# These keys of config.json depend on how the model was saved, so its digest ignores them.
VOLATILE = ("_name_or_path", "transformers_version", "torch_dtype", "dtype", "use_cache", DECLARED)
# These keys of adapter_config.json decide how strongly its weights apply.
ADAPTER_SCALES = ("lora_alpha", "alpha_pattern", "use_rslora")
DATA_KEY = re.compile(r"(data|eval|curate\.\w+\.suites)\b.*(path|sources)")
# Matches the `data` key of one data set in a mixture. Its value is a path or a name in conf/data.
SOURCE_KEY = re.compile(r"data\.sources\.[^.]+\.(choices\.)?data")
FOLDER_KEY = re.compile(
    r"(.*\.)?(path|model|teacher(\.[^.]+)?|tokenizer|init_from|replay|rollouts)"
)
# In a model folder or a rollout folder, files with these extensions are hashed.
FOLDER_FILES = (*WEIGHT_FILES, ".json", ".jinja", ".model", ".parquet")


def model_digests(path: str, weights: str | None) -> dict[str, Any]:
    """Returns digests of a model's weights and of its config.json.

    The config.json is skipped for a hub name without a revision.

    Args:
        path: the model's directory or hub name.
        weights: the directory, hub name or checkpoint with the weights. None skips the weights.
    """
    digests: dict[str, Any] = {}
    if weights is not None and (tensors := weight_digests(weights)):
        digests[MODEL_WEIGHTS] = tensors
    file = Path(model_directory(path), "config.json")
    config = json.loads(file.read_text(encoding="utf-8")) if file.is_file() else {}
    stable = {name: value for name, value in config.items() if name not in VOLATILE}
    if adapter := find_adapter(path):
        adapter_config = read_adapter_config(adapter.folder)
        stable["adapter"] = [adapter_config.get(name) for name in ADAPTER_SCALES]
    if stable:
        text = json.dumps(stable, sort_keys=True).encode()
        digests[MODEL_CONFIG] = hashlib.blake2b(text, digest_size=16).hexdigest()
    return digests


def weights_key(setting: str) -> str:
    """Returns the key for a weight setting's hashes: "model.path" gives "model.weights"."""
    owner = {"model.path": "model", "model.init_from": "init_from"}.get(setting, setting)
    return f"{owner}.weights"


def code_digests(texts: Iterable[str], definitions: Sequence[Callable[..., Any]]) -> dict[str, Any]:
    """Hashes the user code that the given classes and functions depend on, one hash per module.

    The keys are the modules' file names.

    Args:
        texts: the string values of settings. Only import paths among them are followed.
        definitions: additional classes and functions.
    """
    paths = [text for text in texts if re.fullmatch(IMPORT_PATH, text) and not isfile(text)]
    paths += map(definition_path, definitions)
    return {
        f"{module.replace('.', '/')}.py": short_digest(code.encode())
        for module, code in used_code(paths).items()
    }


def file_digests(settings: Iterable[tuple[str, str]]) -> dict[str, str]:
    """Returns a digest of each local file that the settings name, keyed by its path.

    Files in callback settings are skipped, because callbacks may write to them.

    Args:
        settings: pairs of a dotted key and its string value.
    """
    return {
        str(file): file_digest(file)
        for key, text in settings
        if not key.startswith("callbacks.")
        for file in named_files(key, text)
    }


def named_files(key: str, text: str) -> list[Path]:
    """Returns the local files that a setting's value refers to. Most settings refer to none."""
    base, name = split_base(text)
    if base is not None and FOLDER_KEY.fullmatch(key):
        return named_files(key, base) + named_files(key, name)
    path = expandvars(expanduser(text))
    if isfile(path):
        return [Path(path)]
    if names_data_files(key, text) and not isdir(path):
        return [Path(name) for name in glob.glob(path, recursive=True) if isfile(name)]
    if names_data_files(key, text):
        return data_files(Path(path))
    if FOLDER_KEY.fullmatch(key) and is_checkpoint(Path(path)):
        return [Path(path)]
    if FOLDER_KEY.fullmatch(key) and isdir(path):
        return [file for file in Path(path).iterdir() if file.suffix in FOLDER_FILES]
    return []


def names_data_files(key: str, text: str) -> bool:
    """Returns whether a setting's value may be a folder or a glob pattern of data files."""
    if SOURCE_KEY.fullmatch(key):
        return text not in option_names("data")
    return bool(DATA_KEY.fullmatch(key))


def data_files(folder: Path) -> list[Path]:
    """Returns the files of all splits in a data folder.

    If the splits cannot be found, as in a folder with several subsets, it returns all its files.
    """
    with suppress(UserError):
        return [file for files in folder_splits(folder, "", None).values() for file in files]
    return [file for file in folder.rglob("[!.]*.*") if file.is_file()]


def short_digest(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=4).hexdigest()


def file_digest(file: Path) -> str:
    """Hashes a file's content, or the model weights in a weight file or checkpoint folder.

    A digest of weights has three parts. The first two ignore tensor names.
    """
    has_weights = file.suffix in WEIGHT_FILES or file.is_dir()
    if has_weights and (tensors := weight_digests(str(file))):
        leading = "".join(sorted({x.partition(":")[0] for x in tensors.values()}))
        whole = "".join(sorted({*tensors.values()}))
        named = json.dumps(tensors, sort_keys=True)
        return ":".join(short_digest(text.encode()) for text in (leading, whole, named))
    if file.is_dir():
        return "unreadable"
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, lambda: hashlib.blake2b(digest_size=4)).hexdigest()
