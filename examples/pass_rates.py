"""Measures how often a model solves each question: 4 responses to each of 20."""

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
cfg = configuration([*model, "eval=arithmetic", "max_response_tokens=48"])  # conf/evaluate.yaml
tokenizer = load_tokenizer(cfg.model.path)
suite = ask("arithmetic", instantiate(cfg.eval.arithmetic), tokenizer)
folder = Path("outputs/arithmetic")
with candidate(cfg, tokenizer, ProgressBars()) as generator:  # loads model, engine and reward
    generate_missing(generator, suite.prompts[:20], 4, folder, params=suite.params)  # resumable
print(pass_rates(folder))  # correct and all responses to each question
