"""How far the policy of a finished run has moved: its entropy, and its KL to the initial one."""

import json
from collections.abc import Sequence
from functools import partial
from pathlib import Path
from typing import Any, NamedTuple

import torch
import transformers
from omegaconf import DictConfig, OmegaConf
from torch import Tensor
from transformers import PreTrainedModel

from rlzoo.config.placeholders import is_supervised
from rlzoo.config.stored import StoredRun
from rlzoo.data.long_rows import apply_on_too_long
from rlzoo.data.rollout_files import read_rollouts
from rlzoo.engines.base import Request
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.errors import write_json
from rlzoo.evaluation.model import sampling_params
from rlzoo.evaluation.report.comparison.folders import DRIFT
from rlzoo.evaluation.report.runs import read_run
from rlzoo.models.cpu import has_bfloat16_products
from rlzoo.models.logprobs import response_scores
from rlzoo.models.policy import load_frozen, load_policy
from rlzoo.models.tokenizer import eos_token_ids, load_tokenizer
from rlzoo.types import BatchRow, collate
from rlzoo.utils.rng import response_seed
from rlzoo.utils.targets import build

NUM_PROMPTS = 256  # for entropy and KL of the final policy
MAX_TOKENS = 4096  # of a forward pass, with padding; a longer row has one of its own
SUPERVISED_SAMPLING = {"temperature": 1.0, "top_p": 1.0, "top_k": 0}  # such a run has no settings


class TokenScores(NamedTuple):
    """[N] values of the response tokens of all rows."""

    logprobs: Tensor
    entropy: Tensor
    engine_logprobs: Tensor


def read_drift(run_dir: Path) -> dict[str, Any]:
    """The result of `measure_drift`, which is stored in `drift.json` at the first call."""
    path = run_dir / DRIFT
    if not path.exists():
        write_json(path, measure_drift(run_dir))
    stored: dict[str, Any] = json.loads(path.read_text())
    return stored


@torch.no_grad()
def measure_drift(run_dir: Path) -> dict[str, Any]:
    """Entropy of a run's policy, and its KL divergence to the initial one, in nats per token:
    `final`, and `along` by rollout step.

    Those of the final policy are means over the tokens of a response to each of 256 validation
    prompts. The KL divergence is the mean log-ratio of the sampled tokens (k1). Those after earlier
    steps are estimated from the policy's own responses in the next step; their entropy is the mean
    of -log pi. Steps without a rollout file, as all of a supervised run, have no values.
    """
    transformers.utils.logging.disable_progress_bar()
    run = StoredRun.of_directory(run_dir)
    config = OmegaConf.create({**run.settings, "data": run.component("data")})
    if is_supervised(config):
        config.datamodule.update(SUPERVISED_SAMPLING)
    trust = run.trust_remote_code
    config.model.trust_remote_code = trust
    rows = validation_rows(run_dir, config)
    load = partial(load_policy, trust_remote_code=trust, images=config.model.get("images", "auto"))
    new = score_rows(load(str(run_dir / "policy")), rows, config)
    initial = load(config.model.path, init_from=config.init_from)
    kl = new.logprobs - score_rows(initial, rows, config).logprobs
    final = {"entropy": float(new.entropy.mean()), "kl_to_start": float(kl.mean())}
    along = {}
    for step in read_run(run_dir).history().steps[:-1]:
        file = run_dir / "rollouts" / f"step_{step:06d}.parquet"
        if not file.exists():  # see `rollouts_every`; a branch lacks those of its trunk
            continue
        rows = read_rollouts(file, step, model=config.model.path).without_added().rows()
        if not rows:  # with partial rollouts, no group may have ended
            continue
        before, _, after = score_rows(initial, rows, config)
        along[str(step)] = {"entropy": float(-after.mean()), "kl": float((after - before).mean())}
    return {"final": final, "along": along}


def validation_rows(run_dir: Path, config: DictConfig) -> list[BatchRow]:
    """A response of the final policy to each of the first validation prompts."""
    path = config.model.path
    sizes = config.datamodule
    tokenizer = load_tokenizer(path, tokenizer_path=OmegaConf.select(config, "tokenizer"))
    source = build(config.data)
    if is_supervised(config) and hasattr(source, "require"):  # as `SFTDataModule` reads files
        source.require(solution=sizes.get("corpus") is None and sizes.get("rollouts") is None)
    apply_on_too_long(source, sizes.on_too_long)
    questions = source.load("val")
    encoded = source.template.encode(
        questions, tokenizer, sizes.max_prompt_tokens, sizes.on_too_long
    )
    prompts = encoded[:NUM_PROMPTS]
    trust = config.model.trust_remote_code
    images = config.model.get("images", "auto")
    engine = TransformersEngine(
        lambda: load_frozen(str(run_dir / "policy"), trust_remote_code=trust, images=images),
        eos_token_ids(str(run_dir / "policy"), tokenizer),  # supervised training may add some
        tokenizer.pad_token_id,
        precision=config.trainer.precision,
    )
    engine.load_weights(engine.weights.items(), version=0)
    requests = [
        Request(
            p.token_ids,
            (response_seed(0, "val", 0, 0, p.id, 0),),
            media_hash=p.media_hash,
            images=p.images,
        )
        for p in prompts
    ]
    params = sampling_params(sizes, tokenizer)
    pairs = zip(prompts, engine.generate(requests, params, 0), strict=True)
    return [
        BatchRow(
            prompt.token_ids, response.token_ids, media_hash=prompt.media_hash, images=prompt.images
        )
        for prompt, (response,) in pairs
    ]


def score_rows(
    policy: PreTrainedModel, rows: Sequence[BatchRow], config: DictConfig
) -> TokenScores:
    """Scores responses on the CPU; in bfloat16 if the run has used it, and it is faster."""
    uses_bfloat16 = str(config.trainer.precision).startswith("bf16") and has_bfloat16_products()
    longest = max(len(row.prompt_ids) + len(row.response_ids) for row in rows)
    size = max(1, MAX_TOKENS // longest)
    parts = []
    for first in range(0, len(rows), size):
        batch = collate(rows[first : first + size])
        with torch.autocast("cpu", torch.bfloat16, enabled=uses_bfloat16):
            scores = response_scores(policy.eval(), batch, config.datamodule.temperature)
        values = (scores.logprobs, scores.entropy, batch.engine_logprobs)
        parts.append([value[batch.response_mask] for value in values])
    return TokenScores(*map(torch.cat, zip(*parts, strict=True)))
