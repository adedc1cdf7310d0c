"""Reads `variants.yaml`, which defines the runs of a study."""

import glob
import itertools
import re
from collections.abc import Hashable, Sequence
from fnmatch import fnmatch
from pathlib import Path
from typing import Any, NamedTuple, Self

import yaml

from rlzoo.config.group_choices import override_key
from rlzoo.config.yaml_limits import check_yaml, read_yaml_bytes
from rlzoo.errors import UserError
from rlzoo.evaluation.report.comparison.results import Design, Labels

KEYS = (
    *("title", "label", "common", "variants", "grid", "reference", "drift"),
    *("eval", "against", "final_validations"),
)
# Maps each setting that a study gives to its runs to the flag that controls it.
SET_BY_FLAGS = {"seed": "--seeds", "run_dir": "--runs"}


class Variant(NamedTuple):
    """One of the configurations that a study compares."""

    # A (table column, value) pair for each axis that the study varies, such as ("sampler", "gvm").
    labels: tuple[tuple[str, str], ...]
    # The variant's config overrides, including those under the `common` key of variants.yaml.
    overrides: tuple[str, ...]

    @property
    def values(self) -> Labels:
        return tuple(value for _, value in self.labels)

    @property
    def name(self) -> str:
        return ", ".join(self.values)

    @property
    def folder(self) -> str:
        """The name of the variant's run directories, without the seed suffix."""
        return re.sub(r"[^\w.-]+", "_", self.name)


class Study(NamedTuple):
    design: Design
    variants: tuple[Variant, ...]
    drift: bool
    evaluation: tuple[str, ...]  # the items of the `eval` key in variants.yaml

    @property
    def axes(self) -> list[str]:
        """The names of the result table's columns that distinguish the variants.

        The last axis distinguishes the variants within one panel of the figure.
        """
        return self.design.axes

    def only(self, patterns: Sequence[str]) -> Self:
        """Keeps the variants whose name matches a pattern, such as `wide*gvm`."""
        exact = {variant.name for variant in self.variants}
        patterns = [glob.escape(x) if x in exact else x for x in patterns]
        for pattern in patterns:
            if not any(fnmatch(variant.name, pattern) for variant in self.variants):
                names = "; ".join(variant.name for variant in self.variants[:8])
                raise UserError(f"--only {pattern!r} matches no variant. Variants: {names}, ...")
        matches = (v for v in self.variants if any(fnmatch(v.name, p) for p in patterns))
        return self._replace(variants=tuple(matches) if patterns else self.variants)


class Job(NamedTuple):
    """One run of a study."""

    variant: Variant
    seed: int

    @property
    def name(self) -> str:
        return f"{self.variant.folder}_{self.seed}"

    @property
    def key(self) -> tuple[Labels, int]:
        """The variant's labels and the seed, which identify the run in the result tables."""
        return self.variant.values, self.seed


class UniqueKeyLoader(yaml.SafeLoader):
    """Refuses equal keys in a mapping, of which PyYAML would keep only the last."""

    def construct_mapping(self, node: yaml.MappingNode, deep: bool = False) -> dict[Hashable, Any]:
        # A key may replace one that `<<` has merged into the mapping.
        keys = [key for key, _ in node.value if key.tag != "tag:yaml.org,2002:merge"]
        mapping = super().construct_mapping(node, deep)
        names = set()
        for key in keys:
            if (name := self.constructed_objects[key]) in names:
                raise yaml.YAMLError(
                    f"{key.value!r} on line {key.start_mark.line + 1} duplicates an earlier name. "
                    "Rename or remove one of them."
                )
            names.add(name)
        return mapping


