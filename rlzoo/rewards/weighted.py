"""A reward that is a weighted sum of several reward functions (docs/rewards.md)."""

import inspect
import logging
import time
from collections.abc import Callable, Mapping, Sequence
from signal import SIGALRM
from typing import Annotated, Any, Literal

import torch
from torch import Tensor

from rlzoo.declarations import Effect
from rlzoo.errors import UserError, describe_raised
from rlzoo.logs.scores import AGENT
from rlzoo.rewards.agent_outcomes import BY_AGENT, write_outcomes
from rlzoo.rewards.base import NO_VERDICT, Scores, Verdict, is_correct, is_graded
from rlzoo.rewards.calling import Part, ScoreTable, Stage, check_scores
from rlzoo.rewards.concurrency import Calls, raise_if_abandoned
from rlzoo.rewards.correctness_source import deciding_parts
from rlzoo.rewards.declaration import declared, is_verifier
from rlzoo.rewards.failed_calls import Retry, is_service_outage
from rlzoo.rewards.failures import counted_scores, failure_column
from rlzoo.rewards.inference import announce_guess
from rlzoo.rewards.inputs import (
    copy_messages,
    copy_prompt,
    group_indices,
    number_groups,
    prompt_of_answer,
)
from rlzoo.rewards.inspection import accepted, is_reward_function
from rlzoo.rewards.records import load_scores, to_records
from rlzoo.rewards.threads import replacements
from rlzoo.rewards.time_limits import CallTimeout, raising_signal
from rlzoo.rewards.trainer_state import RunLength, TrainerState
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.score_records import ScoreRecord
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.introspection import checked
from rlzoo.utils.plain_values import plain_value
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import Node, build, target_of
from rlzoo.utils.values import Share
from rlzoo.utils.warn_once import WarnOnce

# The name under which a reward function is stored if it makes up the whole reward.
UNNAMED = ""
# A rollout step with too many unscored responses can stop the run, but only if at least this many
# are unscored.
MIN_COUNT = 10
# After this many timeouts in a row, a reward function is not called for the remaining responses of
# a `ScoreTable`. Otherwise a step could wait for a service that is down once for each group.
MAX_TIMEOUTS = 3
Progress = Callable[[int], None]

log = logging.getLogger(__name__)


