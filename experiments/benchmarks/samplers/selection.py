"""How many times fewer tokens `sampler=auto` should need than uniform budgets, on paper.

    rlzoo bench selection tiny RUN/policy ... [--overrides data.levels=[3]]

Each policy answers prompts, which teaches `auto` as training does, and then answers others: those
that `auto` chooses, and as many at random. With v = p (1 - p) and responses of c tokens, a step's
gradient over its noise is as sqrt(v) (docs/formulas.md 9.6), so tokens to the same end are as
c / sqrt(v). The last line is JSON: `spread`, the standard deviation of p over the prompts, and
`predicted`, both as means over the policies. If the reward is only a number, p is a prompt's mean
reward and v the variance of its rewards.
"""

import argparse
import json
import math
from typing import NamedTuple

import numpy as np
from hydra.utils import instantiate

from rlzoo.config.assembly.resolve import resolve_data
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError, check_at_least
from rlzoo.evaluation.model import candidate, sampling_params
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Auto
from rlzoo.samplers.base import Observation, successes
from rlzoo.types import Rollouts

FIRST = 4  # responses to a prompt that `auto` learns from


class Kind(NamedTuple):
    """What some prompts are like."""

    value: float  # mean of p (1 - p)
    spread: float  # standard deviation of p
    length: float  # mean tokens of a response

    @classmethod
    def of(cls, rollouts: Rollouts) -> Kind:
        """Unbiased, from equally many responses to each prompt."""
        values = successes(rollouts) if rollouts.has_verdicts else rollouts.rewards
        groups = values.double().numpy().reshape(len(rollouts.prompts), -1)
        noise = groups.var(axis=1, ddof=1).mean()
        between = groups.mean(axis=1).var(ddof=1) - noise / groups.shape[1]
        length = rollouts.lengths.double().mean()
        return cls(float(noise), float(max(between, 0.0) ** 0.5), float(length))


def predicted(chosen: Kind, usual: Kind) -> float:
    """Tokens with usual prompts over those with chosen ones, to the same end."""
    if usual.value == 0:
        raise UserError(
            "All responses to each of the random prompts have the same result, so there is nothing"
            " to compare the chosen prompts with. Raise --prompts or --responses, or name data of"
            " another difficulty after --overrides."
        )
    return usual.length / chosen.length * math.sqrt(chosen.value / usual.value)


def kinds(policy: str, overrides: list[str], prompts: int, responses: int) -> tuple[Kind, Kind]:
    """The prompts that `auto` chooses, and those that it chooses from."""
    path = f"model.path={policy}"  # last, since the overrides may choose a file of conf/model
    cfg = compose_config(["engine=transformers", f"model={policy}", *overrides, path], "train")
    resolve_data(cfg)
    tokenizer = load_tokenizer(policy)
    auto = Auto()
    source = instantiate(cfg.data)
    longest = cfg.datamodule.max_prompt_tokens
    prompts_ = source.template.encode(source.load("train"), tokenizer, longest, "drop")
    count = 4 * prompts
    check_at_least("the number of questions", len(prompts_), count + auto.pool * prompts)
    shuffled = [prompts_[i] for i in np.random.default_rng(cfg.seed).permutation(len(prompts_))]
    first_prompts = shuffled[:count]
    others = shuffled[count : count + auto.pool * prompts]
    auto.difficulty.learn_template(others)  # as `choose` does in a run, before any observation
    params = sampling_params(cfg.datamodule, tokenizer)
    with candidate(cfg, tokenizer, ProgressBars()) as generator:
        first = generator.generate(
            first_prompts, [FIRST] * len(first_prompts), "val", 0, params=params
        )
        auto.observe(Observation.from_rollouts(first))
        chosen = [others[i] for i in auto.choose(others, prompts)]
        drawn = [
            generator.generate(subset, [responses] * prompts, "val", 0, params=params)
            for subset in (chosen, others[:prompts])
        ]
    its, usual = map(Kind.of, drawn)
    return its, usual


def main(argv: list[str]) -> None:
    parser = argparse.ArgumentParser(prog="rlzoo bench selection")
    parser.add_argument("policies", nargs="+", help='"tiny", model directories or hub names')
    parser.add_argument("--overrides", nargs="*", default=[], help="more of rlzoo's command line")
    parser.add_argument("--prompts", type=int, default=128, help="that are chosen")
    parser.add_argument("--responses", type=int, default=8, help="to each, to judge the choice by")
    args = parser.parse_args(argv)
    check_at_least("--prompts", args.prompts, 2)
    check_at_least("--responses", args.responses, 2)
    print(f"{'policy':<24}{'spread of p':>12}{'p (1 - p)':>16}{'tokens':>16}{'predicted':>11}")
    rows = []
    for policy in args.policies:
        its, usual = kinds(policy, args.overrides, args.prompts, args.responses)
        rows.append((usual.spread, predicted(its, usual)))
        print(
            f"{policy[-23:]:<24}{usual.spread:>12.2f}{usual.value:>9.3f} → {its.value:.3f}"
            f"{usual.length:>9.1f} → {its.length:.1f}{rows[-1][1]:>11.2f}"
        )
    spread, gain = np.mean(rows, axis=0)
    print(json.dumps({"spread": round(float(spread), 3), "predicted": round(float(gain), 3)}))
