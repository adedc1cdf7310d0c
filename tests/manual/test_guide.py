"""Runs the guide's pages in order, in one project, with shorter runs.

The run for a GPU is planned as it is written, and must fit. tests/gpu_commands runs it.
"""

import csv
import json
import re
import subprocess

import pytest

import rlzoo
from tests.helpers.doc_pages import GUIDE, ROOT
from tests.helpers.forked_popen import ForkedPopen
from tests.helpers.manual import Reader, follow_page, read_blocks
from tests.manual.short_runs import TRAINING_ONLY, in_runs

MAKEFILE = (ROOT / "Makefile").read_text()
FIRST_RUN = "run algo=grpo sampler=gvm"
GPU_RUN = "experiment=gsm8k_lora trainer.devices=1"
READ_GPU_RUN = ("model=outputs/gsm8k", "rlzoo export")
SHORT_RUN = (
    "datamodule.prompts_per_epoch=4 datamodule.responses_per_prompt=4"
    " datamodule.responses_per_step=16 datamodule.val_responses=1"
    " datamodule.max_prompt_tokens=128 datamodule.max_response_tokens=32"
    " limits.max_responses=16 report=false logger=csv"
)
SIZES = {"responses_per_step": 32, "max_response_tokens": 32, "val_responses": 1}
ONE_STEP = SIZES | {"max_responses": 32, "report": False, "logger": "csv"}
STAND_INS = {
    "make run": f"rlzoo {FIRST_RUN} run_dir=outputs/DATE/TIME {SHORT_RUN}",
    "max_responses: 1024": "\n".join(f"{key}: {value}" for key, value in ONE_STEP.items()),
    "run_dir=outputs/nll": "run_dir=outputs/nll report=true",  # figures take longer than the run
    "max_responses=1024": f"**{ONE_STEP}",
    'reward="math")': f'reward="math", **{SIZES})',
    "[:100]": "[:10]",
    "[100:]": "[100:200]",  # of which 8 are validated
    **in_runs(["gspo", "auto", "gvm"], *TRAINING_ONLY),
    "--seeds 3": "--seeds 1 --jobs 1",
}


def test_make_has_the_targets_of_the_manual():
    blocks = read_blocks("README.md", "docs/installation.md", *GUIDE)
    targets = {name for block in blocks for name in re.findall(r"^make (\S+)", block.code, re.M)}
    assert {"run", "test"} <= targets <= {*re.findall(r"^([\w-]+):", MAKEFILE, re.M)}
    assert f"-m rlzoo.{FIRST_RUN} $(ARGS)" in MAKEFILE


def test_every_block_of_the_readme_is_run():
    """Its commands are those of make, and tests/api/test_api.py runs each of its programs."""
    commands, with_pip, _, _, *programs = read_blocks("README.md")
    assert with_pip.code.splitlines()[-1] == f"python -m rlzoo.{FIRST_RUN}"
    assert all(line.startswith("make ") for line in commands.code.splitlines())
    tested = re.findall(r'readme_program\("(.+?)"\)', (ROOT / "tests/api/test_api.py").read_text())
    assert len(programs) == len({*tested})


def test_run_on_one_gpu_is_that_of_the_manual():
    """tests/manual/test_scale.py checks the manual's command."""
    _, _, one_gpu, *_ = read_blocks("README.md")
    in_manual, *_ = read_blocks("docs/scale.md")
    assert {*one_gpu.code.split()} <= {*in_manual.code.split()}


def test_readme_installs_deepspeed_for_its_trainer():
    _, with_pip, *others = read_blocks("README.md")
    assert any("DeepSpeed(" in block.code for block in others)
    assert '".[deepspeed]"' in with_pip.code.splitlines()[0]


@pytest.mark.slow
def test_run_on_two_nodes_fits(tmp_path):
    (block,) = (block for block in read_blocks("README.md") if "torchrun" in block.code)
    settings = block.code.replace("\\\n", " ").partition("rlzoo.run")[2].strip()
    assert "It fits." in Reader(tmp_path).run(f"rlzoo run {settings} plan=h100")


@pytest.mark.slow
@pytest.mark.heavy
@pytest.mark.parametrize("settings", ["plan=h100", "'lora={r: 16}' plan=a40"])
def test_run_on_own_data_fits(settings, tmp_path):
    (block,) = (block for block in read_blocks("README.md") if "trial=True" in block.code)
    (model,) = re.findall(r'model="(.+?)"', block.code)
    rows = [json.dumps({"question": f"What is {n} + 30?", "answer": n + 30}) for n in range(300)]
    (tmp_path / "questions.jsonl").write_text("\n".join(rows))
    command = f"rlzoo run trainer=gpu model={model} data=questions.jsonl {settings}"
    assert "It fits." in Reader(tmp_path).run(command)


@pytest.mark.slow
def test_run_for_a_gpu_fits(tmp_path):
    assert "It fits." in Reader(tmp_path).run(f"rlzoo run {GPU_RUN} plan=h100")


@pytest.mark.slow
def test_the_guide_ends_with_a_compared_subclass(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.1)
    monkeypatch.setattr(subprocess, "Popen", ForkedPopen)
    reader = follow_page(GUIDE, tmp_path, replace=STAND_INS, tested_elsewhere=READ_GPU_RUN)

    assert "prompts with signal" in reader.output_of("trial=true")
    row = rlzoo.load(tmp_path / "outputs/nll").metrics.iloc[-1]
    assert row["mine/nll"] > 0 and row["reward/short"] > 0
    assert row["mine/accuracy"] == pytest.approx(row["accept_rate"])
    assert row["reward"] == pytest.approx(row["reward/accuracy"] + 0.1 * row["reward/short"])
    with open(tmp_path / "study/table.csv", newline="") as file:
        scores = {x["variant"]: float(x["heldout/avg_at_4"]) for x in csv.DictReader(file)}
    assert scores.keys() == {"GRPO", "Ours"} and min(scores.values()) > 0
    assert "vs GRPO" in (tmp_path / "study" / "table.md").read_text()
    with reader.in_folder():
        assert reader.scope["run"].metrics["mine/nll"].iloc[-1] > 0
    for written in ("report.html", "study/table.tex", "study/figure.pdf", "trained/config.json"):
        assert (tmp_path / written).is_file(), written
