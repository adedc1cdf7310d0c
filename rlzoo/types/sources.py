"""Defines `Source`, one data set in a mixture, with helpers to name and weight sources.

See docs/data.md.
"""

import math
import numbers
import os
import re
from collections import Counter
from collections.abc import Iterable, Iterator, Mapping, Sequence
from contextlib import contextmanager
from pathlib import PurePath
from typing import Any, SupportsFloat

from rlzoo.errors import UserError
from rlzoo.utils.introspection import DEFAULTS, RECORD, checked

SOURCE_COLUMN = "data_source"  # verl uses the same column name
# Other libraries use these names for a data set's `weight` in a mixture.
OTHER_NAMES = ("fraction", "ratio", "probability", "share")
SPLITS = {"train", "val", "valid", "validation", "dev", "eval", "test"}
SUFFIXES = re.compile(r"(\.(jsonl?|ndjson|parquet|pq|[ct]sv|arrow|txt|gz|bz2|xz|zst))+$")

Arguments = dict[str, Any]  # keyword arguments of a `Source`


@checked
class Source:
    """One dataset of a dataset mixture::

        RolloutDataModule({
            "math": Source("gsm8k", weight=0.7),
            "code": Source("programs.jsonl", weight=0.3, reward="code"),
        })

    Args:
        data: anything that `RolloutDataModule` accepts as one dataset: a name of conf/data, files,
            a name on the hub, rows, or a `PromptSource`.
        weight: its fraction of the training prompts, relative to the other weights. If no source
            has a weight, the fractions are proportional to the dataset sizes.
        reward: as in `RolloutDataModule`. None uses the dataset's own reward, or else the run's.
        template: as in `RolloutDataModule`. None uses the run's template, or else the dataset's
            own.
        name: the name of a source that is given in a list. None uses the name of its data or file.
        settings: further settings of the data and the reward, such as `question_column="problem"`.

    Raises:
        UserError: the weight is not a positive number.
    """

    def __init__(
        self,
        data: Any,
        # The annotation has no range constraint on purpose. `checked_weight` validates the weight
        # instead, so that its error can name the data set.
        weight: SupportsFloat | None = None,
        *,
        reward: Any = None,
        template: Any = None,
        name: str | None = None,
        **settings: Any,
    ) -> None:
        self.data = data
        self.weight = None if weight is None else checked_weight(weight, name or path_of(data))
        self.reward = reward
        self.template = template
        self.name = name
        self.settings = settings

    @property
    def arguments(self) -> Arguments:
        """The constructor's arguments that are not None, merged with `settings`."""
        names = vars(self).keys() - {"settings", RECORD, DEFAULTS}
        named = {name: x for name, x in vars(self).items() if name in names and x is not None}
        return named | self.settings


def checked_weight(weight: Any, name: str | None) -> float:
    is_number = isinstance(weight, numbers.Real) and not isinstance(weight, bool)
    if not is_number or not 0 < weight < math.inf:
        raise UserError(
            f"The weight of {f'source {name!r}' if name else 'a source'} must be a number above 0,"
            f" such as 0.3, got {weight!r}. To train without a source, remove it."
        )
    return float(weight)


def checked_weights(weights: Mapping[str, Any]) -> dict[str, float] | None:
    """Validates and returns the mixture weight of each data set; None if none has a weight."""
    missing = [name for name, weight in weights.items() if weight is None]
    if len(missing) == len(weights):
        return None
    if missing:
        raise UserError(
            f"Source {missing[0]!r} has no weight, but others have one. Set a weight for every"
            " source, or remove all weights to sample in proportion to size."
        )
    return {name: checked_weight(weight, name) for name, weight in weights.items()}


# Functions that choose and validate the names of a mixture's data sets


def named_sources(items: Mapping[Any, Any] | Sequence[Any]) -> dict[str, Arguments]:
    """Maps the name of each data set in a mixture to its `Source` arguments.

    Args:
        items: each is a `Source`, a mapping of its arguments, or its data. In a mapping, a number
            is the weight of the data that its key names.

    Raises:
        UserError: there is no source, a name is invalid, or two are equal.
    """
    if not items:
        raise UserError(
            "data= has no sources. Add at least one, for example data=[a.jsonl,b.jsonl]."
        )
    if isinstance(items, Mapping):
        check_not_splits(items)
        sources = [keyed_arguments(key, item) for key, item in items.items()]
    else:
        sources = [*map(arguments_of, items)]
    paths = [path_of(source.get("data", source.get("path"))) for source in sources]
    names = [x.pop("name", name) for x, name in zip(sources, default_names(paths), strict=True)]
    check_names(names)
    return dict(zip(names, sources, strict=True))


