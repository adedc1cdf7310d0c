"""Measures the drift of a finished run's policy: its entropy, and its KL to the initial policy."""

import json
from collections.abc import Iterator, Mapping, Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from omegaconf import DictConfig, OmegaConf
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.algos.distillation.divergence import (
    Comparison,
    TeacherStates,
    frozen_head,
    vocabulary_divergence,
)
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.config.import_guard import StoredRun
from rlzoo.config.placeholders import is_supervised
from rlzoo.data.environment import context_tokens, make_environment, with_turn_ends
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.data.rollout_files import read_rollouts
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.evaluation.model import sampling_params
from rlzoo.evaluation.provenance import is_of_latest_weights, training_conditions, weight_conditions
from rlzoo.evaluation.report.comparison.measurements import DRIFT
from rlzoo.evaluation.report.runs import read_run
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.migration.results import EXACT_KL
from rlzoo.models.cpu import has_bfloat16_products
from rlzoo.models.kernel_defaults import kernel_defaults
from rlzoo.models.logprobs import response_hidden, response_scores
from rlzoo.models.policy import load_frozen
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.targets import build

# The entropy and KL of the final policy are measured on at most this many validation prompts.
NUM_PROMPTS = 256
# The maximum number of tokens in a forward pass, with padding. A longer sequence runs alone.
MAX_TOKENS = 4096
# A supervised run has no sampling settings, so its policy is sampled with these.
SUPERVISED_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": 0, "stop": None}


class TokenScores(NamedTuple):
    """The log-probs of N response tokens, concatenated into tensors of shape [N]."""

    logprobs: Tensor
    engine_logprobs: Tensor


def has_drift(run_dir: Path) -> bool:
    """Returns whether a run has a `drift.json` that is known to be of its latest weights."""
    path = run_dir / DRIFT
    return path.exists() and bool(is_of_latest_weights(json.loads(path.read_bytes()), run_dir))


