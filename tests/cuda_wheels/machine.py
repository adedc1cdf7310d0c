"""A machine with the stand-in's GPUs, a C compiler, and no CUDA toolkit."""

import os
import shlex
import shutil
import subprocess
from collections.abc import Sequence
from dataclasses import dataclass
from pathlib import Path

from tests.cuda_wheels.folders import CACHES, HERE, IMPORTS, LIBRARIES, PYTHON, VENV

GPUS = ("H100", "A100", "B200")
DEFAULT_TOOLKIT = Path("/usr/local/cuda")
# These point to a toolkit, or are set by the tests and by `make`, but not by a user.
UNSET = (
    *("CUDA_HOME", "CUDA_PATH", "CUDA_VISIBLE_DEVICES", "DS_IGNORE_CUDA_DETECTION"),
    *("PYTHONPATH", "PYTHONDONTWRITEBYTECODE", "RLZOO_CHECKS"),
)
# PyTorch loads these by their paths in NVIDIA's wheels, unless they are loaded already.
PRELOADED = ("libcudart.so.13", "libcublas.so.13", "libcublasLt.so.13", "libnccl.so.2")


@dataclass(frozen=True)
class Machine:
    gpu: str = "H100"
    num_gpus: int = 1

    def variables(self, log: Path) -> dict[str, str]:
        """Returns the environment of a command, whose driver writes to `log`."""
        translate = ["env", "-u", "LD_PRELOAD", str(PYTHON), "-S"]
        translate += ["-m", "tests.cuda_wheels.triton_to_c"]
        return variables_without_toolkit() | {
            "STANDIN_DIR": str(LIBRARIES),
            "STANDIN_GPU": self.gpu,
            "STANDIN_GPUS": str(self.num_gpus),
            "STANDIN_LOG": str(log),
            "STANDIN_TRANSLATE": shlex.join(translate),
            "LD_LIBRARY_PATH": str(LIBRARIES),
            "LD_PRELOAD": " ".join(str(LIBRARIES / name) for name in PRELOADED),
            "PYTHONPATH": os.pathsep.join([str(HERE / "startup"), str(IMPORTS)]),
            "PYTHONFAULTHANDLER": "1",
            "OMP_NUM_THREADS": "1",
            "TRITON_HOME": str(CACHES),
            "TORCHINDUCTOR_CACHE_DIR": str(CACHES / "inductor"),
            "VLLM_CACHE_ROOT": str(CACHES / "vllm"),
            "FLASHINFER_WORKSPACE_BASE": str(CACHES),
            "GLOO_SOCKET_IFNAME": "lo",
            "VLLM_HOST_IP": "127.0.0.1",
        }


def build_stand_in() -> None:
    """Compiles what is missing or out of date."""
    if not PYTHON.exists():
        raise FileNotFoundError(f"{VENV} is missing. Run: python -m tests.cuda_wheels.install")
    subprocess.run([PYTHON, HERE / "build.py", LIBRARIES], check=True)
    IMPORTS.mkdir(exist_ok=True)
    link = IMPORTS / "tests"
    if not link.is_symlink():
        link.symlink_to(os.path.relpath(HERE.parent, IMPORTS))


def variables_without_toolkit() -> dict[str, str]:
    """Returns an environment whose PATH has the CUDA wheels' programs and the compiler's folder."""
    compiler = shutil.which("gcc")
    if compiler is None:
        raise FileNotFoundError("vLLM and the stand-in need gcc, which PATH lacks. Install it.")
    variables = {name: value for name, value in os.environ.items() if name not in UNSET}
    return variables | {"PATH": os.pathsep.join([str(VENV / "bin"), str(Path(compiler).parent)])}


def without_toolkit(command: Sequence[str]) -> list[str]:
    """Returns a command for which the toolkit's default folder is empty."""
    if not DEFAULT_TOOLKIT.exists():
        return [*command]
    script = f'mount -t tmpfs none {DEFAULT_TOOLKIT}/ && exec "$@"'
    return ["unshare", "--map-root-user", "--mount", "sh", "-c", script, "-", *command]