def read_study(folder: Path) -> Study:
    """Reads and checks `variants.yaml`."""
    path = folder / "variants.yaml"
    try:
        content = read_yaml_bytes(path)
        check_yaml(content, path)
        node = yaml.load(content, UniqueKeyLoader)
    except (OSError, yaml.YAMLError) as error:
        raise UserError(f"{path} cannot be read: {error}") from error
    keys = {*node} if isinstance(node, dict) else set()
    if len(keys & {"variants", "grid"}) != 1 or not keys <= {*KEYS}:
        raise UserError(
            f"{path} must contain variants or grid. The allowed keys are {', '.join(KEYS)}."
        )
    axes = read_axes(path, node)
    common = check_overrides(path, "common", node.get("common") or [])
    choices = [*[*axes.values()][-1]]
    reference = choices[0] if node.get("reference") is None else str(node["reference"])
    if reference not in choices:
        raise UserError(
            f"{path}: reference must be one of {choices}, got {reference!r}. In a grid, the last "
            "axis lists the variants to compare."
        )
    items = node.get("eval") or []
    items = [items] if isinstance(items, str) else items
    evaluation = check_overrides(path, "eval", items, "[heldout.jsonl, math500, k=8]")
    title = node.get("title")
    options = {key: node[key] for key in ("against", "final_validations") if key in node}
    try:
        design = Design([*axes], reference, title=str(title) if title else None, **options)
    except UserError as error:
        raise UserError(f"{path}: {error}") from error
    variants = combine_axes(path, axes, common)
    refuse_set_by_study(path, variants)
    return Study(design, variants, node.get("drift", True), tuple(evaluation))


def refuse_set_by_study(path: Path, variants: Sequence[Variant]) -> None:
    for variant in variants:
        for override in variant.overrides:
            if flag := SET_BY_FLAGS.get(override_key(override)):
                raise UserError(
                    f"{path}: {variant.name} sets {override}, but the study sets this for each "
                    f"run. Remove it, and use {flag}."
                )


def read_axes(path: Path, node: dict[str, Any]) -> dict[str, dict[str, list[str]]]:
    """Returns the overrides of every choice on every axis that the study varies.

    A top-level `variants` key in variants.yaml counts as a single axis.
    """
    grid = node["grid"] if "grid" in node else {node.get("label", "variant"): node["variants"]}
    is_mapping = isinstance(grid, dict) and all(isinstance(x, dict) for x in grid.values())
    if not grid or not is_mapping or "seed" in grid:
        raise UserError(
            f"{path}: variants, and each axis of a grid, must map names to lists of overrides, "
            f"such as {{low: [lr=1e-5], high: [lr=1e-4]}}, got {grid!r}. Set the seeds with "
            "--seeds."
        )
    return {
        str(axis): {
            str(name): check_overrides(path, f"{axis}: {name}", overrides)
            for name, overrides in (choices or {"": None}).items()
        }
        for axis, choices in grid.items()
    }


def check_overrides(path: Path, key: str, value: Any, example: str = "[algo=grpo]") -> list[str]:
    if not isinstance(value, list) or not all(isinstance(item, str) for item in value):
        raise UserError(
            f"{path}, {key} must be a list of overrides such as {example}, got {value!r}."
        )
    return value


def combine_axes(
    path: Path, axes: dict[str, dict[str, list[str]]], common: list[str]
) -> tuple[Variant, ...]:
    """Builds the grid of variants: the Cartesian product of the choices on all axes."""
    variants = []
    for names in itertools.product(*axes.values()):
        labels = tuple(zip(axes, names, strict=True))
        overrides = [x for axis, name in zip(axes, names, strict=True) for x in axes[axis][name]]
        variants.append(Variant(labels, (*common, *overrides)))
    by_folder: dict[str, str] = {}
    for variant in variants:
        if (other := by_folder.setdefault(variant.folder, variant.name)) != variant.name:
            raise UserError(
                f"{path}: {other!r} and {variant.name!r} would have the same run directories,"
                f" {variant.folder}_SEED. Choose names that differ in letters, digits, '-' or '.'."
            )
    return tuple(variants)
