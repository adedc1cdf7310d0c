"""Does GVM lower the variance of the gradient, at equal cost?

    rlzoo bench gradient_variance tiny RUN/policy ... [--out FOLDER] [--overrides data.levels=[3]]

Of each policy, frozen, a pool of responses to the same prompts is drawn and differentiated. From it
each sampler draws a rollout step again and again, pilots included. Its noise is the trace of the
gradient's covariance over the squared norm of its mean, times the tokens that a step took; bias is
what its mean is beside the true gradient. Both for J = sum ln p (rejection sampling, GVM's own) and
J = sum p (rewards less the mean of the others). Responses are weighted as in training: all tokens
equally, unless the sampler gives weights. `gvm` has the paper's settings and `gvm_default` those of
`sampler=gvm`. `_unpaid` samplers get their pilots for nothing; `_reused`, `_per_prompt`, `_default`
and two_rounds train on theirs.

The last line is JSON with `SAMPLER_over_uniform` for J = sum ln p: noise over that of uniform
budgets, the median over the policies, with the 95% interval of a bootstrap over prompts (`_low`,
`_high`); `SAMPLER_over_uniform_p` for J = sum p; and of the norms that GVM may go by, against that
of all parameters: `NORM_lost`, how much larger the variance that GVM predicts is with budgets by
it, and `NORM_spearman`, the rank correlation given the responses' mean length. Norms are root mean
squares over a prompt's right responses; `mean_lost` is of their mean.
"""

import argparse
import json
from collections.abc import Sequence
from pathlib import Path
from statistics import median
from typing import Any

import numpy as np
import torch
from matplotlib.figure import Figure
from torch import Tensor

from rlzoo.errors import check_at_least
from rlzoo_bench.samplers._gradient_noise import (
    OBJECTIVES,
    PLANS,
    Noise,
    Steps,
    noise,
    redrawn,
    truth_of,
)
from rlzoo_bench.samplers._gradient_pool import Pool, load_pool

Figures = dict[str, float]


def lost(norms: Tensor, full: Tensor, rates: Tensor) -> float:
    """By how much the variance bound sum G^2 / (p n) is above its least with budgets
    G' / sqrt(p) by other norms G' (arXiv:2505.02391 section 3).

    Args:
        norms: [P] G'.
        full: [P] G.
        rates: [P] p > 0.
    """
    weights = norms / rates.sqrt()
    variance = weights.sum() * (full.square() / rates / weights).sum()
    return float(variance / (full / rates.sqrt()).sum().square()) - 1


def partial_spearman(x: Tensor, y: Tensor, given: Tensor) -> float:
    """Rank correlation of x and y once both are rid of what `given` explains."""
    ranks = [values.argsort().argsort().numpy() for values in (x, y, given)]
    xy, xz, yz = (np.corrcoef(ranks[i], ranks[j])[0, 1] for i, j in ((0, 1), (0, 2), (1, 2)))
    return float((xy - xz * yz) / np.sqrt((1 - xz**2) * (1 - yz**2)))


def norms_of(pool: Pool) -> Figures:
    """What each estimate of G is worth, over the prompts with right responses."""
    num_correct = pool.correct.sum(1)
    solved = num_correct > 1
    rates = (num_correct / pool.correct.shape[1])[solved].double()

    def mean(values: Tensor) -> Tensor:
        return ((values * pool.correct).sum(1) / num_correct.clamp(min=1))[solved].double()

    full, length = mean(pool.norms["full"].square()).sqrt(), mean(pool.lengths)
    figures = {
        "constant_lost": lost(torch.ones_like(full), full, rates),
        "mean_lost": lost(mean(pool.norms["full"]), full, rates),  # in place of the rms
    }
    for name in sorted({*pool.norms} - {"full"}):
        norm = mean(pool.norms[name].square()).sqrt()
        figures[f"{name}_lost"] = lost(norm, full, rates)
        figures[f"{name}_spearman"] = partial_spearman(norm, full, length)
    return figures


def measure(pool: Pool, repeats: int, resamples: int) -> tuple[dict[str, dict[str, Noise]], Any]:
    """Noise by objective and sampler, and [resamples] of its ratio to uniform budgets' each."""
    truth, prompts = truth_of(pool), len(pool.correct)
    steps: dict[str, Steps] = {
        name: redrawn(pool, plan, norm, repeats, seed=i)
        for i, (name, (plan, norm)) in enumerate(PLANS.items())
    }
    draws = np.random.default_rng(0)
    once = torch.ones(prompts)
    again = draws.multinomial(prompts, np.full(prompts, 1 / prompts), resamples)
    noise_by_objective, ratios = {}, {}
    for objective in OBJECTIVES:

        def all_of(counts: Tensor, objective: str = objective) -> dict[str, Noise]:
            return {n: noise(s, objective, truth[objective], counts) for n, s in steps.items()}

        noise_by_objective[objective] = all_of(once)
        resampled = [all_of(torch.from_numpy(counts).float()) for counts in again]
        ratios[objective] = {
            name: np.array(
                [sample[name].relative / sample["uniform"].relative for sample in resampled]
            )
            for name in steps
        }
    return noise_by_objective, ratios


