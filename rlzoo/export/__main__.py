"""`rlzoo export CKPT OUT` converts any checkpoint to a Hugging Face model directory."""

import argparse
import os
import sys
from pathlib import Path

from rlzoo.errors import UserError
from rlzoo.export.conversion import export


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo export", description=__doc__)
    parser.add_argument("checkpoint", help="a file, or a folder that DeepSpeed or FSDP wrote")
    parser.add_argument("out", help="the directory to create")
    parser.add_argument(
        "--model", help="the model that was trained; default: the one that the checkpoint names"
    )
    arguments = parser.parse_args()
    os.environ.setdefault("DS_ACCELERATOR", "cpu")  # or DeepSpeed warns where there is no GPU
    try:
        export(Path(arguments.checkpoint).resolve(), Path(arguments.out), arguments.model)
    except (UserError, OSError) as error:
        print(f"rlzoo: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
