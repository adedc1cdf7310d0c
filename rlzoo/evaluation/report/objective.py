"""Estimates from a run's rollouts how strongly training weights prompts of each accuracy.

docs/formulas.md 9.5 defines the weight omega(p): the expected gradient of a prompt is omega(p)
times the gradient of its accuracy p, whatever the budgets. Responses that `extend_rollouts` has
added are left out.
"""

import math
from collections import Counter
from pathlib import Path
from typing import NamedTuple

import numpy as np
import torch
from matplotlib.figure import Figure
from torch import Tensor
from torch.distributions import Binomial

from rlzoo.errors import UserError
from rlzoo.evaluation.report.plots import BLUE, GREY, ORANGE
from rlzoo.evaluation.report.steps import has_verdict, step_groups
from rlzoo.evaluation.report.stored_files import numbered_files
from rlzoo.samplers.rates import INITIAL_MOMENTS, beta_parameters, moments
from rlzoo.utils.own_files import own_write

RATES = torch.arange(1, 20, dtype=torch.float64) / 20
NUM_RESAMPLES = 200  # number of bootstrap resamples
# The training weight at a given accuracy is estimated only if at least this fraction of all prompts
# is near that accuracy.
MIN_SHARE = 0.002
# The minimum number of response groups that a run needs for the plot of prompt weight against
# accuracy, in `objective.png` and in the report.
MIN_GROUPS = 200
# The theoretical prompt weights assume that a group's advantages depend only on its number of
# correct responses. The weights are computed only if this assumption holds for at least this
# fraction of the groups.
MIN_REGULAR = 0.95


class PromptWeights(NamedTuple):
    """The weight that training gives a prompt, as a function of the prompt's accuracy.

    The function is evaluated at K accuracies, `rates`. Every tensor is [K]. Weights are relative:
    their mean over the prompts is 1.
    """

    rates: Tensor
    # The fraction of prompts whose accuracy is near each value of `rates`.
    prompts: Tensor
    # The estimated weight at each accuracy. It is NaN if too few prompts have that accuracy.
    weights: Tensor
    low: Tensor  # `low` and `high` bound the 95% interval, by a bootstrap over groups.
    high: Tensor
    # The weights that the algorithm should give in theory, if all prompts got equally many
    # responses.
    predicted: Tensor | None


class Groups(NamedTuple):
    """Statistics of a run's response groups.

    Groups with equal counts and advantages are merged, which leaves G distinct entries.

    Every tensor is [G] float64.
    """

    # The number of correct responses, including pilot responses, which a sampler generates to
    # estimate the prompt's difficulty.
    correct: Tensor
    wrong: Tensor
    # the sum of the advantages of the group's correct responses
    correct_advantage: Tensor
    wrong_advantage: Tensor
    # how many of the run's groups have exactly these response counts and advantage sums
    num_groups: Tensor


class Outcome(NamedTuple):
    """Summarizes one group of responses: how many are correct, and their summed advantages."""

    size: int
    num_correct: int
    # the sum of the advantages of the group's correct responses
    correct_advantage: float
    wrong_advantage: float


def objective(run_dir: Path, at_least: int = 1) -> PromptWeights:
    """Estimates the weight of a prompt by its accuracy, from all rollouts in a run directory.

    Args:
        at_least: minimum number of groups.

    Raises:
        UserError: the run has fewer than `at_least` groups, no advantages or no accuracies.
    """
    groups, outcomes = load_groups(run_dir / "rollouts")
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
    advantages = advantages_by_correct(outcomes)
    predicted = None if advantages is None else relative(omega_uniform(*advantages, RATES))
    return PromptWeights(RATES, share, relative(weights), low, high, predicted)


