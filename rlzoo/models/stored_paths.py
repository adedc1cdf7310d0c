"""Finds the files that a run's stored settings name, after a move and from any working directory.

Settings store paths as they were typed, so that a project can move to another machine. This module
avoids slow imports.
"""

import glob
import json
import os
import re
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass
from pathlib import Path
from typing import Any, Self

from rlzoo.models.adapter_paths import SEPARATOR
from rlzoo.models.paths import INCLUDED

# Matches the settings whose value may be an input path. Both full dotted keys and short names
# match.
INPUT_KEY = re.compile(
    r"(.*\.)?(data|eval|model|policy|reward|tokenizer|init_from|replay|rollouts|image_folder"
    r"|base_model|(val_|test_)?path|teacher(\.[^.]+)?)"
)
# In settings with these names, a single word selects a file of conf/.
CHOICES = ("data", "eval", "reward")
# Settings with these names hold the paths of the files that rlzoo and Lightning write.
OUTPUTS = ("run_dir", "save_dir", "log_file", "cache", "dirpath", "default_root_dir")


@dataclass(frozen=True)
class RunLocation:
    """Where a run is, and where it was when it stored its settings.

    Attributes:
        folder: the present directory of the run.
        run_dir: the stored setting `run_dir`; None for a Trainer.
        working_directory: the directory in which the run was started; None if it is unknown.
        outputs: the dotted keys whose values were given with `${run_dir}`.
        prefers_here: whether a relative path means a file of the present working directory, if
            there is one, as in any file for `--config`.
    """

    folder: Path
    run_dir: str | None
    working_directory: str | None = None
    outputs: Collection[str] = ()
    prefers_here: bool = False

    @classmethod
    def from_file(cls, file: Path, settings: Mapping[str, Any]) -> Self:
        """Returns the location for the settings in `config.yaml`, or in the file of a resume."""
        folder = file.parent.parent if file.parent.name == "policy" else file.parent
        run_dir = str(settings.get("run_dir"))
        name = "environment" + "".join(file.suffixes[:-1]) + ".json"
        try:
            environment = json.loads((folder / name).read_bytes())
            start = str(environment["working_directory"])
            return cls(folder, run_dir, start, [*environment["follow_run_dir"]])
        except OSError, ValueError, LookupError, TypeError:
            return cls(folder, run_dir)

    @classmethod
    def from_checkpoint(cls, path: Path, state: Mapping[str, Any]) -> Self:
        record = state.get("callbacks", {}).get("Loop", {}).get("record") or {}
        run_dir = (record.get("config") or {}).get("run_dir")
        parents = path.absolute().parents
        checkpoints = next((x for x in parents[:2] if x.name == "checkpoints"), parents[0])
        return cls(checkpoints.parent, run_dir, record.get("working_directory"))

    def relocate(self, settings: Any, output_dir: str | None = None) -> Any:
        """Returns stored settings with paths that are valid in this process.

        Args:
            output_dir: replaces the run's directory in the paths of outputs; None is `folder`.
        """

        def convert(key: str, text: str) -> str:
            name = key.rpartition(".")[2]
            is_input = INPUT_KEY.fullmatch(key) is not None
            # A callback's `path` in the run's directory is a file that it writes.
            may_write = not is_input or key.startswith(("callbacks.", "logger."))
            if name in OUTPUTS or (key in self.outputs and may_write):
                return self.find_output(text, output_dir)
            is_name = name in CHOICES and text.isidentifier()
            return self.find_input(text) if is_input and not is_name else text

        return map_texts(settings, convert)

    def within_run(self, text: str) -> Path | None:
        """Returns a stored path relative to the run's directory, or None if it is outside."""
        if self.run_dir is None:
            return None
        start = self.working_directory or ""
        path, run_dir = (Path(os.path.abspath(Path(start, x))) for x in (text, self.run_dir))
        return path.relative_to(run_dir) if path.is_relative_to(run_dir) else None

    def find_output(self, text: str, output_dir: str | None) -> str:
        inner = self.within_run(text)
        if inner is None:
            return text
        if output_dir is None:
            return spelled_like(text, self.folder / inner)
        return str(Path(output_dir, inner))

    def find_input(self, text: str) -> str:
        """Returns the present path of an input; `text` itself if it still leads there, or is none.

        An input inside the run's directory has moved with it.
        """
        if not text or text in INCLUDED:
            return text
        inner = self.within_run(text)
        candidates = [] if inner is None else [(self.folder, str(inner))]
        candidates += [(start, text) for start in self.starts()]
        for folder, name in candidates:
            if has_input(folder, name):
                return spelled_like(text, folder / name)
        # `BASE+ADAPTER` has two paths.
        if SEPARATOR in text:
            return SEPARATOR.join(map(self.find_input, text.split(SEPARATOR)))
        return text

    def starts(self) -> list[Path]:
        """Returns the directories against which the relative paths may have been typed."""
        starts = [Path(self.working_directory)] if self.working_directory else []
        parts = Path(self.run_dir or "").parts
        folder = Path(os.path.abspath(self.folder))
        # If the whole project has moved, the run is still at `run_dir` within it.
        if 0 < len(parts) < len(folder.parts) and folder.parts[-len(parts) :] == parts:
            starts.insert(0, folder.parents[len(parts) - 1])
        return [Path(), *starts] if self.prefers_here else starts


def spelled_like(text: str, path: Path) -> str:
    """Returns `text` if it leads to `path`, and otherwise the absolute path."""
    return text if os.path.realpath(text) == os.path.realpath(path) else os.path.abspath(path)


def map_texts(node: Any, convert: Callable[[str, str], str], key: str = "") -> Any:
    """Applies `convert(dotted_key, text)` to each text in nested settings.

    The `model` of a node with an `address` is left alone, since it is a name on a server.
    """
    if type(node) is dict:
        prefix = f"{key}." if key else ""
        converted = {name: map_texts(x, convert, f"{prefix}{name}") for name, x in node.items()}
        if {"address", "model"} <= node.keys():
            converted["model"] = node["model"]
        return converted
    if type(node) is list:
        return [map_texts(item, convert, key) for item in node]
    return convert(key, node) if isinstance(node, str) else node


def has_input(folder: Path, name: str) -> bool:
    """Returns whether a name or glob pattern matches anything in a folder."""
    return os.path.exists(folder / name) or any(glob.iglob(name, root_dir=folder, recursive=True))