@checked
class WeightedReward:
    """Calls several reward functions, its parts, and returns their weighted sum.

    A score of NaN adds nothing to the sum.

    A part fails if it raises, exceeds its time limit or returns invalid scores. The affected
    responses then get the part's worst score (`counted_scores`). They are unverifiable instead
    after an outage of a network or server, or if no part is left to decide their correctness. The
    first error of each kind is logged, and the run continues until `reason_to_stop` returns a
    reason. Only the error of a part that declares `limits_itself` is raised.

    Args:
        parts: maps each name to a `Part`, or to a configuration node with `_target_`, the target's
            arguments and the fields of `Part`. A part that is None is left out.
        verdict: the name of the part that gives the correctness labels. It is called before parts
            that have a `verdicts` parameter. In a list of names, the first part that scores a
            response decides.
        truncated: how to treat a response that was cut off at the length limit: "score" grades it
            like any other, "wrong" counts it as wrong whatever it contains, "drop" grades it and
            excludes it from training.
        correct_above: a response is correct if the deciding part gives it more than this value.
            With None, it needs at least 1. Correctness labels that the part returns take
            precedence.
        whole_text: whether functions of verl get the prompt before the response in `solution_str`,
            as in older copies of verl.
        max_unverifiable: the run stops if a larger fraction of a rollout step's responses gets no
            reward, or if a larger fraction of the reference answers is unusable.
        on_verifier_trouble: "ignore" lets the run continue beyond `max_unverifiable`.

    Attributes:
        streamed, deferred, grouped: the names of the parts that are called in each `Stage`, in call
            order.
    """

    def __init__(
        self,
        parts: Mapping[str, Any],
        *,
        verdict: str | Sequence[str] = "accuracy",
        truncated: Literal["score", "wrong", "drop"] = "score",
        correct_above: float | None = None,
        whole_text: bool = False,
        on_verifier_trouble: Annotated[Literal["stop", "ignore"], Effect.NOTHING] = "stop",
        max_unverifiable: Annotated[Share, Effect.NOTHING] = 0.5,
    ) -> None:
        self.parts = {n: make_part(n, part) for n, part in parts.items() if part is not None}
        self.deciding = [verdict] if isinstance(verdict, str) else list(verdict)
        if missing := [name for name in self.deciding if name not in self.parts]:
            raise UserError(
                f"reward.verdict={missing[0]}: reward.parts has no reward function with this name."
                f" Choose one of: {', '.join(self.parts) or 'none'}."
            )
        self.verdict = self.deciding[0]
        # Whether `verdict` is a single name, which picks the reward function that decides
        # correctness. When `deciding_parts` chooses automatically, it always gives a list.
        self.is_verdict_named = isinstance(verdict, str)
        self.truncated = truncated
        self.correct_above = correct_above
        self.whole_text = whole_text
        self.on_verifier_trouble = on_verifier_trouble
        self.max_unverifiable = max_unverifiable
        self.streamed, self.deferred, self.grouped = self.split_stages()
        # Names of reward functions that decide correctness, but have returned scores without
        # correct/wrong labels. It is filled only if `correct_above` is None; a score of at least 1
        # then counts as correct.
        self.compared = set[str]()
        # Names of reward functions whose scores only rank the responses within a group.
        # `try_reward` detects them.
        self.found_relative = set[str]()
        self.warn_once = WarnOnce(log)
        self.tokenizer: Any = None  # the policy's tokenizer, set by `connect`
        self.run_length: RunLength | None = None  # set by the training loop
        self.has_totals = False  # whether `total` has been called yet
        self.calls = Calls()

    def split_stages(self) -> list[list[str]]:
        """Returns the reward functions to call in each `Stage` of a rollout step.

        A part that takes `verdicts` is not called before the parts that give them.
        """
        stages: list[list[str]] = [[] for _ in Stage]
        verdict_stage = Stage.STREAMED
        for name in dict.fromkeys([*self.deciding, *self.parts]):
            part = self.parts[name]
            stage = part.stage
            if accepted(part.adapted, {"verdicts": None}):
                stage = max(stage, verdict_stage)
            if stage == Stage.GROUPED and part.declaration.takes_environments:
                raise UserError(
                    f"The reward {part.name} needs both `environments` and `verdicts`, but the"
                    f" environment instances are closed before reward.parts.{self.verdict} scores"
                    " whole groups. If that function scores each response independently, set"
                    " `by_response = True` on it."
                )
            if name in self.deciding:
                verdict_stage = max(stage, verdict_stage)
            stages[stage].append(name)
        return stages

    @property
    def call_order(self) -> list[str]:
        """The names of all reward functions, in the order in which they are called."""
        return [*self.streamed, *self.deferred, *self.grouped]

    @property
    def measures_progress(self) -> bool:
        """Whether the mean reward of a validation can show that the policy improves.

        It cannot if all parts only rank the responses within a group, even in a validation. The
        mean is then the same for any policy.
        """
        return not all(
            (part.declaration.is_relative and not part.declaration.knows_validation)
            or name in self.found_relative
            for name, part in self.parts.items()
            if part.weight or name in self.deciding
        )

    def connect(self, tokenizer: Any) -> None:
        """Stores the policy's tokenizer, which decodes prompts for the option `whole_text`.

        Without it, the plain question stands in for the prompt.
        """
        self.tokenizer = tokenizer

    def __call__(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        truncated: Sequence[bool],
        token_ids: Sequence[Tensor] = (),
    ) -> Scores:
        """Scores N responses with all reward functions; see `Reward`.

        A function that needs `token_ids` fails if they are not passed.
        """
        table = ScoreTable(prompts)
        table.texts = list(texts)
        table.truncated = list(truncated)
        table.token_ids = list(token_ids)
        return self.score_all(table)

    def score_all(self, table: ScoreTable) -> Scores:
        """Calls every reward function on all responses of a table, and adds up the scores."""
        self.score(table, range(len(table.prompts)), self.call_order)
        return self.total(table)

    def score(
        self,
        table: ScoreTable,
        indices: Sequence[int],
        names: Sequence[str],
        on_progress: Progress = lambda done: None,
    ) -> None:
        """Scores the responses at `indices` with the named reward functions, filling `table`.

        Several threads may call this at once, each with its own table.

        Args:
            names: the names of the parts to call.
            on_progress: called with the number of responses that a part has scored so far.

        Raises:
            Abandoned: another thread has closed the reward.
        """
        count = len(indices)
        indices = write_outcomes(table, indices, self.correct_above, self.parts)
        with self.calls.running():
            for name in names if indices else ():
                if self.parts[name].stage == Stage.GROUPED:
                    self.score_whole_groups(table, indices, name, on_progress)
                    continue
                remaining = indices
                if name in self.deciding and self.truncated == "wrong":
                    cut_off = [i for i in indices if table.truncated[i]]
                    remaining = [i for i in indices if not table.truncated[i]]
                    self.write_wrong(table, cut_off, name)
                if remaining:
                    self.score_part(table, remaining, name, on_progress)
        on_progress(count)

    def score_whole_groups(
        self, table: ScoreTable, indices: Sequence[int], name: str, on_progress: Progress
    ) -> None:
        """Calls a reward function that needs whole groups: on all at once, or one at a time.

        A failed episode is left out, so that it neither votes nor is ranked. But a function for
        another framework that does not ask for groups still gets it, because the function may cut
        its lists into groups of equal size. The episode does not train in either case.
        """
        if self.parts[name].declaration.takes_any_group_size:
            table.excluded[[i for i in indices if table.failed_episodes[i]]] = True
            indices = [i for i in indices if not table.failed_episodes[i]]
        groups = group_indices(table.prompts, indices)
        calls = groups if self.parts[name].by_group else [[i for group in groups for i in group]]
        num_done = 0
        for members in filter(None, calls):

            def report(done: int, num_before: int = num_done) -> None:
                on_progress(num_before + done)

            self.score_part(table, members, name, report)
            num_done += len(members)
            on_progress(num_done)
        # Mark truncated responses as wrong only after scoring, because this reward function needs
        # to see whole groups.
        if name in self.deciding and self.truncated == "wrong":
            cut_off = [i for i in indices if table.truncated[i]]
            rank = self.deciding.index(name)
            table.deciders[[i for i in cut_off if table.deciders[i] == rank]] = torch.inf
            self.write_wrong(table, cut_off, name)

    def write_wrong(self, table: ScoreTable, indices: Sequence[int], name: str) -> None:
        """Marks responses as wrong, with the score that reward `name` gives a wrong answer."""
        zeros = torch.zeros(len(indices), dtype=torch.float32)
        wrong = zeros + self.parts[name].declaration.wrong
        self.write(table, indices, name, Scores(wrong, zeros.char()))

    def score_part(
        self, table: ScoreTable, indices: Sequence[int], name: str, on_progress: Progress
    ) -> None:
        """Calls one reward function on the responses at `indices`, and stores its scores.

        After an error, the function is called again with fewer responses, so that only those that
        cause the error go without a score. Failures are recorded in the table.
        """
        part = self.parts[name]
        started = time.monotonic()
        result = self.call_part(table, indices, name, on_progress)
        if isinstance(result, Scores):
            self.write(table, indices, name, result)
            return
        is_final = table.is_made_up and not part.declaration.by_response
        retry = Retry(
            lambda members: self.call_part(table, members, name, lambda done: None),
            part.declaration,
            0.0 if is_final else part.seconds,
            started,
        )
        retry.search(group_indices(table.prompts, indices), result)
        for members, scores in retry.scored:
            self.write(table, members, name, scores)
        for i, error in retry.errors.items():
            # If another response may be the cause, this one must not count as wrong.
            is_unexplained = self.deciding == [name] and not (i in retry.causes or is_final)
            table.excluded[i] |= is_unexplained or is_service_outage(error)
            table.failed_parts[i].append(name)
            if (key := (name, type(error).__name__)) not in table.errors:
                table.errors[key] = self.message(name, error)
        if failed := [*retry.errors]:
            table.failed[name] += len(failed)
            table.column(failure_column(name))[failed] = 1.0
            unknown = torch.full((len(failed),), torch.nan, dtype=torch.float32)
            verdicts = torch.full_like(unknown, Verdict.UNVERIFIABLE).char()
            self.write(table, failed, name, Scores(unknown, verdicts))

    def call_part(
        self, table: ScoreTable, indices: Sequence[int], name: str, on_progress: Progress
    ) -> Scores | Exception:
        """Returns one reward function's scores, or the error with which it failed.

        The error of a part that declares `limits_itself` is raised.
        """
        raise_if_abandoned()
        part = self.parts[name]
        arguments = (
            [copy_prompt(prompt_of_answer(table.prompts[i], table.messages[i])) for i in indices],
            [table.texts[i] for i in indices],
            [table.truncated[i] for i in indices],
        )
        keywords: dict[str, object] = {
            "verdicts": [Verdict(v) for v in table.verdicts[list(indices)].tolist()],
            "global_step": table.step,
            "group_ids": number_groups(arguments[0]),
            "is_training": table.is_training,
            "trainer_state": TrainerState(table.step, self.run_length),
            "on_progress": on_progress,
            "messages": [copy_messages(table.messages[i]) for i in indices],
            "transcripts": [self.transcript(table, i) for i in indices],
            "environments": [table.environments[i] for i in indices],
        }
        if table.token_ids:
            keywords["token_ids"] = [table.token_ids[i].clone() for i in indices]
            keywords["lengths"] = [len(table.token_ids[i]) for i in indices]
        try:
            if table.timeouts[name] >= MAX_TIMEOUTS:
                raise CallTimeout
            returned, unparsed_references = part.call(arguments, keywords)
            table.timeouts[name] = 0
            scores = check_scores(returned, [table.prompts[i] for i in indices], part.name)
            table.unparsed_references += unparsed_references
        except Exception as error:
            # Other signals than the reward's own alarm are meant for the whole program.
            if part.declaration.limits_itself or raising_signal(error) not in (None, SIGALRM):
                raise
            table.timeouts[name] += isinstance(error, CallTimeout)
            return error
        return scores

    def transcript(self, table: ScoreTable, i: int) -> str | None:
        """Returns the text that verl-style rewards get in place of response `i`, or None.

        With `whole_text`, that is the prompt and the response. With tools, it is the conversation.
        """
        if not self.whole_text:
            return table.transcripts[i]
        return self.prompt_text(table.prompts[i]) + (table.transcripts[i] or table.texts[i])

    def prompt_text(self, prompt: Prompt, **options: bool) -> str:
        """Returns the text that the policy reads. `options` are those of `tokenizer.decode`."""
        if self.tokenizer is None or not prompt.token_ids:
            return prompt.question
        return str(self.tokenizer.decode(prompt.token_ids, **options))

    def write(self, table: ScoreTable, indices: Sequence[int], name: str, scores: Scores) -> None:
        """Writes one reward function's scores for the responses at `indices` into the table.

        If the function is among those that decide correctness (`self.deciding`), this also records
        which responses are correct. A function that comes earlier in that list takes precedence.
        """
        rows = torch.tensor(indices, dtype=torch.long)
        table.column(name)[rows] = scores.rewards.float()
        for inner, values in scores.parts.items():
            table.column(f"{name}/{inner}" if name else inner)[rows] = values.float()
        for i, texts in zip(indices, scores.logged_texts, strict=False):
            if texts:
                named = {f"{name}/{key}" if name else key: text for key, text in texts.items()}
                table.logged_texts[i] = {**(table.logged_texts[i] or {}), **named}
        if self.parts[name].declaration.excludes:
            table.excluded[rows] |= scores.rewards.isnan()
        if name not in self.deciding:
            return
        rank = self.deciding.index(name)
        decides = ~scores.rewards.isnan() & (rank < table.deciders[rows])
        verdicts = scores.verdicts
        if verdicts is None:
            verdicts = torch.full((len(indices),), NO_VERDICT, dtype=torch.int8)
        missing = verdicts == NO_VERDICT
        verdicts = verdicts.where(~missing, is_correct(scores.rewards, self.correct_above).char())
        if missing.any() and self.correct_above is None:
            is_verdict = self.is_verdict(name, [table.prompts[i] for i in indices], scores)
            unjudged = rows[decides & missing & ~is_verdict].tolist()
            table.has_verdicts &= not unjudged
            table.sources_without_verdicts |= {table.prompts[i].source for i in unjudged}
            self.compared.add(name)
        table.verdicts[rows[decides]] = verdicts[decides]
        table.deciders[rows[decides]] = rank
        for i, answer, is_decided in zip(indices, scores.answers, decides.tolist(), strict=False):
            if answer and (is_decided or not table.answers[i]):
                table.answers[i] = answer

    def is_verdict(self, name: str, prompts: Sequence[Prompt], scores: Scores) -> Tensor:
        """Returns an [N] mask of the scores that can be read as "correct" or "wrong"."""
        declaration = self.parts[name].declaration
        if declaration.gives_verdicts is not None:
            return torch.full((len(prompts),), declaration.gives_verdicts)
        guess = declaration.guess
        has_answer = torch.tensor([bool(guess.may_compare and prompt.answer) for prompt in prompts])
        return is_graded(scores.rewards, guess.reads_answer) | has_answer

    def suspend(self, table: ScoreTable) -> list[ScoreRecord]:
        """Converts the scores so far into N `ScoreRecord`s for `resume`, and logs failures.

        It is used for a table whose whole groups have not been scored yet.
        """
        self.log_failures(table)
        return to_records(table)

    def resume(self, table: ScoreTable, records: Sequence[ScoreRecord]) -> None:
        """Fills a new `ScoreTable` with the scores that `suspend` has saved."""
        load_scores(table, records, [*self.parts])

    def log_failures(self, table: ScoreTable) -> None:
        for key, message in table.errors.items():
            self.warn_once(
                f"{message} The responses on which it fails get this reward's worst score. If"
                " the cause is a network or server outage, they are excluded instead.",
                kind=key,
            )

    def total(self, table: ScoreTable) -> Scores:
        """Returns the total rewards once all reward functions have run, and logs failures."""
        self.log_failures(table)
        self.warn_of_unused_parts(table)
        undecided = table.deciders.isinf()
        for name in table.values.keys() & map(failure_column, self.deciding):
            undecided &= table.values[name] != 1
        if all(self.parts[name].declaration.none_is_wrong for name in self.deciding):
            scored = undecided & torch.stack([*map(table.column, self.parts)]).isfinite().any(0)
            table.verdicts[scored] = int(Verdict.WRONG)
            undecided &= ~scored
        unexplained = undecided & ~table.excluded
        if unexplained.any():
            i = int(unexplained.nonzero()[0])
            self.warn_once(
                f"The reward returned None for a response to prompt {table.prompts[i].id}. These"
                " responses are marked unverifiable and excluded from training.",
                kind="undecided",
            )
        table.verdicts[table.excluded] = int(Verdict.UNVERIFIABLE)
        columns = {name: table.column(name) for name in self.parts} | table.values
        rewards = self.weighted_sum(columns, len(table.prompts))
        # If there is only one reward function, drop the column that flags its failures. Responses
        # on which it failed are unverifiable and do not train.
        if len(self.parts) == 1:
            table.values.pop(failure_column(self.verdict), None)
        if not self.has_totals:
            self.announce_guesses(table)
        if table.has_verdicts and not (table.verdicts == Verdict.RIGHT).any():
            self.warn_of_low_rewards(table)
        parts = {name: values for name, values in table.values.items() if name != UNNAMED}
        is_by_agent = bool((table.deciders == BY_AGENT).all())
        # Report no per-function scores if there is only one score column, since it repeats the
        # total reward. If all rewards come from the user's agent program, report only its metrics.
        if len(table.values) == 1:
            parts = {}
        elif is_by_agent:
            parts = {name: x for name, x in parts.items() if name not in (AGENT, *self.parts)}
        return Scores(rewards, table.verdicts, table.answers, parts, table.logged_texts)

    def weighted_sum(self, columns: Mapping[str, Tensor], count: int) -> Tensor:
        """Returns each response's reward, [N]: the weighted sum of the scores in `columns`."""
        zeros = torch.zeros(count, dtype=torch.float32)
        rewards = columns.get(AGENT, zeros).nan_to_num(0.0)
        for name, part in self.parts.items():
            if name in columns:
                rewards += part.weight * counted_scores(columns, name, part.weight).nan_to_num(0.0)
        return rewards

    def recount_failures(self, rollouts: Rollouts) -> None:
        """Recomputes the rewards of the responses on which a reward function failed.

        A failure counts as the part's worst score among all `rollouts`. It must be recomputed
        because a group may have been scored in pieces, on several ranks or in several rounds of
        generation.
        """
        names = [name for name in map(failure_column, self.parts) if name in rollouts.parts]
        if not names:
            return
        failures = {name: rollouts.parts[name].nan_to_num(0.0) for name in names}
        has_failed = torch.stack([*failures.values()]).any(0)
        rewards = self.weighted_sum(rollouts.parts, len(rollouts))
        rollouts.rewards = rewards.where(has_failed, rollouts.rewards)
        rollouts.parts = {**rollouts.parts, **failures}

    def warn_of_unused_parts(self, table: ScoreTable) -> None:
        """Warns if the configured reward is unused because the user's agent returns rewards.

        Parts that enforce their own time limit, such as the default verifier, cause no warning.
        """
        chosen = [x.name for x in self.parts.values() if not x.declaration.limits_itself]
        if chosen and (table.deciders == BY_AGENT).all() and table.column(AGENT).any():
            self.warn_once(
                f"The agent returns its own reward, so {', '.join(chosen)} is not called. Return"
                " the final answer as text to have it scored, or remove reward=.",
                kind=AGENT,
            )

    def announce_guesses(self, table: ScoreTable) -> None:
        """Logs rlzoo's guess on whether a reward function's scores mean correct/wrong.

        This concerns only parts that decide correctness and do not declare `gives_verdicts`.
        Nothing is logged if the part's first scores are all 1, 0 or -1.
        """
        self.has_totals = True
        for name in sorted(self.compared):
            part = self.parts[name]
            if part.declaration.gives_verdicts is None and not is_graded(table.column(name)).all():
                announce_guess(part.name, "gives_verdicts", table.has_verdicts)

    def warn_of_low_rewards(self, table: ScoreTable) -> None:
        """Warns if scores vary, but none reaches the threshold for a correct response.

        This concerns only deciding parts that declare `gives_verdicts` or seem to compare responses
        with a data column.
        """
        for name in sorted(self.compared):
            part = self.parts[name]
            rewards = table.column(name)
            levels = rewards[rewards.isfinite()].unique().tolist()  # `unique` sorts the scores.
            guess = part.declaration.guess
            is_accuracy = part.declaration.gives_verdicts or (guess.columns and not guess.is_loose)
            if is_accuracy and len(levels) > 1 and levels[-1] > 0:
                self.warn_once(
                    f"The reward {part.name} returned at most {levels[-1]:g}, so no response"
                    f" counts as correct (that requires a reward of at least 1). If {levels[-1]:g}"
                    f" means correct, set reward.correct_above={sum(levels[-2:]) / 2:.4g}.",
                    kind="low",
                )

    def reason_to_stop(self, rollouts: Rollouts) -> str | None:
        """Returns why the run must stop before training on a rollout step, or None.

        The result is the same on every rank.
        """
        num_unverifiable = int((rollouts.verdicts == Verdict.UNVERIFIABLE).sum())
        for name, count in rollouts.failed.items():
            if self.exceeds_limit(count, len(rollouts)):
                origin = f"reward.parts.{name}" if name else "the reward"
                return (
                    f"{count} of {len(rollouts)} responses got no score from {origin}. The warnings"
                    f" above give the reasons.{self.limit_hint}"
                )
        if not self.exceeds_limit(num_unverifiable, len(rollouts)):
            return None
        verifier = f"reward.parts.{self.verdict}" if self.verdict else "the reward"
        limits = (
            ". If there are no warnings, the answers exceeded a verifier limit: seconds_per_answer,"
            f" memory_mb or max_answer_chars in {verifier}"
        )
        has_limits = is_verifier(self.parts[self.verdict].reward)
        return (
            f"{num_unverifiable} of {len(rollouts)} responses could not be verified. The warnings"
            f" above give the reasons{limits if has_limits else ''}.{self.limit_hint}"
        )

    def exceeds_limit(self, count: int, total: int) -> bool:
        limit = self.max_unverifiable * total
        return self.on_verifier_trouble == "stop" and count > limit and count >= MIN_COUNT

    @property
    def limit_hint(self) -> str:
        return (
            f" The limit is reward.max_unverifiable={self.max_unverifiable:g}. To continue anyway,"
            " set reward.on_verifier_trouble=ignore."
        )

    def message(self, name: str, error: Exception) -> str:
        """Returns a sentence that says why a reward function failed to give scores."""
        part = self.parts[name]
        if isinstance(error, UserError):
            return str(error)
        if isinstance(error, CallTimeout):
            setting = f" (reward.parts.{name}.seconds)" if name else ""
            return f"The reward {part.name} did not return within {part.seconds:g} s{setting}."
        return f"The reward {part.name} raised {describe_raised(error)}."

    def close(self) -> None:
        """Closes the reward functions, without waiting for calls running in other threads."""
        self.calls.abandon()
        for part in self.parts.values():
            if callable(close := declared(part.reward, "close")):
                with warn_on_error(f"Closing the reward {part.name}"):
                    close()
        replacements.restore()


