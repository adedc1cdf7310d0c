"""Finds conf/."""

from pathlib import Path

from rlzoo.errors import UserError


def conf_dir() -> Path:
    """The folder that holds train.yaml and the config groups.

    It is rlzoo/conf in a wheel, and conf/ beside the package in a checkout or editable install.

    Raises:
        UserError: it is missing.
    """
    package = Path(__file__).resolve().parents[1]
    # In this order, because another package's `conf` may be beside an installed rlzoo.
    folders = [package / "conf", package.parent / "conf"]
    for folder in folders:
        if (folder / "train.yaml").is_file():
            return folder
    raise UserError(
        f"conf/train.yaml is neither in {folders[0]} nor in {folders[1]}: this installation of"
        " rlzoo is incomplete. Install it again, or restore conf/ from the repository."
    )
