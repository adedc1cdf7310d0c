"""Host memory that saving a policy takes, in this version and in another one.

    rlzoo bench save_memory CHECKOUT [MODEL ...] [--width 1024]

Each model is saved with all weights and with LoRA, in float32. The first is a random Qwen3.5, whose
saved policy gets a vision tower from the files of its base. The last line is JSON: for each case,
the gigabytes by which a save raises the peak memory in each version, and those of the base's
largest file.
"""

import argparse
import json
import os
import subprocess
import sys
import tempfile
from collections.abc import Sequence
from pathlib import Path

import torch
from transformers import AutoConfig, AutoModelForImageTextToText

from rlzoo.models.loading import weight_files
from rlzoo.models.paths import model_directory
from rlzoo_bench import ROOT
from rlzoo_bench.helpers._random_policies import make_tokenizer
from rlzoo_bench.versions.start import require_checkout

PROGRAM = Path(__file__).with_name("_measured_save.py")
VOCABULARY = 2000


def write_nested_model(folder: Path, width: int) -> None:
    """Writes a random Qwen3.5 in bfloat16, with about a third of its weights in the tower."""
    sizes = {"hidden_size": width, "intermediate_size": 4 * width}
    text = sizes | {"vocab_size": VOCABULARY, "num_hidden_layers": 8, "eos_token_id": 0}
    tower = sizes | {"depth": 6, "out_hidden_size": width}
    config = AutoConfig.for_model("qwen3_5", text_config=text, vision_config=tower)
    torch.manual_seed(0)
    AutoModelForImageTextToText.from_config(config, dtype=torch.bfloat16).save_pretrained(folder)
    make_tokenizer(VOCABULARY).save_pretrained(folder)


def gigabytes_of_save(checkout: Path, model: str, training: str) -> float:
    environment = {**os.environ, "PYTHONPATH": str(checkout), "OMP_NUM_THREADS": "1"}
    with tempfile.TemporaryDirectory() as folder:
        command = [sys.executable, "-P", str(PROGRAM), model, folder, training]
        output = subprocess.check_output(command, env=environment, text=True)
    return round(float(output.splitlines()[-1]) / 1e9, 2)


def compare_saves(other: Path, model: str, training: str) -> dict[str, float]:
    largest_file = max(file.stat().st_size for file in weight_files(model_directory(model)))
    return {
        "this": gigabytes_of_save(ROOT, model, training),
        "other": gigabytes_of_save(other, model, training),
        "largest_file": round(largest_file / 1e9, 2),
    }


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench save_memory", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("checkout", type=Path, help="folder of the other version")
    parser.add_argument("models", nargs="*", metavar="MODEL", help="directories or hub names")
    parser.add_argument("--width", type=int, default=1024, help="of the random Qwen3.5")
    options = parser.parse_args(argv)
    require_checkout(options.checkout)
    result = {}
    with tempfile.TemporaryDirectory() as folder:
        write_nested_model(Path(folder), options.width)
        models = {"qwen3_5": folder} | {model: model for model in options.models}
        for name, model in models.items():
            for training in ("full", "lora"):
                case = f"{name} {training}"
                result[case] = compare_saves(options.checkout.absolute(), model, training)
                print(f"{case}: {result[case]}", flush=True)
    print(json.dumps(result))