def read_drift(run_dir: Path, repeated: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Returns a run's entropy and KL from `measure_drift`, cached in `drift.json`."""
    path = run_dir / DRIFT
    if not has_drift(run_dir):
        conditions = weight_conditions(run_dir / "policy") | training_conditions(run_dir / "policy")
        write_json(path, measure_drift(run_dir, repeated) | conditions)
    stored: dict[str, Any] = json.loads(path.read_text())
    return stored


@torch.no_grad()
@kernel_defaults()
def measure_drift(run_dir: Path, repeated: Mapping[str, Any] | None = None) -> dict[str, Any]:
    """Measures a policy's entropy and its KL to the initial policy, in nats per token.

    The result has the final policy's values under `final`, and those of the earlier validated steps
    under `along`.

    The final values are means over the tokens of one response to each of up to 256 validation
    prompts. At each token, entropy and KL are computed over the whole vocabulary.

    The values after an earlier step are estimates from the tokens that the policy sampled in the
    next step: the mean of -log pi for the entropy, and the mean log-ratio (k1) for the KL, which
    can be negative. Steps without a rollout file have no values, and a supervised run has no such
    files at all. Neither has a run with `top_p` or `top_k` such values, since its files hold the
    log-probs of the truncated distribution.

    Args:
        repeated: see `StoredRun`.
    """
    transformers.utils.logging.disable_progress_bar()
    run = StoredRun.of_directory(run_dir).repeating(repeated or {})
    components = {key: run.component(key) for key in ("data", "environment")}
    config = OmegaConf.create({**run.settings, **components})
    if is_supervised(config):
        config.datamodule.update(SUPERVISED_SAMPLING)
    trust = run.trust_remote_code
    config.model.trust_remote_code = trust
    rows = validation_rows(run_dir, config)
    load = partial(load_frozen, trust_remote_code=trust, images=config.model.get("images", "auto"))
    initial = load(
        config.model.path,
        init_from=config.model.get("init_from", config.init_from),
        quantization=config.model.get("quantization"),
    )
    result = {"final": final_drift(load(str(run_dir / "policy")), initial, rows, config)}
    if config.datamodule.top_p < 1 or config.datamodule.top_k:
        return result | {"along": {}, EXACT_KL: True}
    along = {}
    for step in read_run(run_dir).history().steps[:-1]:
        file = run_dir / "rollouts" / f"step_{step:06d}.parquet"
        # A step's rollout file may be missing. `rollouts_every` may have skipped the step, or the
        # run may have branched from another run's checkpoint after that step.
        if not file.exists():
            continue
        rows = read_rollouts(file, step, model=config.model.path).without_added().rows()
        # With partial rollouts, a step may end before any prompt has all its responses finished.
        if not rows:
            continue
        before, after = score_rows(initial, rows, config)
        along[str(step)] = {"entropy": float(-after.mean()), "kl": float((after - before).mean())}
    return result | {"along": along, EXACT_KL: True}


def final_drift(
    policy: PreTrainedModel, initial: PreTrainedModel, rows: Sequence[BatchRow], config: DictConfig
) -> dict[str, float]:
    """Returns the entropy and KL(policy || initial), as means over the response tokens."""
    temperature = config.datamodule.temperature
    entropies = []
    divergences = []
    for batch in microbatches(rows):
        with autocast(config):
            hidden = response_hidden(policy.eval(), batch)
            entropy = response_scores(policy, batch, temperature, hidden).entropy
            head = frozen_head(initial, temperature)
            start = TeacherStates(response_hidden(initial.eval(), batch), head)
            comparison = Comparison(torch.arange(len(hidden)), [start])
            divergences.append(vocabulary_divergence(policy, hidden, [comparison], temperature))
        entropies.append(entropy[batch.response_mask])
    return {
        "entropy": float(torch.cat(entropies).mean()),
        "kl_to_start": float(torch.cat(divergences).mean()),
    }


def validation_rows(run_dir: Path, config: DictConfig) -> list[BatchRow]:
    """Samples one response per validation prompt from the final policy, in its environment.

    Only the first NUM_PROMPTS prompts are used.
    """
    path = config.model.path
    sizes = config.datamodule
    trust = config.model.trust_remote_code
    tokenizer = load_tokenizer(path, trust, OmegaConf.select(config, "tokenizer"))
    source = build(config.data)
    # Requests the same data columns as `SFTDataModule` does, so that the files are read exactly as
    # they were in training.
    if is_supervised(config) and hasattr(source, "require"):
        source.require(solution=sizes.get("corpus") is None and sizes.get("rollouts") is None)
    # The end tokens are read from the trained policy, since supervised training may add some.
    stop_ids = eos_token_ids(str(run_dir / "policy"), tokenizer)
    environment = make_environment(config.get("environment"), [source], tokenizer, stop_ids)
    if environment is not None:
        lengths = sizes.max_prompt_tokens, sizes.max_response_tokens
        environment.max_context_tokens = context_tokens(*lengths, tokenizer)
    apply_on_too_long(source, sizes.on_too_long)
    questions = source.load("val")
    encoded = source.template.encode(
        questions, tokenizer, sizes.max_prompt_tokens, sizes.on_too_long
    )
    prompts = encoded[:NUM_PROMPTS]
    images = config.model.get("images", "auto")
    engine = TransformersEngine(
        lambda: load_frozen(str(run_dir / "policy"), trust_remote_code=trust, images=images),
        with_turn_ends(stop_ids, environment),
        tokenizer.pad_token_id,
        precision=config.trainer.precision,
    )
    engine.load_weights(engine.weights.items(), version=0)
    params = sampling_params(sizes, tokenizer)
    reward = as_reward(zero_reward)
    bars = ProgressBars(enabled=False)
    generator = RolloutGenerator(engine, reward, tokenizer, params, Ledger(), bars, 0, environment)
    try:
        return generator.generate(prompts, [1] * len(prompts), "val", 0).rows()
    finally:
        reward.close()
        if environment is not None:
            environment.close()


def zero_reward(completions: Sequence[Any], **_: Any) -> list[float]:
    """Stands in for the run's reward, which may be costly and does not affect the drift."""
    return [0.0] * len(completions)


def score_rows(
    policy: PreTrainedModel, rows: Sequence[BatchRow], config: DictConfig
) -> TokenScores:
    """Computes the log-prob of each response token on the CPU."""
    parts = []
    for batch in microbatches(rows):
        with autocast(config):
            scores = response_scores(policy.eval(), batch, config.datamodule.temperature)
        values = (scores.logprobs, batch.engine_logprobs)
        parts.append([value[batch.response_mask] for value in values])
    return TokenScores(*map(torch.cat, zip(*parts, strict=True)))


def microbatches(rows: Sequence[BatchRow]) -> Iterator[RolloutBatch]:
    longest = max(len(row.prompt_ids) + len(row.response_ids) for row in rows)
    size = max(1, MAX_TOKENS // longest)
    for first in range(0, len(rows), size):
        yield collate(rows[first : first + size])


def autocast(config: DictConfig) -> torch.autocast:
    """Returns a context that computes in bfloat16 if the run did and this CPU is faster with it."""
    uses_bfloat16 = str(config.trainer.precision).startswith("bf16") and has_bfloat16_products()
    return torch.autocast("cpu", torch.bfloat16, enabled=uses_bfloat16)
