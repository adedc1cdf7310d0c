"""A sampler that prefers prompts with a high reward variance per generated token."""

import os.path
from collections.abc import Sequence
from typing import Any

import numpy as np
import torch

from rlzoo.migration.component_states import with_initial_values
from rlzoo.samplers.base import Observation, Uniform
from rlzoo.samplers.rates import AcceptRateEstimates
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checks_arguments
from rlzoo.utils.values import AtLeast1, Positive, ShareAbove0

# A prompt's features are counts of its tokens and token pairs, hashed into this many buckets.
NUM_FEATURES = 256
# Each rollout step multiplies the weight of past observations by this factor. It applies to the
# regressions that predict a prompt's difficulty, and to `Auto.sums`.
DECAY = 0.95
# The precision of the Gaussian prior on each regression weight. The intercept's precision is 100
# times smaller.
PRIOR_PRECISION = 0.5
# The maximum number of Newton iterations in one fit of the logistic regression.
NEWTON_STEPS = 20
# A lower bound on a prompt's reward variance, so that its logarithm is finite.
MIN_VARIANCE = 1e-9
# A floor on each prompt's predicted reward variance, as a fraction of the mean over the prompts
# that are predicted together. It applies to rewards that do not judge correctness.
MIN_SHARE = 0.1
# Multiples of this number, modulo 1, cover the unit interval evenly. The sampler uses them in place
# of uniform random numbers.
GOLDEN_RATIO = (5**0.5 - 1) / 2


@checks_arguments
class Auto(Uniform):
    """Chooses prompts with a high reward variance per generated token.

    All chosen prompts get the same number of responses.

    A regression on the prompt's tokens predicts its pass rate p (the fraction of correct responses)
    and the length L of its responses. The predicted p is the mean of a Beta prior, which the
    prompt's own results update. Prompts are sampled without replacement, with probabilities in
    proportion to (E[p (1 - p)] / L)^power (Efraimidis and Spirakis, 2006). If the reward does not
    judge correctness, the variance of the rewards within a group replaces p (1 - p). This sampler
    has no paper.

    Args:
        pool: number of candidates per chosen prompt.
        power: larger values prefer the best candidates more strongly. A very large value chooses
            only the best, and the policy then forgets the others.
        discount: the factor by which a prompt's past results lose weight in each rollout step. They
            count for about 1 / (1 - discount) steps, which should be more than a pass over the
            data.
    """

    per_step = True

    def __init__(
        self, pool: AtLeast1 = 8, power: Positive = 2.0, discount: ShareAbove0 = 0.999
    ) -> None:
        self.pool = pool
        self.power = power
        self.difficulty = Difficulty()
        self.memory = AcceptRateEstimates(discount)
        # The probability with which each chosen prompt was selected, by prompt id.
        self.probabilities: dict[str, float] = {}
        # Running sums for the metric `plan/gain`, the estimated cost saving from choosing prompts;
        # see `updated_sums`.
        self.sums = np.zeros((2, 3))

    def choose(self, prompts: Sequence[Prompt], count: int) -> Sequence[int]:
        self.difficulty.learn_template(prompts)
        a, b, lengths = self.predict(prompts)
        variances = a * b / ((a + b) * (a + b + 1))  # E[p (1 - p)]
        if not self.difficulty.has_verdicts:
            variances = self.difficulty.variances(prompts)
        value = np.maximum(variances, MIN_VARIANCE) / lengths
        gumbel_noise = -np.log(-np.log(np.arange(1, len(prompts) + 1) * GOLDEN_RATIO % 1))
        score = np.log(value) + gumbel_noise / self.power
        # Scores are rounded, so that the order is the same on every machine.
        order = np.argsort(-score.round(9), kind="stable")
        best = order[:count]
        # Record each chosen prompt's probability of being selected, given the highest score among
        # the rejected prompts.
        if count < len(prompts):
            margin = self.power * (np.log(value[best]) - score[order[count]])
            probabilities = -np.expm1(-np.exp(margin.clip(max=99)))
            ids = [prompts[i].id for i in best]
            self.probabilities |= zip(ids, probabilities.tolist(), strict=True)
        return [*map(int, np.sort(best))]

    def predict(self, prompts: Sequence[Prompt]) -> tuple[np.ndarray, np.ndarray, np.ndarray]:
        """Predicts each prompt's accuracy, as Beta(a, b), and its response length.

        Returns a and b of the pass rate's posterior, and the lengths; [P] each.
        """
        rates, lengths = self.difficulty.predict(prompts)
        return *self.memory.posterior([prompt.id for prompt in prompts], rates), lengths

    def observe(self, observation: Observation) -> None:
        self.sums = self.updated_sums(observation)
        # Forget a prompt's selection probability only once its responses are scored. With partial
        # rollouts, some prompts finish in a later step.
        for prompt_id in observation.prompt_ids:
            self.probabilities.pop(prompt_id, None)
        self.memory.observe(observation)
        self.difficulty.observe(observation)

    def updated_sums(self, observation: Observation) -> np.ndarray:
        """Returns decayed running sums of prompt count, reward variance and response length.

        They are the columns of a [2, 3] array.

        Row 0 sums over the chosen prompts. Row 1 estimates the sums over all candidates, by
        weighting each chosen prompt with 1 / (its probability of selection).
        """
        rows = [i for i, group in enumerate(observation.correct) if len(group) > 1]
        weights = [(1, 1 / self.probabilities.get(observation.prompt_ids[i], 1.0)) for i in rows]
        lengths = [np.mean(observation.lengths[i]) for i in rows]
        values = np.array([np.ones(len(rows)), observation.variances[rows], lengths]).T
        return np.asarray(DECAY * self.sums + np.reshape(weights, (-1, 2)).T @ values)

    def metrics(self, observation: Observation) -> dict[str, float]:
        columns = super().metrics(observation)
        count, variance, length = self.updated_sums(observation).T
        if variance.all():
            # The estimated cost of training on the chosen prompts, and the cost of training on all
            # candidate prompts; see docs/formulas.md 9.6.
            chosen, offered = length / np.sqrt(variance * count)
            columns["plan/gain"] = float(offered / chosen)
        return columns

    def estimates(self, prompts: Sequence[Prompt]) -> dict[str, list[float]]:
        a, b, lengths = self.predict(prompts)
        if self.difficulty.has_verdicts:
            return {"accept_rate": (a / (a + b)).tolist(), "length": lengths.tolist()}
        variances = self.difficulty.variances(prompts)
        return {"reward_variance": variances.tolist(), "length": lengths.tolist()}

    def state_dict(self) -> dict[str, Any]:
        state = {"memory": self.memory.state_dict(), "probabilities": dict(self.probabilities)}
        return self.difficulty.state_dict() | state | {"sums": self.sums.tolist()}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        state = with_initial_values(state, Auto.state_dict(self))
        self.difficulty.load_state_dict(state)
        self.memory.load_state_dict(state["memory"])
        self.probabilities = {**state["probabilities"]}
        self.sums = np.array(state["sums"])


