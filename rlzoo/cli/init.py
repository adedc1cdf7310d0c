"""`rlzoo init FOLDER` creates a folder with a custom algorithm, a reward, data and a test."""

import argparse
import json
import sys
from importlib.resources import files
from pathlib import Path

FILES = {"training.py": "training.py", "checks.py": "test_{}.py"}
CONFIGURATION = """\
# rlzoo run --config {name}/run.yaml
algo: clipped                # settings of the clipped policy loss
algo._target_: {name}.training.MyAlgorithm
sampler: uniform
model: tiny                  # hf with model.path for any model in Hugging Face format
data: file
data.path: {name}/questions.jsonl
reward.parts.short:
  _target_: {name}.training.short
  weight: 0.1
limits.max_responses: 1024
"""


def main() -> None:
    parser = argparse.ArgumentParser(prog="rlzoo init", description=__doc__)
    parser.add_argument("folder", type=Path, help="a new folder, whose name is a Python name")
    folder: Path = parser.parse_args().folder
    if not folder.name.isidentifier() or folder.parent != Path():
        sys.exit(
            f"rlzoo: {folder} must be a name such as my_project, without dashes and slashes: Python"
            " imports it from the working directory."
        )
    if folder.exists() or folder.is_symlink():
        sys.exit(f"rlzoo: {folder} exists already. Choose another name.")
    create(folder)
    print(
        f"Created {folder}/. Next:\n"
        f"  rlzoo run --config {folder}/run.yaml    trains the algorithm with the reward\n"
        f"  pytest {folder}                         tests both"
    )


def create(folder: Path) -> None:
    """Writes all files."""
    folder.mkdir()
    (folder / "__init__.py").touch()
    for source, name in FILES.items():
        text = files("rlzoo.cli").joinpath("starter", source).read_text(encoding="utf-8")
        text = text.replace("rlzoo.cli.starter", folder.name)
        (folder / name.format(folder.name)).write_text(text)
    (folder / "run.yaml").write_text(CONFIGURATION.format(name=folder.name))
    rows = (
        {"question": f"What is {a} + {b}?", "answer": str(a + b)}
        for a in range(10, 50)
        for b in range(10, 20)
    )
    (folder / "questions.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


if __name__ == "__main__":
    main()
