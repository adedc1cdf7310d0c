"""The weight of a prompt in a run, as a function of its accuracy, estimated from rollouts.

docs/formulas.md 9.5 defines it: the expected gradient of a prompt is omega(p) times the gradient of
its accuracy p, whatever the budgets.
"""

from collections import Counter
from collections.abc import Mapping, Sequence
from pathlib import Path
from typing import Any, NamedTuple

import numpy as np
import pyarrow.parquet as pq
import torch
from hydra.errors import InstantiationException
from hydra.utils import instantiate
from matplotlib.figure import Figure
from omegaconf import DictConfig
from torch import Tensor
from torch.distributions import Binomial

from rlzoo.algos.base import PolicyAlgorithm
from rlzoo.errors import UserError
from rlzoo.learning.advantages import response_advantages
from rlzoo.loop import planning
from rlzoo.report.plots import BLUE, GREY, ORANGE
from rlzoo.report.runs import numbered_files, read_groups
from rlzoo.samplers.rates import INITIAL_MOMENTS, beta_parameters, moments
from rlzoo.types import Prompt, Rollouts

RATES = torch.arange(1, 20, dtype=torch.float64) / 20
NUM_RESAMPLES = 200  # of the bootstrap
MIN_SHARE = 0.002  # of the prompts around a rate, below which its weight is not estimated
MIN_GROUPS = 200  # for the picture and the page of a run


class PromptWeights(NamedTuple):
    """[K] each, by rate. Weights are relative, with mean 1 over the prompts."""

    rates: Tensor
    prompts: Tensor  # share of the prompts around this rate
    weights: Tensor  # NaN where there are hardly any prompts
    low: Tensor  # 95% interval over groups
    high: Tensor
    predicted: Tensor | None  # for the algorithm with equal budgets


class Groups(NamedTuple):
    """G kinds of groups in a run's rollouts; [G] float64 each."""

    correct: Tensor  # number of correct responses, those of pilots included
    wrong: Tensor
    correct_advantage: Tensor  # summed over the group's correct responses
    wrong_advantage: Tensor
    num_groups: Tensor  # of this kind


def objective(
    run_dir: Path, algo: PolicyAlgorithm | None = None, at_least: int = 1
) -> PromptWeights:
    """Estimates the weights from all rollouts in a run directory.

    Args:
        algo: the algorithm of the run, for the prediction.
        at_least: minimum number of groups.

    Raises:
        UserError: there are fewer groups, or none with advantages.
    """
    groups, sizes = load_groups(run_dir / "rollouts")
    total = int(groups.num_groups.sum())
    if total < at_least:
        raise UserError(f"{run_dir}/rollouts has {total} groups, fewer than {at_least}.")
    num_correct = groups.correct.numpy()
    num_wrong = groups.wrong.numpy()
    prior = beta_parameters(
        INITIAL_MOMENTS + moments(num_correct, num_correct + num_wrong, groups.num_groups.numpy())
    )
    weights, mass = omega(groups, prior, RATES)
    share = mass / mass.sum()
    is_estimated = share >= MIN_SHARE

    def relative(values: Tensor) -> Tensor:
        mean = (share * values)[is_estimated].sum() / share[is_estimated].sum()
        return torch.where(is_estimated, values / mean, torch.nan)

    probabilities = (groups.num_groups / total).numpy()
    counts = np.random.default_rng(0).multinomial(total, probabilities, NUM_RESAMPLES)
    resamples = [groups._replace(num_groups=torch.from_numpy(n).double()) for n in counts]
    values = torch.stack([relative(omega(resample, prior, RATES)[0]) for resample in resamples])
    low, high = torch.full((2, len(RATES)), torch.nan, dtype=weights.dtype)
    quantiles = np.nanquantile(values[:, is_estimated], [0.025, 0.975], axis=0)
    low[is_estimated], high[is_estimated] = torch.from_numpy(quantiles)
    credit = credit_by_correct(algo, next(iter(sizes))) if algo and len(sizes) == 1 else None
    predicted = None if credit is None else relative(omega_uniform(*credit, RATES))
    return PromptWeights(RATES, share, relative(weights), low, high, predicted)


