"""Runs a sampler in the real rollout stream, with simulated responses in place of a model's."""

from collections.abc import Callable, Sequence
from dataclasses import dataclass
from functools import cache
from typing import Any, NamedTuple

import numpy as np
import torch
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from rlzoo.data.lazy import LazyPrompts
from rlzoo.data.order import PromptOrder
from rlzoo.data.sizes import Sizes
from rlzoo.engines.base import BaseEngine
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import Limits
from rlzoo.logs.progress import ProgressBars
from rlzoo.rewards.weighted import to_weighted
from rlzoo.rollouts.data import RolloutData
from rlzoo.rollouts.generate import RankRollouts, RolloutGenerator, SamplingRequest
from rlzoo.rollouts.learner import Horizon
from rlzoo.rollouts.plain.learner import PlainLog
from rlzoo.rollouts.stream import RolloutStream
from rlzoo.samplers.base import Sampler, budget_table
from rlzoo.samplers.filtering import select_and_weigh
from rlzoo.samplers.hook_results import checked_bounds
from rlzoo.types import Prompt, Rollouts

# The simulation has no length limits.
MAX_TOKENS = 2**31


class SimulatedPolicy:
    """Stands in for a model whose responses to each prompt are correct at a known rate.

    Args:
        prompt_ids: the ids of the Q prompts.
        pass_rates: [Q] the probability of a correct response. It may be changed between steps.
        lengths: for each prompt, the response lengths to sample from, in tokens.
    """

    def __init__(
        self, prompt_ids: Sequence[str], pass_rates: np.ndarray, lengths: Sequence[Sequence[int]]
    ) -> None:
        self.row_by_id = {prompt_id: row for row, prompt_id in enumerate(prompt_ids)}
        self.pass_rates = pass_rates
        self.all_lengths = np.concatenate(lengths)
        self.num_lengths = np.array([*map(len, lengths)])
        self.length_starts = self.num_lengths.cumsum() - self.num_lengths
        self.mean_lengths = np.add.reduceat(self.all_lengths, self.length_starts) / self.num_lengths

    def rows(self, prompts: Sequence[Prompt]) -> np.ndarray:
        """Returns the index of each prompt in `pass_rates`, [P]."""
        return np.array([self.row_by_id[prompt.id] for prompt in prompts], int)

    def respond(self, rows: np.ndarray, seeds: np.ndarray) -> tuple[np.ndarray, np.ndarray]:
        """Returns whether each of N responses is correct, and its length.

        As with a real engine, a response depends only on its prompt and its 63-bit seed. The seed's
        high bits decide the correctness, and its low bits the length.
        """
        correct = seeds / 2**63 < self.pass_rates[rows]
        return correct, self.all_lengths[self.length_starts[rows] + seeds % self.num_lengths[rows]]


class StepSizes(NamedTuple):
    """The arguments of `RolloutDataModule` that decide what a sampler is asked for."""

    responses_per_step: int
    responses_per_prompt: int
    prompts_per_epoch: int


class SimulatedRun:
    """The rollout steps of one sampler. It makes the same calls as a run, but trains nothing.

    Args:
        tokenizer: the tokenizer of the prompts.
        max_responses: the limit that the sampler reads. The caller decides when the run ends.

    Attributes:
        ledger: counts all responses and tokens, including pilots and those that do not train.
    """

    def __init__(
        self,
        sampler: Sampler,
        policy: SimulatedPolicy,
        prompts: LazyPrompts,
        tokenizer: PreTrainedTokenizerBase,
        sizes: StepSizes,
        max_responses: int | None,
        seed: int = 0,
    ) -> None:
        data = SimulatedData(sampler, prompts, tokenizer, sizes, seed)
        self.data = data
        self.bounds = checked_bounds(
            sampler, data.prompts_per_allocation, data.responses_per_allocation
        )
        self.ledger = Ledger()
        self.log = PlainLog(sampler)
        generator = SimulatedGenerator(
            engine=BaseEngine(),  # type: ignore[arg-type]
            reward=to_weighted(simulated_reward),
            tokenizer=tokenizer,
            params=data.params,
            ledger=self.ledger,
            bars=ProgressBars(enabled=False),
            seed=seed,
            policy=policy,
        )
        self.stream = RolloutStream(
            data, generator, SimulatedLearner(), self.log, limits=Limits(max_responses)
        )

    def step(self) -> Rollouts:
        """Returns the next step, with the sampler's `selected`, `weights` and `baseline_mask`."""
        sampler = self.data.sampler
        rollouts = self.stream.next(Horizon())
        with self.log.recording():
            select_and_weigh(rollouts, sampler)
        if sampler.per_step:
            # A run asks for these estimates after the step, to log them.
            budget_table(sampler, rollouts.prompts, (), rollouts.rollout_step)
        self.stream.commit_step()
        return rollouts

    def state_dict(self) -> dict[str, Any]:
        return {
            "data": self.data.state_dict(),
            "stream": self.stream.state_dict(),
            "ledger": self.ledger.state_dict(),
        }

    def load_state_dict(self, state: dict[str, Any]) -> None:
        self.data.load_state_dict(state["data"])
        self.stream.load_state_dict(state["stream"])
        self.ledger.load_state_dict(state["ledger"])


