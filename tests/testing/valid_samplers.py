"""Eight correct samplers in varied styles. They assume 8 responses per prompt on average."""

import hashlib
import heapq
import json
import math
import random
from collections import Counter, deque
from fractions import Fraction
from functools import cache
from itertools import accumulate, pairwise

import numpy as np
import torch

from rlzoo.samplers import Sampler, round_to_total


def split_evenly(count, total):
    return [total // count + (i < total % count) for i in range(count)]


@cache
def stable_hash(text):
    return int.from_bytes(hashlib.sha256(text.encode()).digest()[:8])


class Apportionment(Sampler):
    """Hands out responses like parliamentary seats, with each failure as a vote."""

    def __init__(self):
        self.votes = Counter()

    def observe(self, observation):
        for prompt_id, group in zip(observation.prompt_ids, observation.correct, strict=True):
            self.votes[prompt_id] = len(group) - int(sum(group))

    def allocate(self, prompt_ids, total, round_=0):
        seats = split_evenly(len(prompt_ids), total // 2)

        def priority(i):
            return -Fraction(1 + self.votes[prompt_ids[i]], 2 * seats[i] + 1), i

        queue = sorted(map(priority, range(len(seats))))
        for _ in range(total - sum(seats)):
            _, i = queue[0]
            seats[i] += 1
            heapq.heapreplace(queue, priority(i))
        return seats

    def state_dict(self):
        return {"json": json.dumps(self.votes, sort_keys=True)}

    def load_state_dict(self, state):
        self.votes = Counter(json.loads(state["json"]))


class Lottery(Sampler):
    """Raffles off half of the responses with a seeded generator that it checkpoints."""

    per_step = True

    def __init__(self, seed=0):
        self.generator = torch.Generator().manual_seed(seed)

    def allocate(self, prompt_ids, total, round_=0):
        count = len(prompt_ids)
        fixed = torch.tensor(split_evenly(count, total // 2))
        winners = torch.randint(count, (total - total // 2,), generator=self.generator)
        return (fixed + winners.bincount(minlength=count)).tolist()

    def state_dict(self):
        return {"generator": self.generator.get_state()}

    def load_state_dict(self, state):
        self.generator.set_state(state["generator"].cpu())


class CosineGroups(Sampler):
    """Grows the groups as the run uses up its responses, and is uniform without a limit."""

    per_step = True
    max_step_ratio = 2.0

    def allocate(self, prompt_ids, total, round_=0):
        match self.run_usage.max_responses:
            case None:
                ratio = 1.0
            case limit:
                progress = min(self.run_usage.responses / max(limit, 1), 1.0)
                ratio = 1 - 0.5 * math.cos(math.pi * progress)
        return split_evenly(len(prompt_ids), math.ceil(ratio * total))


class RetryUnsolved(Sampler):
    """Spends half of the responses first, and the rest on the prompts that are still unsolved."""

    per_step = True
    max_rounds = 2

    def __init__(self):
        self.solved = set()

    def observe(self, observation):
        for prompt_id, group in zip(observation.prompt_ids, observation.correct, strict=True):
            (self.solved.add if any(group) else self.solved.discard)(prompt_id)

    def done(self, prompt_id):
        return prompt_id in self.solved

    def allocate(self, prompt_ids, total, round_=0):
        return split_evenly(len(prompt_ids), total if round_ else total // 2)

    def state_dict(self):
        return {"solved": sorted(self.solved)}

    def load_state_dict(self, state):
        self.solved = set(state["solved"])


class StalestFirst(Sampler):
    """Chooses the candidates that were seen longest ago, and breaks ties by a stable hash."""

    per_step = True
    pool = 3

    def __init__(self):
        self.last_seen = {}

    def choose(self, prompts, count):
        keys = [(self.last_seen.get(p.id, -1), stable_hash(p.id)) for p in prompts]
        return tuple(heapq.nsmallest(count, range(len(keys)), key=keys.__getitem__))

    def observe(self, observation):
        self.last_seen |= dict.fromkeys(observation.prompt_ids, int(observation.rollout_step))

    def allocate(self, prompt_ids, total, round_=0):
        return split_evenly(len(prompt_ids), total)

    def state_dict(self):
        steps = torch.tensor([*self.last_seen.values()], dtype=torch.long)
        return {"ids": [*self.last_seen], "steps": steps}

    def load_state_dict(self, state):
        self.last_seen = dict(zip(state["ids"], state["steps"].tolist(), strict=True))


class WindowedNeyman(Sampler):
    """Allocates by the spread of each prompt's latest rewards, including those of its pilots."""

    pilots = 2

    def __init__(self, window=16):
        self.window = window
        self.recent = {}

    def observe(self, observation):
        for prompt_id, rewards in zip(observation.prompt_ids, observation.rewards, strict=True):
            self.recent.setdefault(prompt_id, deque(maxlen=self.window)).extend(map(float, rewards))

    def spread(self, prompt_id):
        rewards = self.recent.get(prompt_id, ())
        return float(np.std(list(rewards))) if len(rewards) > 1 else 0.5

    def allocate(self, prompt_ids, total, round_=0):
        spreads = np.fromiter(map(self.spread, prompt_ids), float)
        return round_to_total(spreads + 0.1, total, min(2, total // len(prompt_ids)))

    def estimates(self, prompts):
        return {"reward_spread": [self.spread(prompt.id) for prompt in prompts]}

    def state_dict(self):
        return {"recent": {key: list(values) for key, values in self.recent.items()}}

    def load_state_dict(self, state):
        self.recent = {key: deque(values, self.window) for key, values in state["recent"].items()}


class EqualPromptWeight(Sampler):
    """Jitters the budgets by prompt id, and reweights responses so that all prompts count alike."""

    def allocate(self, prompt_ids, total, round_=0):
        tickets = [random.Random(stable_hash(key)).randint(3, 5) for key in prompt_ids]
        whole = sum(tickets)
        edges = [total * edge // whole for edge in accumulate(tickets, initial=0)]
        return [right - left for left, right in pairwise(edges)]

    def weigh(self, rollouts):
        weights = rollouts.group_ids.bincount()[rollouts.group_ids].float().reciprocal()
        return weights / weights.mean()


class RewardExtremes(Sampler):
    """Trains on the lowest and highest rewards of each group, and drops the middle."""

    baseline = "kept"

    def __init__(self, per_side=2):
        self.per_side = per_side

    def allocate(self, prompt_ids, total, round_=0):
        return split_evenly(len(prompt_ids), total)

    def keep(self, rollouts):
        mask = torch.zeros_like(rollouts.group_ids, dtype=torch.bool)
        for group in range(len(rollouts.prompts)):
            members = ((rollouts.group_ids == group) & ~rollouts.excluded).nonzero().flatten()
            ranked = members[rollouts.rewards[members].argsort(stable=True)]
            mask[ranked[: self.per_side]] = True
            mask[ranked.flip(0)[: self.per_side]] = True
        return mask


VALID = [
    Apportionment,
    Lottery,
    CosineGroups,
    RetryUnsolved,
    StalestFirst,
    WindowedNeyman,
    EqualPromptWeight,
    RewardExtremes,
]
