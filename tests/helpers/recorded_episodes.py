"""Made-up episodes of agents, whose calls continue one another or begin sequences of their own."""

import dataclasses
import random
from typing import NamedTuple

import torch

from rlzoo.types import Rollouts, Turn, turn_tokens
from tests.helpers.recorded import judged, recorded_rollouts


class Call(NamedTuple):
    sequence: int | None  # None is the one that follows the prompt
    read: list[int]  # tokens that it adds to its sequence before it samples
    written: list[int]
    reward: float | None = None
    state: str | None = None


def random_calls(rng: random.Random, contexts: list[list[int]]) -> list[Call]:
    """Calls that move between up to four sequences, some of which begin with one of `contexts`."""

    def tokens(most: int) -> list[int]:
        return [rng.randrange(2, 40) for _ in range(rng.randint(1, most))]

    calls: list[Call] = []
    sequences = rng.choice([[None], [None, 0, 1], [0], [0, 1, 2, 3]])
    for _ in range(rng.randint(1, 6)):
        sequence = rng.choice(sequences)
        read = tokens(3)
        if all(call.sequence != sequence for call in calls):
            read = [] if sequence is None else rng.choice([*contexts, tokens(7)])
        reward = rng.choice([None, 0.0, rng.random() / 4])
        calls.append(Call(sequence, read, tokens(4), reward, rng.choice(["a", "b", None])))
    return calls


def with_calls(rollouts: Rollouts, episodes: list[list[Call]]) -> Rollouts:
    """The rollouts with these calls as their responses."""
    responses, masks, all_turns = [], [], []
    for calls in episodes:
        ids, mask, turns = [], [], {}
        sequences = dict.fromkeys(call.sequence for call in calls)
        for sequence in sorted(sequences, key=lambda name: name is not None):
            context = None if sequence is None else len(ids)
            for index, call in enumerate(calls):
                if call.sequence == sequence:
                    ids += call.read + call.written
                    mask += [False] * len(call.read) + [True] * len(call.written)
                    start = len(ids) - len(call.written)
                    turns[index] = Turn(start, len(ids), context, call.reward, call.state)
        responses.append(torch.tensor(ids, dtype=torch.long))
        masks.append(torch.tensor(mask, dtype=torch.bool))
        all_turns.append(tuple(turns[index] for index in range(len(calls))))
    logprobs = [-1.0 * mask for mask in masks]
    values = {"responses": responses, "generated": masks, "engine_logprobs": logprobs}
    return dataclasses.replace(rollouts, **values, turns=all_turns, scores={})


def recorded_episodes(sizes: tuple[int, ...] = (3, 1, 4, 2), seed: int = 0) -> Rollouts:
    """Groups of episodes; the larger ones hold right and wrong ones."""
    rng = random.Random(seed)
    rollouts = recorded_rollouts(sizes, seed)
    contexts = [[7, 8, 9], [7, 8], list(rollouts.prompts[0].token_ids)]
    rollouts = with_calls(rollouts, [random_calls(rng, contexts) for _ in range(len(rollouts))])
    return judged(rollouts, [float(i % 2 == 0) for size in sizes for i in range(size)])


def call_tokens(rollouts: Rollouts, i: int) -> list[tuple[list[int], list[int]]]:
    """What each call of an episode read and wrote."""
    prompt_ids = rollouts.prompts[int(rollouts.group_ids[i])].token_ids
    return [turn_tokens(prompt_ids, rollouts.responses[i], turn) for turn in rollouts.turns[i]]


def unmerged(rollouts: Rollouts) -> Rollouts:
    """The same episodes with a sequence for each call."""
    episodes = []
    for i, turns in enumerate(rollouts.turns):
        pairs = enumerate(zip(call_tokens(rollouts, i), turns, strict=True))
        episodes.append([Call(k, *ids, turn.reward, turn.state) for k, (ids, turn) in pairs])
    return with_calls(rollouts, episodes)
