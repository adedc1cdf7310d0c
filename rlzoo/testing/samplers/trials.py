"""The simulated runs on which `check_sampler` tries a sampler, and what it records of them."""

from collections.abc import Callable, Iterator, Sequence
from contextlib import contextmanager
from dataclasses import dataclass, replace
from functools import cached_property
from typing import NamedTuple

import numpy as np
from transformers import PreTrainedTokenizerBase

from rlzoo.data.lazy import as_lazy
from rlzoo.loop.extension import seeded_random
from rlzoo.samplers.base import Sampler
from rlzoo.testing.samplers.simulation import SimulatedPolicy, SimulatedRun, StepSizes
from rlzoo.testing.state import plain
from rlzoo.types import Prompt
from rlzoo.utils.rng import derive_seed

# This is enough for several passes over the prompts, and for a run to end after empty steps.
NUM_STEPS = 32


class Decisions(NamedTuple):
    """What a sampler has decided in one rollout step."""

    prompts: list[str]
    budgets: list[int]
    kept_responses: list[bool]
    weights: list[float]
    metrics: object  # the result of `plain`, in which NaN equals itself


@dataclass(frozen=True)
class Trial:
    """The conditions of a simulated run.

    Attributes:
        build: returns a new sampler.
        pass_rates: [Q] the probability of a correct response to each prompt.
        global_seed: seeds the global random generators, but neither prompts nor responses.
        has_limit: whether the run has `max_responses`.
    """

    build: Callable[[], Sampler]
    sizes: StepSizes
    tokenizer: PreTrainedTokenizerBase
    prompts: Sequence[Prompt]
    pass_rates: np.ndarray
    global_seed: int = 0
    has_limit: bool = True

    def start(self) -> SimulatedRun:
        lengths = [range(4 + i % 7, 32 + 8 * (i % 5)) for i in range(len(self.prompts))]
        policy = SimulatedPolicy([prompt.id for prompt in self.prompts], self.pass_rates, lengths)
        with self.seeded("constructor"):
            sampler = self.build()
        prompts = as_lazy(self.prompts)
        limit = NUM_STEPS * self.sizes.responses_per_step if self.has_limit else None
        return SimulatedRun(sampler, policy, prompts, self.tokenizer, self.sizes, limit)

    def steps(self, run: SimulatedRun) -> Iterator[Decisions]:
        """Continues a run until it reaches its limit on responses, or `NUM_STEPS`."""
        while run.data.rollout_step < NUM_STEPS and not run.ledger.exceeded(run.stream.limits):
            with self.seeded(run.data.rollout_step):
                rollouts = run.step()
            assert rollouts.selected is not None and rollouts.weights is not None
            yield Decisions(
                prompts=[str(prompt.id) for prompt in rollouts.prompts],
                budgets=rollouts.group_ids.bincount(minlength=len(rollouts.prompts)).tolist(),
                kept_responses=rollouts.selected.tolist(),
                weights=rollouts.weights.tolist(),
                metrics=plain(run.log.take_metrics()),
            )

    @cached_property
    def decisions(self) -> list[Decisions]:
        """The decisions of a whole run."""
        return [*self.steps(self.start())]

    @contextmanager
    def seeded(self, moment: int | str) -> Iterator[None]:
        """Seeds the global generators, so that their use does not also look like lost state."""
        with seeded_random(derive_seed(self.global_seed, moment)):
            yield

    def with_hash_salt(self, salt: int) -> Trial:
        """Returns a trial whose prompt ids have other hashes, as they do in another process."""

        class SaltedId(str):
            def __hash__(self) -> int:
                return derive_seed(salt, str(self))

        return replace(self, prompts=[replace(x, id=SaltedId(x.id)) for x in self.prompts])


def example_prompts(count: int, tokenizer: PreTrainedTokenizerBase) -> list[Prompt]:
    """Returns `count` different sums, with their answers and solutions."""
    prompts = []
    for i in range(count):
        question = f"{i} + {i * i}"
        answer = str(i + i * i)
        token_ids = tuple(tokenizer.encode(question))
        prompt_id = f"{derive_seed('prompt', i):016x}"
        prompts.append(Prompt(prompt_id, question, answer, answer, token_ids=token_ids))
    return prompts


def mixed_pass_rates(count: int) -> np.ndarray:
    """Returns [count] rates, of which about a sixth are 0, and as many are 1."""
    return np.random.default_rng(0).uniform(-0.25, 1.25, count).clip(0, 1)
