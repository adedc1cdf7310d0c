"""Two samplers after papers, written with public names only."""

import numpy as np

from rlzoo.samplers import Sampler, round_to_total


class Counting(Sampler):
    """Keeps a Beta posterior of each prompt's pass rate."""

    per_step = True

    def __init__(self):
        self.counts = {}

    def observe(self, observation):
        for prompt_id, group in zip(observation.prompt_ids, observation.correct, strict=True):
            correct, wrong = self.counts.get(prompt_id, (0, 0))
            self.counts[prompt_id] = correct + sum(group), wrong + len(group) - sum(group)

    def posteriors(self, prompt_ids):
        """Returns the [P] parameters a and b, under a uniform prior."""
        return 1.0 + np.array([self.counts.get(x, (0, 0)) for x in prompt_ids]).T


class HORA(Counting):
    """After arXiv:2605.07114: a second round goes where another correct response is most likely."""

    max_rounds = 2

    def allocate(self, prompt_ids, total, round_=0):
        if round_ == 0:
            self.counts = {}
            return round_to_total(np.ones(len(prompt_ids)), total // 2)
        a, b = self.posteriors(prompt_ids)
        budgets = np.zeros(len(prompt_ids), int)
        all_wrong = np.ones(len(prompt_ids))
        for _ in range(total):
            hit = a / (a + b + budgets)
            best = (all_wrong * hit).argmax()
            all_wrong[best] *= 1 - hit[best]
            budgets[best] += 1
        return budgets

    def done(self, prompt_id):
        return False


class CERO(Counting):
    """After arXiv:2606.05606: a prompt gets responses while they are worth a price.

    The price follows the spending, so that steps have `total` responses on average.
    """

    max_step_ratio = 2.0

    def __init__(self):
        super().__init__()
        self.price = 0.1

    def allocate(self, prompt_ids, total, round_=0):
        a, b = self.posteriors(prompt_ids)
        variances = a * b / (a + b) / (a + b + 1)
        most = 2 * total // len(prompt_ids)
        budgets = np.ceil(2 * np.log(variances / self.price) / variances).clip(0, most)
        self.price *= np.exp(0.3 * (budgets.sum() / total - 1))
        return budgets

    def state_dict(self):
        return {"price": float(self.price), "counts": self.counts}

    def load_state_dict(self, state):
        self.price = state["price"]
        self.counts = state["counts"]
