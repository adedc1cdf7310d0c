"""The `generator` argument of `PolicyAlgorithm.extend_rollouts`.

`rlzoo.loop.extension` calls that hook.
"""

import logging
from collections.abc import Callable, Iterable, Sequence
from dataclasses import replace
from itertools import chain
from typing import Any

import torch
from lightning.pytorch.utilities.seed import isolate_rng
from torch import Tensor

from rlzoo.data.derived_prompts import build_prompt, encode_prompt
from rlzoo.data.environment import context_tokens
from rlzoo.engines.base import cut_at_stop
from rlzoo.errors import UserError
from rlzoo.models.loading import limits_of
from rlzoo.models.tokenizer import end_ids_of
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rollouts.call_rewards import CallRewards
from rlzoo.rollouts.data import RolloutData
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.rollouts.prefixes import ResponseStart, given_response, prefix_response
from rlzoo.rollouts.provisional_rewards import ProvisionalRewards, markers_of
from rlzoo.rollouts.saved import copy_rollouts
from rlzoo.rollouts.written_answers import WrittenAnswers
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.token_ids import TokenIds, as_token_ids
from rlzoo.utils.ranks import require_same_call
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger(__name__)

# Responses are numbered uniquely within a run: those of rollout step s start at s *
# SERIALS_PER_STEP; see `Rollouts.serial_numbers`.
SERIALS_PER_STEP = 2**32


