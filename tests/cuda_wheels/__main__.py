"""Runs a command of the CUDA environment on the stand-in, and lists what got no values."""

import argparse
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cuda_wheels.calls import find_faults, read_calls
from tests.cuda_wheels.machine import GPUS, Machine, build_stand_in, without_toolkit


def main() -> int:
    parser = argparse.ArgumentParser(prog="python -m tests.cuda_wheels", description=__doc__)
    parser.add_argument("--gpu", choices=GPUS, default=Machine.gpu)
    parser.add_argument("--num-gpus", type=int, default=Machine.num_gpus)
    parser.add_argument("command", nargs=argparse.REMAINDER)
    arguments = parser.parse_args()
    if not arguments.command:
        parser.error("name a command, such as: rlzoo doctor")
    build_stand_in()
    with tempfile.TemporaryDirectory() as folder:
        log = Path(folder, "calls.log")
        variables = Machine(arguments.gpu, arguments.num_gpus).variables(log)
        # `python -m` would import rlzoo from the checkout, if that is the working directory.
        variables["PYTHONSAFEPATH"] = "1"
        code = subprocess.call(without_toolkit(arguments.command), env=variables)
        faults = find_faults(read_calls(log))
    for fault in faults:
        print(f"stand-in: {fault}", file=sys.stderr)
    return code or bool(faults)


if __name__ == "__main__":
    sys.exit(main())