def load_groups(folder: Path) -> tuple[Groups, set[int]]:
    """The groups of all rollout steps, equal ones counted, and their sizes."""
    steps = [(step, 1, path) for step, path in numbered_files(folder)]
    plans = [(step, 0, path) for step, path in numbered_files(folder, "pilots")]  # before the step
    pilots: dict[str, tuple[int, int]] = {}  # correct and all, by prompt, of the latest plan
    counts = Counter[tuple[float, ...]]()
    sizes = set[int]()
    if steps and None in pq.read_table(steps[0][2], columns=["verdict"])["verdict"].to_pylist():
        raise UserError(f"{folder} has no accuracies: the reward of the run is only a number.")
    for _, is_step, path in sorted(plans + steps):
        groups = read_groups(path)
        if not is_step:
            pilots = {group.prompt_id: (group.num_correct, group.size) for group in groups}
        elif "advantage" in pq.read_schema(path).names:
            for prompt_id, num_correct, size, *credit in groups:
                pilot_correct, num_pilots = pilots.get(prompt_id, (0, 0))
                num_wrong = size - num_correct + num_pilots - pilot_correct
                key = (num_correct + pilot_correct, num_wrong, *credit)
                counts[tuple(round(float(value), 6) for value in key)] += 1
                sizes.add(size)
    if not counts or any(np.isnan(key).any() for key in counts):
        raise UserError(
            f"{folder} has no rollouts with advantages: callbacks.rollout_log.rollouts_every is 0,"
            " or the algorithm has no advantages."
        )
    columns = torch.tensor([*counts], dtype=torch.float64).T
    num_groups = torch.tensor([*counts.values()], dtype=torch.float64)
    return Groups(columns[0], columns[1], columns[2], columns[3], num_groups), sizes


def credit_by_correct(algo: PolicyAlgorithm, size: int) -> tuple[Tensor, Tensor] | None:
    """Summed advantages of correct and of wrong responses, [size + 1] each, by number of correct
    responses in a group; None if they depend on anything else."""
    if algo.credit_scores or algo.kl_in_reward or not algo.uses_advantages:
        return None
    counts = [*range(size + 1)]
    alone = summed_advantages(algo, counts, size)
    with_others = summed_advantages(algo, [*counts, 0, 0], size)
    if not torch.allclose(alone, with_others[:, : size + 1], atol=1e-5):
        return None  # whitened over the rollout step
    return alone[0], alone[1]


def summed_advantages(algo: PolicyAlgorithm, num_correct: Sequence[int], size: int) -> Tensor:
    """[2, G] of correct and wrong responses, for groups with these numbers of correct ones."""
    correct = torch.cat([torch.arange(size) < count for count in num_correct])
    rollouts = Rollouts(
        prompts=[Prompt(str(i), "", "", token_ids=(0,)) for i in range(len(num_correct))],
        group_ids=torch.arange(len(num_correct)).repeat_interleave(size),
        responses=[torch.zeros(1, dtype=torch.long)] * len(correct),
        engine_logprobs=[torch.zeros(1)] * len(correct),
        truncated=torch.zeros(len(correct), dtype=torch.bool),
        rewards=correct.float(),
        verdicts=correct.to(torch.int8),
        policy_version=0,
        rollout_step=0,
    )
    planning.training_groups(algo, rollouts)
    advantages = response_advantages(rollouts, planning.credit(algo, rollouts)).double()
    sums = torch.zeros(2, len(num_correct), dtype=torch.float64)
    sums[0].index_add_(0, rollouts.group_ids, advantages * correct)
    sums[1].index_add_(0, rollouts.group_ids, advantages * ~correct)
    return sums


def algorithm_of(settings: Mapping[str, Any]) -> PolicyAlgorithm | None:
    """The algorithm of a run's configuration, without models; None for supervised training.

    Raises:
        UserError: its class cannot be imported, such as one of a notebook.
    """
    cfg = DictConfig(dict(settings))
    try:
        algo = instantiate(cfg.algo)
    except InstantiationException as error:
        raise UserError(f"algo._target_={cfg.algo._target_} cannot be built: {error}") from error
    return algo if isinstance(algo, PolicyAlgorithm) else None


