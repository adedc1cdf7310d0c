"""Twelve samplers with one mistake each, written by a model that had not seen `check_sampler`."""

from collections import defaultdict

import numpy as np
import torch

from rlzoo.samplers import Sampler, round_to_total


class PassRates(Sampler):
    """A correct base class that tracks each prompt's pass rate and allocates uniformly."""

    def __init__(self):
        self.counts = {}

    def observe(self, observation):
        for prompt_id, group in zip(observation.prompt_ids, observation.correct, strict=True):
            correct, seen = self.counts.get(prompt_id, (0, 0))
            self.counts[prompt_id] = [correct + int(sum(group)), seen + len(group)]

    def rates(self, prompt_ids):
        counts = [self.counts.get(prompt_id, (0, 0)) for prompt_id in prompt_ids]
        return np.array([(correct + 1) / (seen + 2) for correct, seen in counts])

    def allocate(self, prompt_ids, total, round_=0):
        return round_to_total(np.ones(len(prompt_ids)), total)

    def state_dict(self):
        return {"counts": {key: list(value) for key, value in self.counts.items()}}

    def load_state_dict(self, state):
        self.counts = {key: list(value) for key, value in state["counts"].items()}


class FailureShare(PassRates):
    """Rounds each budget on its own, so the budgets don't always sum to the total."""

    def allocate(self, prompt_ids, total, round_=0):
        weights = 1.5 - self.rates(prompt_ids)
        return [round(float(share)) for share in total * weights / weights.sum()]


class Thompson(PassRates):
    """Draws from an unseeded random generator, so the ranks disagree on the budgets."""

    def allocate(self, prompt_ids, total, round_=0):
        rates = self.rates(prompt_ids)
        draws = np.random.default_rng().beta(4 * rates + 1, 4 * (1 - rates) + 1)
        return round_to_total(np.sqrt(draws * (1 - draws)), total, 2)


class InversePassRate(Sampler):
    """Divides by the pilot pass rate, which is zero for a prompt that no pilot solves."""

    pilots = 4

    def __init__(self):
        self.rates = {}

    def observe(self, observation):
        if observation.pilots:
            rates = observation.num_correct / observation.num_responses.clip(1)
            self.rates.update(zip(observation.prompt_ids, rates.tolist(), strict=True))

    def allocate(self, prompt_ids, total, round_=0):
        rates = np.array([self.rates.get(prompt_id, 0.5) for prompt_id in prompt_ids])
        return round_to_total(1 / np.sqrt(rates), total, 2)

    def state_dict(self):
        return {"rates": dict(self.rates)}

    def load_state_dict(self, state):
        self.rates = dict(state["rates"])


class SmoothedDifficulty(Sampler):
    """Saves its difficulties but never loads them, so a resumed run forgets what it learned."""

    def __init__(self, decay=0.7):
        self.decay = decay
        self.difficulty = {}

    def observe(self, observation):
        for prompt_id, group in zip(observation.prompt_ids, observation.correct, strict=True):
            if group:
                old = self.difficulty.get(prompt_id, 0.5)
                new = 1 - sum(group) / len(group)
                self.difficulty[prompt_id] = self.decay * old + (1 - self.decay) * new

    def allocate(self, prompt_ids, total, round_=0):
        weights = [0.1 + self.difficulty.get(prompt_id, 0.5) for prompt_id in prompt_ids]
        return round_to_total(np.array(weights), total, 2)

    def state_dict(self):
        return {"difficulty": dict(self.difficulty)}


class LeastVisited(Sampler):
    """Puts a defaultdict with a lambda in its state, so saving a checkpoint fails."""

    def __init__(self):
        self.stats = defaultdict(lambda: {"visits": 0})

    def observe(self, observation):
        for prompt_id in observation.prompt_ids:
            self.stats[prompt_id]["visits"] += 1

    def allocate(self, prompt_ids, total, round_=0):
        visits = np.array([self.stats[prompt_id]["visits"] for prompt_id in prompt_ids])
        return round_to_total(1 / np.sqrt(1 + visits), total, 2)

    def state_dict(self):
        return {"stats": self.stats}

    def load_state_dict(self, state):
        self.stats.clear()
        self.stats.update(state["stats"])


class Frontier(PassRates):
    """Returns the chosen prompts themselves from `choose` instead of their indices."""

    pool = 4

    def choose(self, prompts, count):
        distances = np.abs(self.rates([prompt.id for prompt in prompts]) - 0.5)
        return [prompts[i] for i in np.argsort(distances, kind="stable")[:count]]


class MixedGroups(PassRates):
    """Returns one flag per prompt from `keep` instead of one per response."""

    def keep(self, rollouts):
        groups = rollouts.group_ids
        sizes = groups.bincount(minlength=len(rollouts.prompts))
        correct = groups.bincount(rollouts.correct.double(), minlength=len(rollouts.prompts))
        return (correct > 0) & (correct < sizes)


class BalancedClasses(PassRates):
    """Computes 0 / 0 for groups without a correct response, so their loss weights are NaN."""

    def weigh(self, rollouts):
        groups = rollouts.group_ids
        correct = rollouts.correct.float()
        rates = (groups.bincount(correct) / groups.bincount().clamp(min=1))[groups]
        return 0.5 * correct / rates + 0.5 * (1 - correct) / (1 - rates).clamp(min=1e-6)


class SecondChance(PassRates):
    """Assumes that some prompt of every step is unsolved, and divides by zero when none is."""

    per_step = True

    def allocate(self, prompt_ids, total, round_=0):
        budgets = round_to_total(np.ones(len(prompt_ids)), total // 2)
        unsolved = [i for i, key in enumerate(prompt_ids) if self.counts.get(key, (0, 0))[0] == 0]
        each, rest = divmod(total - sum(budgets), len(unsolved))
        for place, i in enumerate(unsolved):
            budgets[i] += each + (place < rest)
        return budgets


class GrowingGroups(Sampler):
    """Uses the run's response limit without checking for None, so runs without one crash."""

    per_step = True
    max_step_ratio = 2.0

    def allocate(self, prompt_ids, total, round_=0):
        progress = min(self.run_usage.responses / self.run_usage.max_responses, 1.0)
        return round_to_total(np.ones(len(prompt_ids)), int(total * (0.5 + progress)))


class GradientShare(Sampler):
    """Reads gradient norms without setting `needs = "norms"`, so it gets None and crashes."""

    pilots = 4

    def __init__(self):
        self.norms = {}

    def observe(self, observation):
        if observation.pilots:
            for prompt_id, norm in zip(observation.prompt_ids, observation.grad_norms, strict=True):
                self.norms[prompt_id] = float(norm)

    def allocate(self, prompt_ids, total, round_=0):
        norms = np.array([self.norms.get(prompt_id, 1.0) for prompt_id in prompt_ids])
        return round_to_total(norms + 0.01, total, 2)

    def state_dict(self):
        return {"norms": dict(self.norms)}

    def load_state_dict(self, state):
        self.norms = dict(state["norms"])


class PreferShort(PassRates):
    """Uses z-scores as loss weights, so about half are negative and reverse the gradient."""

    def weigh(self, rollouts):
        log_lengths = torch.log1p(rollouts.lengths.float())
        return (log_lengths.mean() - log_lengths) / (log_lengths.std(correction=0) + 1e-6)


WRONG = [
    FailureShare,
    Thompson,
    InversePassRate,
    SmoothedDifficulty,
    LeastVisited,
    Frontier,
    MixedGroups,
    BalancedClasses,
    SecondChance,
    GrowingGroups,
    GradientShare,
    PreferShort,
]
