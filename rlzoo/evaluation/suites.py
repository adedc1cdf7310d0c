"""Benchmarks ("suites"): questions with reference answers, and their sampling settings."""

import logging
import math
import re
from collections.abc import Sequence
from dataclasses import replace
from statistics import fmean
from typing import Annotated, Any, Literal, NamedTuple

from omegaconf import DictConfig
from torch import Tensor
from transformers import PreTrainedTokenizerBase

from rlzoo.callbacks.source_metrics import (
    grades,
    mean_prompt_reward,
    part_means,
    prompt_rewards,
    unscored_shares,
)
from rlzoo.config.assembly.templates import Template, difference
from rlzoo.data.columns import OPTIONAL
from rlzoo.data.long_rows import at_least, row_prefix
from rlzoo.data.prompts import FilePrompts
from rlzoo.data.response_limits import warn_of_shortened, within_context
from rlzoo.data.templates import ANY_LENGTH, PromptSource
from rlzoo.datamodule import RolloutDataModule
from rlzoo.declarations import Effect
from rlzoo.engines.base import SamplingParams
from rlzoo.engines.stop_strings import make_stop_strings
from rlzoo.errors import UserError
from rlzoo.evaluation.overlap import warn_of_overlap
from rlzoo.evaluation.plain_score import validation_score
from rlzoo.evaluation.statistics import estimate, question_scores
from rlzoo.logs.scores import scored_mean
from rlzoo.models.loading import check_prompts, limits_of
from rlzoo.rewards.math.verifier import MathReward
from rlzoo.rewards.weighted import WeightedReward
from rlzoo.types import Prompt, Rollouts
from rlzoo.types.sources import SOURCE_COLUMN
from rlzoo.utils.cluster import is_first
from rlzoo.utils.introspection import checked
from rlzoo.utils.targets import build
from rlzoo.utils.values import AtLeast0, AtLeast1, NonNegative, PathText, ShareAbove0, Text

log = logging.getLogger(__name__)

# A benchmark with fewer questions than this counts as small: one answer changes its score by over a
# percentage point.
SMALL = 100
# The default number of responses per question in a small benchmark. The SOBER paper
# (arXiv:2504.07086) recommends 30 seeds on AIME.
MANY = 32
FEW = 4  # the default number of responses per question in a larger benchmark
# The default sampling settings, which follow the paper SOBER (arXiv:2504.07086).
SOBER = SamplingParams(temperature=0.8, max_response_tokens=32768, top_p=0.9)


class PreparedSuite(NamedTuple):
    """A benchmark with all its settings resolved for one model."""

    prompts: list[Prompt]  # tokenized
    k: int  # the number of responses to each prompt
    params: SamplingParams
    by: tuple[str, ...]  # the columns of the data set by which results are grouped
    math_verify: bool = False  # whether math-verify alone also grades the responses

    @property
    def longest_prompt(self) -> int:
        """The number of tokens in the longest prompt."""
        return max(len(prompt.token_ids) for prompt in self.prompts)

    def metrics(self, rollouts: Rollouts) -> dict[str, float]:
        """Computes the benchmark's metrics, which metrics.csv stores under `val/NAME/`."""
        metrics: dict[str, float] = {}
        if rollouts.judged.any():
            scores = question_scores(self.judged_grades(rollouts))
            avg = estimate(scores[f"avg_at_{self.k}"], self.k)
            metrics = {name: scored_mean(values, values.isnan()) for name, values in scores.items()}
            metrics |= {"low": avg.low, "high": avg.high, "stderr": avg.stderr}
        return metrics | {
            "reward": mean_prompt_reward(rollouts, self.k),
            **part_means(rollouts),
            "length": float(rollouts.lengths.double().mean()),
            "truncated": float(rollouts.truncated.double().mean()),
            **unscored_shares(rollouts),
            **self.group_scores(rollouts),
        }

    def judged_grades(self, rollouts: Rollouts) -> Tensor:
        """Returns the `grades` by question, [P, k], with NaN for sources without verdicts."""
        return grades(rollouts).masked_fill(~rollouts.judged, math.nan).view(-1, self.k)

    def math_verify_metrics(
        self, rollouts: Rollouts, tokenizer: PreTrainedTokenizerBase
    ) -> dict[str, float]:
        """Computes avg@k by math-verify alone, if the suite asks for it. All ranks must call it."""
        if not self.math_verify:
            return {}
        return {f"math_verify_avg_at_{self.k}": validation_score(rollouts, self.k, tokenizer)}

    def group_scores(self, rollouts: Rollouts) -> dict[str, float]:
        """Computes avg@k per group of questions, such as per subject if `by` lists "subject".

        If the reward gives no verdicts, it computes the mean reward instead.
        """
        name = f"avg_at_{self.k}" if rollouts.judged.any() else "reward"
        if rollouts.judged.any():
            scores = self.judged_grades(rollouts).nanmean(1)
        else:
            verdicts = rollouts.verdicts.view(-1, self.k)
            scores = prompt_rewards(rollouts.rewards.view(-1, self.k), verdicts)
        groups: dict[str, list[float]] = {}
        for column in self.by:
            for prompt, score in zip(self.prompts, scores.tolist(), strict=True):
                if math.isnan(score):
                    continue
                value = " ".join(str(prompt.row.get(column)).split())
                groups.setdefault(f"{column}/{value}/{name}", []).append(score)
        return {column: fmean(group) for column, group in sorted(groups.items())}


