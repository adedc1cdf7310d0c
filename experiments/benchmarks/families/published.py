"""`rlzoo bench published`: takes a small copy of a published model through training and export.

A folder needs the model's config.json. Its chat template, its other settings and its list of
weights are used if they are there, and no weight is read. The copy has random weights, and differs
from the model only in its sizes. Plain transformers, peft and vLLM judge what rlzoo saves. All of
it runs on the CPU.
"""

import argparse
import gc
import json
import os
import sys
import tempfile
from collections import Counter
from collections.abc import Collection
from importlib.util import find_spec
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo_bench.families import vllm_families
from rlzoo_bench.families._published.release import Release, find_releases
from rlzoo_bench.families._published.results import FAILS, Results, current_commit

# Each cell, with the cells whose results it needs
CELLS: dict[str, tuple[str, ...]] = {
    "plan": (),
    "build": (),
    "full": ("build",),
    "lora": ("build",),
    "names": ("full", "lora"),
    "transformers": ("full", "lora"),
    "peft": ("lora",),
    "resume": ("full",),
    "evaluate": ("full",),
    "export": ("full", "lora"),
    "next_run": ("full", "lora"),
    "thoughts": ("build",),
    "tools": ("build",),
    "vllm_policy": ("full",),
    "vllm_adapter": ("lora",),
    "zero2_full": ("build",),
    "zero2_lora_vllm": ("build",),
    "zero3_full_vllm": ("build",),
    "zero3_lora": ("build",),
    "fsdp_full": ("build",),
    "fsdp_lora_vllm": ("build",),
}


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench published", description=__doc__)
    about = "with the files of a model, or with such folders"
    parser.add_argument("folders", nargs="+", type=Path, metavar="FOLDER", help=about)
    about = f"run only these, and those that they need: {', '.join(CELLS)}"
    parser.add_argument("--cells", nargs="+", choices=CELLS, metavar="CELL", help=about)
    about = (
        "add the results to this CSV file; without --cells, only its failed and missing ones run"
    )
    parser.add_argument("--write", type=Path, metavar="FILE", help=about)
    parser.add_argument("--keep", type=Path, metavar="FOLDER", help="for models, runs and logs")
    arguments = parser.parse_args(argv)
    releases = find_releases(arguments.folders)
    check_keep(arguments.keep, releases)
    results = Results(arguments.write)
    selection = {
        release: with_needed(arguments.cells or open_cells(release, results))
        for release in releases
    }
    import_libraries({cell for cells in selection.values() for cell in cells})
    from rlzoo_bench.families._published.table import try_model

    commit = current_commit()
    counts: Counter[str] = Counter()
    with tempfile.TemporaryDirectory() as temporary:
        for release, cells in selection.items():
            folder = Path(arguments.keep or temporary, release.name).resolve()
            for row in try_model(release, cells, folder, commit):
                print(f"{row.model} {row.cell}: {row.result} ({row.seconds} s) {row.detail}")
                sys.stdout.flush()
                results.add(row)
                counts[row.result] += 1
    print(json.dumps(counts))
    if counts[FAILS]:
        sys.exit(
            f"Failed cells: {counts[FAILS]}. With --keep FOLDER, each has its output.log there."
        )


def check_keep(keep: Path | None, releases: list[Release]) -> None:
    """Refuses a folder in which the small models would replace files of the published ones."""
    for release in releases:
        if keep is not None and release.folder.is_relative_to((keep / release.name).resolve()):
            raise UserError(f"--keep {keep} would write into {release.folder}. Name a new folder.")


def open_cells(release: Release, results: Results) -> list[str]:
    return [cell for cell in CELLS if not results.is_settled(release.name, cell)]


def with_needed(cells: Collection[str]) -> dict[str, tuple[str, ...]]:
    """Returns the entries of `CELLS` for these cells and for all that they need."""
    selected = set(cells)
    for cell in reversed(CELLS):
        if cell in selected:
            selected.update(CELLS[cell])
    return {cell: needed for cell, needed in CELLS.items() if cell in selected}


def import_libraries(cells: Collection[str]) -> None:
    """Imports what the cells need, once for all processes that are forked."""
    # CUDA and pools of threads do not work in a forked process.
    os.environ |= {"CUDA_VISIBLE_DEVICES": "", "TOKENIZERS_PARALLELISM": "false"}
    os.environ["OMP_NUM_THREADS"] = "1"  # vLLM reads it.
    gc.disable()
    if any("vllm" in cell for cell in cells) and find_spec("vllm"):
        vllm_families.import_libraries()
    import torch

    import rlzoo.launch.training  # noqa: F401
    import rlzoo_bench.families._published.table  # noqa: F401

    torch.set_num_threads(1)
    gc.freeze()
    gc.enable()
