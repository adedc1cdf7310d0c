"""Installs rlzoo's wheel as the README says, without the CUDA toolkit, and empties the caches.

The arguments go to pip. The libraries stay until setup.cfg or the lock changes.
"""

import re
import shlex
import shutil
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.cuda_wheels.folders import CACHES, LIBRARIES, ROOT, VENV
from tests.cuda_wheels.machine import variables_without_toolkit, without_toolkit
from tests.helpers.wheels import build_wheel

# The manual adds it for Qwen3.5.
KERNELS = "flash-linear-attention"
SOURCES = ("setup.cfg", "requirements/cuda.txt")
STAMP = VENV / ".sources"


def main(pip_arguments: list[str]) -> None:
    sources = "".join((ROOT / name).read_text() for name in SOURCES)
    with tempfile.TemporaryDirectory() as folder:
        wheel = build_wheel(Path(folder))
        if STAMP.exists() and STAMP.read_text() == sources:
            pip_install("--force-reinstall", "--no-deps", str(wheel))
        else:
            shutil.rmtree(LIBRARIES, ignore_errors=True)
            subprocess.run([sys.executable, "-m", "venv", "--clear", VENV], check=True)
            pip_install(*readme_arguments(wheel), *pip_arguments)
            pip_install(KERNELS, *pip_arguments)
            STAMP.write_text(sources)
    shutil.rmtree(CACHES, ignore_errors=True)


def readme_arguments(wheel: Path) -> list[str]:
    """Returns the arguments of the README's `pip install` for GPUs, with the wheel for its `.`."""
    readme = (ROOT / "README.md").read_text()
    (arguments,) = re.findall(r'pip install (-.*"\.\[train\]")', readme)
    return [argument.replace(".[", f"{wheel}[") for argument in shlex.split(arguments)]


def pip_install(*arguments: str) -> None:
    print("pip install", *arguments, flush=True)
    # A tenth of the modules is ever imported, and compiled then.
    command = ["pip", "install", "--quiet", "--no-compile", *arguments]
    subprocess.run(without_toolkit(command), cwd=ROOT, env=variables_without_toolkit(), check=True)


if __name__ == "__main__":
    main(sys.argv[1:])