@checked
class Suite:
    """A benchmark: questions with reference answers, and settings for sampling responses.

    For settings that are None, `rlzoo evaluate` uses the defaults of the paper SOBER. Validation
    during training uses the settings of the run's validation split instead.

    Args:
        data: source of the questions.
        path: a local copy of the data set, which `data` reads.
        files: the file names under which to search for a local copy; see `find_copy`.
        split: which split of the data to use.
        k: the number of responses to each question.
        temperature, top_p, top_k, max_response_tokens: the settings for sampling the responses.
        stop: texts that end a response.
        by: columns of the source to group results by, such as subject and level.
        every: the number of rollout steps between two validations during training.
        math_verify: whether to also report avg@k by math-verify alone, with which many papers
            grade.
        end_of_turn: whether `rlzoo evaluate` also stops at the end-of-turn token of the chat
            template ("template"), or only at EOS tokens ("eos_token").
    """

    def __init__(
        self,
        data: PromptSource,
        *,
        path: PathText | None = None,
        files: Sequence[Text] = (),
        split: Literal["train", "val", "test"] = "test",
        k: AtLeast1 | None = None,
        temperature: NonNegative | None = None,
        top_p: ShareAbove0 | None = None,
        top_k: AtLeast0 | None = None,
        max_response_tokens: AtLeast1 | None = None,
        stop: Text | Sequence[Text] | None = None,
        by: Sequence[Text] = (),
        every: AtLeast0 | None = None,
        math_verify: Annotated[bool, Effect.NOTHING] = False,
        end_of_turn: Annotated[Literal["template", "eos_token"] | None, Effect.NOTHING] = None,
    ) -> None:
        self.data = data
        self.path = path
        self.files = tuple(files)
        self.split = split
        self.k = k
        self.stop = stop
        self.by = tuple(by)
        self.every = every
        self.math_verify = math_verify
        self.end_of_turn = end_of_turn
        sampling: dict[str, Any] = {
            "temperature": temperature,
            "top_p": top_p,
            "top_k": top_k,
            "max_response_tokens": max_response_tokens,
        }
        self.sampling = {name: value for name, value in sampling.items() if value is not None}

    def questions(self, name: str) -> Sequence[Prompt]:
        """Loads the untokenized questions.

        Error messages refer to the benchmark's config keys, `eval.NAME.*`.
        """
        try:
            if self.split == "train" and isinstance(self.data, FilePrompts):
                self.data.scan_split("train", is_evaluated=True)
            return self.data.load(self.split)
        except UserError as error:
            raise UserError(use_suite_keys(name, str(error))) from error

    def prompts(self, name: str, tokenizer: PreTrainedTokenizerBase) -> list[Prompt]:
        """Returns the tokenized questions, with ids of the form `NAME/ID`.

        Long questions are not dropped: scores on fewer questions are not comparable.

        Args:
            name: the suite's name.
        """
        questions = self.questions(name)
        columns = {column for prompt in questions for column in prompt.row}
        if missing := [column for column in self.by if column not in columns]:
            raise UserError(
                f"eval.{name}.by={list(self.by)}: column {missing[0]!r} is missing. Columns:"
                f" {', '.join(sorted(columns)) or 'none'}."
            )
        if self.math_verify and not all(prompt.answer.strip() for prompt in questions):
            raise UserError(
                f"eval.{name}.math_verify=true needs a reference answer for every question. Set "
                f"eval.{name}.data.answer_column, or eval.{name}.math_verify=false."
            )
        questions = [replace(prompt, id=f"{name}/{prompt.id}") for prompt in questions]
        limits = limits_of(tokenizer)
        prompts = self.data.template.encode(
            questions, tokenizer, limits.longest or ANY_LENGTH, "keep"
        )
        check_prompts(limits, prompts)
        longest = max(prompts, key=lambda prompt: len(prompt.token_ids))
        if limits.longest is not None and len(longest.token_ids) >= limits.longest:
            raise UserError(
                f"{row_prefix(self.data, longest)}eval.{name}: question {longest.id!r} has "
                f"{at_least(longest.token_ids)}{len(longest.token_ids):,} tokens, which leaves no "
                f"room for a response: {limits.path} has a context length of {limits.longest:,} "
                "tokens. Evaluate a model with a longer context, or remove the question from the "
                f"file (eval.{name}.path)."
            )
        return prompts

    def group_columns(self, prompts: Sequence[Prompt]) -> tuple[str, ...]:
        """Returns the data set columns by which the results are grouped.

        These are the columns in `by`. Without `by`, the column `data_source` is used if it names
        several sources.
        """
        has_sources = any(x.source is not None and SOURCE_COLUMN in x.row for x in prompts)
        return self.by or ((SOURCE_COLUMN,) if has_sources else ())

    def params(self, defaults: SamplingParams) -> SamplingParams:
        return defaults._replace(**self.sampling)

    def prepare(self, name: str, data: RolloutDataModule) -> PreparedSuite:
        """Prepares the benchmark for validation during training.

        It also reserves enough context in the engine for the suite's sequences.
        """
        prompts = self.prompts(name, data.tokenizer)
        warn_of_own_template(name, vars(self.data.template), vars(data.source.template))
        warn_of_overlap(name, prompts, data.training_keys())
        params = self.params(data.val_params)
        warn_of_shortened(name, prompts, params, data.tokenizer)
        params = within_context(params, data.tokenizer)
        if self.stop is not None:
            params = params._replace(stop=make_stop_strings(self.stop, data.tokenizer))
        is_optional = isinstance(self.data, FilePrompts) and self.data.columns.answer == OPTIONAL
        may_need_answers = not is_optional or may_read_answers(data.reward)
        # A reward that validates without reference answers needs none for a benchmark either.
        if may_need_answers and any(prompt.answer for prompt in data.val_prompts):
            check_answers(name, prompts)
        k = distinct_responses(name, self.k, data.val_responses, params)
        prepared = PreparedSuite(prompts, k, params, self.group_columns(prompts), self.math_verify)
        data.reserve_context(prepared.longest_prompt, params.max_response_tokens)
        return prepared


