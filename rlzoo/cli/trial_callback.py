"""The `trial=true` callback: it measures rollout steps and generates extra responses."""

import copy
from collections import defaultdict
from collections.abc import Iterable, Mapping, Sequence
from contextlib import suppress
from dataclasses import replace
from typing import Any

import yaml
from lightning import Callback
from omegaconf import DictConfig

from rlzoo.callbacks.state import Run
from rlzoo.cli.trial_advice import LITTLE
from rlzoo.cli.trial_report import describe_grades, first_result
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_signal import YOURS, Basis, Signal, basis_of, find_sources, training_mask
from rlzoo.config.assembly.memory import val_response_tokens
from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.response_limits import within_context
from rlzoo.data.templates import PromptTemplate
from rlzoo.datamodule import RolloutDataModule
from rlzoo.engines.base import SamplingParams
from rlzoo.errors import UserError
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.ledger import LOGPROB_PHASE, Ledger
from rlzoo.logs.limits import NO_LIMITS, Limits
from rlzoo.logs.progress import format_count
from rlzoo.logs.prompt_counts import PromptCounts
from rlzoo.loop.checks.parts import check_partial_rollouts, check_staleness
from rlzoo.models.trained_template import NO_TEXTS
from rlzoo.rewards.incentives.watch import IncentiveWatch
from rlzoo.rewards.pool import WorkerPool
from rlzoo.rollouts.generate import RolloutGenerator
from rlzoo.types import Prompt, Rollouts
from rlzoo.utils.cluster import is_first
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.ranks import all_gather, sharing_errors

# These timed phases are one-time costs, which do not recur in every rollout step.
START_PHASES = ("engine_start", "logprob_check", "rehearsal")
# A trial tries these prompt templates from conf/data/template.
TEMPLATES = ("number", "plain", "qwen_boxed")
# Each alternative template is tried on at most this many prompts.
MAX_TRIED_PROMPTS = 32
# If `trial=true` samples responses to estimate their length in validation, it uses at most this
# many prompts, with one response each.
MAX_VAL_PROMPTS = 16
# A response with more than this many tokens is slow to generate on a CPU.
SHORT = 50


def say(*lines: str) -> None:
    """Prints lines on the first rank only, and flushes them at once."""
    if is_first():
        print("\n".join(lines), flush=True)


class StepClock:
    """Averages a run's phase times and counters over the rollout steps since `restart`."""

    def __init__(self) -> None:
        self.steps = 0
        self.seconds: Mapping[str, float] = {}
        self.counts: Mapping[str, float] = {}

    def restart(self, ledger: Ledger) -> None:
        self.steps = 0
        self.seconds = ledger.spent()
        self.counts = ledger.counts.copy()

    def end_step(self, ledger: Ledger) -> tuple[dict[str, float], defaultdict[str, float]]:
        """Records the end of a step, and returns the mean phase times and counters per step."""
        self.steps += 1

        def means(now: Mapping[str, float], before: Mapping[str, float]) -> dict[str, float]:
            return {name: (value - before.get(name, 0)) / self.steps for name, value in now.items()}

        counts = defaultdict(float, means(ledger.counts, self.counts))
        return means(ledger.spent(), self.seconds), counts


