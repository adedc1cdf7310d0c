"""What the result of a study, an evaluation or a curation depends on: settings, files and code."""

import glob
import hashlib
import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress
from os.path import expanduser, expandvars, isdir, isfile
from pathlib import Path
from typing import Any

import rlzoo
from rlzoo.compatibility import present_name
from rlzoo.config.changes import format_value
from rlzoo.config.choices import option_names
from rlzoo.config.composition import IMPORT_PATH
from rlzoo.config.reward_arguments import is_without_effect
from rlzoo.config.user_code import used_code
from rlzoo.data.files import folder_splits
from rlzoo.errors import UserError
from rlzoo.values import leaves

Fingerprint = dict[str, Any]  # values of settings by dotted key, digests by FILE + name, VERSION

FILE = "file "
VERSION = "rlzoo version"
WITHOUT_EFFECT = re.compile(  # settings that change no result; rewards list theirs themselves
    r"(.*\.)?run_dir|debug|report|reporter\..*|logger\..*"
    r"|environment\.(seconds|threads|processes|max_episodes|max_failures)"
)
# A fingerprint without the key BY_REWARD has left out or kept these settings by their names alone.
BY_REWARD = "rewards list their settings"
BY_NAME = re.compile(
    r".*reward.*\.(num_workers|processes|recycle_after|seconds|seconds_per_answer|memory_mb"
    r"|address|api_key_variable|cache|concurrency|timeout|max_requests|max_tokens"
    r"|on_verifier_trouble|max_unverifiable)"
)
DATA_KEY = re.compile(r"(data|eval|curate\.\w+\.suites)\b.*(path|sources)")
SOURCE_KEY = re.compile(r"data\.sources\.[^.]+\.(choices\.)?data")  # a path or a name of conf/data
FOLDER_KEY = re.compile(r"(.*\.)?(path|model|teacher|tokenizer|init_from|replay|rollouts)")
WEIGHT_FILES = (".safetensors", ".bin", ".pt", ".distcp")
FOLDER_FILES = (*WEIGHT_FILES, ".json", ".jinja", ".model", ".parquet")  # of models and rollouts
NUM_BLOCKS = 1024  # of a file of weights that its digest depends on
NUM_NAMED = 8  # changes in a message


def make_fingerprint(settings: Mapping[str, Any], run_dir: str) -> Fingerprint:
    """The settings that can change a result, and a digest of each local file that they name and of
    the user's code that they name.

    Args:
        settings: resolved, under the keys of the command line.
        run_dir: what is in this folder is an output.
    """
    plain = json.loads(json.dumps(settings, default=str))
    values = {
        key: value
        for key, value in leaves(plain)
        if not WITHOUT_EFFECT.fullmatch(key) and not is_without_effect(key, plain)
        if not f"{value}/".startswith(f"{run_dir}/")
    }
    digests: dict[str, str] = {}
    import_paths = []
    for key, value in values.items():
        for text in texts_in(value):
            files = [] if key.startswith("callbacks.") else named_files(key, text)
            digests |= {str(file): file_digest(file) for file in files}
            if not files and re.fullmatch(IMPORT_PATH, text):
                import_paths.append(text)
    for module, code in used_code(import_paths).items():
        digests[f"{module.replace('.', '/')}.py"] = short_digest(code.encode())
    files_by_key = {f"{FILE}{name}": digest for name, digest in sorted(digests.items())}
    return {VERSION: rlzoo.__version__, BY_REWARD: True} | values | files_by_key


def texts_in(value: Any) -> Iterator[str]:
    if isinstance(value, str):
        yield value
    elif isinstance(value, list | dict):
        for item in value.values() if isinstance(value, dict) else value:
            yield from texts_in(item)


def named_files(key: str, text: str) -> list[Path]:
    """The local files that the text of a setting stands for; none for most settings."""
    path = expandvars(expanduser(text))
    if isfile(path):
        return [Path(path)]
    if names_data_files(key, text) and not isdir(path):
        return [Path(name) for name in glob.glob(path, recursive=True) if isfile(name)]
    if names_data_files(key, text):
        return data_files(Path(path))
    if FOLDER_KEY.fullmatch(key) and isdir(path):
        return [file for file in Path(path).iterdir() if file.suffix in FOLDER_FILES]
    return []