def warn_of_own_template(name: str, own: Template, trained: Template | None) -> None:
    """Warns if a benchmark's prompt template differs from the one used in training."""
    if is_first() and (change := difference(own, trained)):
        log.warning(
            f"{name}: the prompt template has {change}. To use the training template, set "
            f"data/template@eval.{name}.data.template=auto."
        )


def may_read_answers(reward: WeightedReward | None) -> bool:
    return reward is None or any(
        isinstance(part.reward, MathReward)
        or part.declaration.guess.reads_answer
        or not part.declaration.keywords.isdisjoint({"answer", "ground_truth"})
        for part in reward.parts.values()
    )


def check_answers(name: str, prompts: Sequence[Prompt]) -> None:
    """Raises a UserError if questions of a benchmark have no reference answer."""
    if unanswered := [prompt.id for prompt in prompts if not prompt.answer.strip()]:
        raise UserError(
            f"eval.{name}: {len(unanswered)} of {len(prompts)} questions have no reference answer"
            f" ({', '.join(unanswered[:3])}). Set eval.{name}.data.answer_column, or a reward that"
            " needs no answers."
        )


def make_suite(name: str, node: DictConfig) -> Suite:
    """Instantiates a benchmark from its config.

    Errors of its data source refer to the benchmark's config keys, `eval.NAME.*`.
    """
    try:
        suite: Suite = build(node)
    except UserError as error:
        raise UserError(use_suite_keys(name, str(error))) from error
    return suite


