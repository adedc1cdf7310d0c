"""The interface of a reward: how it is called, what it returns, and which responses are correct.

Imports nothing heavy at run time, because the verifier's worker processes import it too.
"""

from __future__ import annotations

from collections.abc import Mapping, Sequence
from enum import IntEnum
from typing import TYPE_CHECKING, NamedTuple, Protocol

if TYPE_CHECKING:
    from numpy import ndarray
    from torch import Tensor

    from rlzoo.types import Prompt


class Verdict(IntEnum):
    """A response's correctness label. An UNVERIFIABLE response is excluded from training."""

    WRONG = 0
    RIGHT = 1
    # The response could not be judged. For example, the verifier hit a limit, the reference answer
    # cannot be compared with anything, or the reward function or the environment failed.
    UNVERIFIABLE = 2


# A reward function may return this value to leave open whether a response is correct. `is_correct`
# then decides from the response's score.
NO_VERDICT = -1


class Scores(NamedTuple):
    """A reward's detailed result for N responses: rewards, correctness and extracted answers.

    `verdicts` says which responses are correct, `answers` goes into the rollout files, and each
    entry of `parts` is logged as a metric.
    """

    rewards: Tensor  # [N] float32, finite; NaN where the reward does not apply
    # [N] int8 `Verdict` of each response: correct, wrong or unverifiable. If a reward returns None
    # here, `is_correct(rewards)` decides.
    verdicts: Tensor
    # [N] the answer that was extracted from each response; the code reward puts its test result
    # here. An empty sequence means None for all.
    answers: Sequence[str | None] = ()
    # Additional named scores, such as those of each reward function. Each is unweighted and [N]
    # float32. NaN means that a score does not apply.
    parts: Mapping[str, Tensor] = {}
    # [N] named texts that are stored with each response in the rollout files, such as those that a
    # TRL function passes to `log_extra`. An empty sequence means None for all.
    logged_texts: Sequence[Mapping[str, str] | None] = ()


class Reward(Protocol):
    """A function, or an object with `__call__`, that scores responses (docs/rewards.md).

    By default a call gets whole groups: all responses to a prompt are adjacent in the lists. If a
    group gets more responses later, rlzoo scores the group again and trains on the last scores.
    Only an evaluation that adds responses to stored ones passes the new responses alone.

    To get more information, add a parameter with one of these names::

        token_ids: [N] tensors, the tokens of each response.
        lengths: [N] the number of tokens of each response.
        global_step: the number of optimizer steps before these responses were generated.
        group_ids: [N] the group of each response, counted from 0, such as [0, 0, 1, 1, 1].
        is_training: False in a validation or an evaluation.
        verdicts: [N] the correctness label (`Verdict`) of each response, from the reward function
            that decides correctness.
        on_progress: a function for the progress bar. Call it with the number of responses that
            you have scored so far.
        messages: [N] with tools or an agent, the messages after the prompt. `texts` has the
            content of the last message.
        environments: [N] the instance of the environment class in which each episode ran. An
            instance cannot leave its rank, so a reward with this parameter gets each response
            once, and does not get whole groups.

    To declare what the reward is, give it any of these attributes::

        by_response: True if the score of a response does not depend on other responses. rlzoo then
            passes a few responses at a time, while others are still being generated. A subclass
            that overrides `__call__` does not inherit this attribute or the next two.
        after_generation: True to delay a `by_response` reward until the engine has finished, for
            example because the reward needs the GPU.
        by_group: True to get exactly one group in each call.
        gives_verdicts: True if a score of at least 1 means that the response is correct; in a list
            of rewards, such a part decides. False if the scores say nothing about that. Without
            this attribute, rlzoo guesses.
        is_relative: True if the scores only rank the responses of a group. rlzoo then calls no
            response correct or wrong, and only selects a best checkpoint if the reward has
            an `is_training` parameter.
        reads_messages: for a function of TRL, True to always get prompts and completions as lists
            of messages, False to always get text.
        ignores_answer: True if the reward does not read the reference answer. Its scores then do
            not count as correctness labels merely because the data has answers. A subclass that
            overrides `__call__` does not inherit this attribute.
        wrong: the score of a truncated response under `reward.truncated=wrong`; 0 by default.
        excludes: True to exclude a response from training if this reward returns None or NaN for
            it, even if another part decides correctness.
        limits_itself: True if the reward enforces its own time limit. rlzoo then sets none, does
            not try the reward before training, and ends the run if it raises an exception.
        accepts_made_up: True to test the reward on the lazy policies' responses before training,
            even if it sets `limits_itself`. A subclass that overrides `__call__` does not inherit
            this attribute.
        without_effect: names of arguments that change no score, such as the address of a server.
            A study, an evaluation and a resumed run accept other values of them.
        free_on_resume: names of further arguments that a resumed run may change.
        check_prompts(prompts): called on the deciding part before training, with a sample of the
            prompts. It returns the prompts whose reference answer is unusable.
        close(): called at the end of the run.
    """

    def __call__(
        self, prompts: list[Prompt], texts: list[str], truncated: list[bool], /
    ) -> Scores | Tensor | ndarray | Sequence[float]:
        """Scores N responses, N > 0.

        Args:
            prompts: [N] the prompt of each response. `prompt.answer` is the reference answer, and
                `prompt.row` has the columns of the data.
            texts: [N] the text of each response, without padding and end tokens.
            truncated: [N] whether each response was cut off at the length limit.

        Returns:
            [N] finite numbers, with None or NaN for responses that the reward does not apply to.
            Return `Scores` instead to say which responses are correct.
        """


ROUNDING = 1e-6  # tolerance for the rounding errors of float32


def is_correct(rewards: Tensor, above: float | None = None) -> Tensor:
    """Decides from the rewards alone which responses count as correct, [N] bool.

    Algorithms and samplers read the result from `Rollouts.correct`.

    Args:
        rewards: [N] the reward of each response. NaN is never correct.
        above: a response is correct if its reward exceeds this value. With None, it needs at least
            the full reward of 1, as in RAFT (arXiv:2504.11343 section 3).
    """
    return rewards > (1 - ROUNDING if above is None else above)


def is_graded(rewards: Tensor, compares: bool = False) -> Tensor:
    """Returns whether each reward looks like a correct/wrong grade: 1, 0, -1 or NaN. [N] bool.

    Args:
        compares: whether the reward function reads the reference answer. Every multiple of 0.5,
            such as 2, then counts as a grade.
    """
    if compares:
        return rewards.isnan() | ((2 * rewards - (2 * rewards).round()).abs() < ROUNDING)
    return rewards.isnan() | ((rewards - rewards.round()).abs() < ROUNDING) & (rewards.abs() < 1.5)