class Difficulty:
    """Predicts a prompt's accuracy, response length and reward variance from its tokens.

    Pass rates come from a logistic regression. Linear regressions predict the lengths, and the
    variances if the reward does not judge correctness.

    The regression weights have a Gaussian posterior. Old observations lose weight, so without new
    ones the posterior returns to the prior, under which all prompts are equal.
    """

    # The names of the NumPy attributes that `state_dict` saves.
    ARRAYS = ("precision", "weights", "gram", "moment", "variance_moment")

    def __init__(self) -> None:
        self.prior = np.full(NUM_FEATURES + 2, PRIOR_PRECISION)
        self.prior[0] /= 100
        # The next two arrays are the posterior precision and the posterior mean of the logistic
        # regression's weights.
        self.precision = np.diag(self.prior)
        self.weights = np.zeros(NUM_FEATURES + 2)
        # The linear regressions solve the normal equations: `gram` is X^T X plus the prior, and
        # `moment` and `variance_moment` are X^T y for the lengths and for the variances.
        self.gram = np.diag(self.prior)
        self.moment = np.zeros(NUM_FEATURES + 2)
        self.variance_moment = np.zeros(NUM_FEATURES + 2)
        self.has_verdicts = True  # whether the reward judges correctness
        self.now = 0
        # How many prompt template tokens come before the question, and how many after it.
        self.template: tuple[int, int] | None = None
        # For each data set of a mixture, the numbers of template tokens before and after the
        # question.
        self.source_templates: dict[str | None, tuple[int, int]] = {}

    def learn_template(self, prompts: Sequence[Prompt]) -> None:
        """Finds the template tokens: the prefix and the suffix that all prompts share.

        These tokens are left out of the features, since a long template would hide the differences
        between questions.

        They are found once, or once for each data set of a mixture.
        """
        # With a mixture of data sets, all prompts of one call come from the same data set, so the
        # first prompt tells which.
        source = prompts[0].source if prompts else None
        if self.template is not None or source in self.source_templates:
            return
        ids = [prompt.token_ids for prompt in prompts]
        if len({*ids}) > 1:
            before = len(os.path.commonprefix(ids))
            after = len(os.path.commonprefix([tokens[:before:-1] for tokens in ids]))
            if source is None:
                self.template = before, after
            else:
                self.source_templates[source] = before, after

    def features(self, prompts: Sequence[Prompt]) -> np.ndarray:
        """Returns the feature vectors of the prompts, without their template tokens."""
        templates = (self.source_templates.get(p.source, self.template or (0, 0)) for p in prompts)
        return features(prompts, [*templates])

    def predict(self, prompts: Sequence[Prompt]) -> tuple[np.ndarray, np.ndarray]:
        """Predicts each prompt's accuracy [P] and response length [P] (at least 1 token)."""
        x = self.features(prompts)
        lengths = np.maximum(x @ np.linalg.solve(self.gram, self.moment), 1.0)
        return logistic(x @ self.weights), lengths

    def variances(self, prompts: Sequence[Prompt]) -> np.ndarray:
        """Predicts each prompt's reward variance, [P].

        This serves rewards that give a score without judging correctness.
        """
        x = self.features(prompts)
        variances = x @ np.linalg.solve(self.gram, self.variance_moment)
        return np.asarray(np.maximum(variances, MIN_SHARE * variances.mean()))

    def observe(self, observation: Observation) -> None:
        """Updates the regressions with newly scored responses."""
        num_correct = observation.num_correct
        num_responses = observation.num_responses
        x = self.features(observation.prompts)
        decay = DECAY ** max(0, observation.rollout_step - self.now)
        self.now = max(self.now, observation.rollout_step)
        prior = (1 - decay) * np.diag(self.prior)
        self.gram = decay * self.gram + prior + (x.T * num_responses) @ x
        total_lengths = np.array([sum(lengths) for lengths in observation.lengths])
        self.moment = decay * self.moment + x.T @ total_lengths
        self.has_verdicts = observation.has_verdicts
        if not self.has_verdicts:
            added = x.T @ (num_responses * observation.variances)
            self.variance_moment = decay * self.variance_moment + added
            return

        precision = decay * self.precision + prior
        target = decay * self.precision @ self.weights

        def loss(weights: np.ndarray) -> float:
            z = x @ weights
            penalty = weights @ (precision @ weights / 2 - target)
            return float((num_responses * np.logaddexp(0, z) - num_correct * z).sum() + penalty)

        def hessian(rates: np.ndarray) -> np.ndarray:
            return np.asarray(precision + (x.T * (num_responses * rates * (1 - rates))) @ x)

        weights = self.weights
        step = np.ones(1)
        current = loss(self.weights)
        for _ in range(NEWTON_STEPS):
            if np.abs(step).max() < 1e-6:
                break
            rates = logistic(x @ weights)
            residuals = num_correct - num_responses * rates
            gradient = x.T @ residuals + target - precision @ weights
            step = np.linalg.solve(hessian(rates), gradient)
            # Halve the step until the loss does not rise. If all responses so far were correct, or
            # all wrong, the curvature is near 0 and a full Newton step overshoots.
            while (new := loss(weights + step)) > current + 1e-9 * (1 + abs(current)):
                step /= 2
            weights = weights + step
            current = new
        self.precision = hessian(logistic(x @ weights))
        self.weights = weights

    def state_dict(self) -> dict[str, Any]:
        arrays = {name: torch.from_numpy(getattr(self, name).copy()) for name in self.ARRAYS}
        state = {"now": self.now, "template": self.template, "has_verdicts": self.has_verdicts}
        return state | arrays | {"source_templates": dict(self.source_templates)}

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.now = state["now"]
        self.template = state["template"]
        self.source_templates = dict(state["source_templates"])
        self.has_verdicts = state["has_verdicts"]
        for name in self.ARRAYS:
            setattr(self, name, state[name].numpy().copy())


