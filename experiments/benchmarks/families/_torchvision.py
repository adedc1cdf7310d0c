"""torchvision beside torch's CPU build, for vLLM's models that import it.

PyPI's torchvision is built for CUDA. Its compiled operators do not load beside a CPU build, which
breaks its import, and with it that of transformers. So `make venv` puts it into a folder that is
not on Python's path. Processors of images only need its parts in Python.
"""

import functools
import sys
from importlib.util import find_spec
from pathlib import Path

import torch

from rlzoo.errors import UserError

FOLDER = Path(sys.prefix, "torchvision")
OPERATORS = ("nms", "qnms")  # which its import refers to


def enable_torchvision() -> None:
    """Makes torchvision importable. Call it before transformers is imported."""
    if find_spec("torchvision") is None:
        if not FOLDER.is_dir():
            raise UserError(
                "vLLM needs torchvision for models that take images. Install it with `make venv`,"
                f" or: pip install --no-deps --target {FOLDER} -r requirements/torchvision.txt"
            )
        sys.path.append(str(FOLDER))
    if str(FOLDER) in sys.path:  # a spawned process inherits the path, but not the operators
        define_operators()


@functools.cache
def define_operators() -> None:
    for name in OPERATORS:
        schema = "(Tensor dets, Tensor scores, float iou_threshold) -> Tensor"
        torch.library.define(f"torchvision::{name}", schema)