class Trial(Callback):
    """Records a trial's measurements, and prints the first responses as soon as they are graded.

    Args:
        cfg: the settings of the full run, not those of the trial.
        result: the object to fill in. It already holds the values that are known before the trial.
    """

    def __init__(self, cfg: DictConfig, result: TrialResult) -> None:
        self.cfg = cfg
        self.result = result
        self.clock = StepClock()
        self.val_params: SamplingParams | None = None
        self.num_rounds = 0
        self.data: RolloutDataModule | None = None
        # The limits of the trial, once it has had a step with responses.
        self.limits = NO_LIMITS

    def setup(self, trainer: Any, pl_module: Any, stage: str) -> None:
        self.data = data = trainer.datamodule
        if self.cfg.callbacks.get("validation"):
            self.val_params = longest_validation(self.cfg, data, self.result.max_tokens)
            data.reserve_context(data.max_prompt_tokens, self.val_params.max_response_tokens)

    def on_train_start(self, trainer: Any, pl_module: Any) -> None:
        check_asynchronous_settings(self.cfg, pl_module, trainer.datamodule)
        run = pl_module.loop.run
        run.generator.on_graded = self.print_round
        # The sampler may pace itself by the full run's limit on responses. So it reads that limit,
        # and the trial ends there at the latest.
        whole = Limits(**self.cfg.limits)
        self.limits = replace(
            run.limits, max_responses=whole.max_responses, max_own_responses=whole.max_own_responses
        )
        run.stream.limits = self.limits
        run.limits = replace(self.limits, max_seconds=None)

    def on_train_batch_start(self, trainer: Any, pl_module: Any, *args: Any) -> None:
        run = pl_module.loop.run
        # The time limit waits for a step with responses, since an empty one shows nothing.
        if len(run.rollouts):
            run.limits = self.limits

    def on_train_epoch_start(self, trainer: Any, pl_module: Any) -> None:
        if not self.result.signals:
            start_reward(pl_module.loop.run.generator)
            # Restarts the step timer, so that the reward's start-up time does not count in the
            # step's `time/idle_share` metric.
            pl_module.loop.idle_meter.restart()

    def on_train_end(self, trainer: Any, pl_module: Any) -> None:
        # Clears the counts of how often each prompt was trained on, so that the trial's summary
        # omits them. A trial has too few steps to show which prompts the full run would train on.
        pl_module.loop.run.prompt_counts = PromptCounts()

    def print_round(self, rollouts: Rollouts) -> None:
        """Prints a batch of graded responses: the first batch in detail, later ones in one line.

        A batch is one round of generation by the sampler.
        """
        assert self.data is not None
        if not len(rollouts):
            return
        self.num_rounds += 1
        if self.num_rounds > 1:
            responses = format_count(len(rollouts), "more response")
            grades = describe_grades(rollouts)
            say(f"Sampler round {self.num_rounds}: {responses}, {grades}.")
            return
        say(*first_result(rollouts, self.data.tokenizer))
        if self.data.sampler.pilots:
            say(
                "These were the sampler's pilot rollouts. Next come the responses for the rollout "
                "step."
            )
        if self.data.sampler.max_rounds > 1:
            say("The sampler may generate further rounds before the update.")

    def on_boundary(self, run: Run, algo: Any) -> None:
        result = self.result
        rollouts = run.rollouts
        data = algo.trainer.datamodule
        assert rollouts is not None
        is_first_step = not result.signals
        if is_first_step and not len(rollouts):
            return
        self.time_step(run.ledger, algo, is_first_step)
        if result.incentive_watch is None:
            parts = run.generator.reward.parts
            result.incentive_watch = IncentiveWatch(parts, data.tokenizer.decode, step_share=1.0)
        result.incentive_watch.add(rollouts)
        if is_first_step:
            run.generator.on_graded = None
            self.describe_step(run, algo, rollouts)
            self.measure_validation(run, algo, rollouts.without_added())
            self.try_templates(run, algo, rollouts.without_added().prompts)
            self.clock.restart(run.ledger)
            # The responses to other templates count towards the limits.
            run.check_limits(data, run.ended_by)
            if not run.ended_by:
                say("The remaining rollout steps are only used for timing.")
        else:
            # Progress bars are hidden after the first step, since a trial may have a hundred steps.
            run.bars.enabled = False

    def time_step(self, ledger: Ledger, algo: Any, is_first_step: bool) -> None:
        """Updates the mean costs per rollout step, and separates the one-time start-up costs."""
        result = self.result
        seconds, counts = self.clock.end_step(ledger)
        if not (is_first_step or counts["responses/train"]):
            # All later steps have been empty, so the first one remains the best estimate.
            return
        result.seconds = seconds
        result.counts = counts
        once = [*START_PHASES]
        if is_first_step:
            # In the first step, the timed phase "other" includes the start-up of the models, data
            # and reward.
            once.append("other")
            passes = algo.logprob_passes
            scores_later_steps = passes.old_logprobs(is_first=False).has_scoring_pass
            if {*passes.read_scores} <= {"old_logprobs"} and not scores_later_steps:
                # The trainer's log-prob pass is a one-time cost here. Only the first step
                # recomputes all log-probs, to compare them with the engine's.
                once.append(LOGPROB_PHASE)
        start_seconds = sum(result.seconds.pop(name, 0.0) for name in once)
        if is_first_step:
            result.start_seconds = start_seconds

    def describe_step(self, run: Run, algo: Any, rollouts: Rollouts) -> None:
        result = self.result
        data = algo.trainer.datamodule
        weights = {name: part.weight for name, part in run.generator.reward.parts.items()}
        result.algorithm = type(algo).__name__
        result.basis = basis_of(algo)
        result.updates_per_step = updates_per_step(algo)
        result.sampler = data.sampler
        result.step_responses = data.responses_per_step
        result.step_pilots = data.sampler.pilots * data.prompts_per_allocation
        result.signals[YOURS] = Signal.of(rollouts, result.basis, training_mask(rollouts, algo))
        result.sources = find_sources(rollouts, algo, weights)

    def measure_validation(self, run: Run, algo: Any, rollouts: Rollouts) -> None:
        """Measures the length of validation responses. All ranks must call it.

        If their lengths may differ from those of the step's responses, it generates a few responses
        with validation's sampling settings.
        """
        data = algo.trainer.datamodule
        params = self.val_params
        if params is not None and may_have_other_lengths(params, data.params, rollouts):
            prompts = (data.val_prompts or rollouts.prompts)[:MAX_VAL_PROMPTS]
            say(
                f"Measuring validation response length: {format_count(len(prompts), 'response')} "
                f"of up to {params.max_response_tokens:,} tokens."
            )
            data.rollout_stream.sync_weights()
            rollouts = run.generator.generate(prompts, [1] * len(prompts), "val", 0, params=params)
        self.result.val_lengths = rollouts.lengths.tolist()

    def try_templates(self, run: Run, algo: Any, prompts: Sequence[Prompt]) -> None:
        """Samples the step's questions again with other prompt templates, if that may help.

        All ranks must call it.
        """
        result = self.result
        data = algo.trainer.datamodule
        if not may_gain_by_template(result, algo) or has_fixed_template(data, prompts):
            return
        group = data.responses_per_prompt
        count = min(MAX_TRIED_PROMPTS, data.responses_per_step // group)
        reworded = reword(prompts[:count], data)
        for number, (name, encoded) in enumerate(reworded.items(), start=1):
            responses = format_count(group * len(encoded), "more response")
            say(f"Trying the prompt template {name} ({number} of {len(reworded)}): {responses}.")
            data.rollout_stream.sync_weights()
            rollouts = run.generator.generate(encoded, [group] * len(encoded), "pilot", 0)
            result.signals[name] = Signal.of(rollouts, result.basis)


def check_asynchronous_settings(cfg: DictConfig, algo: Any, data: RolloutDataModule) -> None:
    """Raises the UserError that the full run would for `partial_rollout_tokens` or `max_staleness`.

    The trial's own steps are on-policy, so the settings are restored on a copy of its data module.
    """
    settings = cfg.datamodule
    data = copy.copy(data)
    data.prefetch = cfg.pipeline != "none"
    data.partial_rollout_tokens = settings.partial_rollout_tokens
    data.max_staleness = settings.max_staleness
    if data.partial_rollout_tokens is not None:
        check_partial_rollouts(
            data.partial_rollout_tokens,
            settings.max_response_tokens,
            data.sampler,
            has_tools=data.environment is not None,
            prefetch=data.prefetch,
            replay=data.replay,
        )
    if data.max_staleness:
        check_staleness(algo, data)


def start_reward(generator: RolloutGenerator) -> None:
    """Checks the reward and starts its verifier processes. All ranks must call it.

    A run does this when it first grades responses. A trial does it beforehand, since it may have
    only one step, from whose duration it estimates all steps of the run.
    """
    with sharing_errors():
        generator.check_reward()
        for part in generator.reward.parts.values():
            if isinstance(part.reward, WorkerPool):
                part.reward.start()
    # A barrier, so that the time spent waiting for other ranks does not count in the timed rollout
    # step.
    all_gather(None)


def longest_validation(
    cfg: DictConfig, data: RolloutDataModule, max_tokens: int | None
) -> SamplingParams:
    """Returns validation's sampling settings, using the highest validation length limit.

    That is the largest limit of any validation set, capped by `max_tokens` and the model's context.
    """
    limit = max(data.val_params.max_response_tokens, val_response_tokens(cfg))
    params = data.val_params._replace(max_response_tokens=min(limit, max_tokens or limit))
    return within_context(params, data.tokenizer)


def may_have_other_lengths(val: SamplingParams, train: SamplingParams, rollouts: Rollouts) -> bool:
    """Returns whether validation responses may differ in length from the training responses.

    They may if validation uses other sampling settings, or if it has a higher length limit and some
    training responses were truncated.
    """
    samples_otherwise = val._replace(max_response_tokens=train.max_response_tokens) != train
    is_longer = val.max_response_tokens > train.max_response_tokens
    return samples_otherwise or (is_longer and bool(rollouts.truncated.any()))


def may_gain_by_template(result: TrialResult, algo: Any) -> bool:
    """Returns whether another prompt template is worth trying.

    It is if few prompts give a learning signal, or if the responses are long for a CPU. It never is
    if the algorithm learns from a teacher, or if the reward does not grade correctness.
    """
    signal = result.signals[YOURS]
    if result.basis is Basis.TEACHER or signal.correct is None:
        return False
    is_costly = algo.device.type == "cpu" and signal.tokens > SHORT
    return is_costly or signal.worth(result.basis) < LITTLE


def has_fixed_template(data: RolloutDataModule, prompts: Iterable[Prompt]) -> bool:
    """Returns whether the trial cannot swap the run's prompt template for another one.

    That holds for environments, for chats, and for mixtures whose sources have different templates.
    """
    template = data.source.template
    if data.environment or any(prompt.turns for prompt in prompts):
        return True
    is_mixed = isinstance(template, TemplateBySource)
    return is_mixed and len({*map(texts, vars(template)["templates"].values())}) > 1


def reword(prompts: Sequence[Prompt], data: RolloutDataModule) -> dict[str, Sequence[Prompt]]:
    """Re-encodes the prompts with each template in `TEMPLATES` other than the run's own."""
    bare = [replace(prompt, token_ids=()) for prompt in prompts]
    reworded: dict[str, Sequence[Prompt]] = {}
    for name in TEMPLATES:
        template = load_template(name, data.source.template)
        if texts(template) != texts(data.source.template):
            # A template is skipped if it makes the prompts too long, or if the model allows no
            # system prompt.
            with suppress(UserError):
                reworded[name] = template.encode(bare, data.tokenizer, data.max_prompt_tokens)
    return reworded


def texts(template: PromptTemplate) -> tuple[str | None, ...]:
    return template.system, template.user_prefix, template.user_suffix


def load_template(name: str, own: PromptTemplate) -> PromptTemplate:
    """Returns a template of conf/data/template, with the rendering options of the run's `own`."""
    settings = yaml.safe_load((conf_dir() / "data" / "template" / f"{name}.yaml").read_text())
    return PromptTemplate(
        arguments=own.arguments,
        date=own.date,
        max_image_pixels=own.max_image_pixels,
        **{k: v for k, v in settings.items() if k in NO_TEXTS},
    )
