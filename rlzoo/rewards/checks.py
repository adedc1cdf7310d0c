"""Checks the reward functions and the reference answers before any real response is scored."""

import logging
from collections import Counter
from collections.abc import Sequence
from functools import partial
from typing import Any

from rlzoo.errors import UserError
from rlzoo.rewards.by_source import RewardBySource
from rlzoo.rewards.correctness_source import is_guess
from rlzoo.rewards.declaration import declared, is_verifier
from rlzoo.rewards.inference import announce_choice
from rlzoo.rewards.math.references import unusable_reference
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.parts import leading_number, strict_match
from rlzoo.rewards.reward_hacking_checks import try_lazy_policies
from rlzoo.rewards.smoke_checks import (
    GROUP_SIZES,
    made_up_table,
    only_ranks,
    score_texts,
    try_groups,
    try_part,
)
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.rewards.whole_text import check_whole_text
from rlzoo.types import Prompt
from rlzoo.types.sources import naming_source
from rlzoo.utils.overriding import effective_class

# At most this many reference answers are checked for each reward before training.
MAX_CHECKED = 256
# Made-up responses for testing rewards that check the response format. They lack the opening
# `<think>` tag.
FORMATTED = (
    "\nSo it is 7.\n</think>\n<answer>\n\\boxed{7}\n</answer>",
    "So it is 7.</think><answer>\\boxed{7}</answer>",
)

log = logging.getLogger(__name__)


def find_sparse_columns(reward: WeightedReward, prompts: Sequence[Prompt]) -> None:
    """Lets functions of TRL get None for a column that only other rows of the data have.

    Otherwise a call would fail if, by chance, none of its rows has the column.
    """
    if isinstance(reward, RewardBySource):
        for source, indices in reward.split(prompts).items():
            find_sparse_columns(reward.rewards[source], [prompts[i] for i in indices])
        return
    for part in reward.parts.values():
        if part.declaration.takes_columns:
            counts = Counter(name for prompt in prompts for name in prompt.row)
            sparse = [name for name, count in counts.items() if count < len(prompts)]
            part.adapted = partial(part.adapted, sparse_columns=sparse)


def try_reward(
    reward: WeightedReward,
    prompts: Sequence[Prompt],
    environment: Any = None,
    group_sizes: Sequence[int] = GROUP_SIZES,
) -> None:
    """Tries the user's reward functions on made-up responses, and checks reference answers.

    The answers are sampled from the whole data set. For a policy with tools, the functions get
    instances of `environment`.

    Args:
        group_sizes: the usual number of responses to a prompt, followed by other group sizes that
            may occur in the run.

    Raises:
        UserError: a reward function fails on all made-up responses, or too many reference answers
            cannot be parsed (`reward.max_unverifiable`).
    """
    if isinstance(reward, RewardBySource):
        for source, indices in reward.split(prompts).items():
            with naming_source(source, reward.keys):
                own = [prompts[i] for i in indices]
                try_sum(reward.rewards[source], own, environment, group_sizes)
    else:
        try_sum(reward, prompts, environment, group_sizes)
    warn_of_relative_scores(reward)


