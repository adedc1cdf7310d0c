"""Trains adapters on a pretrained model, and loads the result in plain transformers and peft.

    rlzoo bench pretrained [MODEL] [--engine vllm]

The run has two steps of GRPO in float32. The last line is JSON, with the largest difference of a
token's log-prob from that of the trained policy, in nats:
    untrained: in the base model, which shows how far training has moved it;
    engine: in the inference engine, during the run;
    policy, adapter: in transformers from policy/, and in peft from adapter/.
"""

import argparse
import json
import tempfile
from pathlib import Path
from typing import Any

import torch
from peft import AutoPeftModelForCausalLM
from transformers import AutoModelForCausalLM

from rlzoo.models.paths import model_directory
from rlzoo_bench.families._published import runs
from rlzoo_bench.families._published.judges import largest_gap, model_logprobs
from rlzoo_bench.families._vllm_runs import write_questions

MIXTURE = "ibm-granite/granite-3.1-1b-a400m-instruct"


class PretrainedTraining(runs.Training):
    """Short prompts keep the cache of a pretrained model as small as that of a random one."""

    def settings(self) -> dict[str, Any]:
        return super().settings() | {"max_prompt_tokens": 256}


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench pretrained", description=__doc__)
    parser.formatter_class = argparse.RawDescriptionHelpFormatter
    parser.add_argument("model", nargs="?", default=MIXTURE, help="a directory or hub name")
    parser.add_argument("--engine", choices=("vllm", "transformers"), default="vllm")
    options = parser.parse_args(argv)
    with tempfile.TemporaryDirectory() as temporary:
        run_dir = Path(temporary, "run")
        questions = write_questions(Path(temporary))
        training = PretrainedTraining(lora=True, engine=options.engine)
        run = runs.train(options.model, questions, run_dir, training)
        result = {"engine": max(run.engine_gaps)}
        loaders = {
            "untrained": (AutoModelForCausalLM, model_directory(options.model)),
            "policy": (AutoModelForCausalLM, run_dir / "policy"),
            "adapter": (AutoPeftModelForCausalLM, run_dir / "adapter"),
        }
        for name, (loader, path) in loaders.items():
            logprobs = model_logprobs(loader.from_pretrained(path, dtype=torch.float32))
            result[name] = largest_gap(logprobs, run.logprobs)
    print(json.dumps({name: float(f"{gap:.2g}") for name, gap in result.items()}))
