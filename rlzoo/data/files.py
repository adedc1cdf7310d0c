"""Finds data files on disk or on the Hugging Face hub, and caches scans of their rows."""

import difflib
import glob
import hashlib
import logging
import os
import re
from collections.abc import Callable, Iterable, Sequence
from pathlib import Path
from typing import Any

import numpy as np
from filelock import FileLock

import rlzoo
from rlzoo.data.lazy import Array
from rlzoo.errors import UserError, first_line
from rlzoo.utils.atomic_files import atomic_write
from rlzoo.utils.input_limits import TEXT

FORMATS = {  # file extension -> format
    **dict.fromkeys((".jsonl", ".ndjson", ".json"), "jsonl"),
    **dict.fromkeys((".parquet", ".pq"), "parquet"),
    **dict.fromkeys((".csv", ".tsv"), "csv"),
    ".arrow": "arrow",
}
IMAGE_ENDINGS = "png|jpe?g|webp|gif|bmp|tiff?|avif"  # a regular expression
PACKED = (".gz", ".bz2", ".xz", ".zst")
# `save_to_disk` of the datasets library writes one of these files into its folder.
SAVED = ("state.json", "dataset_dict.json")
HUB_NAME = re.compile(r"[\w-][\w.-]*/[\w.-]+")  # OWNER/NAME
# Maps rlzoo's split names to the usual names on the hub.
SPLIT_NAMES = {"train": "train", "val": "validation", "test": "test"}
# Maps the words in a path that name a split to that split.
SPLIT_WORDS = SPLIT_NAMES | dict.fromkeys(("validation", "valid", "dev"), "validation")
# `cached_arrays` caches the result of scanning a table on disk if the scan covers at least this
# many rows.
LARGE = 50_000
# The in-memory cache of `cached_arrays`, for scans of fewer than LARGE rows.
_arrays: dict[str, dict[str, Array]] = {}


def is_hub_name(path: str) -> bool:
    """Returns whether a path is OWNER/NAME on the hub.

    The name may contain dots, as in `AI-MO/NuminaMath-1.5`.
    """
    is_name = HUB_NAME.fullmatch(path) and not path.lower().endswith((*FORMATS, *PACKED, ".txt"))
    return bool(is_name) and not Path(path).expanduser().parent.exists()


def has_splits(path: str | tuple[str, ...]) -> bool:
    """Returns whether a path can have splits: a folder or hub data set can, and a file cannot."""
    if not isinstance(path, str):
        return any(map(has_splits, path))
    return Path(path).expanduser().is_dir() or is_hub_name(path)


def path_text(path: str | tuple[str, ...]) -> str:
    """Formats a path, or a list of paths, as it is written on the command line."""
    return path if isinstance(path, str) else f"[{','.join(path)}]"


def find_files(
    path: str | tuple[str, ...],
    key: str = "path",
    *,
    purpose: str = "train",
    subset: str | None = None,
    split: str | None = None,
    revision: str | None = None,
) -> list[Path]:
    """Returns the data files at a path.

    For a folder or a hub data set, it returns the files of one split.

    Args:
        path: a file, a glob pattern, a folder, OWNER/NAME on the hub, or a tuple of these.
        key: the setting under `data` that holds the path.
        purpose: "train", "val" or "test": chooses the split if `split` is None.
        subset, revision: select the configuration and the version of a hub data set. `subset` also
            applies to a folder that was downloaded from the hub.

    Raises:
        UserError: there are no such files, or one of several shards is missing.
    """
    files: list[Path] = []
    names = (path,) if isinstance(path, str) else path
    for name in names:
        setting = f"data.{key}={name}"
        file = Path(name).expanduser()
        if is_hub_name(name):
            file = download_data_set(name, setting, revision)
        if file.is_dir():
            splits = folder_splits(file, setting, subset)
            matches = splits[choose_split(list(splits), split, purpose, setting)]
            check_shards(matches, setting)
        elif glob.has_magic(name) and not file.exists():
            matches = sorted(
                p for p in map(Path, glob.glob(str(file), recursive=True)) if p.is_file()
            )
            check_shards(matches, setting)
        else:
            matches = [file] if file.is_file() else []
        if not matches:
            similar = [other.name for other in file.parent.glob("*")]
            match = difflib.get_close_matches(file.name, similar, n=1)
            hint = f" Did you mean {file.parent / match[0]}?" if match else ""
            raise UserError(f"{setting}: file not found.{hint}")
        files += matches
    return files