def use_suite_keys(suite: str, message: str) -> str:
    """Replaces config keys `data.*` in a message with the benchmark's `eval.NAME.data.*`."""
    # A file may be named like a key, as data.test_v2.jsonl is.
    prefix = r"(?<![\w./-])data\.(?![\w.-]+\.(?:jsonl?|[ct]sv|parquet|arrow|txt)\b)"
    message = re.sub(rf"{prefix}(test_)?path\b", f"eval.{suite}.path", message)
    return re.sub(rf"{prefix}(?=[a-z]+[_=])", f"eval.{suite}.data.", message)


def ask(
    name: str,
    suite: Suite,
    tokenizer: PreTrainedTokenizerBase,
    stop: str | Sequence[str] | None = None,
    shared_limit: bool = False,
) -> PreparedSuite:
    """Prepares a benchmark for `rlzoo evaluate`, with the paper SOBER's sampling defaults.

    If the model's context is too short for `max_response_tokens`, each response is limited to the
    context that its question leaves. A warning says so, unless that length is only the default.

    Args:
        stop: texts that end a response, unless the suite has its own. None uses the model's.
        shared_limit: whether all responses are instead limited to the context that the longest
            question leaves.

    Raises:
        UserError: see `Suite.prompts`.
    """
    prompts = suite.prompts(name, tokenizer)
    stop_strings = make_stop_strings(stop if suite.stop is None else suite.stop, tokenizer)
    params = suite.params(SOBER)._replace(stop=stop_strings)
    k = distinct_responses(name, suite.k, MANY if len(prompts) < SMALL else FEW, params)
    prepared = PreparedSuite(prompts, k, params, suite.group_columns(prompts), suite.math_verify)
    if shared_limit:
        return limit_by_longest(name, prepared, tokenizer)
    if "max_response_tokens" in suite.sampling:
        warn_of_shortened(name, prompts, params, tokenizer)
    return prepared._replace(params=within_context(params, tokenizer))


def limit_by_longest(
    name: str, prepared: PreparedSuite, tokenizer: PreTrainedTokenizerBase
) -> PreparedSuite:
    """Caps `max_response_tokens` at the model's context length minus the longest prompt."""
    params = prepared.params
    limits = limits_of(tokenizer)
    longest = prepared.longest_prompt
    room = None if limits.longest is None else limits.longest - longest
    if room is None or room >= params.max_response_tokens:
        return prepared
    log.warning(
        f"{name}: responses are limited to {room:,} tokens instead of "
        f"{params.max_response_tokens:,}, because {limits.path} has a context length of "
        f"{limits.longest:,} and the longest question has {longest:,} tokens (shared_limit=true)."
    )
    return prepared._replace(params=params._replace(max_response_tokens=room))


def distinct_responses(suite: str, k: int | None, default: int, params: SamplingParams) -> int:
    """Returns the number of responses per question: `k` or `default`, but 1 if greedy.

    Greedy responses are all equal, and counting several would make the interval too narrow.
    """
    if not params.is_greedy:
        return k or default
    if k is not None and k > 1:
        greedy = "temperature=0" if params.temperature == 0 else "top_k=1"
        log.warning(
            f"{suite}: generating one response per question instead of k={k}, because all "
            f"responses are identical with {greedy}."
        )
    return 1
