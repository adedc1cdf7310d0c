"""Keeps the artifacts of a local MLflow store in the run directory, also after a copy or a move.

MLflow stores the absolute path of the artifacts with each experiment and run, and has no API to
change it. A copy would then write its tables of responses into the original's folder.
"""

import re
import sqlite3
from contextlib import closing
from pathlib import Path

import yaml

from rlzoo.utils.atomic_files import atomic_write

ARTIFACTS = "mlartifacts"
# Maps each table of MLflow's database to its column with the path of the artifacts. The file store
# uses the same names as keys.
PATH_COLUMNS = {"experiments": "artifact_location", "runs": "artifact_uri"}


def artifact_location(run_dir: Path) -> str:
    return (run_dir / ARTIFACTS).resolve().as_uri()


def relocate_artifacts(run_dir: Path) -> None:
    """Points the experiments and runs of the store in `run_dir` to that folder's artifacts."""
    location = artifact_location(run_dir)
    if (run_dir / "mlflow.db").exists():
        _update_database(run_dir / "mlflow.db", location)
    for pattern in ("*/meta.yaml", "*/*/meta.yaml"):
        for file in (run_dir / "mlruns").glob(pattern):
            _update_metadata(file, location)


def _relocate(uri: str, location: str) -> str:
    """Returns a URI of artifacts below `location`, if it is below another run directory."""
    earlier = re.match(rf"file:.*/{ARTIFACTS}(?=/|$)", uri)
    return uri if earlier is None else location + uri[earlier.end() :]


def _update_database(file: Path, location: str) -> None:
    with closing(sqlite3.connect(file)) as database, database:
        database.create_function("relocate", 2, _relocate)
        for table, column in PATH_COLUMNS.items():
            database.execute(f"UPDATE {table} SET {column} = relocate({column}, ?)", [location])


def _update_metadata(file: Path, location: str) -> None:
    # A kill can leave the file empty.
    metadata = yaml.safe_load(file.read_text(encoding="utf-8")) or {}
    keys = metadata.keys() & PATH_COLUMNS.values()
    updated = metadata | {key: _relocate(metadata[key], location) for key in keys}
    if updated != metadata:
        with atomic_write(file) as temporary:
            temporary.write_text(yaml.safe_dump(updated), encoding="utf-8")
