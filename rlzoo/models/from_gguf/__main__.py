"""`python -m rlzoo.models.from_gguf FILE DIRECTORY` converts a GGUF file to a model directory.

transformers reads the file and dequantizes its weights. The result is an ordinary model for
`model=hf model.path=DIRECTORY`.
"""

import argparse
import logging
import sys
from pathlib import Path

from rlzoo.errors import UserError


def main() -> None:
    parser = argparse.ArgumentParser(
        prog="python -m rlzoo.models.from_gguf", description=__doc__.splitlines()[0]
    )
    parser.add_argument("file", type=Path, help="a .gguf file, quantized or not")
    parser.add_argument("directory", type=Path, help="the directory to create")
    arguments = parser.parse_args()
    # Imported after the arguments are checked, since it loads PyTorch.
    from rlzoo.models.from_gguf.conversion import convert

    logging.basicConfig(format="%(message)s")
    try:
        convert(arguments.file.expanduser(), arguments.directory.expanduser())
        print(f"Train the model with: model=hf model.path={arguments.directory}")
    except UserError as error:
        print(f"rlzoo: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
