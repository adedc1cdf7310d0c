"""The math reward, and the pool of worker processes that grades its answers (docs/rewards.md)."""

import math
from collections.abc import Callable, Sequence
from fractions import Fraction
from typing import Annotated, Any, Literal

from annotated_types import Ge

from rlzoo.declarations import Effect
from rlzoo.rewards.base import Scores, Verdict, is_correct
from rlzoo.rewards.concurrency import OfLastCall
from rlzoo.rewards.inputs import with_opening_tag
from rlzoo.rewards.math.extraction import boxed_answer, encode_answer, final_answers, shorten
from rlzoo.rewards.math.scientific_notation import as_written
from rlzoo.rewards.pool import WorkerPool, workers_for
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1

# A response that equals no reference answer. It is used to test whether reference answers can be
# parsed.
NO_ANSWER = r"\boxed{\text{no answer at all}}"
# If a prompt has several accepted answers, a response is graded against each of them and gets its
# best result. This tuple lists the results from best to worst.
PRECEDENCE = (Verdict.RIGHT, Verdict.WRONG, Verdict.UNVERIFIABLE)


@checked
class VerifierPool(WorkerPool):
    """Compares answers with `rlzoo.rewards.math.verdict` in worker processes; see `WorkerPool`.

    Args:
        num_workers: the number of worker processes of each rank; "auto" is
            `workers_for(processes)`.
        seconds_per_answer: the CPU time for each answer; one that takes longer is UNVERIFIABLE. On
            a busy machine an answer may take up to four times as long in wall time.
        memory_mb: the MiB by which a worker may grow; an answer that needs more is UNVERIFIABLE.
        max_answer_chars: the longest answer that is compared, in characters. Only the content of
            the box counts. If a longer response has no box, its end is graded. A response is
            UNVERIFIABLE if its answer or the reference answer is longer.
        recycle_after: a worker is replaced after this many answers, because sympy's caches grow.
        processes: the number of training processes on each machine, which share its cores.

    Attributes:
        answers_read: the first 200 characters of the answer extracted from each response of this
            thread's last call, or None if it has no answer.
        unparsed_indices: the indices of the responses of that call whose reference answer cannot be
            parsed.
    """

    answers_read = OfLastCall[str | None]()
    unparsed_indices = OfLastCall[int]()

    def __init__(
        self,
        *,
        num_workers: Annotated[AtLeast1 | Literal["auto"], Effect.NOTHING] = "auto",
        seconds_per_answer: Annotated[float, Ge(0.01), Effect.NOTHING] = 2.0,
        memory_mb: Annotated[int, Ge(16), Effect.NOTHING] = 1024,
        max_answer_chars: AtLeast1 = 20_000,
        recycle_after: Annotated[AtLeast1, Effect.NOTHING] = 20_000,
        processes: Annotated[AtLeast1, Effect.NOTHING] = 1,
    ) -> None:
        super().__init__(
            "rlzoo.rewards.math.verdicts",
            num_workers=workers_for(processes) if num_workers == "auto" else num_workers,
            seconds=seconds_per_answer,
            memory_mb=memory_mb,
            recycle_after=recycle_after,
        )
        self.max_answer_chars = max_answer_chars

    def verify(
        self,
        reference_answers: Sequence[str],
        responses: Sequence[str],
        on_progress: Callable[[int], None] | None = None,
        tolerances: Sequence[Fraction] | None = None,
        questions: Sequence[str] | None = None,
        rounded_references: bool = False,
    ) -> list[Verdict]:
        """Compares each response with its reference answer, and returns the verdicts.

        Args:
            reference_answers: one for each response, with or without a box.
            responses: full responses, or answers in a box.
            on_progress: called with the number of responses graded so far.
            tolerances: how far a number may be from each reference answer; None means 0.
            questions: the question of each response; see `rlzoo.rewards.math.grade`.
            rounded_references: see `MathReward`.

        Raises:
            ValueError: the lists differ in length.
            UserError, OSError: the workers cannot be started.
        """
        tolerances = [Fraction(0)] * len(responses) if tolerances is None else tolerances
        questions = [""] * len(responses) if questions is None else questions
        answers = list(map(self._graded_part, responses))
        rows = zip(reference_answers, answers, tolerances, questions, strict=True)
        tasks = [(*row, rounded_references) for row in rows]
        sizes = [max(len(reference), len(answer)) for reference, answer, *_ in tasks]
        short = [i for i, size in enumerate(sizes) if size <= self.max_answer_chars]
        num_long = len(tasks) - len(short)
        report_progress = on_progress or (lambda done: None)
        if not short:
            report_progress(num_long)
        reports = self.run([tasks[i] for i in short], lambda done: report_progress(num_long + done))
        verdicts = [Verdict.UNVERIFIABLE] * len(tasks)
        read = [""] * len(tasks)
        unparsed = []
        for i, report in zip(short, reports, strict=True):
            if report is not None:
                verdicts[i] = Verdict(report[0])
                read[i] = report[1:].decode()
                # A worker reports UNVERIFIABLE only if the reference answer is at fault.
                if verdicts[i] is Verdict.UNVERIFIABLE:
                    unparsed.append(i)
        for i, answer in enumerate(answers):
            if not read[i] and verdicts[i] is Verdict.UNVERIFIABLE:
                # No worker reported an extracted answer, for example because the answer was too
                # long or grading hit a limit. Use the response's boxed answer instead.
                read[i] = encode_answer(boxed_answer(answer) or "").decode()
        self.answers_read = [text or None for text in read]
        self.unparsed_indices = unparsed
        return verdicts

    def _graded_part(self, response: str) -> str:
        """Returns the text to grade: a response's last boxed answers, or else its end."""
        text = shorten(response)
        if len(text) > self.max_answer_chars and not final_answers(text):
            return text[-self.max_answer_chars :]
        return text


