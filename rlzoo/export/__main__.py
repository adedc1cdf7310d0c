"""`rlzoo export CKPT OUT` converts any checkpoint to a Hugging Face model directory."""

import argparse
import os
import sys
from pathlib import Path

from rlzoo.config.import_guard import parse_with_untrusted
from rlzoo.config.repeated import TRUST
from rlzoo.errors import UserError
from rlzoo.utils.garbage import large_imports


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo export", description=__doc__)
    parser.add_argument(
        "checkpoint",
        help=("a checkpoint file, or a DeepSpeed or FSDP checkpoint folder"),
    )
    parser.add_argument("out", help="the directory to create")
    parser.add_argument(
        "--model", help="the model that was trained; default: the one recorded in the checkpoint"
    )
    arguments = parse_with_untrusted(parser, sys.argv[1:])
    # Without this variable, DeepSpeed warns on a machine that has no GPU.
    os.environ.setdefault("DS_ACCELERATOR", "cpu")
    # Imported only after the arguments are checked, since this module loads PyTorch.
    with large_imports():
        from rlzoo.export.conversion import export

    try:
        checkpoint = Path(arguments.checkpoint).expanduser().resolve()
        out = Path(arguments.out).expanduser()
        export(checkpoint, out, arguments.model, arguments.untrusted, arguments.repeated.get(TRUST))
    except (UserError, OSError) as error:
        print(f"rlzoo: {error}", file=sys.stderr)
        sys.exit(2)


if __name__ == "__main__":
    main()
