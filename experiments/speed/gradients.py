"""Compares the gradient of one update of SmolLM2-135M-Instruct in both precisions.

    python experiments/speed/gradients.py --output experiments/speed/gradients.csv

The update has the size of those of `rlzoo bench loop`. Its gradient comes from rlzoo's passes, and
from the model's own `forward` on padded rows, which TRL calls. That in float32 is the reference.
"""

import argparse
from collections.abc import Sequence
from functools import partial

import pandas as pd
import torch
from torch import Tensor
from transformers import AutoModelForCausalLM, PreTrainedModel

from rlzoo.engines.base import Request, SamplingParams
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.models.fast_paths import choose_fast_paths
from rlzoo.models.logprobs import response_scores
from rlzoo.models.malloc import keep_freed_memory
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import BatchRow, RolloutBatch, collate
from rlzoo_bench.helpers._loop_gate import checksums
from rlzoo_bench.runs.loop import PRETRAINED, SMOLLM2, WORD_PROBLEMS


def generate_update() -> tuple[RolloutBatch, Tensor]:
    """The responses of an update, and the [M] advantages of their tokens."""
    tokenizer = load_tokenizer(SMOLLM2)
    group = PRETRAINED.group
    requests = []
    for i, problem in enumerate(WORD_PROBLEMS[: PRETRAINED.prompts // PRETRAINED.updates]):
        chat = [{"role": "user", "content": problem}]
        ids = tokenizer.apply_chat_template(chat, add_generation_prompt=True)["input_ids"]
        requests.append(Request(tuple(ids), tuple(range(i * group, (i + 1) * group))))
    policy = partial(load_policy, SMOLLM2)
    engine = TransformersEngine(policy, [tokenizer.eos_token_id], tokenizer.pad_token_id)
    engine.load_weights(engine.weights.items(), version=0)
    groups = engine.generate(requests, SamplingParams(1.0, PRETRAINED.limit), 0)
    rows = []
    advantages = []
    for request, responses in zip(requests, groups, strict=True):
        rewards = torch.tensor(checksums([tokenizer.decode(r.token_ids) for r in responses]))
        advantages.append((rewards - rewards.mean()) / rewards.std())
        rows += [BatchRow(request.token_ids, response.token_ids) for response in responses]
    batch = collate(rows)
    return batch, torch.cat(advantages).repeat_interleave(batch.response_lengths)


def forward_logprobs(model: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    rows, offsets = batch.response_mask.nonzero(as_tuple=True)
    logits = model(batch.input_ids).logits[rows, batch.prompt_lengths[rows] - 1 + offsets]
    tokens = batch.response_ids[batch.response_mask]
    return logits.float().log_softmax(-1).gather(1, tokens[:, None])[:, 0]


def rlzoo_logprobs(model: PreTrainedModel, batch: RolloutBatch) -> Tensor:
    return response_scores(model, batch, 1.0).logprobs[batch.response_mask]


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("--output", help="a CSV file for the table")
    output = parser.parse_args().output
    torch.set_num_threads(1)
    keep_freed_memory()
    batch, advantages = generate_update()
    reference = None
    table = []
    for passes, logprobs_of in (("forward", forward_logprobs), ("rlzoo", rlzoo_logprobs)):
        if passes == "rlzoo":
            model = load_policy(SMOLLM2)
        else:
            model = AutoModelForCausalLM.from_pretrained(SMOLLM2, dtype=torch.float32)
        for name in ("32-true", "bf16-mixed"):
            precision = partial(torch.autocast, "cpu", torch.bfloat16, name == "bf16-mixed")
            if passes == "rlzoo":
                choose_fast_paths(model, model, [], precision)
            with precision():
                logprobs = logprobs_of(model, batch)
            gradients = torch.autograd.grad((advantages * logprobs).mean(), [*model.parameters()])
            reference = reference or (logprobs.detach(), gradients)
            table.append({"passes": passes, "precision": name})
            table[-1] |= differences(logprobs.detach(), gradients, *reference)
    print(pd.DataFrame(table).to_string(index=False))
    if output:
        pd.DataFrame(table).to_csv(output, index=False, float_format="%.6g")


def differences(
    logprobs: Tensor,
    gradients: Sequence[Tensor],
    expected_logprobs: Tensor,
    expected_gradients: Sequence[Tensor],
) -> dict[str, float]:
    """Mean difference of the log-probs in nats; relative error and cosine of the gradient."""
    pairs = [*zip(gradients, expected_gradients, strict=True)]
    norm = sum(float(x.double().square().sum()) for x in gradients) ** 0.5
    expected_norm = sum(float(x.double().square().sum()) for x in expected_gradients) ** 0.5
    error = sum(float((x - y).double().square().sum()) for x, y in pairs) ** 0.5
    return {
        "logprob_difference": float((logprobs - expected_logprobs).abs().mean()),
        "gradient_error": error / expected_norm,
        "cosine": (norm**2 + expected_norm**2 - error**2) / (2 * norm * expected_norm),
    }


if __name__ == "__main__":
    main()