def load_groups(folder: Path) -> tuple[Groups, Counter[Outcome]]:
    """Reads the response groups of all rollout steps, and counts groups with equal statistics.

    `Groups` also counts the sampler's pilot responses. An `Outcome` describes the group as it was
    trained on, so it has only the pilots that were reused for training.
    """
    steps = [(step, 1, file) for step, file in numbered_files(folder)]
    pilot_files = [(step, 0, file) for step, file in numbered_files(folder, "pilots")]
    # Maps each prompt to (correct, total) among its latest pilot responses, which the sampler
    # generates to estimate the prompt's difficulty.
    pilots: dict[str, tuple[int, int]] = {}
    exact_counts = Counter[tuple[float, ...]]()
    outcomes = Counter[Outcome]()
    labels = (has_verdict(file.summary, x).any() for *_, file in steps for x in ("right", "wrong"))
    if steps and not any(labels):
        raise UserError(
            f"{folder} has no accuracies: the run's reward gives no correctness labels."
        )
    # Sorting puts a step's pilot responses before its training responses. The sampler generates
    # pilot responses to estimate a prompt's difficulty.
    for _, is_step, file in sorted(pilot_files + steps, key=lambda item: item[:2]):
        groups = step_groups(file)
        if not is_step:
            pilots = {group.prompt_id: (group.num_correct, group.size) for group in groups}
        elif "advantage" in file.columns:
            for prompt_id, num_correct, size, _, *advantages in groups:
                pilot_correct, num_pilots = pilots.get(prompt_id, (0, 0))
                num_wrong = size - num_correct + num_pilots - pilot_correct
                exact_counts[num_correct + pilot_correct, num_wrong, *advantages] += 1
                outcomes[Outcome(size, num_correct, *advantages)] += 1
    counts = Counter[tuple[float, ...]]()
    for key, count in exact_counts.items():
        counts[tuple(round(float(value), 6) for value in key)] += count
    has_advantages = any(x.correct_advantage or x.wrong_advantage for x in outcomes)
    if not has_advantages or any(np.isnan(key).any() for key in counts):
        raise UserError(
            f"{folder} has no rollouts with advantages: callbacks.rollout_log.rollouts_every is 0,"
            " all advantages are 0, or the algorithm has no advantages."
        )
    columns = torch.tensor([*counts], dtype=torch.float64).T
    num_groups = torch.tensor([*counts.values()], dtype=torch.float64)
    return Groups(columns[0], columns[1], columns[2], columns[3], num_groups), outcomes


def advantages_by_correct(outcomes: Counter[Outcome]) -> tuple[Tensor, Tensor] | None:
    """Tabulates a group's summed advantages by its number of correct responses.

    Returns the sums over correct and over wrong responses, [size + 1] each.

    Returns None if groups differ in size, if some number of correct responses never occurred, or if
    advantages depend on anything else. A few groups may deviate, such as those with an unverifiable
    response.
    """
    size, *other_sizes = {outcome.size for outcome in outcomes}
    usual = dict[int, Outcome]()
    for outcome, _ in outcomes.most_common():
        usual.setdefault(outcome.num_correct, outcome)
    num_regular = sum(
        count
        for outcome, count in outcomes.items()
        # The tolerance allows for rounding errors in the advantages.
        if math.dist(outcome, usual[outcome.num_correct]) < 1e-4
    )
    if other_sizes or len(usual) <= size or num_regular < MIN_REGULAR * outcomes.total():
        return None
    sums = [(x.correct_advantage, x.wrong_advantage) for x in sorted(usual.values())]
    correct, wrong = torch.tensor(sums, dtype=torch.float64).T
    return correct, wrong


def objective_if_known(run_dir: Path) -> PromptWeights | None:
    """Estimates how training weights prompts by accuracy, or returns None if it cannot.

    That happens if the run has too few groups, no advantages or no accuracies. See `objective`.
    """
    try:
        return objective(run_dir, MIN_GROUPS)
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
    axes.set_title(run_dir.resolve().name, parse_math=False)
    axes.set_ylim(bottom=min(0.0, float(np.nanmin(weights))))
    axes.legend(frameon=False)
    with own_write(run_dir, "objective.png") as partial:
        figure.savefig(partial, format="png")


def omega(groups: Groups, prior: tuple[float, float], rates: Tensor) -> tuple[Tensor, Tensor]:
    """Estimates omega(p), the gradient weight of a prompt with accuracy (pass rate) p.

    See docs/formulas.md 9.5.

    The expected gradient of a prompt is omega(p) grad p for any advantages and budgets, as long as
    both are determined by rewards. With A+ and A- the summed advantages of correct and wrong
    responses, omega(p) = E[(1 - p) A+ - p A-] / (p (1 - p)).

    The pass rate of a group is unknown, and an estimate from its rewards would correlate with its
    advantages. So each group counts at every rate, weighted by its posterior density there.

    Args:
        prior: the parameters a and b of the Beta distribution of all prompts' pass rates.
        rates: [K] the pass rates at which to estimate omega, in (0, 1).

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
    """Computes the exact prompt weight omega(p) at each accuracy p, for equal group sizes.

    Every prompt gets n responses. The result is [K].

    Args:
        correct_advantage, wrong_advantage: [n + 1] summed advantages of the correct and of the
            wrong responses in a group with 0 to n correct ones.
        rates: [K] the pass rates at which to compute omega, in (0, 1).
    """
    num_correct = torch.arange(len(correct_advantage), dtype=torch.float64)[:, None]
    probabilities: Tensor = Binomial(len(correct_advantage) - 1, rates).log_prob(num_correct).exp()
    signal = (1 - rates) * correct_advantage[:, None] - rates * wrong_advantage[:, None]
    return (probabilities * signal).sum(0) / (rates * (1 - rates))
