"""`make test-editor`: pyright accepts the manual's examples, and finds a misspelt argument."""

import json
import os
import subprocess
import sys
import tempfile
from pathlib import Path

from tests.helpers.doc_pages import GUIDE, ROOT
from tests.helpers.manual import read_blocks

PROJECTS = {  # pages whose examples a reader saves in one folder
    "readme": ["README.md"],
    "guide": GUIDE,
    "extending": ["docs/extending.md"],
    "python": ["docs/python.md"],
}
MISTAKES = """\
# pyright: reportUnnecessaryTypeIgnoreComment=error
from rlzoo import GRPO, RAFT, MaxRL

GRPO("tiny", kl_coef=0.1, clip_high=None, updates=2)
GRPO("tiny", kl_cof=0.1)  # pyright: ignore
GRPO("tiny", kl_estimator="k4")  # pyright: ignore
RAFT("tiny", kl_cof=0.1)  # pyright: ignore
MaxRL("tiny", kl_cof=0.1)  # pyright: ignore
"""


def write_examples(folder, pages):
    folder.mkdir()
    for block in read_blocks(*pages):
        if block.language == "python":
            with open(folder / (block.file or "examples.py"), "a") as file:
                file.write(block.code)


def check(folder):
    for name, pages in PROJECTS.items():
        write_examples(folder / name, pages)
    (folder / "mistakes.py").write_text(MISTAKES)
    (folder / "pyrightconfig.json").write_text(json.dumps({"extraPaths": [str(ROOT)]}))
    command = [sys.executable, "-m", "pyright", "--pythonpath", sys.executable]
    variables = os.environ | {"PYRIGHT_PYTHON_IGNORE_WARNINGS": "1"}  # it would look for updates
    return subprocess.run(command, cwd=folder, env=variables).returncode


if __name__ == "__main__":
    with tempfile.TemporaryDirectory() as temporary:
        sys.exit(check(Path(temporary)))
