"""Builds rlzoo's wheel."""

import shutil
import subprocess
import sys
import zipfile
from pathlib import Path

ROOT = Path(__file__).resolve().parents[2]
SOURCES = ["setup.py", "setup.cfg", "pyproject.toml", "LICENSE", "README.md"]
SOURCES += ["rlzoo", "experiments/benchmarks", "conf"]


def build_unpacked_wheel(folder: Path) -> Path:
    """Returns a folder with the files of the wheel."""
    zipfile.ZipFile(build_wheel(folder)).extractall(folder / "unpacked")
    return folder / "unpacked"


def build_wheel(folder: Path) -> Path:
    """Returns the wheel, which is built from the source distribution.

    That is built from a copy of the sources, since setuptools builds in place: leftovers in build/
    would end up in it.
    """
    source = folder / "source"
    source.mkdir()
    for name in SOURCES:
        if (ROOT / name).is_dir():
            ignore = shutil.ignore_patterns("__pycache__")
            shutil.copytree(ROOT / name, source / name, ignore=ignore)
        elif (ROOT / name).is_file():
            shutil.copy(ROOT / name, source / name)
    pack = "from setuptools import build_meta; build_meta.build_sdist('.')"
    subprocess.run([sys.executable, "-c", pack], cwd=source, check=True, capture_output=True)
    (sdist,) = source.glob("rlzoo_llm-*.tar.gz")
    pip_wheel = [sys.executable, "-m", "pip", "wheel", "--no-deps", "--no-build-isolation"]
    built = subprocess.run(
        [*pip_wheel, "--wheel-dir", str(folder / "dist"), str(sdist)],
        capture_output=True,
        text=True,
        check=False,
    )
    assert built.returncode == 0, built.stdout + built.stderr
    (wheel,) = (folder / "dist").glob("rlzoo_llm-*.whl")
    return wheel