@checked
class MathReward(VerifierPool):
    """The math reward: grades a response's final answer against the reference answer.

    It gives 1 for a correct answer, `wrong` for a wrong one and 0 for an unverifiable one.

    If a prompt has its own `grader`, that scores the answer in place of the math verifier. The
    grader's full score counts as correct, and a lower score gives a reward between `wrong` and 1.

    Args:
        wrong: the reward of a wrong answer; -1 gives rewards of 1 and -1.
        rounded_references: whether an answer is correct if it rounds to a decimal reference answer
            with at least two significant digits, as 0.1919 does to 0.192.
        reads_opened_thought: whether a thought that the prompt opens and the response never ends is
            searched for the answer, as the code of open-rs does.
        pool: the arguments of `VerifierPool`.

    Attributes:
        unparsed_references: the prompt id of each response of the last call whose reference answer
            cannot be parsed.
    """

    by_response = True
    limits_itself = True
    accepts_made_up = True
    unparsed_references = OfLastCall[str]()

    def __init__(
        self,
        *,
        wrong: Annotated[float, Effect.REWARDS] = 0.0,
        rounded_references: bool = False,
        reads_opened_thought: bool = False,
        **pool: Any,
    ) -> None:
        super().__init__(**pool)
        self.wrong = wrong
        self.rounded_references = rounded_references
        self.reads_opened_thought = reads_opened_thought
        # Caches one instance of each grader class. A procedurally generated task names its grader
        # class in `Prompt.grader`.
        self.graders: dict[type[Any], Any] = {}

    def __call__(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        truncated: Sequence[bool],
        on_progress: Callable[[int], None] | None = None,
    ) -> Scores:
        """Grades the final answer of each response; see `rlzoo.rewards.base.Reward`."""
        # Imported lazily, so that `rlzoo grade` can use this module without the slow import of
        # torch.
        import torch

        texts = self.graded_texts(prompts, texts)
        scores: list[float] = [math.nan] * len(prompts)
        answers: list[str | None] = [None] * len(prompts)
        self.unparsed_references = []
        num_done = 0
        for grader in dict.fromkeys(prompt.grader for prompt in prompts):
            indices = [i for i, prompt in enumerate(prompts) if prompt.grader is grader]
            score = self._score if grader is None else self._start(grader).score

            def report_progress(done: int, num_before: int = num_done) -> None:
                if on_progress is not None:
                    on_progress(num_before + done)

            chosen = [prompts[i] for i in indices], [texts[i] for i in indices]
            for i, value, answer in zip(indices, *score(*chosen, report_progress), strict=True):
                scores[i] = value
                answers[i] = answer
            num_done += len(indices)
        values = torch.tensor(scores, dtype=torch.float32)  # [N], NaN for unverifiable responses
        verdicts = is_correct(values).char()
        verdicts[values.isnan()] = int(Verdict.UNVERIFIABLE)
        rewards = self.wrong + (1 - self.wrong) * values
        return Scores(rewards.nan_to_num(0.0), verdicts, answers)

    def graded_texts(self, prompts: Sequence[Prompt], texts: Sequence[str]) -> Sequence[str]:
        """Returns the responses with the opening tags that their prompts have."""
        return (
            texts
            if self.reads_opened_thought
            else [*map(with_opening_tag, prompts, texts, strict=True)]
        )

    def _start(self, grader: type[Any]) -> Any:
        """Returns the cached instance of a grader class, created with this reward's limits."""
        with self._lock:
            if grader not in self.graders:
                self.graders[grader] = grader(self.num_workers, self.seconds, self.memory_mb)
        return self.graders[grader]

    def _score(
        self, prompts: list[Prompt], texts: list[str], on_progress: Callable[[int], None]
    ) -> tuple[list[float], list[str | None]]:
        """Returns each response's score (NaN if unverifiable) and its extracted answer."""
        pairs = [(i, answer) for i, p in enumerate(prompts) for answer in p.accepted_answers]
        verdicts = self.verify(
            # The digits of `1.87e6` show how it is rounded, and those of 1870000 do not.
            [as_written(x, prompts[i].row) if self.rounded_references else x for i, x in pairs],
            [texts[i] for i, _ in pairs],
            lambda done: on_progress(done * len(prompts) // len(pairs)),
            [prompts[i].tolerance for i, _ in pairs],
            [prompts[i].full_question for i, _ in pairs],
            self.rounded_references,
        )
        # Each response was graded against every accepted answer. `best` maps a response's index to
        # the index of its best-graded (response, answer) pair.
        best = dict[int, int]()
        for pair in sorted(range(len(pairs)), key=lambda pair: PRECEDENCE.index(verdicts[pair])):
            best.setdefault(pairs[pair][0], pair)
        chosen = [best[i] for i in range(len(prompts))]
        unparsed = {*self.unparsed_indices}
        self.unparsed_references = [prompts[pairs[x][0]].id for x in chosen if x in unparsed]
        scores = {Verdict.WRONG: 0.0, Verdict.RIGHT: 1.0, Verdict.UNVERIFIABLE: math.nan}
        return [scores[verdicts[x]] for x in chosen], [self.answers_read[x] for x in chosen]

    def close(self) -> None:
        """Ends the worker processes; a later call starts them again."""
        super().close()
        for grader in [*self.graders.values()]:
            grader.close()

    def check_prompts(self, prompts: Sequence[Prompt]) -> list[Prompt]:
        """Returns the prompts whose reference answer cannot be parsed.

        Such an answer can be matched only as text. An empty one, or a placeholder such as "proof",
        matches no response.
        """
        prompts = [prompt for prompt in prompts if prompt.grader is None]
        questions = [prompt.full_question for prompt in prompts]
        self.verify([p.answer for p in prompts], [NO_ANSWER] * len(prompts), questions=questions)
        return [prompts[i] for i in sorted(self.unparsed_indices)]