def check_shards(files: Iterable[Path], setting: str) -> None:
    """Raises a UserError if a shard is missing among files named like NAME-00000-of-00003."""
    shards: dict[tuple[str, int], set[int]] = {}
    for file in files:
        if match := re.match(r"(.*?)-(\d+)-of-(\d+)\b", file.name):
            shards.setdefault((match[1], int(match[3])), set()).add(int(match[2]))
    for (name, total), numbers in shards.items():
        # Some writers count shards from 1.
        first = int(total in numbers)
        numbers = {number - first for number in numbers}
        if missing := sorted(set(range(total)) - numbers):
            raise UserError(
                f"{setting} has {len(numbers)} of the {total} files of {name}: number "
                f"{missing[0] + first} is missing. Complete the download, or list the files "
                "individually."
            )


def download_data_set(name: str, setting: str, revision: str | None) -> Path:
    """Downloads a data set from the hub, unless it is cached, and returns its local folder."""
    # Imported lazily, since the import takes most of a second.
    from huggingface_hub import errors, snapshot_download

    try:
        return Path(snapshot_download(name, repo_type="dataset", revision=revision))
    except (
        errors.HFValidationError,
        errors.LocalEntryNotFoundError,
        errors.HfHubHTTPError,
    ) as error:
        raise UserError(
            f"{setting}: file not found, and no dataset with this name could be loaded from the "
            f"Hugging Face Hub ({first_line(error)}). For a gated or private dataset, run hf auth "
            f"login. If you are offline, run hf download {name} --repo-type dataset --local-dir "
            f"FOLDER on another machine and set {setting.partition('=')[0]}=FOLDER."
        ) from error


def folder_splits(folder: Path, setting: str, subset: str | None) -> dict[str, list[Path]]:
    """Returns a folder's data files by split, based on the file names or the README."""
    if subset is None and (splits := image_folder_splits(folder)):
        return splits
    # Imported lazily: the import takes two seconds, and not all runs read folders.
    import datasets
    from datasets.data_files import EmptyDatasetError

    if any((folder / name).is_file() for name in SAVED):
        saved: Any = datasets.load_from_disk(str(folder))
        saved = saved if isinstance(saved, datasets.DatasetDict) else {"train": saved}
        return {k: [Path(file["filename"]) for file in v.cache_files] for k, v in saved.items()}
    # Silence the warning about a README that has no dataset card metadata.
    logging.getLogger("huggingface_hub.repocard").setLevel(logging.ERROR)
    try:
        # `datasets` would take a relative name such as `json` for one of its readers.
        name = folder.absolute()
        builder = datasets.load_dataset_builder(str(name), subset)
    except (EmptyDatasetError, datasets.exceptions.DataFilesNotFoundError) as error:
        raise UserError(
            f"{setting}: the folder has no data files (JSON lines, parquet, CSV or Arrow)."
        ) from error
    except ValueError as error:
        # `datasets` raises this for a missing or unknown subset, and lists the subsets in the
        # message.
        subsets = re.search(r"\[.*\]", str(error))
        raise UserError(
            f"{setting}: data.subset={subset or 'null'} is not one of the available subsets: "
            f"{subsets[0] if subsets else first_line(error)}. Set data.subset."
        ) from error
    splits = {
        str(split): [Path(file) for file in files]
        for split, files in (builder.config.data_files or {}).items()
    }
    visible = [file for file in folder.rglob("*") if not is_metadata(file.relative_to(folder))]
    tables = sorted(filter(file_format, visible))
    # In a folder of images, `datasets` may treat each image file as a row. It may also miss table
    # files (such as CSV) whose names contain no split. In those cases rlzoo assigns the table files
    # to splits itself.
    lacks_train = "train" not in splits and not (folder / "README.md").exists()
    has_images = any(re.fullmatch(IMAGE_ENDINGS, file.suffix[1:].lower()) for file in visible)
    is_of_images = builder.name == "imagefolder" or (has_images and lacks_train)
    if is_of_images:
        splits = splits_by_name(folder, tables, setting)
    elif lacks_train:
        assigned = {file.resolve() for files in splits.values() for file in files}
        endings = {file.suffix for files in splits.values() for file in files}
        if rest := [x for x in tables if x.suffix in endings and x.resolve() not in assigned]:
            splits["train"] = rest
    used = {file_format(file) for files in splits.values() for file in files}
    formats = {kind for file in tables if (kind := file_format(file))}
    if subset is None and (formats - used or (is_of_images and len(formats) > 1)):
        raise UserError(
            f"{setting}: the folder contains files in several formats "
            f"({', '.join(sorted(formats))}). Choose one with a pattern, such as *.jsonl."
        )
    return splits


