"""Replays samplers on a model's recorded pass rates, and compares them with uniform budgets.

    python -m experiments.pass_rates.replay TABLE... [--samplers auto "auto power=4" mine.MySampler]

Nothing is trained: a replay measures the gradient's signal per generated token, not accuracy.
"""

import argparse
import sys
from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from pathlib import Path

import numpy as np
import pandas as pd
from transformers import PreTrainedTokenizerBase

from experiments.pass_rates.policy import RecordedPolicy, rows_by_task
from experiments.pass_rates.records import Record, read_records
from experiments.pass_rates.steps import StepResult, measure_step
from rlzoo.config.composition import compose_node
from rlzoo.data.lazy import LazyPrompts, as_lazy
from rlzoo.errors import UserError
from rlzoo.evaluation.statistics import mean_and_margin
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Auto, Sampler, Uniform
from rlzoo.testing.samplers.simulation import SimulatedRun, StepSizes
from rlzoo.types import Prompt
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import build

SHIPPED = sorted(path.stem for path in (conf_dir() / "sampler").glob("*.yaml"))
# These samplers are replayed only if --samplers names them, for the reason that is given.
LEFT_OUT = {"pods": "It generates what uniform does, and saves training passes instead of tokens."}
SAMPLERS = [*(name for name in SHIPPED if name not in LEFT_OUT), "auto discount=0.99", "oracle"]
TOKENIZER = "HuggingFaceTB/SmolLM2-135M-Instruct"
MAX_PROMPT_TOKENS = 1024  # This is rlzoo's default limit for a model from the hub.
NUM_PASSES = 3
MAX_RUN_PASSES = 20  # A table of a training run is replayed for at most so many of its passes.
SOLVABLE_RATE = 0.03  # A task with a higher mean rate counts as solvable.
STARVED_SHARE = 0.2  # A task is starved if it gets less than this part of its share of the groups.
RATIOS = ["signal_first", "signal_later", "mixed_first", "mixed_later", "length"]


@dataclass
class Questions:
    """The records of a table, their prompts, and the sizes of a rollout step."""

    records: list[Record]
    prompts: LazyPrompts
    tokenizer: PreTrainedTokenizerBase
    prompts_per_step: int
    group_size: int

    @property
    def num_passes(self) -> int:
        recorded = min(len(record.num_correct) for record in self.records)
        return min(recorded, MAX_RUN_PASSES) if recorded > 1 else NUM_PASSES


class Oracle(Uniform):
    """Takes the best of as many candidates as `auto` gets, by p (1 - p) per token."""

    pool = Auto().pool

    def __init__(self, policy: RecordedPolicy) -> None:
        self.policy = policy

    def choose(self, prompts: Sequence[Prompt], count: int) -> Sequence[int]:
        rows = self.policy.rows(prompts)
        rates = self.policy.oracle_rates[rows, self.policy.data_pass]
        values = rates * (1 - rates) / self.policy.mean_lengths[rows]
        return [*map(int, np.argsort(-values, kind="stable")[:count])]


def load_questions(path: str, model: str, prompts_per_step: int, group_size: int) -> Questions:
    """Reads a table, and leaves out the questions that are too long for a run."""
    all_records = read_records(path)
    tokenizer = load_tokenizer(model)
    token_ids = tokenizer([x.question for x in all_records], verbose=False).input_ids
    records = []
    prompts = list[Prompt]()
    for record, ids in zip(all_records, token_ids, strict=True):
        if len(ids) <= MAX_PROMPT_TOKENS:
            records.append(record)
            prompts.append(Prompt(str(len(prompts)), record.question, "", token_ids=(*ids,)))
    if len(records) < prompts_per_step:
        raise UserError(
            f"{path} has {len(records)} questions of at most {MAX_PROMPT_TOKENS} tokens, fewer than"
            f" --prompts-per-step {prompts_per_step}. Lower that, or add questions."
        )
    if not any(0 < count < x.num_responses for x in records for count in x.num_correct):
        raise UserError(
            f"{path}: no question has both correct and wrong responses, so there is no signal to"
            " compare. Record more responses, or other questions."
        )
    return Questions(records, as_lazy(prompts), tokenizer, prompts_per_step, group_size)


@cache
def sampler_factory(description: str) -> Callable[[RecordedPolicy, int], Sampler]:
    """Returns what builds a sampler, such as "auto power=4", for a policy and a seed."""
    name, *settings = description.split() or [""]
    if description == "oracle":
        return lambda policy, seed: Oracle(policy)
    if name not in SHIPPED and "." not in name:
        raise UserError(
            f"--samplers {description!r} is unknown. Use {', '.join(SHIPPED)}, oracle, or the"
            " import path of your own class, such as mine.MySampler."
        )
    node = compose_node("sampler", name, [f"sampler.{setting}" for setting in settings])
    seeded = [key for key in node if key == "seed"]
    return lambda policy, seed: build(node, **dict.fromkeys(seeded, seed))


def cache_features(sampler: Auto) -> None:
    """Makes `auto` compute the features of each prompt once, which saves much of the time."""
    compute = sampler.difficulty.features
    features: dict[str, np.ndarray] = {}

    def cached(prompts: Sequence[Prompt]) -> np.ndarray:
        new = [prompt for prompt in prompts if prompt.id not in features]
        features.update(zip((prompt.id for prompt in new), compute(new), strict=True))
        return np.array([features[prompt.id] for prompt in prompts])

    sampler.difficulty.features = cached


