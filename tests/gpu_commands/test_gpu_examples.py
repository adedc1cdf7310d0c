"""Each example of the README and the manual that needs a GPU runs, or has a reason here."""

import re
from contextlib import chdir

import pytest

from tests.gpu_commands import outcomes
from tests.helpers.doc_pages import PAGES, ROOT
from tests.helpers.manual import read_blocks

NOT_RUN = {  # a part of each example, and the reason
    "make venv": "It installs packages.",
    '".[train]"': "It installs packages.",
    "docker build": "It needs Docker. `make test-dockerfile` runs the commands of the Dockerfile.",
    "pip install flash-linear": "It installs packages.",
    "make gpu-check REQ": "It installs packages. simulated_gpu/test_gpu_items.py runs its items.",
    "agent=harbor_agent": "It needs Docker. `make test-integrations` runs its agent.",
}
UNSOLVED = "data=train.parquet"  # the stand-ins guess none of its answers
BLOCKS = {str(page.relative_to(ROOT)): read_blocks(page) for page in PAGES}


def scripts_of(page):
    """The page's examples for GPUs, each with the later blocks that read its run."""
    scripts = []
    for block in BLOCKS[page]:
        run_dirs = re.findall(r"run_dir=(\S+)", scripts[-1]) if scripts else []
        if any(re.search(rf"(model=| ){run_dir}\b", block.code) for run_dir in run_dirs):
            scripts[-1] += block.code
        elif block.needs_gpu and not any(part in block.code for part in NOT_RUN):
            scripts.append(block.code)
    return scripts


def examples():
    for page in BLOCKS:
        for number, script in enumerate(scripts_of(page), 1):
            name = f"{page.removeprefix('docs/')}-{number}"
            yield pytest.param(page, script, id=name)


def write_data_files(page, script):
    """Runs the page's Python block that writes the file which the example reads."""
    for name in re.findall(r"\bdata=(\w+\.\w+)", script):
        exec(next(block.code for block in BLOCKS[page] if f'"{name}"' in block.code), {})


def test_each_reason_is_for_one_example():
    codes = [block.code for blocks in BLOCKS.values() for block in blocks if block.needs_gpu]
    for part in NOT_RUN:
        assert sum(part in code for code in codes) == 1, part


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.vllm
@pytest.mark.parametrize(("page", "script"), [*examples()])
def test_example_runs(page, script, run, tmp_path):
    with chdir(tmp_path):
        write_data_files(page, script)
    if "#SBATCH" in script and "model=" not in script:  # the page tells the reader to add them
        script = f"{script.rstrip()} model=Qwen/Qwen2.5-Math-7B data=gsm8k"
    run(script)
    trainings = outcomes.run_dirs(tmp_path)
    assert bool(trainings) == bool(re.search(r"rlzoo[ .]run", script))
    for run_dir in trainings:
        outcomes.assert_finished(run_dir)
        if UNSOLVED not in script:
            outcomes.assert_updated(run_dir)
    evaluations = [file.parent for file in tmp_path.rglob("figures.json")]
    assert len(evaluations) == script.count("rlzoo evaluate model=")
    for folder in evaluations:
        outcomes.assert_evaluated(folder)
