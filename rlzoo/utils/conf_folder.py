"""Locates the folder conf/, which holds the Hydra config files."""

from pathlib import Path

from rlzoo.errors import UserError


def conf_dir() -> Path:
    """Returns the folder that holds train.yaml and the config groups.

    It is rlzoo/conf in a wheel, and conf/ beside the package in a checkout or editable install.

    Raises:
        UserError: the folder is missing.
    """
    package = Path(__file__).resolve().parents[1]
    # Look inside the package first, because the `conf` next to an installed rlzoo may belong to
    # another package.
    folders = [package / "conf", package.parent / "conf"]
    for folder in folders:
        if (folder / "train.yaml").is_file():
            return folder
    raise UserError(
        f"conf/train.yaml is neither in {folders[0]} nor in {folders[1]}: this installation of "
        "rlzoo is incomplete. Reinstall it, or restore conf/ from the repository."
    )


def option_names(group: str) -> list[str]:
    """Returns the options of a config group: the names of its YAML files."""
    return sorted(file.stem for file in (conf_dir() / group).glob("*.yaml"))