def names_data_files(key: str, text: str) -> bool:
    """Whether the text of a setting may be a folder or a pattern of data files."""
    if SOURCE_KEY.fullmatch(key):
        return text not in option_names("data")
    return bool(DATA_KEY.fullmatch(key))


def data_files(folder: Path) -> list[Path]:
    """The files of all splits of a folder, or of all its subsets."""
    with suppress(UserError):
        return [file for files in folder_splits(folder, "", None).values() for file in files]
    return [file for file in folder.rglob("[!.]*.*") if file.is_file()]


def short_digest(content: bytes) -> str:
    return hashlib.blake2b(content, digest_size=4).hexdigest()


def file_digest(file: Path) -> str:
    if file.suffix in (*WEIGHT_FILES, ".ckpt"):
        return weights_digest(file).hex()
    with file.open("rb") as stream:
        return hashlib.file_digest(stream, lambda: hashlib.blake2b(digest_size=4)).hexdigest()


def weights_digest(file: Path) -> bytes:
    """Of the size of a file and of blocks from all over it. To read whole files takes seconds per
    GB, and an update changes weights everywhere."""
    size = file.stat().st_size
    blocks = hashlib.blake2b(str(size).encode(), digest_size=16)
    with file.open("rb") as stream:
        for i in range(NUM_BLOCKS):
            stream.seek(size * i // NUM_BLOCKS)
            blocks.update(stream.read(4096))
    return blocks.digest()


def file_digests(fingerprint: Fingerprint) -> Fingerprint:
    """The part of a fingerprint that is about files and code."""
    return {key: value for key, value in fingerprint.items() if key.startswith(FILE)}


def changed_keys(old: Fingerprint, new: Fingerprint) -> list[str]:
    """The keys in which two fingerprints differ, those that users set most often first.

    A setting that only one of them has does not count if another version of rlzoo may have added
    it. A file that only one has counts if it has joined or left others of a folder or a pattern.
    """
    is_same_version = old.get(VERSION) == new.get(VERSION)
    has_same_rule = old.get(BY_REWARD) == new.get(BY_REWARD)
    keys = []
    for key in (old | new).keys() - {VERSION, BY_REWARD}:
        before = present_name(old[key]) if isinstance(old.get(key), str) else old.get(key)
        after = new.get(key)
        if json.dumps(before) == json.dumps(after) or after in (before, old.get(key)):
            continue
        if key in old and key in new:
            keys.append(key)
        elif key.startswith(FILE):
            is_named = key.removeprefix(FILE) in (old | new).values()  # a run may write it
            if not is_named and has_neighbor(key, old.keys() & new.keys()):
                keys.append(key)
        elif BY_NAME.fullmatch(key) and not has_same_rule:
            continue
        elif is_same_version or key.endswith("_target_"):
            keys.append(key)
    return sorted(keys, key=lambda key: (0 if key.startswith(FILE) else key.count("."), key))


def has_neighbor(key: str, others: set[str]) -> bool:
    """Whether one of some keys is of a file in the same folder, with the same ending."""
    file = Path(key.removeprefix(FILE))
    files = (Path(other.removeprefix(FILE)) for other in others if other.startswith(FILE))
    return any((other.parent, other.suffix) == (file.parent, file.suffix) for other in files)


def describe_differences(old: Fingerprint, new: Fingerprint) -> list[str]:
    """A text for each of `changed_keys`, or for the first ones of many."""
    texts = [
        f"{key.removeprefix(FILE)} has changed"
        if key.startswith(FILE)
        else f"{key}={format_value(old.get(key)):.80}, now {format_value(new.get(key)):.80}"
        for key in changed_keys(old, new)
    ]
    return texts if len(texts) <= NUM_NAMED else [*texts[:NUM_NAMED], "and more"]
