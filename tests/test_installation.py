"""rlzoo installed with pip in an empty environment trains there, wherever it was installed from."""

import os
import re
import subprocess
import sys
import venv
import zipfile
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement

from rlzoo.utils.optional_packages import install_command

ROOT = Path(__file__).resolve().parents[1]
ALONE = {name: value for name, value in os.environ.items() if name != "PYTHONPATH"}
RUN = (  # the main job, cut to two rollout steps
    "run algo=grpo sampler=auto run_dir=run limits.max_responses=32 data.num_val=2"
    " datamodule.responses_per_step=16 datamodule.prompts_per_epoch=4"
    " datamodule.max_response_tokens=32 data.num_train=64 num_threads=1"
).split()


def run(*command: object, cwd: Path) -> None:
    done = subprocess.run([*map(str, command)], cwd=cwd, env=ALONE, capture_output=True, text=True)
    assert done.returncode == 0, done.stdout + done.stderr


def build(kind: str, folder: Path) -> Path:
    """A source distribution or a wheel of this checkout."""
    run("git", "clone", "--quiet", ROOT, "source", cwd=folder)
    program = f"from setuptools import build_meta as b; b.build_{kind}('..')"
    run(sys.executable, "-c", program, cwd=folder / "source")
    (file,) = folder.glob("rlzoo_llm-*")
    return file


@pytest.fixture(scope="module")
def wheel(tmp_path_factory: pytest.TempPathFactory) -> Path:
    return build("wheel", tmp_path_factory.mktemp("wheel"))


def contents(wheel: Path) -> dict[str, int]:
    """The checksum of each file of a wheel, except those that depend on the build tool."""
    with zipfile.ZipFile(wheel) as archive:
        files = archive.infolist()
    of_tool = ("WHEEL", "RECORD", "METADATA")
    return {file.filename: file.CRC for file in files if Path(file.filename).name not in of_tool}


def distribution_of(wheel: Path) -> metadata.Distribution:
    (folder,) = (x for x in zipfile.Path(wheel).iterdir() if x.name.endswith(".dist-info"))
    return metadata.PathDistribution(folder)


def dependencies(package: metadata.Distribution) -> list[metadata.Distribution]:
    """All that a package needs, directly or not, as it is installed here."""
    found: dict[tuple[str, str], metadata.Distribution] = {}
    waiting = [(package, "")]
    while waiting:
        needing, extra = waiting.pop()
        for requirement in map(Requirement, needing.requires or []):
            if requirement.marker is None or requirement.marker.evaluate({"extra": extra}):
                needed = metadata.distribution(requirement.name)
                new = {(needed.name, name) for name in ("", *requirement.extras)} - found.keys()
                found |= dict.fromkeys(new, needed)
                waiting += [(needed, name) for _, name in new]
    return list(found.values())


def link_packages(packages: list[metadata.Distribution], environment: Path) -> None:
    """Makes packages part of an environment at once; installing them takes a minute."""
    (folder,) = environment.glob("lib/*/site-packages")
    for package in packages:
        for name in {file.parts[0] for file in package.files} - {"..", "__pycache__"}:
            if not (folder / name).is_symlink():
                (folder / name).symlink_to(package.locate_file(name))


@pytest.mark.slow
def test_an_installed_package_trains_outside_the_checkout(wheel: Path, tmp_path: Path) -> None:
    """The environment has only what the wheel asks for, and pip checks their versions."""
    environment = tmp_path / "env"
    venv.create(environment, symlinks=True)
    link_packages(dependencies(distribution_of(wheel)), environment)
    pip = [sys.executable, "-m", "pip", "--python", environment / "bin/python"]
    run(*pip, "install", "--no-compile", "--no-index", wheel, cwd=tmp_path)
    work = tmp_path / "work"
    work.mkdir()
    run(environment / "bin/rlzoo", *RUN, cwd=work)
    assert (work / "run/policy/model.safetensors").is_file()
    assert (work / "run/report.html").is_file()


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.sweep("sdist")
@pytest.mark.parametrize("kind", ["sdist", "git URL"])
def test_pip_makes_that_wheel_from_other_sources(kind: str, wheel: Path, tmp_path: Path) -> None:
    source = build(kind, tmp_path) if kind == "sdist" else f"git+file://{ROOT}"
    run(sys.executable, "-m", "pip", "wheel", "--no-deps", "-w", "made", source, cwd=tmp_path)
    (made,) = (tmp_path / "made").iterdir()
    assert contents(made) == contents(wheel)
    assert distribution_of(made).requires == distribution_of(wheel).requires


def test_deepspeed_is_installed_without_nvcc(monkeypatch: pytest.MonkeyPatch) -> None:
    """If its setup.py can import torch, it asks for nvcc where there is a GPU, or a CUDA folder and
    no architecture. With --use-pep517, every pip builds it in an environment without torch."""
    for page in ("README.md", "docs/installation.md"):
        lines = re.findall(r'pip install [^#\n]*"\.\[train\]"', (ROOT / page).read_text())
        assert lines == ['pip install --use-pep517 -c requirements/cuda.txt ".[train]"'], page
    variable = "DS_IGNORE_CUDA_DETECTION=1"
    assert install_command("deepspeed").startswith(f"{variable} pip install 'deepspeed")
    monkeypatch.setattr(metadata, "requires", lambda _: metadata.distribution("not-installed"))
    assert install_command("deepspeed") == f"{variable} pip install -e '.[deepspeed]'"
    make = ["make", "--dry-run", "--always-make", "venv", "REQUIREMENTS=requirements/cuda.txt"]
    recipe = subprocess.run(make, cwd=ROOT, check=True, capture_output=True, text=True).stdout
    (line,) = (line for line in recipe.splitlines() if "-r requirements/cuda.txt" in line)
    assert line.count("TORCH_CUDA_ARCH_LIST=") == line.count("pip install") == 2  # uv, then pip
