"""Checks whether this machine can train.

    rlzoo doctor [--quick]

Checks versions, GPUs, memory and engines, then trains the tiny policy for one rollout step. Exits
with 1 if something has to be fixed.
"""

import argparse
import sys
from collections.abc import Sequence

from rlzoo.utils.garbage import large_imports


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo doctor", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("--quick", action="store_true", help="without the training step")
    args = parser.parse_args(argv)
    # Imported after the arguments are checked, since it loads PyTorch.
    with large_imports():
        from rlzoo.cli.doctor_checks import findings

    problems = 0
    for mark, name, text in findings(args.quick):
        print(f"{mark:5}{name:11}{text}", flush=True)
        problems += mark == "FIX"
    sys.exit(f"{problems} to fix." if problems else None)


if __name__ == "__main__":
    main(sys.argv[1:])