def measure(questions: Questions, description: str, seed: int) -> dict[str, float]:
    """Replays one sampler. A pass ends with the tokens that uniform budgets need for one."""
    policy = RecordedPolicy(questions.records, seed)
    sampler = sampler_factory(description)(policy, seed)
    if isinstance(sampler, Auto):
        cache_features(sampler)
    num_passes = questions.num_passes
    group_size = questions.group_size
    # An epoch is one step, so that every sampler sets its budgets in every step.
    step_size = questions.prompts_per_step * group_size
    sizes = StepSizes(step_size, group_size, questions.prompts_per_step)
    max_responses = num_passes * len(questions.records) * group_size
    run = SimulatedRun(
        sampler, policy, questions.prompts, questions.tokenizer, sizes, max_responses, seed
    )
    tokens_per_pass = group_size * policy.mean_lengths.sum()
    first = list[StepResult]()
    later = list[StepResult]()
    while (data_pass := int(run.ledger.tokens / tokens_per_pass)) < num_passes:
        # A sampler that paces itself may have no responses left, although it has tokens.
        if sampler.max_step_ratio is not None and run.ledger.responses >= max_responses:
            break
        policy.move_to(data_pass)
        (later if data_pass else first).append(measure_step(run, policy))
    seen = np.unique(np.concatenate([step.rows for step in first]))
    return {
        **per_token(first, "first"),
        **per_token(later, "later"),
        "length": run.ledger.tokens / run.ledger.responses,
        "trained_first": len(seen) / len(questions.records),
        "starved_tasks": count_starved_tasks(questions.records, policy, first + later),
    }


def per_token(steps: Sequence[StepResult], suffix: str) -> dict[str, float]:
    tokens = sum(step.tokens for step in steps) or np.nan
    return {
        f"signal_{suffix}": sum(step.signal for step in steps) / tokens,
        f"mixed_{suffix}": sum(step.mixed_groups for step in steps) / tokens,
    }


def count_starved_tasks(
    records: Sequence[Record], policy: RecordedPolicy, steps: Sequence[StepResult]
) -> int:
    """Counts the tasks that the model can solve, and that were hardly trained on."""
    visits = np.bincount(np.concatenate([step.rows for step in steps]), minlength=len(records))
    return sum(
        bool(policy.rates[rows].mean() > SOLVABLE_RATE)
        for rows in rows_by_task(records).values()
        if visits[rows].mean() < STARVED_SHARE * visits.mean()
    )


def compare(questions: Questions, descriptions: Sequence[str], num_seeds: int) -> pd.DataFrame:
    """Returns a row for each sampler and seed. `RATIOS` are relative to uniform budgets."""

    @cache
    def over_seeds(description: str) -> pd.DataFrame:
        return pd.DataFrame(measure(questions, description, seed) for seed in range(num_seeds))

    uniform = over_seeds("uniform")[RATIOS]
    results = {x: over_seeds(x).assign(**over_seeds(x)[RATIOS] / uniform) for x in descriptions}
    return pd.concat(results, names=["sampler", "seed"])


def summarize(results: pd.DataFrame) -> pd.DataFrame:
    """Returns each sampler's means over the seeds, with 95% intervals."""
    by_sampler = results.groupby("sampler", sort=False)
    return by_sampler.agg(lambda values: "{:.2f} ± {:.2f}".format(*mean_and_margin(values)))


def parse_arguments(argv: Sequence[str] | None) -> argparse.Namespace:
    parser = argparse.ArgumentParser(
        description=__doc__, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("tables", nargs="+", metavar="TABLE", help="Parquet, JSON lines or CSV")
    parser.add_argument(
        "--samplers",
        nargs="+",
        default=SAMPLERS,
        help=f"names or import paths, with settings; default: all but {', '.join(LEFT_OUT)}",
    )
    parser.add_argument("--seeds", type=int, default=5, help="default: %(default)s")
    parser.add_argument("--prompts-per-step", type=int, default=128, help="default: %(default)s")
    parser.add_argument("--group-size", type=int, default=8, help="default: %(default)s")
    parser.add_argument(
        "--tokenizer",
        default=TOKENIZER,
        help="the model whose tokens `auto` reads; default: %(default)s",
    )
    parser.add_argument("--output", type=Path, help="a CSV file for the results of every seed")
    args = parser.parse_args(argv)
    for name, least in {"seeds": 3, "prompts_per_step": 1, "group_size": 2}.items():
        if getattr(args, name) < least:
            parser.error(f"--{name.replace('_', '-')} must be at least {least}")
    if args.output:
        args.output.parent.mkdir(parents=True, exist_ok=True)
    return args


def main(argv: Sequence[str] | None = None) -> None:
    args = parse_arguments(argv)
    for description in args.samplers:
        sampler_factory(description)  # A misspelt sampler is refused before any replay.
    sizes = args.prompts_per_step, args.group_size
    names = [Path(path).stem for path in args.tables]
    if len({*names}) < len(names):
        names = args.tables
    tables = [load_questions(path, args.tokenizer, *sizes) for path in args.tables]
    results = {}
    for name, questions in zip(names, tables, strict=True):
        results[name] = compare(questions, args.samplers, args.seeds)
        print(f"{name}: {len(questions.records):,} questions, {questions.num_passes} passes")
        print(summarize(results[name]).to_string(), end="\n\n", flush=True)
        if args.output:
            pd.concat(results, names=["table"]).round(3).to_csv(args.output)


if __name__ == "__main__":
    try:
        main()
    except UserError as error:
        sys.exit(f"Error: {error}")
