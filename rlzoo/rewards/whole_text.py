"""Detects a verl function that needs the prompt before the response (`reward.whole_text`)."""

import logging
import re
import string

import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.rewards.smoke_checks import score_texts
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt

# The usual ways to give an answer.
FORMATS = (
    r"\boxed{{{}}}",
    "#### {}",
    "Answer: {}",
    "<think>So.</think><answer>{}</answer>",
    "<think>\nSo.\n</think>\n<answer>\n\\boxed{{{}}}\n</answer>",
)
# This table turns an answer into a wrong one of the same length.
WRONG = str.maketrans(
    string.digits + string.ascii_letters,
    "1234567891" + string.ascii_letters[1:] + string.ascii_letters[0],
)

log = logging.getLogger(__name__)


def check_whole_text(reward: WeightedReward, name: str, prompt: Prompt, group_size: int) -> None:
    """Scores correct and wrong answers in the usual formats, without the prompt and with it.

    Raises:
        UserError: the function tells them apart only if it sees where the response begins.
    """
    formats = [x.removeprefix("<think>") if prompt.opens_think else x for x in FORMATS]
    answers = (prompt.answer, prompt.answer.translate(WRONG))
    texts = ["", *(form.format(answer) for form in formats for answer in answers)]

    def score(prefix: str) -> Tensor:
        scores = score_texts(reward, name, prompt, texts, group_size, prefix)
        # A call that fails counts as the lowest score.
        return scores.nan_to_num(-torch.inf, neginf=-torch.inf)

    alone = score("")
    if (alone[1::2] != alone[2::2]).any():
        return
    is_constant = bool((alone == alone[0]).all())

    def is_better(scores: Tensor) -> bool:
        # The correct answer to a puzzle may not be the reference, so only its format can count.
        has_format_points = is_constant and (scores[1:] > scores[0]).any()
        return bool((scores[1::2] > scores[2::2]).any() or has_format_points)

    function = reward.parts[name].name
    rendered = reward.prompt_text(prompt)
    with_prompt = score(rendered)
    # The function may instead look for a phrase from the instructions, which real responses use.
    # It may also be random.
    if (
        is_better(with_prompt)
        and not is_better(score(without_markers(reward, prompt)))
        and torch.equal(score(rendered), with_prompt)
    ):
        raise UserError(
            f"The reward {function} can tell correct from wrong responses only if the prompt comes"
            " before the response, as in older verl forks. With reward.whole_text=false, it gets"
            " only the response, and gave correct and wrong synthetic answers the same score. Set"
            " reward.whole_text=true."
        )
    if is_better(with_prompt) or (is_constant and -torch.inf < alone[0] < 1):
        log.warning(
            f"The reward {function} gives correct and wrong synthetic responses the same score,"
            f" such as {alone[1]:g} for {texts[1]!r:.60}. If it looks for the end of the prompt,"
            " such as `Assistant:`, as reward functions for older verl forks do, set"
            " reward.whole_text=true."
        )


def without_markers(reward: WeightedReward, prompt: Prompt) -> str:
    """Returns the text of a prompt without the markers that show where the response begins."""
    text = reward.prompt_text(prompt, skip_special_tokens=True)
    return re.sub(r"(?i)assistant|<think>", "", text)
