"""torchvision beside torch's CPU build, for vLLM's models that import it.

PyPI's torchvision is built for CUDA, and its compiled operators do not load beside a CPU build.
`make venv` installs its parts in Python, which suffice for processors of images. Their folder is
not on Python's path, since transformers would then process all images with torchvision.
"""

import sys
from importlib.util import find_spec
from pathlib import Path

from rlzoo.errors import UserError

FOLDER = Path(sys.prefix, "torchvision")


def enable_torchvision() -> None:
    """Makes torchvision importable. Call it before transformers is imported."""
    if find_spec("torchvision") is not None:
        return
    if not FOLDER.is_dir():
        raise UserError(
            "vLLM needs torchvision for models that take images. Install it with `make venv`, or"
            " install the torchvision that belongs to your build of torch."
        )
    sys.path.append(str(FOLDER))