def splits_by_name(folder: Path, tables: Sequence[Path], setting: str) -> dict[str, list[Path]]:
    """Groups an image folder's table files, such as CSV, by the split name in their path.

    The default split is `train`.
    """
    if not tables:
        raise UserError(
            f"{setting}: the folder contains images but no data file. Add a CSV or JSON lines "
            "file with the question, the answer and the image file name in each row."
        )
    splits: dict[str, list[Path]] = {}
    for table in tables:
        words = re.findall("[a-z]+", str(table.relative_to(folder)).lower())
        split = next((SPLIT_WORDS[word] for word in words if word in SPLIT_WORDS), "train")
        splits.setdefault(split, []).append(table)
    return splits


def is_metadata(file: Path) -> bool:
    """Returns whether a path in a data set is `dataset_infos.json` or is hidden.

    An example of a hidden path is the .cache folder of `hf download`.
    """
    return file.name == "dataset_infos.json" or any(part.startswith(".") for part in file.parts)


def image_folder_splits(folder: Path) -> dict[str, list[Path]]:
    """Finds an image folder's metadata.jsonl or metadata.csv files, grouped by split.

    Such a file lists the images in its column `file_name`.
    """
    splits: dict[str, list[Path]] = {}
    for parent in (folder, *(folder / name for name in SPLIT_WORDS)):
        for table in filter(Path.is_file, (parent / "metadata.jsonl", parent / "metadata.csv")):
            with table.open("rb") as file:
                if b"file_name" in file.readline(TEXT.size):
                    split = "train" if parent == folder else SPLIT_WORDS[parent.name]
                    splits.setdefault(split, []).append(table)
    return splits


def file_format(file: Path) -> str | None:
    """Returns the format that a file's extension indicates, ignoring compression suffixes."""
    endings = [ending for ending in file.suffixes if ending not in PACKED]
    return FORMATS.get(endings[-1].lower()) if endings else None


def choose_split(splits: Sequence[str], name: str | None, purpose: str, setting: str) -> str:
    """Chooses the split to read: `name` if it is given, or else a default.

    The default is the usual split for `purpose`, or else the only split that the data has.
    """
    wanted = name or SPLIT_NAMES[purpose]
    if wanted in splits:
        return wanted
    if name is None and len(splits) == 1:
        return splits[0]
    key = "data.split" if purpose == "train" else f"data.{purpose}_split"
    raise UserError(f"{setting} has no split {wanted!r}. Splits: {', '.join(splits)}. Set {key}.")


# Functions that cache files and the results of table scans


def cache_folder() -> Path:
    from huggingface_hub import constants

    folder = os.environ.get("HF_DATASETS_CACHE") or f"{constants.HF_HOME}/datasets"
    return Path(folder).expanduser() / "rlzoo"


def full_key(key: object) -> str:
    """Completes a cache key with rlzoo's version."""
    return repr((key, rlzoo.__version__))


def cache_file(key: object, ending: str, write: Callable[[Path], None]) -> Path:
    """Returns the path of a cached file, and calls `write` to create it if it does not exist.

    The file is written once per machine: other processes wait for it, and later runs reuse it.

    Args:
        key: everything that the file depends on, except rlzoo's version. Its `repr` must be stable.
    """
    digest = hashlib.blake2b(full_key(key).encode(), digest_size=16)
    path = cache_folder() / f"{digest.hexdigest()}{ending}"
    path.parent.mkdir(parents=True, exist_ok=True)
    with FileLock(f"{path}.lock"):
        if not path.exists():
            with atomic_write(path) as partial:
                write(partial)
    return path


def cached_arrays(key: object, size: int, make: Callable[[], dict[str, Array]]) -> dict[str, Array]:
    """Returns the arrays that `make` computes from `size` table rows, and caches them.

    The cache is on disk for at least LARGE rows, and otherwise in memory. It is needed because a
    run reads its data several times: to check it, to choose default sizes, and to train.
    """
    if size < LARGE:
        if full_key(key) not in _arrays:
            _arrays[full_key(key)] = make()
        return dict(_arrays[full_key(key)])

    def write(path: Path) -> None:
        with path.open("wb") as file:
            np.savez(file, **make())  # type: ignore[arg-type]

    with np.load(cache_file(key, ".npz", write)) as arrays:
        return dict(arrays)
