"""Measures how often a model solves each of 20 questions, with 4 responses to each."""

from pathlib import Path

from hydra.utils import instantiate

from rlzoo.cli.evaluate import configuration
from rlzoo.evaluation.model import candidate
from rlzoo.evaluation.responses import generate_missing, pass_rates
from rlzoo.evaluation.suites import ask
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.loading import TINY
from rlzoo.models.tokenizer import load_tokenizer

model = [f"model.path={TINY}", "model.dtype=float32", "engine=transformers"]
# These arguments override the settings in conf/evaluate.yaml.
cfg = configuration([*model, "eval=arithmetic", "max_response_tokens=48"])
tokenizer = load_tokenizer(cfg.model.path)
suite = ask("arithmetic", instantiate(cfg.eval.arithmetic), tokenizer)
folder = Path("outputs/arithmetic")
# `candidate` loads the model to evaluate, the inference engine and the reward function.
with candidate(cfg, tokenizer, ProgressBars()) as generator:
    # Generates only the responses that `folder` lacks or that are not graded yet, so an interrupted
    # run can resume.
    generate_missing(generator, suite.prompts[:20], 4, folder, params=suite.params)
# For each question, prints the number of correct responses and the number of graded responses.
print(pass_rates(folder))