def summed_up(noises: Sequence[Any], ratios: Sequence[Any]) -> Figures:
    """Medians over policies, with intervals."""
    line: Figures = {}
    for objective, ending in (("ln_p", ""), ("p", "_p")):
        for name in PLANS:
            sampler, _, unpaid = name.partition("_unpaid")
            unpaid = "_unpaid" if name != sampler else ""
            key = f"{sampler}_over_uniform{unpaid}{ending}"
            values = [
                f[objective][name].relative / f[objective]["uniform"].relative for f in noises
            ]
            spread = np.median([r[objective][name] for r in ratios], axis=0)
            low, high = np.quantile(spread, [0.025, 0.975])
            line |= {key: median(values), f"{key}_low": float(low), f"{key}_high": float(high)}
    return {key: round(value, 3) for key, value in line.items() if "uniform_over" not in key}


def draw(line: Figures, path: Path) -> None:
    """Noise beside that of uniform budgets, with intervals, for both objectives."""
    figure = Figure(figsize=(9, 4), dpi=110, layout="constrained")
    panels = figure.subplots(1, 2, sharey=True)
    names = [name for name in PLANS if name != "uniform"]
    for axes, ending, title in zip(panels, ("", "_p"), ("Σ ln p", "Σ p"), strict=True):
        for i, name in enumerate(names):
            sampler, _, _ = name.partition("_unpaid")
            unpaid = "_unpaid" if name != sampler else ""
            key = f"{sampler}_over_uniform{unpaid}{ending}"
            axes.plot([line[f"{key}_low"], line[f"{key}_high"]], [i, i], color="#7fb0de", lw=4)
            axes.plot(line[key], i, "o", color="#1f5fa8")
        axes.axvline(1, color="#8a8f98", linewidth=0.8)
        axes.set(title=f"J = {title}", xlabel="noise per token, uniform budgets = 1")
    panels[0].set_yticks(range(len(names)), [name.replace("_", " ") for name in names])
    panels[0].invert_yaxis()
    figure.savefig(path)


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench gradient_variance")
    parser.add_argument("policies", nargs="+", help='"tiny", or policy/ directories of runs')
    parser.add_argument("--overrides", nargs="*", default=[], help="more of rlzoo's command line")
    parser.add_argument("--prompts", type=int, default=64)
    parser.add_argument("--responses", type=int, default=512, help="in the pool of each prompt")
    parser.add_argument("--repeats", type=int, default=200, help="rollout steps of each sampler")
    parser.add_argument("--resamples", type=int, default=100, help="of the prompts")
    parser.add_argument("--seed", type=int, default=0)
    parser.add_argument("--pools", type=Path, default=Path("outputs/gradient_pools"))
    parser.add_argument("--out", type=Path, help="folder for results.jsonl and figure.png")
    args = parser.parse_args(argv)
    for name in ("prompts", "responses", "repeats", "resamples"):
        check_at_least(f"--{name}", getattr(args, name), 2)
    noise_rows, ratios, norms = list[Any](), list[Any](), list[Figures]()
    rows: list[dict[str, Any]] = []
    overrides = [*args.overrides, f"seed={args.seed}"]
    for policy in args.policies:
        name, pool = load_pool(args.pools, policy, args.prompts, args.responses, overrides)
        noises, spread = measure(pool, args.repeats, args.resamples)
        noise_rows.append(noises)
        ratios.append(spread)
        norms.append(norms_of(pool))
        print(f"\n{policy}: p = {pool.correct.float().mean():.3f} on average")
        print(f"{'sampler':<16}{'J':>6}{'noise':>10}{'bias²':>8}{'cosine':>8}")
        for objective, samplers in noises.items():
            for sampler, (relative, bias, cosine) in samplers.items():
                against = relative / samplers["uniform"].relative
                print(f"{sampler:<16}{objective:>6}{against:>10.2f}{bias:>8.3f}{cosine:>8.3f}")
                row = {"noise": against, "bias": bias, "cosine": cosine}
                case = {"policy": name, "objective": objective, "sampler": sampler}
                rows.append(case | {key: round(value, 4) for key, value in row.items()})
        rows.append({"policy": name} | {key: round(v, 4) for key, v in norms[-1].items()})
    line = summed_up(noise_rows, ratios)
    line |= {key: round(median(row_[key] for row_ in norms), 4) for key in norms[0]}
    if args.out:
        args.out.mkdir(parents=True, exist_ok=True)
        text = "".join(f"{json.dumps(row)}\n" for row in [*rows, line])
        (args.out / "results.jsonl").write_text(text)
        draw(line, args.out / "figure.png")
    print(json.dumps(line))