def arguments_of(item: Any) -> Arguments:
    if isinstance(item, Source):
        return item.arguments
    return dict(item) if type(item) is dict else {"data": item}


def keyed_arguments(key: Any, item: Any) -> Arguments:
    if isinstance(item, numbers.Real):
        return {"data": key, "weight": item}
    arguments = {"name": key} | arguments_of(item)
    if arguments["name"] != key:
        raise UserError(
            f"Source {key!r} also has name={arguments['name']!r}. Set its name in only one place."
        )
    return arguments


def check_not_splits(names: Iterable[Any]) -> None:
    """Raises a UserError if a mixture's names are data splits, such as "train" and "test".

    Passing `{"train": ..., "test": ...}` as a mixture would train on the test split.
    """
    splits = [name for name in names if name in SPLITS]
    if {"train"} < {*splits}:
        raise UserError(
            f"data= has the splits {', '.join(splits)}, but a dict is treated as a dataset mixture,"
            " so all of them would be used for training. Pass the training split as data=, and the"
            " other splits as val_path= and test_path=."
        )


def check_names(names: Sequence[Any]) -> None:
    for name in names:
        if not isinstance(name, str) or not name.strip() or re.search(r"[\x00-\x1f]", name):
            raise UserError(f"The name of a source must be one line of text, got {name!r}.")
    if twice := [name for name, count in Counter(names).items() if count > 1]:
        raise UserError(
            f"Two sources have the name {twice[0]!r}. Use a unique name for each source. To train"
            " more on a source, raise its weight."
        )


def path_of(data: Any) -> str | None:
    return os.fspath(data) if isinstance(data, str | os.PathLike) else None


def default_names(paths: Sequence[str | None]) -> list[str]:
    """Names each data set of a mixture after its file, without the file extension.

    Parent folders are added as far as needed to tell names apart. A source without a path gets a
    number.
    """
    stems = [PurePath(SUFFIXES.sub("", path or f"source_{i + 1}")) for i, path in enumerate(paths)]
    return ["/".join(unique_ending(stem, stems)) for stem in stems]


def unique_ending(path: PurePath, paths: Iterable[PurePath]) -> tuple[str, ...]:
    """Returns as many of a path's last parts as are needed to tell it apart from the others."""
    own = path.parts
    others = [other.parts for other in paths if other != path]
    depths = range(1, len(own) + 1)
    depth = next((n for n in depths if all(x[-n:] != own[-n:] for x in others)), len(own))
    return own[-depth:]


def source_key(name: str) -> str:
    """Converts a data set's name to a valid KEY for settings such as `data.sources.KEY`."""
    key = re.sub(r"[^A-Za-z0-9_-]+", "_", name).strip("_-")
    return key if key[:1].isalpha() else f"source_{key}".rstrip("_")


def source_keys(names: Iterable[str]) -> dict[str, str]:
    """Returns a unique `source_key` for each name."""
    keys: dict[str, str] = {}
    for name in names:
        key = source_key(name)
        while key in keys.values():
            key += f"_{len(keys) + 1}"
        keys[name] = key
    return keys


@contextmanager
def naming_source(name: str | None, names: Iterable[str | None]) -> Iterator[None]:
    """Adds the name of a mixture's data set to any UserError that the block raises.

    The message gets the source's name as a prefix, and the settings that it names point to that
    source. Its key depends on the `names` of all sources, in their order.
    """
    try:
        yield
    except UserError as error:
        if name is None:
            raise
        key = source_keys(filter(None, names)).get(name, source_key(name))
        prefix = f"data.sources.{key}."
        message = re.sub(r"(?<![\w./-])data\.(?=[a-z]+[_=]|(?:path|subset)\b)", prefix, str(error))
        raise UserError(f"Source {name!r}: {message}") from None