def make_part(name: str, part: Any) -> Part:
    """Builds a `Part`, a reward function with its weight and settings, from its config."""
    if isinstance(part, Part):
        return part
    if not isinstance(part, Mapping) or "_target_" not in part:
        raise UserError(
            f"reward.parts.{name} must be a mapping with a _target_, such as {{_target_:"
            f" my_rewards.short, weight: 0.5}}, but got {part!r:.60}."
        )
    node = part if isinstance(part, dict) else plain_value(part)
    # Pass plain lists and dicts, because the reward's code may not handle OmegaConf containers.
    node = {"_convert_": "all"} | node
    own_keys = ("weight", "seconds", "by_group")
    settings: dict[str, Any] = {key: node.pop(key) for key in own_keys if key in node}
    return Part(make_reward(node), **settings)


def make_reward(node: Node) -> Callable[..., Any]:
    """Builds the reward that a configuration node names: a class instance or a function.

    A function that does not score responses (`is_reward_function`) is treated as a factory, and is
    called to create the reward.
    """
    target = target_of(node)
    if inspect.isclass(target):
        return build(node, _recursive_=not issubclass(target, WeightedReward))  # type: ignore[no-any-return]
    return build(node, _partial_=is_reward_function(target, node))  # type: ignore[no-any-return]


