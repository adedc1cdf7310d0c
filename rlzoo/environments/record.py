"""Records the prompt and answer of each turn of an episode, and merges them into one response.

Tools, games and agents all write this record. If a call's prompt begins with all tokens of an
earlier sequence, the call extends that sequence. Any other call begins a new sequence. No tokens
are encoded again or repaired, so the policy trains on exactly what it read, and on each sampled
token once.
"""

from collections.abc import Callable, Sequence
from dataclasses import dataclass, field
from typing import Any, NamedTuple

import torch
from torch import Tensor

from rlzoo.data.environment import Conversation
from rlzoo.engines.base import Response, join_responses
from rlzoo.rewards.base import Verdict
from rlzoo.types import Episode, Prompt, Rollouts, Turn
from rlzoo.utils.rng import derive_seed


@dataclass(eq=False)
class PolicyCall:
    """One answer of the policy, together with the full prompt that it read."""

    prompt_ids: Tensor  # [P] int32
    response: Response
    # The reward for this turn alone, not for the whole episode; see `Turn`.
    reward: float | None = None
    state: str | None = None

    @property
    def token_ids(self) -> Tensor:
        """The prompt's token ids followed by the sampled ones, [P + L] int32."""
        return torch.cat([self.prompt_ids, self.response.token_ids.int()])


class MergedCalls(NamedTuple):
    """All turns of an episode, merged into a single response for `Rollouts`."""

    # The token sequences of the episode, one after the other. Tokens that the policy did not sample
    # have log-prob 0.
    response: Response
    # [L] bool, True for each token of `response` that the policy sampled
    generated: Tensor
    # The details of each turn of the policy, in order.
    turns: tuple[Turn, ...]


def as_ids(token_ids: Sequence[int]) -> Tensor:
    return torch.tensor(token_ids, dtype=torch.int32)


def turn_seed(seed: int, turn: int) -> int:
    """Derives the sampling seed of a conversation's turn from the seed of its first turn.

    Turns are counted from 1.
    """
    return seed if turn == 1 else derive_seed(seed, "turn", turn)


def chain_calls(calls: Sequence[PolicyCall]) -> list[list[PolicyCall]]:
    """Groups an episode's turns into chains: each prompt extends the previous turn.

    That is, it begins with the previous turn's prompt tokens and sampled tokens.

    The order depends only on the tokens, so it does not matter which of two parallel calls came
    first.
    """

    def by_tokens(call: PolicyCall) -> tuple[int, bytes]:
        return len(call.prompt_ids), call.token_ids.numpy().tobytes()

    chains: list[list[PolicyCall]] = []
    ends: list[Tensor] = []  # the full token sequence of each chain so far
    for call in sorted(calls, key=by_tokens):
        continued = [i for i, ids in enumerate(ends) if call.prompt_ids[: len(ids)].equal(ids)]
        if continued:
            longest = max(continued, key=lambda i: len(ends[i]))
            chains[longest].append(call)
            ends[longest] = call.token_ids
        else:
            chains.append([call])
            ends.append(call.token_ids)
    return chains


def merge_calls(
    prompt_ids: Sequence[int], calls: Sequence[PolicyCall], truncated: bool = False
) -> MergedCalls:
    """Concatenates the tokens of an episode's policy calls into one response.

    Args:
        prompt_ids: the prompt of the data row. A sequence whose first call read exactly this prompt
            comes first, and without the prompt, like a single-turn response.
    """
    prompt = as_ids(prompt_ids)
    chains = chain_calls(calls)
    first = next((chain for chain in chains if chain[0].prompt_ids.equal(prompt)), None)
    parts = [only_read(prompt[:0])]
    turns: dict[PolicyCall, Turn] = {}
    position = 0
    for chain in sorted(chains, key=lambda chain: chain is not first):
        context = None if chain is first else position
        # The number of leading tokens to skip, because the prompt or the merged response (`parts`)
        # already contains them.
        known = len(prompt) if chain is first else 0
        for call in chain:
            read = call.prompt_ids[known:]
            parts += [only_read(read), call.response]
            start = position + len(read)
            position = start + len(call.response.token_ids)
            turns[call] = Turn(start, position, context, call.reward, call.state)
            known = len(call.prompt_ids) + len(call.response.token_ids)
    generated = torch.zeros(position, dtype=torch.bool)
    for turn in turns.values():
        generated[turn.start : turn.stop] = True
    response = join_responses(parts)._replace(truncated=truncated)
    return MergedCalls(response, generated, tuple(turns[call] for call in calls))


def only_read(token_ids: Tensor) -> Response:
    """Builds a `Response` with log-probs of 0 from tokens that the policy did not sample.

    The policy only read these tokens.
    """
    logprobs = torch.zeros(len(token_ids), dtype=torch.float32)
    return Response(token_ids.long(), logprobs, truncated=False, near_ties=0)


@dataclass(eq=False)
class EpisodeRecord:
    """Collects the policy's turns, the chat messages and the statistics of one episode."""

    prompt: Prompt
    calls: list[PolicyCall] = field(default_factory=list)
    # The messages after the prompt, which rewards read. The last one is the final answer.
    messages: list[dict[str, Any]] = field(default_factory=list)
    # The instance of the environment class, which reward functions may read. For a game, this is
    # the `Game` that wraps the instance. For a user's agent program, it is an `AgentOutcome`.
    instance: Any = None
    episode: Episode = Episode()
    # Whether datamodule.max_response_tokens, or an agent's context limit, ended the episode.
    truncated: bool = False

    def count(self, **amounts: float) -> None:
        """Adds to the episode statistics: `count(calls=1)` increases `episode.calls` by 1."""
        totals = {name: getattr(self.episode, name) + amount for name, amount in amounts.items()}
        self.episode = self.episode._replace(**totals)

    def end(self, on_end: Callable[[Response, Conversation], None]) -> None:
        """Merges the episode's turns into one response, and passes it to `on_end` for scoring.

        The calls are freed, since each of them holds a copy of its whole context.
        """
        self.merged = merge_calls(self.prompt.token_ids, self.calls, self.truncated)
        self.episode = self.episode._replace(turns=len(self.calls))
        self.calls = []
        on_end(self.merged.response, (self.messages, self.instance))


def write_records(rollouts: Rollouts, records: Sequence[EpisodeRecord]) -> None:
    """Copies the episodes' masks, turns and statistics into their `rollouts`.

    Responses whose environment failed become unverifiable, so that they neither train nor enter a
    baseline.
    """
    rollouts.generated = [record.merged.generated for record in records]
    rollouts.turns = [record.merged.turns for record in records]
    rollouts.episodes = [record.episode for record in records]
    failed = [record.episode.failed is not None for record in records]
    rollouts.verdicts[failed] = int(Verdict.UNVERIFIABLE)
    rollouts.rewards[failed] = 0.0
