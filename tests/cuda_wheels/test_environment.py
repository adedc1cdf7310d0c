"""What the README installs is the lock for GPUs, and has no CUDA toolkit."""

import re
import subprocess
import sys

from tests.cuda_wheels.commands import run
from tests.cuda_wheels.folders import PYTHON, ROOT, VENV

LOCK = ROOT / "requirements" / "cuda.txt"
LIBRARIES = ("torch", "vllm", "transformers", "triton", "deepspeed", "peft", "lightning")


def versions(requirements):
    pins = dict(re.findall(r"^(\S+)==(\S+)", requirements, re.MULTILINE))
    return {name: pins[name] for name in LIBRARIES}


def test_readme_installs_the_versions_of_the_lock(tmp_path):
    installed = run(["pip", "freeze"], tmp_path).check().output
    assert versions(installed) == versions(LOCK.read_text())


def test_extra_takes_the_versions_of_the_lock_without_it():
    command = [sys.executable, "-m", "uv", "pip", "compile", "--quiet", "--python", PYTHON, "-"]
    resolved = subprocess.check_output(command, input=".[train]", text=True, cwd=ROOT)
    assert versions(resolved) == versions(LOCK.read_text()), "Run make lock-cuda UPGRADE=--upgrade."


def test_rlzoo_comes_from_its_wheel(tmp_path):
    outcome = run(["python", "-c", "import rlzoo; print(rlzoo.__file__)"], tmp_path).check()
    assert outcome.output.startswith(str(VENV))


def test_there_is_no_toolkit(tmp_path):
    script = "command -v nvcc; ls /usr/local/cuda/bin/nvcc 2> /dev/null"
    assert run(["sh", "-c", script], tmp_path).output == ""