class ResponseGenerator:
    """Generates and scores further responses for an algorithm's `extend_rollouts`.

    rlzoo builds the generator. It seeds each call, divides the work among the ranks and counts the
    cost. All ranks must make the same calls, and all get the same results.

    Attributes:
        tokenizer: the run's tokenizer.
    """

    def __init__(
        self, generator: RolloutGenerator, data: RolloutData, wake_engine: Callable[[], None]
    ) -> None:
        self.tokenizer = data.tokenizer
        self._generator = generator
        self._data = data
        self._wake_engine = wake_engine
        self._vocabulary = limits_of(self.tokenizer).vocabulary or len(self.tokenizer)
        self._warn_once = WarnOnce(log)
        self._rewards = CallRewards(generator.reward, data.make_reward)
        # For each data set, caches the object that tokenizes responses supplied as text.
        self._written_answers: dict[str | None, WrittenAnswers] = {}
        # The step's original responses, followed by the result of each call of `generate` or
        # `from_responses`. The list is empty outside of `extend_rollouts`.
        self.history: list[Rollouts] = []

    def generate(
        self,
        prompts: Iterable[Prompt],
        n: int | Sequence[int],
        prefixes: Iterable[TokenIds | None] | None = None,
        max_tokens: int | None = None,
        reward: Any = None,
    ) -> Rollouts:
        """Generates and scores further responses to `prompts`.

        They count towards the run's limit `max_responses`, even if they are not trained on.

        Args:
            prompts: P prompts, possibly none. A prompt that occurs several times gets different
                seeds.
            n: the number of responses to each prompt, or a list of P numbers.
            prefixes: P x [L] token ids with which the responses begin. A prefix is part of
                `responses`, so the reward reads it and it counts towards the length limit. `masks`
                is False on it, so the loss leaves it out. A prefix that ends with an end token or
                reaches the limit is scored without being continued.
            max_tokens: the maximum number of new tokens in a response. The length limit still
                applies.
            reward: replaces the run's reward for these responses; anything that
                `RolloutDataModule(reward=...)` accepts. The reward is built once. It is closed when
                the run ends, or when a step uses a new object of the same class instead. To keep it
                open in that case, store it in an attribute of the algorithm.

        Returns:
            Rollouts in the order of the prompts; group i belongs to `prompts[i]`.
        """
        prompts = [*map(self._encoded, prompts)]
        counts = torch.as_tensor(n)
        if counts.numel() and (counts.is_floating_point() or counts.min() < 0):
            raise UserError(f"generator.generate got n={n!r:.60}. Pass non-negative integers.")
        if max_tokens is not None and max_tokens < 1:
            raise UserError(f"generator.generate got max_tokens={max_tokens}. Pass at least 1.")
        budgets = counts.tolist() if counts.ndim else [int(counts)] * len(prompts)
        budgets = one_for_each(budgets, "n", prompts)
        starts = []
        for i, prefix in enumerate(one_for_each(prefixes, "prefixes", prompts)):
            prefix = () if prefix is None else prefix
            token_ids = as_token_ids(prefix, f"prefixes[{i}]", self._vocabulary)
            starts.append(self._prefix_start(prompts[i], token_ids, max_tokens))
        return self._complete(prompts, budgets, starts, "added", reward)

    def from_responses(
        self,
        prompts: Iterable[Prompt],
        responses: Iterable[str | TokenIds],
        logprobs: Iterable[Tensor | Sequence[float] | None] | None = None,
    ) -> Rollouts:
        """Scores externally written responses, such as an expert's, for use in training.

        `rollouts.is_given` and `batch.given_mask` mark them. They do not count towards the run's
        limits. A response over the length limit is truncated, as a generated one would be.

        Args:
            prompts: the prompt of each of N responses.
            responses: N texts, or N x [L] token ids, which are used unchanged. A text is formatted
                with the chat template as in `algo=sft`, and `prompt.solution` keeps its reasoning.
            logprobs: N x [L] log-probs under the policy that sampled the tokens, for importance
                weights. A text with log-probs is not formatted, and only gets an end token.

        Returns:
            N rollouts; group i belongs to `prompts[i]`.
        """
        prompts = [*map(self._encoded, prompts)]
        all_logprobs = one_for_each(logprobs, "logprobs", prompts)
        starts = []
        for i, response in enumerate(one_for_each(responses, "responses", prompts)):
            prompt = prompts[i]
            if isinstance(response, str):
                response = self._encode_text(prompt, response, all_logprobs[i] is not None)
            name = f"responses[{i}] (prompt {prompt.id!r})"
            token_ids = as_token_ids(response, name, self._vocabulary)
            values = checked_logprobs(all_logprobs[i], token_ids, name)
            starts.append(self._given_start(prompt, token_ids, values))
        return self._complete(prompts, [1] * len(prompts), starts, "given")

    def new_prompt(self, parent: Prompt, name: str | int, **changes: Any) -> Prompt:
        """Returns a modified copy of a prompt. Responses to the copy form their own group.

        Its id is `PARENT/NAME`.

        Args:
            parent: the prompt from which all unchanged fields are copied, such as its source and
                images.
            name: distinguishes the prompts that are derived from the same parent.
            changes: new values for `question`, `answer`, `solution`, `turns` (a chat), `row`,
                `template_arguments` or `token_ids`. The run's template renders a new question. A
                new answer also replaces the old one in the columns that reward functions read, and
                removes the parent's `solution`.
        """
        return build_prompt(parent, name, changes, self._data.source, self.tokenizer)

    # --- called by the loop -----------------------------------------------------------------

    def register(self, rollouts: Rollouts) -> Rollouts:
        """Gives responses serial numbers, and adds them to `history`.

        Returns a copy that the hook may change.
        """
        first = rollouts.rollout_step * SERIALS_PER_STEP + sum(map(len, self.history))
        rollouts.serial_numbers = torch.arange(first, first + len(rollouts))
        self.history.append(rollouts)
        copy = replace(copy_rollouts(rollouts), prompts=[*rollouts.prompts])
        if self._generator.reward.grouped:
            markers = markers_of(rollouts.serial_numbers % SERIALS_PER_STEP)
            copy.rewards = ProvisionalRewards.of(copy.rewards, markers)
        return copy

    def end_step(self, algo: object) -> None:
        """Closes cached `reward=` objects that the algorithm has replaced with new ones."""
        self._rewards.end_step(algo)

    def close(self) -> None:
        """Closes the rewards that were passed to `generate`. A failure only logs a warning."""
        self._rewards.close()

    # --- a call -----------------------------------------------------------------------------

    def _complete(
        self,
        prompts: list[Prompt],
        budgets: list[int],
        starts: list[ResponseStart],
        stream: str,
        reward: Any = None,
    ) -> Rollouts:
        """Generates and scores `budgets[i]` responses that begin with `starts[i]`.

        All ranks must call it.
        """
        if not self.history:
            raise UserError(
                "The generator can only be used inside extend_rollouts. Move the call there."
            )
        arguments = chain(
            ((prompt.id, prompt.input_key, prompt.answer) for prompt in prompts),
            (start.response.token_ids for start in starts),
            (budgets, [start.max_new_tokens for start in starts], reward is None),
        )
        require_same_call(
            f"asks for {sum(budgets)} {stream} responses in extend_rollouts", arguments
        )
        own = self.history[0]
        indices = [i for i, budget in enumerate(budgets) if budget > 0]
        if not indices:
            return replace(own.at([]).without_totals(), prompts=prompts)

        # The global random state is restored afterwards, since the rewards may consume different
        # random numbers on each rank.
        with isolate_rng(include_cuda=False):
            self._wake_engine()
            generator = self._generator_with(reward)
            # Seeds depend on the prompt's id. Give each entry a distinct id, so that a repeated
            # prompt gets different seeds.
            numbered = [replace(prompt, id=f"{i}/{prompt.id}") for i, prompt in enumerate(prompts)]
            round_ = len(self.history)
            request = generator.request(numbered, budgets, stream, own.rollout_step, round_)
            request = request._replace(
                prompts=[prompts[i] for i in indices], starts=[starts[i] for i in indices]
            )
            rollouts = generator.fulfill(request)
        if problem := generator.reward.reason_to_stop(rollouts):
            raise UserError(f"In extend_rollouts, {problem}")

        rollouts.prompts = prompts
        rollouts.group_ids = torch.tensor(indices)[rollouts.group_ids]
        rollouts.added_mask = torch.ones(len(rollouts), dtype=torch.bool)
        # If a custom `reward` scored these responses, clear their `score_records`. The run's main
        # reward would otherwise rescore them together with their groups.
        if reward is not None:
            rollouts.score_records = [None] * len(rollouts)
        return self.register(rollouts)

    def _generator_with(self, reward: Any) -> RolloutGenerator:
        """Returns a temporary copy of the run's `RolloutGenerator`, with `reward` if given.

        The copy keeps the response lengths of new prompts out of checkpoints.
        """
        if reward is not None:
            return replace(self._generator, reward=self._built_reward(reward), answers_to_check=())
        generator = replace(self._generator, answers_to_check=())
        # The run has already decided whether its reward judges correctness.
        generator.has_verdicts = self._generator.has_verdicts
        generator.source_verdicts = dict(self._generator.source_verdicts)
        return generator

    def _built_reward(self, choice: Any) -> WeightedReward:
        """Returns the reward for the argument `reward=` of `generate`, building it if needed."""
        reward = self._rewards.get(choice)
        reward.run_length = self._generator.reward.run_length
        reward.warn_once = self._warn_once
        # rlzoo logs once how it interprets a reward's scores. Mark this reward as already used, or
        # each newly built reward would repeat that message. A list of rewards, for example, is
        # summed into a new reward on every call.
        reward.has_totals = True
        return reward

    # --- tokens -----------------------------------------------------------------------------

    def _encoded(self, prompt: Prompt) -> Prompt:
        if not isinstance(prompt, Prompt):
            raise UserError(
                f"The generator got {prompt!r:.60} as a prompt. Pass one of rollouts.prompts, or"
                " generator.new_prompt(parent, name, question=...)."
            )
        return encode_prompt(prompt, self._data.source, self.tokenizer)

    def _length_limit(self, prompt: Prompt) -> int:
        """Returns the maximum number of tokens in a response to `prompt`.

        The engine and the run's memory are sized for the sum of the prompt and response limits. So
        a prompt over its limit leaves less room for the response.
        """
        data = self._data
        limit = data.params.max_response_tokens
        size = len(prompt.token_ids)
        room = context_tokens(data.max_prompt_tokens, limit, self.tokenizer) - size
        if room >= limit:
            return limit
        if context_tokens(size, limit, self.tokenizer) < size + limit:
            fix = f"Shorten the prompt: the model takes {limits_of(self.tokenizer).longest} tokens."
        else:
            fix = (
                f"Raise datamodule.max_prompt_tokens from {data.max_prompt_tokens} to at least"
                f" {size}, or shorten the prompt."
            )
        message = (
            f"The prompt {prompt.id!r} from extend_rollouts has {size} tokens, which leaves"
            f" {max(room, 0)} of {limit} tokens for its responses. {fix}"
        )
        if room < 1:
            raise UserError(message)
        self._warn_once(message, kind="long prompt")
        return room

    def _within_limit(self, token_ids: Tensor, limit: int) -> tuple[Tensor, bool]:
        """Truncates `token_ids` to `limit` tokens.

        Also returns whether the last remaining token is an end token.
        """
        if len(token_ids) > limit:
            self._warn_once(
                f"extend_rollouts passed a prefix or response of {len(token_ids)} tokens, which is"
                f" truncated to {limit}. Raise datamodule.max_response_tokens to avoid truncation.",
                kind="long response",
            )
        token_ids = token_ids[:limit]
        return token_ids, len(token_ids) > 0 and int(token_ids[-1]) in end_ids_of(self.tokenizer)

    def _prefix_start(
        self, prompt: Prompt, prefix: Tensor, max_tokens: int | None
    ) -> ResponseStart:
        limit = self._length_limit(prompt)
        prefix, has_ended = self._within_limit(prefix, limit)
        response = cut_at_stop(prefix_response(prefix, has_ended), self._data.params.stop)
        room = limit - len(prefix) if response.truncated else 0
        return ResponseStart(response, room if max_tokens is None else min(room, int(max_tokens)))

    def _given_start(
        self, prompt: Prompt, token_ids: Tensor, logprobs: Tensor | None
    ) -> ResponseStart:
        limit = self._length_limit(prompt)
        token_ids, has_ended = self._within_limit(token_ids, limit)
        logprobs = None if logprobs is None else logprobs[:limit]
        truncated = len(token_ids) == limit and not has_ended
        return ResponseStart(given_response(token_ids, logprobs, truncated), 0)

    def _encode_text(self, prompt: Prompt, text: str, is_sampled: bool) -> list[int]:
        if prompt.source not in self._written_answers:
            template = self._data.source.template.of_source(prompt.source)
            self._written_answers[prompt.source] = WrittenAnswers(template, self.tokenizer)
        answers = self._written_answers[prompt.source]
        return answers.encode_verbatim(prompt, text) if is_sampled else answers.encode(prompt, text)


def one_for_each(values: Iterable[Any] | None, name: str, prompts: Sequence[Prompt]) -> list[Any]:
    """Checks that an argument has one entry per prompt, and returns it as a list.

    None becomes a list of Nones.
    """
    entries = [None] * len(prompts) if values is None else list(values)
    if len(entries) != len(prompts):
        raise UserError(
            f"The generator got {len(prompts)} prompts, but `{name}` has {len(entries)} entries."
            " Pass one entry per prompt. To give a prompt several entries, repeat the prompt."
        )
    return entries


def checked_logprobs(logprobs: Any, token_ids: Tensor, name: str) -> Tensor | None:
    """Checks a response's log-probs for `from_responses`; returns [L] float32, or None."""
    if not len(token_ids):
        raise UserError(f"{name} has no tokens. Remove it.")
    if logprobs is None:
        return None
    values = torch.as_tensor(logprobs, dtype=torch.float32, device="cpu").detach()
    if values.shape != token_ids.shape or not values.isfinite().all():
        raise UserError(
            f"{name} has {len(token_ids)} tokens (including EOS), but its logprobs have shape"
            f" {tuple(values.shape)} and {int(values.isfinite().sum())} finite values. Pass one"
            " finite log-prob per token, or None."
        )
    return values
