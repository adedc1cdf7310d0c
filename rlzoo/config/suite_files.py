"""Turns files of questions into evaluation benchmarks, for `eval=FILE`."""

import re
from collections.abc import Iterable, Iterator
from pathlib import Path

from rlzoo.config.texts import text
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir

# Matches each item in a value such as `[a,b]`. A value that is not a list matches as a whole.
ITEM = re.compile(r"""'(?:\\'|[^'])*'|"[^"]*"|[^,\[\]\s][^,\[\]]*""")


def expand_suite_files(overrides: Iterable[str]) -> Iterator[str]:
    """Expands `eval=FILE` and `eval=[FILE,NAME,...]` into overrides that Hydra accepts.

    A single file becomes the suite `file`. With several files, each suite is named after its file.
    """
    for override in overrides:
        key, _, value = override.partition("=")
        is_choice = key == "eval" and not value.startswith("{")
        items = [unquoted(item) for item in ITEM.findall(value)] if is_choice else []
        files = [item for item in items if is_path(item)]
        is_one_list = value.startswith("[") and not re.search(r"\]\s*,", value)
        is_sweep = len(items) > 1 and not is_one_list
        if not files or is_sweep:
            yield override
        elif len(files) == 1:
            yield f"eval=[{','.join('file' if item in files else item for item in items)}]"
            yield f"eval.file.path={text(files[0])}"
        else:
            yield from several_files(files, [item for item in items if item not in files])


def unquoted(item: str) -> str:
    return item.strip().strip("'\"").replace("\\'", "'")


def is_path(item: str) -> bool:
    if (conf_dir() / "eval" / f"{item.removesuffix('.yaml')}.yaml").is_file():
        return False
    return "/" in item or "." in item or (bool(item) and Path(item).is_dir())


def several_files(files: list[str], suites: list[str]) -> Iterator[str]:
    """Yields Hydra overrides that select the built-in benchmarks `suites` and add `files`."""
    stems = [suite_name(file) for file in files]
    # Names in other scripts lose their letters, so their positions tell them apart.
    names = [
        f"{stem}{i}" if stems.count(stem) > 1 and not Path(file).name.isascii() else stem
        for i, (stem, file) in enumerate(zip(stems, files, strict=True), start=1)
    ]
    yield f"eval=[{','.join(suites)}]"
    for name, file in zip(names, files, strict=True):
        if [*names, *suites].count(name) > 1:
            raise UserError(
                f"eval={file}: another suite is also called {name}. Give the files different names."
                " Only ASCII letters and digits count."
            )
        yield f"+eval@eval.{name}=file"
        yield f"eval.{name}.path={text(file)}"


def suite_name(file: str) -> str:
    """Returns a file's name without its extension, changed so that it is a valid settings key."""
    name = re.sub(r"[^A-Za-z0-9]+", "_", Path(file.removesuffix(".gz")).stem)
    return name if name[:1].isalpha() else f"file_{name}"
