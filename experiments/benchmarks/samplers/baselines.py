"""Does a baseline shrunk towards that of all prompts make RLOO's gradient less noisy?

    rlzoo bench baselines tiny RUN/policy ... [--out FOLDER]

From the pools of `rlzoo bench gradient_variance`, which are made if they are not there,
rollout steps of n responses to each prompt are drawn again and again, and each is given advantages
by both baselines. The last line is JSON: `shrunk_over_group_N`, the noise (trace of the gradient's
covariance over the squared norm of its mean) with `algo.baseline=shrunk` over that with the group's
own, at n = N, the median over the policies, with the 95% interval of a bootstrap over prompts.
"""

import argparse
import json
from collections.abc import Callable
from pathlib import Path

import numpy as np
import torch
from torch import Tensor

from rlzoo.errors import check_at_least
from rlzoo.learning.advantages import leave_one_out_advantages, shrunk_advantages
from rlzoo_bench.samplers._gradient_noise import Steps, noise, truth_of
from rlzoo_bench.samplers._gradient_pool import Pool, load_pool

SIZES = (2, 4, 8)  # of groups
Baseline = Callable[[Tensor, Tensor], Tensor]


def redrawn(pool: Pool, size: int, baseline: Baseline, repeats: int, seed: int = 0) -> Steps:
    """Rollout steps of so many responses to each prompt, drawn from the pool with replacement."""
    prompts, responses = pool.correct.shape
    draws = torch.Generator().manual_seed(seed)
    parts, tokens = torch.zeros(repeats, prompts, pool.sketches.shape[-1]), 0
    prompt = torch.arange(prompts).repeat_interleave(size)
    for step in range(repeats):
        drawn = torch.randint(responses, (len(prompt),), generator=draws)
        advantages = baseline(pool.correct[prompt, drawn].float(), prompt)
        parts[step].index_add_(0, prompt, advantages[:, None] * pool.sketches[prompt, drawn] / size)
        tokens += int(pool.lengths[prompt, drawn].sum())
    return Steps({"p": parts}, tokens / repeats)


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench baselines")
    parser.add_argument("policies", nargs="+", help='"tiny", or policy/ directories of runs')
    parser.add_argument("--prompts", type=int, default=64)
    parser.add_argument("--responses", type=int, default=192, help="in the pool of each prompt")
    parser.add_argument("--repeats", type=int, default=200, help="rollout steps of each baseline")
    parser.add_argument("--resamples", type=int, default=100, help="of the prompts")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--pools", type=Path, default=Path("outputs/gradient_pools"))
    parser.add_argument("--out", type=Path, help="folder for baselines.jsonl")
    args = parser.parse_args(argv)
    for name in ("prompts", "responses", "repeats", "resamples"):
        check_at_least(f"--{name}", getattr(args, name), 2)
    again = np.random.default_rng(0).multinomial(
        args.prompts, np.full(args.prompts, 1 / args.prompts), args.resamples
    )
    counts = [torch.ones(args.prompts), *torch.from_numpy(again).float()]
    ratios: dict[int, list[list[float]]] = {size: [] for size in SIZES}
    rows = []
    print(f"{'policy':<20}{'n':>3}{'shrunk / group':>16}{'bias² group':>13}{'shrunk':>8}")
    for policy in args.policies:
        overrides = [f"seed={args.seed}"]
        name, pool = load_pool(args.pools, policy, args.prompts, args.responses, overrides)
        truth = truth_of(pool)["p"]
        for size in SIZES:
            group, shrunk = (
                [noise(steps, "p", truth, count) for count in counts]
                for steps in (
                    redrawn(pool, size, baseline, args.repeats)
                    for baseline in (leave_one_out_advantages, shrunk_advantages)
                )
            )
            ratio = [b.relative / a.relative for a, b in zip(group, shrunk, strict=True)]
            ratios[size].append(ratio)
            bias = group[0].bias, shrunk[0].bias
            print(f"{name:<20}{size:>3}{ratio[0]:>16.2f}{bias[0]:>13.3f}{bias[1]:>8.3f}")
            rows.append({"policy": name, "n": size, "shrunk_over_group": round(ratio[0], 3)})
    line: dict[str, float] = {}
    for size, samples in ratios.items():
        middle = np.median(samples, axis=0)
        low, high = np.quantile(middle[1:], [0.025, 0.975])
        bounds = zip(("", "_low", "_high"), (middle[0], low, high), strict=True)
        line |= {f"shrunk_over_group_{size}{end}": round(float(value), 3) for end, value in bounds}
    if args.out:
        args.out.mkdir(parents=True, exist_ok=True)
        text = "".join(f"{json.dumps(row)}\n" for row in [*rows, line])
        (args.out / "baselines.jsonl").write_text(text)
    print(json.dumps(line))
