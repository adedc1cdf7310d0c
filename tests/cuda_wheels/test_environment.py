"""What the README installs is the lock for GPUs, and has no CUDA toolkit."""

import json
import re

from tests.cuda_wheels.commands import run
from tests.cuda_wheels.folders import ROOT, VENV

LIBRARIES = ("torch", "vllm", "transformers", "triton", "deepspeed", "peft", "lightning")


def test_readme_installs_the_versions_of_the_lock(tmp_path):
    outcome = run(["pip", "list", "--format=json", "--disable-pip-version-check"], tmp_path).check()
    installed = {package["name"]: package["version"] for package in json.loads(outcome.output)}
    lock = (ROOT / "requirements" / "cuda.txt").read_text()
    locked = dict(re.findall(r"^(\S+)==(\S+)", lock, re.MULTILINE))
    assert {x: installed[x] for x in LIBRARIES} == {x: locked[x] for x in LIBRARIES}, (
        "Run `make lock-cuda UPGRADE=--upgrade`, unless pip has a constraint on this machine."
    )


def test_rlzoo_comes_from_its_wheel(tmp_path):
    outcome = run(["python", "-c", "import rlzoo; print(rlzoo.__file__)"], tmp_path).check()
    assert outcome.output.startswith(str(VENV))


def test_there_is_no_toolkit(tmp_path):
    script = "command -v nvcc; ls /usr/local/cuda/bin/nvcc 2> /dev/null"
    assert run(["sh", "-c", script], tmp_path).output == ""