def logistic(x: np.ndarray) -> np.ndarray:
    return np.asarray(1 / (1 + np.exp(-x)))


def features(prompts: Sequence[Prompt], templates: Sequence[tuple[int, int]]) -> np.ndarray:
    """Returns the feature vector of each prompt, [P, NUM_FEATURES + 2].

    It holds a constant, the log length of the question, and hashed token counts.

    Both single tokens and pairs of adjacent tokens are counted. The counts are scaled so that their
    square roots, which are the features, form a unit vector.

    Args:
        templates: for each prompt, the numbers of template tokens at its start and at its end.
    """
    table = np.zeros((len(prompts), NUM_FEATURES + 2))
    for row, prompt, (before, after) in zip(table, prompts, templates, strict=True):
        ids = np.array(prompt.token_ids[before : len(prompt.token_ids) - after], np.uint64)
        pairs = ids[:-1] * np.uint64(31) + ids[1:] + np.uint64(7)
        for keys, weight in ((ids, 1.0), (pairs, 0.5)):
            hashes = (keys * np.uint64(2654435761) % np.uint64(2**32)) % np.uint64(NUM_FEATURES)
            row[2:] += weight * np.bincount(hashes.astype(int), minlength=NUM_FEATURES)
        row[2:] = np.sqrt(row[2:] / max(row[2:].sum(), 1.0))
        row[:2] = 1.0, np.log(max(len(ids), 1)) - 3.0
    return table
