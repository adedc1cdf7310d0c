"""Compiles STEM.ttir to STEM.so: python -S -m tests.cuda_wheels.triton_to_c STEM

The library exports `run(parameters, nx, ny, nz)`, which executes the programs of a grid. Each
parameter of the kernel has a slot of 8 bytes.
"""

import os
import subprocess
import sys
from pathlib import Path

from tests.cuda_wheels.triton_to_c import Untranslatable
from tests.cuda_wheels.triton_to_c.translation import translate

# Most kernels run for less time than they take to compile, so only vectorization is added to -O1.
VECTORIZED = ["-O1", "-march=native", "-ftree-vectorize", "--param=vect-epilogues-nomask=0"]
# vLLM's top-k has 20,000 lines of C. These options compile it in a quarter of the time.
QUICK = ["-Og", "-march=native"]
MAX_VECTORIZED_LINES = 10_000
ARITHMETIC = ["-fwrapv", "-fno-strict-aliasing", "-fno-math-errno", "-fno-trapping-math"]
WARNINGS = ["-Werror=implicit", "-Wno-overflow"]
# A formula is as deep as the chain of operations that it joins.
RECURSION_LIMIT = 20_000


def compile_library(source: str, library: Path) -> None:
    """The library appears at once, since other processes may look for it."""
    unfinished = library.with_suffix(f".{os.getpid()}")
    speed = VECTORIZED if source.count("\n") <= MAX_VECTORIZED_LINES else QUICK
    options = [*speed, *ARITHMETIC, *WARNINGS, f"-I{Path(__file__).parent}", "-shared", "-fPIC"]
    command = ["gcc", "-pipe", *options, "-xc", "-", "-lm", "-o", unfinished]
    subprocess.run(command, input=source, text=True, check=True)
    unfinished.replace(library)


def main(stem: str) -> None:
    sys.setrecursionlimit(RECURSION_LIMIT)
    try:
        compile_library(translate(Path(f"{stem}.ttir").read_text()), Path(f"{stem}.so"))
    except (Untranslatable, subprocess.CalledProcessError) as error:
        sys.exit(f"{stem}.ttir: {error}")


if __name__ == "__main__":
    main(sys.argv[1])
