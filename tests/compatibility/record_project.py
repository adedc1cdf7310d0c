"""Records a user's project with the installed release; tests/fixtures/README.md has the command."""

import contextlib
import importlib
import json
import shutil
import subprocess
import sys
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForCausalLM, AutoTokenizer

from rlzoo.models.paths import TINY

# The project is recorded here. This path is as long as its replacement, so that pickles stay valid.
SCRATCH = Path("/tmp/prj")
SMALL_MODEL = {
    "hidden_size": 4,
    "intermediate_size": 4,
    "num_attention_heads": 1,
    "num_key_value_heads": 1,
    "num_hidden_layers": 1,
    "layer_types": ["full_attention"],
    "tie_word_embeddings": True,
}
# These files are large, or describe the machine.
LEFT_OUT = (
    *("policy", "__pycache__", "*.html", "*.png", "*.svg", "*.pdf", "*.out", "*.lock", "log*.txt"),
    *("status.json", "environment.json", "memory.json", "zero_to_*.py", "results.*"),
)
METRICS = ("rollout_step", "updates", "tokens", "loss", "grad_norm")


def write_inputs():
    torch.manual_seed(0)
    config = AutoConfig.from_pretrained(TINY, **SMALL_MODEL)
    AutoModelForCausalLM.from_config(config).save_pretrained("model")
    AutoTokenizer.from_pretrained(TINY).save_pretrained("model")
    for name, numbers in (("questions", range(12)), ("test", range(20, 22))):
        rows = ({"question": f"{i} + 7", "answer": i + 7, "solution": f"{i + 7}."} for i in numbers)
        Path(f"{name}.jsonl").write_text("".join(f"{json.dumps(row)}\n" for row in rows))


@contextlib.contextmanager
def restored(path):
    """Puts back a file or folder after the release itself has resumed from it."""
    subprocess.run(["cp", "-a", path, "backup"], check=True)
    yield
    subprocess.run(["rm", "-r", path], check=True)
    Path("backup").rename(path)


def record_training(mine):
    """Stores the first step of each program, and returns what the release makes of two more."""
    resumed = {}
    for name in mine.RUNS:
        mine.train(name, 1)
        with restored(f"runs/{name}"):
            metrics = mine.train(name, 3, ckpt_path="last").metrics
            resumed[name] = metrics.iloc[-1].filter(METRICS).dropna().to_dict()
            if name == "file":
                shutil.copytree("runs/file/rollouts", "replayed")
    mine.fit(1)
    with restored("trainer.ckpt"):
        metrics = mine.fit(3, "trainer.ckpt").callback_metrics
        resumed["trainer"] = {name: float(metrics[name]) for name in METRICS if name in metrics}
    mine.own_step(resume=False)
    with restored("data.pt"):
        resumed["own_loop"] = [mine.own_step(resume=True) for _ in range(2)]
    return resumed


def record_commands(mine):
    for command in (
        ("evaluate", "model=model", *mine.EVALUATION, "run_dir=evaluation"),
        ("curate", *mine.CURATION, "run_dir=curation"),
        ("study", ".", "--seeds", "1", "--runs", "study"),
    ):
        subprocess.run([sys.executable, "-m", "rlzoo", *command], check=True)


def anonymous(value):
    """Replaces the project's path in nested values, in place if possible."""
    if isinstance(value, str):
        value = value.replace(str(SCRATCH), "/project")
    elif isinstance(value, dict | list):
        for key in [*value] if isinstance(value, dict) else range(len(value)):
            value[key] = anonymous(value[key])
    return value


def anonymize(file):
    if file.suffix in (".ckpt", ".pt"):
        torch.save(anonymous(torch.load(file, weights_only=False)), file)
    else:
        file.write_bytes(file.read_bytes().replace(bytes(SCRATCH), b"/project"))


def record(fixture):
    shutil.copytree(fixture, SCRATCH)
    with contextlib.chdir(SCRATCH):
        sys.path.insert(0, str(SCRATCH))
        mine = importlib.import_module("mine")
        write_inputs()
        Path("resumed.json").write_text(json.dumps(record_training(mine)) + "\n")
        record_commands(mine)
    ignore = shutil.ignore_patterns(*LEFT_OUT)
    shutil.copytree(SCRATCH, fixture, symlinks=True, ignore=ignore, dirs_exist_ok=True)
    shutil.rmtree(SCRATCH)
    for file in fixture.rglob("*"):
        if file.is_file() and not file.is_symlink():
            anonymize(file)


if __name__ == "__main__":
    record(Path(sys.argv[1]).resolve())