class SimulatedData(RolloutData):
    """A data module with given prompts, and the default settings of synchronous training."""

    refresh_every = None
    temperature = 1.0
    top_p = 1.0
    top_k = 0
    stop = ()
    end_of_turn = None
    max_staleness = 0
    partial_rollout_tokens = None
    replay = None

    def __init__(
        self,
        sampler: Sampler,
        prompts: LazyPrompts,
        tokenizer: PreTrainedTokenizerBase,
        sizes: StepSizes,
        seed: int,
    ) -> None:
        super().__init__()
        self.sampler = sampler
        self.tokenizer = tokenizer
        self.seed = seed
        self.replay_files = []
        self.responses_per_prompt = sizes.responses_per_prompt
        self.set_sizes(
            Sizes(sizes.prompts_per_epoch, sizes.responses_per_step, MAX_TOKENS, MAX_TOKENS)
        )
        self.train_prompts = prompts
        self.num_train = len(prompts)
        self.order = PromptOrder(prompts, seed, MAX_TOKENS, sizes.responses_per_prompt)


def simulated_reward(completions: list[str]) -> list[float]:
    """Gives the stream a reward's settings to read. `SimulatedGenerator` scores without it."""
    raise AssertionError("simulated responses have no text to score")


@dataclass(eq=False, kw_only=True)
class SimulatedGenerator(RolloutGenerator):
    """Takes scored responses from a `SimulatedPolicy`, without an engine or a verifier."""

    policy: SimulatedPolicy

    def sample(
        self, request: SamplingRequest, on_progress: Callable[[int], None] | None = None
    ) -> RankRollouts:
        sizes = [len(group.seeds) for group in request.requests]
        group_ids = np.repeat(np.arange(len(sizes)), sizes)
        seeds = np.array([seed for group in request.requests for seed in group.seeds], np.int64)
        correct, lengths = self.policy.respond(self.policy.rows(request.prompts)[group_ids], seeds)
        verdicts = torch.from_numpy(correct).to(torch.int8)
        rollouts = Rollouts(
            prompts=[],
            group_ids=torch.from_numpy(group_ids),
            responses=[filled(0, length) for length in lengths.tolist()],
            engine_logprobs=[filled(-1.0, length) for length in lengths.tolist()],
            truncated=torch.zeros(len(seeds), dtype=torch.bool),
            rewards=verdicts.float(),
            verdicts=verdicts,
            policy_version=request.version,
            rollout_step=request.rollout_step,
        )
        return rollouts, []


@cache
def filled(value: float, length: int) -> Tensor:
    """Returns a [length] tensor that has the memory of one element. Responses share it."""
    return torch.tensor(value).expand(length)


class SimulatedLearner:
    """A `rlzoo.rollouts.learner.Learner` without weights. Every gradient norm is 1."""

    accepts_lag = False

    def begin_step(self, rollout_step: int) -> None: ...

    def send_weights(self) -> None: ...

    def sleep_engine(self) -> None: ...

    def gradient_norms(self, rollouts: Rollouts, sampler: Sampler) -> list[float]:
        """Returns [P] norms. As in a run, a prompt without a correct response gets 0."""
        correct_groups = rollouts.group_ids[rollouts.correct]
        counts = correct_groups.bincount(minlength=len(rollouts.prompts))
        return [float(count > 0) for count in counts.tolist()]

    def extend(self, rollouts: Rollouts) -> Rollouts:
        return rollouts