def try_sum(
    reward: WeightedReward, prompts: Sequence[Prompt], environment: Any, group_sizes: Sequence[int]
) -> None:
    """Runs the checks of `try_reward` on one data set's weighted sum of reward functions."""
    check_rows(reward, prompts)
    count = min(len(prompts), MAX_CHECKED)
    checked = [prompts[i * len(prompts) // count] for i in range(count)]
    is_agent = getattr(environment, "may_give_reward", False)
    if is_agent and len(group_sizes) == 1 and group_sizes[0] > 1:
        # Also test groups with one response fewer. They occur when the user's agent program ends an
        # episode without an answer.
        group_sizes = [group_sizes[0], group_sizes[0] - 1]
    check_parts(reward, checked, environment, group_sizes)
    if len(reward.parts) > 1:
        warn_of_guess(reward)
        log.info(describe_verdict(reward))
    if is_agent:
        return
    check_any_answer(reward, prompts)
    check = declared(reward.parts[reward.verdict].reward, "check_prompts")
    unparsed: Sequence[Prompt] = check(checked) if check else ()
    if not unparsed:
        return
    examples = ", ".join(
        f"{p.id} ({p.answer!r:.40} {unusable_reference(p.answer) or 'does not parse'})"
        for p in unparsed[:5]
    )
    message = (
        f"{len(unparsed)} of {len(checked)} checked reference answers cannot be parsed or contain"
        f" no answer, so they cannot be used for grading: {examples}. Fix them, or remove them with"
        " `rlzoo curate` and curate=unverifiable."
    )
    if reward.exceeds_limit(len(unparsed), len(checked)):
        raise UserError(f"{message}{reward.limit_hint}")
    reward.warn_once(message)


def check_any_answer(reward: WeightedReward, prompts: Sequence[Prompt]) -> None:
    """Raises a UserError if no prompt has the reference answer that the reward must match.

    This applies only if `leading_number` or `strict_match` decides correctness.
    """
    part = reward.parts[reward.verdict]
    is_match = part.function in (leading_number, strict_match)
    if is_match and prompts and not any(prompt.answer for prompt in prompts):
        raise UserError(
            f"The reward {part.name} compares responses with reference answers, but no prompt has"
            " one. Set data.answer_column, or use a reward that does not need reference answers."
        )


def check_rows(reward: WeightedReward, prompts: Sequence[Prompt]) -> None:
    """Raises a UserError if any prompt lacks a data column that an LLM judge needs."""
    for part in reward.parts.values():
        if check_row := getattr(part.function, "check_row", None):
            for prompt in prompts:
                check_row(prompt)


def warn_of_guess(reward: WeightedReward) -> None:
    """Warns if rlzoo had to guess which reward function decides correctness.

    Such a guess rests on the names, the code or the order of the functions. The warning asks the
    user to set `reward.verdict`.
    """
    functions = {name: part.reward for name, part in reward.parts.items()}
    if not reward.is_verdict_named and is_guess(functions, reward.deciding):
        announce_choice(reward.parts, reward.verdict, reward.parts[reward.verdict].name)


def describe_verdict(reward: WeightedReward) -> str:
    """Returns a log message that says which reward function decides correctness.

    The message also says how to choose another function.
    """
    part = reward.parts[reward.verdict]
    name = reward.verdict
    # The message refers to the math verifier as `math`, because users know that name better than
    # its key in `reward.parts`.
    if effective_class(part.function) is MathReward:
        name = f"math (reward/{reward.verdict} in metrics.csv)"
    if part.declaration.gives_verdicts is False and reward.correct_above is None:
        return (
            f"The reward {name} does not label responses as correct or wrong unless you set"
            " reward.correct_above."
        )
    sentences = [f"The reward {name} decides which responses are correct."]
    if not is_verifier(part.reward):
        limit = "at least 1" if reward.correct_above is None else f"over {reward.correct_above:g}"
        sentences.append(
            f"A correct response must score {limit}. Set reward.correct_above to change this"
            " threshold."
        )
    others = " or ".join(f"reward.verdict={x}" for x in reward.parts if x != reward.verdict)
    return " ".join([*sentences, f"To let another reward decide, set {others}."])


def check_parts(
    reward: WeightedReward,
    prompts: Sequence[Prompt],
    environment: Any = None,
    group_sizes: Sequence[int] = GROUP_SIZES,
) -> None:
    """Calls the user's reward functions with made-up responses, to find errors early.

    A function that scores whole groups gets two groups. Any other gets one response to each of
    three prompts. Functions that declare `limits_itself` are skipped. Then `try_lazy_policies`
    tests on these prompts whether responses that do no work count as correct.
    """
    has_tools = environment is not None
    table = made_up_table(prompts[:3], 1, has_tools)
    instances = []
    if has_tools:
        instances = table.environments = [environment.start(x)[0] for x in table.prompts]
        check_get_reward(reward, instances, environment)
    for name, part in reward.parts.items():
        if not prompts or part.declaration.limits_itself:
            continue
        if not has_tools and part.declaration.convention == "verl" and not reward.whole_text:
            check_whole_text(reward, name, prompts[0], group_sizes[0])
        if name in reward.grouped:
            try_groups(reward, name, prompts, group_sizes, has_tools)
            if only_ranks(reward, name, prompts[0], group_sizes[0], has_tools):
                reward.found_relative.add(name)
        else:
            try_part(reward, name, table)
        if not has_tools and prompts[0].opens_think:
            check_opening_tag(reward, name, prompts[0], group_sizes[0])
    try_lazy_policies(reward, table.prompts, group_sizes[0], instances)
    for instance in instances:
        environment.release(instance)


def warn_of_relative_scores(reward: WeightedReward) -> None:
    if not reward.measures_progress:
        log.warning(
            f"The reward {reward.parts[reward.verdict].name} only compares responses within a"
            " group, so its mean is the same for any policy. Validation therefore cannot show"
            " progress or select best.ckpt. Add a reward function that scores each response"
            " independently, such as reward=[math,...]."
        )


def check_get_reward(reward: WeightedReward, instances: Sequence[Any], environment: Any) -> None:
    """Warns if the environment computes a reward that none of the reward functions reads."""
    if not instances or not hasattr(instances[0], "get_reward"):
        return
    if not any("get_reward" in part.declaration.guess.words for part in reward.parts.values()):
        instance = instances[0]
        method = f"{type(instance).__name__}.get_reward"
        if environment.is_game:
            method = f"the rewards of {type(instance.env).__name__}.step"
        log.warning(
            f"The reward does not include {method}. To add the environment's reward, list it with"
            ' the other rewards: reward=["environment", ...] in Python, or'
            " 'reward=[environment,...]'. To use only that reward, set reward=environment."
        )


def check_opening_tag(reward: WeightedReward, name: str, prompt: Prompt, group_size: int) -> None:
    """Warns if a reward expects `<think>` in the response, although it is already in the prompt."""
    # `[think]` is a control that is as long as `<think>`. It shows whether a higher score is due to
    # the tag or only to the extra length.
    openings = ("", "[think]", "<think>")
    texts = [opening + text for text in FORMATTED for opening in openings]
    scores = score_texts(reward, name, prompt, texts, group_size)
    without, other, tagged = scores.view(-1, len(openings)).unbind(1)
    if ((without == other) & (tagged > without)).any():
        reward.warn_once(
            f"The reward {reward.parts[name].name} expects responses to begin with <think>. The"
            " prompt already ends with this tag, so responses do not include it (as in TRL and"
            " verl). Change the reward to accept responses without the tag, or have it score"
            " '<think>' + response.",
            kind=("opening tag", name),
        )
