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
    """Correctness of a response. UNVERIFIABLE earns nothing and is not counted as wrong."""

    WRONG = 0
    RIGHT = 1
    UNVERIFIABLE = 2  # a limit was hit, or the reference answer cannot be compared with anything


NO_VERDICT = -1  # among the verdicts that a reward returns: `is_correct` decides for this response


class Scores(NamedTuple):
    """Scores of N responses."""

    rewards: Tensor  # [N] float32, finite; NaN: does not apply
    verdicts: Tensor  # [N] int8, values of Verdict; a reward may return None: `is_correct(rewards)`
    answers: Sequence[str | None] = ()  # [N] the answer read from each response; (): all None
    parts: Mapping[str, Tensor] = {}  # name -> [N] float32, unweighted; NaN: does not apply


class Reward(Protocol):
    """Any callable with this signature: a function, or an object with `__call__` (docs/rewards.md).

    It gets whole groups: all responses to a prompt, side by side. It is called again for a group
    that gets further responses, and only its last scores train.

    A parameter with one of these names receives::

        token_ids: list of N tensors [L], the tokens of each response.
        lengths: list of [N] int, tokens of each response.
        global_step: optimizer steps taken by the weights that generated the responses.
        group_ids: list of [N] int, which count the groups of the call from 0.
        is_training: False in a validation or an evaluation.
        verdicts: list of [N] Verdict from the part that decides correctness.
        on_progress: a function to call with the number of responses scored so far.
        messages: with tools, what follows the prompt of each response; the last one is its text.
        environments: with an environment, the instance of each response after its end. Such a
            reward gets each response once, on the rank of its episode, and so no whole groups.

    Optional attributes::

        close(): called once at the end of the run.
        check_prompts(prompts): called before training; returns those whose reference answer cannot
            grade any response.
        by_response: True if each response is scored independently of the others. Such a reward is
            called with a few responses at a time while others are still being generated. A subclass
            with its own `__call__` must set it again.
        after_generation: True if a reward `by_response` is to wait until the engine has finished.
        by_group: True if it is to get one group a call.
        is_relative: True if its scores compare responses, so that none is called correct or wrong.
        wrong: reward of a wrong response, if every correct one gets 1.
        excludes: True if responses that it gives no reward are excluded from training, also if
            another part decides correctness.
        limits_itself: True if the reward limits its own time. It is called without a time limit,
            and an exception in it ends the run.
    """

    def __call__(
        self, prompts: list[Prompt], texts: list[str], truncated: list[bool], /
    ) -> Scores | Tensor | ndarray | Sequence[float]:
        """Score N responses, N > 0.

        Args:
            prompts: [N] the prompt of each response; `answer` is the reference answer and `row` has
                the columns of the data.
            texts: [N] responses without padding and the tokens that end them.
            truncated: [N] whether the response was cut off at the length limit.

        Returns:
            [N] finite numbers, or `Scores` to say which responses are correct; None or NaN where
            the reward does not apply.
        """


ROUNDING = 1e-6  # of float32


def is_correct(rewards: Tensor, above: float | None = None) -> Tensor:
    """[N] bool, for rewards without verdicts; other code reads `Rollouts.correct`.

    Args:
        rewards: [N], where NaN is not correct.
        above: the reward that a correct response exceeds; None: it has the full reward of 1, as in
            RAFT (arXiv:2504.11343 section 3).
    """
    return rewards > (1 - ROUNDING if above is None else above)


def is_graded(rewards: Tensor, compares: bool = False) -> Tensor:
    """[N] bool, whether a reward is 1, 0 or -1, and so says whether a response is correct.

    Args:
        compares: whether it compares with the reference answer. Points such as 2 and 0.5 then say
            so too.
    """
    if compares:
        return rewards.isnan() | ((2 * rewards - (2 * rewards).round()).abs() < ROUNDING)
    return rewards.isnan() | ((rewards - rewards.round()).abs() < ROUNDING) & (rewards.abs() < 1.5)
