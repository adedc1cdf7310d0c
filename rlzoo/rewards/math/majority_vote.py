"""A reward that uses the most frequent answer of a group in place of a reference answer."""

from collections import Counter
from collections.abc import Callable, Sequence

import torch

from rlzoo.rewards.base import Scores, Verdict
from rlzoo.rewards.inputs import group_indices
from rlzoo.rewards.math.copies import is_copied
from rlzoo.rewards.math.extraction import LOGGED_CHARS, boxed_answer, shorten
from rlzoo.rewards.math.options import split_label, split_question
from rlzoo.rewards.math.references import unusable_reference
from rlzoo.rewards.math.spelling import with_units
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.math.votes import AnswerPair, equal_pairs
from rlzoo.types import Prompt

# At most this many of a group's most frequent answers are candidates for the majority. The limit
# exists because each candidate is compared with all other answers.
MAX_CANDIDATES = 8


class MajorityVote(MathReward):
    """Rewards agreement with the majority answer of the group (TTRL, arXiv:2504.16084).

    A response with the majority answer gets 1, and any other gets the reward `wrong`.

    Two answers vote together if the verifier accepts each for the other. In a tie, the most
    frequent spelling wins, then the first. A response votes only if its answer passes `may_win`.
    Unlike in the paper, all responses that vote also train, unless a sampler leaves some out.

    In training, a response counts as correct if it agrees with the majority. Reference answers are
    used only for the logged column `reference`. A validation grades by reference answers, as
    `MathReward` does, and uses the vote only for prompts that have none. It reports their score
    as agreement, which is no accuracy. The arguments are those of `MathReward`.
    """

    # Training reads no reference answers, so it may keep the held-out questions.
    votes = True

    def __call__(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        truncated: Sequence[bool],
        on_progress: Callable[[int], None] | None = None,
        is_training: bool = True,
    ) -> Scores:
        """Scores responses by majority vote. Validation uses the reference answer if present.

        See `rlzoo.rewards.base.Reward`.
        """
        answered = [i for i, prompt in enumerate(prompts) if prompt.answer.strip()]
        if not is_training and len(answered) == len(prompts):
            return super().__call__(prompts, texts, truncated, on_progress)
        pairs = zip(self.read_votes(prompts, texts, on_progress), prompts, strict=True)
        answers = [answer if may_win(answer, p.full_question) else None for answer, p in pairs]
        agrees = torch.tensor(self.vote(prompts, answers))
        rewards = agrees.float().where(agrees, self.wrong)
        scores = Scores(rewards, agrees.char(), [x and x[:LOGGED_CHARS] for x in answers])
        graded = super().__call__([prompts[i] for i in answered], [texts[i] for i in answered], ())
        if not is_training:
            scores.rewards[answered] = graded.rewards
            scores.verdicts[answered] = graded.verdicts
            return scores
        # Training uses the vote, so a response is kept even if its reference answer cannot be
        # parsed.
        self.unparsed_references = []
        reference = torch.full((len(texts),), torch.nan, dtype=torch.float32)
        correct = (graded.verdicts == Verdict.RIGHT).float()
        reference[answered] = correct.where(graded.verdicts != Verdict.UNVERIFIABLE, torch.nan)
        return scores._replace(parts={"reference": reference} if answered else {})

    def read_votes(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        on_progress: Callable[[int], None] | None,
    ) -> list[str | None]:
        """Returns each response's final answer, by grading it against a dummy reference answer."""
        texts = self.graded_texts(prompts, texts)
        questions = [*map(choice_question, prompts)]
        dummies = ["A" if question else "0" for question in questions]
        self.verify(dummies, texts, on_progress, questions=questions)
        pairs = zip(self.answers_read, texts, strict=True)
        return [uncut_answer(answer, text, self.max_answer_chars) for answer, text in pairs]

    def vote(self, prompts: Sequence[Prompt], answers: Sequence[str | None]) -> list[bool]:
        """Returns for each response whether its answer agrees with its group's majority."""
        groups = group_indices(prompts, range(len(prompts)))
        counts = [Counter(answer for i in rows if (answer := answers[i])) for rows in groups]
        questions = [prompts[rows[0]].full_question for rows in groups]
        pairs = [
            AnswerPair(question, x, answer)
            for votes, question in zip(counts, questions, strict=True)
            for x in candidates(votes)
            for answer in votes
        ]
        equal = equal_pairs(pairs, self.verify)
        agrees = [False] * len(answers)
        for rows, votes, question in zip(groups, counts, questions, strict=True):
            camps = [
                [i for i in rows if (question, x, answers[i]) in equal] for x in candidates(votes)
            ]
            for i in max(camps, key=len, default=[]):
                agrees[i] = True
        return agrees

    def check_prompts(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        return super().check_prompts([prompt for prompt in prompts if prompt.answer.strip()])


def choice_question(prompt: Prompt) -> str:
    """Returns the text of a multiple-choice question, or "" for any other question."""
    return prompt.full_question if split_question(prompt.full_question).options else ""


def uncut_answer(answer: str | None, text: str, max_chars: int) -> str | None:
    """Restores the end of a long boxed answer, of which the verifier reports only the start."""
    if answer is None or len(answer) < LOGGED_CHARS:
        return answer
    return (boxed_answer(shorten(text)) or answer)[:max_chars]


def may_win(answer: str | None, question: str = "") -> bool:
    """Returns whether an answer may win the vote: it must be usable as a reference answer.

    An empty box, "unknown" and a copy of the question are not, because the policy would learn to
    agree on them.
    """
    # If the extracted answer still contains \boxed, the verifier found no content in the box.
    if not answer or "\\boxed" in answer:
        return False
    options = split_question(question).options
    if options and split_label(with_units(answer))[0] in options:
        return True
    return unusable_reference(rf"\boxed{{{answer}}}") is None and not is_copied(
        question, "", with_units(answer)
    )


def candidates(votes: Counter[str]) -> list[str]:
    """Returns the distinct answers that may win the vote, the most frequent first."""
    frequent = votes.most_common(MAX_CANDIDATES)
    is_decided = frequent and 2 * frequent[0][1] > votes.total()
    return [answer for answer, _ in frequent[: 1 if is_decided else None]]
