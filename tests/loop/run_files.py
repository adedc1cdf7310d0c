"""The contents of a run directory."""

from pathlib import Path


def contents(run_dir: Path) -> dict[str, bytes | str]:
    """Everything in a run directory but its log, links as what they point to."""
    return {
        str(path.relative_to(run_dir)): path.readlink().name
        if path.is_symlink()
        else path.read_bytes()
        for path in sorted(run_dir.rglob("*"))
        if (path.is_file() or path.is_symlink()) and path.name != "log.txt"
    }