def objective_if_known(run_dir: Path, settings: Mapping[str, Any]) -> PromptWeights | None:
    """The weights and the prediction for a run's configuration; None if there are few groups."""
    try:
        algo = algorithm_of(settings)
    except UserError:
        algo = None  # only the prediction needs it
    try:
        return objective(run_dir, algo, MIN_GROUPS)
    except UserError:
        return None


def plot_objective(run_dir: Path, result: PromptWeights) -> None:
    """Writes `objective.png`, 700 x 450 pixels."""
    rates, prompts, weights, low, high, predicted = result
    figure = Figure(figsize=(7, 4.5), dpi=100, layout="constrained")
    axes = figure.subplots()
    background = axes.twinx()
    background.bar(rates.numpy(), prompts.numpy(), width=0.04, color="#e3e6ea", zorder=1)
    background.set(ylabel="share of prompts (bars)", ylim=(0, 2.5 * float(prompts.max())))
    axes.set_zorder(background.get_zorder() + 1)
    axes.patch.set_visible(False)
    axes.fill_between(rates, low, high, color=BLUE, alpha=0.2, linewidth=0, label="95% interval")
    axes.plot(rates, weights, "o-", color=BLUE, markersize=4, label="this run")
    if predicted is not None:
        axes.plot(rates, predicted, "--", color=ORANGE, label="predicted")
    axes.axhline(1, color=GREY, linewidth=0.8)
    axes.set(xlabel="accuracy of a prompt, p", ylabel="weight of a prompt, ω(p)")
    axes.set_title(run_dir.resolve().name)
    axes.set_ylim(bottom=min(0.0, float(np.nanmin(weights))))
    axes.legend(frameon=False)
    figure.savefig(run_dir / "objective.png")


def omega(groups: Groups, prior: tuple[float, float], rates: Tensor) -> tuple[Tensor, Tensor]:
    """Weight omega(p) of a prompt in the objective, by its accept rate p (docs/formulas.md 9.5).

    The expected gradient of a prompt is omega(p) grad p, whatever advantages and budgets are, as
    long as they follow from rewards. With A+ and A- the summed advantages of correct and wrong
    responses, omega(p) = E[(1 - p) A+ - p A-] / (p (1 - p)).

    The accept rate of a group is unknown, and an estimate from its rewards would correlate with its
    advantages. So each group counts at every rate, weighted by its posterior density there.

    Args:
        prior: a and b of the Beta distribution of all prompts' accept rates.
        rates: [K] in (0, 1).

    Returns:
        [K] omega and [K] density of prompts at these rates.
    """
    a = groups.correct[:, None] + prior[0]
    b = groups.wrong[:, None] + prior[1]
    log_norm = torch.lgamma(a) + torch.lgamma(b) - torch.lgamma(a + b)
    density = ((a - 1) * rates.log() + (b - 1) * (1 - rates).log() - log_norm).exp()  # [G, K]
    weights = groups.num_groups[:, None] * density
    correct = groups.correct_advantage[:, None]
    wrong = groups.wrong_advantage[:, None]
    signal = (1 - rates) * correct - rates * wrong
    mass = weights.sum(0)
    return (weights * signal).sum(0) / mass / (rates * (1 - rates)), mass / groups.num_groups.sum()


def omega_uniform(correct_advantage: Tensor, wrong_advantage: Tensor, rates: Tensor) -> Tensor:
    """[K] exact omega(p) if every prompt gets n responses.

    Args:
        correct_advantage, wrong_advantage: [n + 1] summed advantages of the correct and of the
            wrong responses in a group with 0 to n correct ones.
        rates: [K] in (0, 1).
    """
    num_correct = torch.arange(len(correct_advantage), dtype=torch.float64)[:, None]
    probabilities: Tensor = Binomial(len(correct_advantage) - 1, rates).log_prob(num_correct).exp()
    signal = (1 - rates) * correct_advantage[:, None] - rates * wrong_advantage[:, None]
    return (probabilities * signal).sum(0) / (rates * (1 - rates))