def to_weighted(reward: Any) -> WeightedReward:
    """Wraps a reward in a `WeightedReward`. `rlzoo.as_reward` also handles names and lists."""
    if isinstance(reward, Mapping) and "_target_" in reward:
        reward = make_reward(reward)
    if isinstance(reward, WeightedReward):
        return reward
    if inspect.isclass(reward):
        reward = reward()
    return WeightedReward({UNNAMED: Part(reward)}, verdict=UNNAMED)


def add_rewards(rewards: Sequence[WeightedReward]) -> WeightedReward:
    """Combines several rewards into one that sums all of their reward functions.

    Each setting, such as `truncated`, comes from the first reward that changes its default.
    """
    parts: dict[str, Part] = {}
    # The functions that decide correctness in each of the rewards being combined.
    candidates: dict[str, Any] = {}
    named: list[str] = []
    for reward in rewards:
        for key, part in reward.parts.items():
            name = key or part.name.rpartition(".")[2]
            if name in parts:
                name = f"{name}_{len(parts)}"
            parts[name] = part
            if key in reward.deciding:
                candidates[name] = part.reward
                if key != UNNAMED:
                    named.append(name)
    settings = {
        name: getattr(reward, name)
        for reward in reversed(rewards)
        for name, parameter in call_signature(WeightedReward).parameters.items()
        if name not in ("parts", "verdict") and getattr(reward, name) != parameter.default
    }
    return WeightedReward(parts, verdict=deciding_parts(candidates, named), **settings)
