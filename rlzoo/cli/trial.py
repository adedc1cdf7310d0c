"""`trial=true`: trains one rollout step, and says how much a run can learn, how long it takes, and
what would help."""

import copy
from collections.abc import Iterator, Mapping
from contextlib import suppress
from dataclasses import replace
from pathlib import Path
from typing import Any, NamedTuple

import yaml
from hydra.utils import instantiate
from lightning import Callback
from omegaconf import DictConfig

from rlzoo.callbacks.source_metrics import accept_rate
from rlzoo.callbacks.state import Run
from rlzoo.cli.partial_gain import (
    Gain,
    generation_seconds,
    is_set,
    segment_tokens_of,
    trial_advice,
    trial_note,
)
from rlzoo.cli.plan_tables import table
from rlzoo.cli.plan_work import Work, count_work
from rlzoo.cli.staleness_trial import (
    Outlook,
    StalenessCheck,
    read_outlook,
    speedup_of_setting,
    staleness_advice,
    staleness_note,
)
from rlzoo.config.assembly.memory import fit_memory
from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.config.assembly.resolve import resolve_data
from rlzoo.config.assembly.sizes import count_prompts, limit_own_responses
from rlzoo.config.folder import conf_dir
from rlzoo.config.placeholders import has_automatic_limit, is_supervised
from rlzoo.data.mixture import TemplateBySource
from rlzoo.data.prompt_log import MANY_IMAGE_TOKENS, num_image_tokens
from rlzoo.data.rollout_files import readable
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.learning.advantages import group_stats
from rlzoo.learning.traits import updates_per_step
from rlzoo.logs.early_ends import main_fact
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.limits import AddedResponses
from rlzoo.logs.progress import format_count
from rlzoo.loop.launch.training import train
from rlzoo.loop.rollout import RolloutLoop
from rlzoo.memory.forecast import TENSOR_PARALLEL, replace_auto
from rlzoo.memory.workload import on_gpu
from rlzoo.rewards.incentives.watch import IncentiveWatch, describe_harm
from rlzoo.rollouts.datamodule import RolloutDataModule
from rlzoo.types import Prompt, Rollouts
from rlzoo.utils.cluster import is_first

FOLDER = "trial"  # in the run directory
MIN_SECONDS = 20.0  # of a trial: what starts in the first step is no measure of short ones
START_PHASES = ("other", "engine_start", "logprob_check")  # of the ledger; not in every step
YOURS = "yours"  # the prompt template of the run, in the table
# On a CPU, where a whole rollout step may take hours:
TINY = 5e7  # parameters up to which the step is whole there too
MAX_PROMPTS = 8
MAX_GROUP = 4  # responses to each prompt
MAX_TOKENS = 256  # of a response
MOST = 0.7  # share of complete responses that is enough
LITTLE = 0.5  # share of prompts with different rewards below which other templates are tried
TEMPLATES = ("number", "plain", "qwen_boxed")  # of conf/data/template
SHORT = 50  # mean tokens of a response; longer ones take long on a CPU
CLEARLY = 1.5  # times as good, before another template is advised
SMALL_IMAGE = 512 * 512  # pixels that are advised on a CPU
TRIED = 4  # responses to each prompt with another template


class Signal(NamedTuple):
    """What responses tell about how much can be learned from them."""

    responses: int
    prompts: int
    teaching: int  # prompts whose responses have different rewards
    correct: float | None  # shares of the responses; None if the reward is only a number
    ended: float  # before the length limit
    tokens: float  # of a mean response
    longest_correct: int  # tokens of the longest correct response; 0 without one
    fact: str | None = None  # if most episodes ended without a result; see `main_fact`
    image_tokens: float = 0.0  # of a mean prompt whose images may be larger than `SMALL_IMAGE`

    @classmethod
    def of(cls, step: Rollouts) -> "Signal":
        """Describes the policy's own responses. Added ones count only where they teach."""
        rollouts = step.without_added()
        return cls(
            responses=len(rollouts),
            prompts=len(rollouts.prompts),
            teaching=count_teaching(rollouts.prompts, step),
            correct=accept_rate(rollouts).get("accept_rate"),
            ended=1 - float(rollouts.truncated.double().mean()),
            tokens=float(rollouts.lengths.double().mean()),
            longest_correct=max(rollouts.lengths[rollouts.correct].tolist(), default=0),
            fact=main_fact(rollouts.episodes),
            image_tokens=sum(map(large_image_tokens, rollouts.prompts)) / len(rollouts.prompts),
        )

    @property
    def teaches(self) -> float:
        """Share of the prompts that a run learns from."""
        return self.teaching / max(1, self.prompts)

    @property
    def is_mostly_correct(self) -> bool:
        return (self.correct or 0) > 0.5


def count_teaching(prompts: list[Prompt], step: Rollouts) -> int:
    """The prompts whose group has different rewards in a step, or that of a prompt `PARENT/NAME`
    that the algorithm has made of them."""
    if not len(step):
        return 0
    stats = group_stats(step.rewards, step.group_ids)
    mixed = {step.prompts[group].id for group in step.group_ids[~stats.degenerate].tolist()}
    derived = mixed - {prompt.id for prompt in prompts}
    return sum(x.id in mixed or any(i.startswith(f"{x.id}/") for i in derived) for x in prompts)


def measure_added(ledger: Ledger) -> AddedResponses:
    """What `extend_rollouts` has generated so far, whether it has returned it or not."""
    counts = ledger.counts
    if not counts["responses/added"]:
        return AddedResponses()
    number = counts["responses/added"] / counts["responses/train"]
    return AddedResponses(number, counts["tokens/added"] / counts["tokens/train"] / number)


def large_image_tokens(prompt: Prompt) -> int:
    """The tokens of a prompt's images, unless the run scales them down already."""
    limit = prompt.images.max_pixels if prompt.images else None
    return 0 if limit is not None and limit <= SMALL_IMAGE else num_image_tokens(prompt)


class Trial(Callback):
    """Keeps the rollout step, and tries other prompt templates if it teaches little.

    Args:
        segment_tokens: of the partial rollouts to try after the last step; None tries none.
        is_whole: whether the steps have the size of the run's, so that their times are the run's.
        truncates_early: whether responses end at `MAX_TOKENS`, before the run's length limit.

    Attributes:
        added: by the algorithm, in the mean of all steps.
        episode_seconds: of each step, what each episode spent in its tools or its agent.
        gain: of partial rollouts.
        outlook: for `max_staleness`; None if the run cannot have it.
        incentive_watch: has the responses of all steps, more than the run's own watch keeps.
        signals: by prompt template; the first is that of the run.
        seconds: by phase, see `Ledger`.
    """

    def __init__(
        self,
        segment_tokens: int | None = None,
        is_whole: bool = True,
        truncates_early: bool = False,
    ) -> None:
        self.segment_tokens = segment_tokens
        self.is_whole = is_whole
        self.truncates_early = truncates_early
        self.episode_seconds: list[list[float]] = []
        self.added = AddedResponses()
        self.gain: Gain | None = None
        self.outlook: Outlook | None = None
        self.incentive_watch: IncentiveWatch | None = None
        self.signals: dict[str, Signal] = {}
        self.seconds: dict[str, float] = {}
        self.before: dict[str, float] = {}  # spent up to the last step
        self.example = ""
        self.updates_per_step: int | None = None

    def on_boundary(self, run: Run, algo: Any) -> None:
        rollouts = run.rollouts
        data = algo.trainer.datamodule
        assert rollouts is not None
        if self.signals:  # later steps only measure the time, and a hundred may fit into it
            run.bars.enabled = False
        self.updates_per_step = updates_per_step(algo)
        self.added = measure_added(run.ledger)
        spent = run.ledger.spent()
        self.seconds = {name: s - self.before.get(name, 0.0) for name, s in spent.items()}
        if self.incentive_watch is None:
            parts = run.generator.reward.parts
            self.incentive_watch = IncentiveWatch(parts, data.tokenizer.decode, step_share=1.0)
        self.incentive_watch.add(rollouts)
        self.episode_seconds.append([x.seconds for x in rollouts.episodes if x is not None])
        if run.ended_by and self.segment_tokens and not algo.extends_rollouts:
            self.gain = self.try_partial_rollouts(run, algo, rollouts, self.segment_tokens)
        if self.signals:  # a later step, without what only the first one has to start
            self.before = spent
            return
        self.signals[YOURS] = signal = Signal.of(rollouts)
        own = rollouts.without_added()
        self.example = example(own, data.tokenizer)
        is_fixed = any(prompt.turns for prompt in own.prompts) or data.environment
        is_fixed = is_fixed or has_several_templates(data.source.template)
        is_costly = algo.device.type == "cpu" and signal.tokens > SHORT
        is_good = signal.teaches >= LITTLE and not is_costly
        if not (is_good or signal.correct is None or is_fixed):
            self.try_templates(run, algo, own, data)
        self.before = run.ledger.spent()

    def try_partial_rollouts(self, run: Run, algo: Any, rollouts: Rollouts, tokens: int) -> Gain:
        """Generates once what a step with partial rollouts would; collective."""
        step = sum(seconds for name, seconds in self.seconds.items() if name not in START_PHASES)
        longest = int(rollouts.lengths.max())
        if not self.is_whole:
            return Gain(tokens, longest, step, None)
        if longest <= tokens:
            return Gain(tokens, longest, step, 0.0)
        algo.loop.sync_weights()
        saved = self.seconds["sampling/train"] - generation_seconds(run.generator, rollouts, tokens)
        if algo.logprob_passes.engine_is_exact:  # but not for old tokens, which need a forward pass
            saved -= (1 - 1 / updates_per_step(algo)) * self.seconds["training"] / 3
        return Gain(tokens, longest, step, saved)

    def try_templates(
        self, run: Run, algo: Any, rollouts: Rollouts, data: RolloutDataModule
    ) -> None:
        """Samples a few responses to the same prompts in each other template; collective."""
        loop = next(x for x in algo.trainer.callbacks if isinstance(x, RolloutLoop))
        loop.sync_weights()
        bare = [replace(prompt, token_ids=()) for prompt in rollouts.prompts]
        for name in TEMPLATES:
            template = load_template(name)
            if texts(template) != texts(data.source.template):
                with suppress(UserError):  # too long, or no system prompt allowed
                    prompts = template.encode(bare, data.tokenizer, data.max_prompt_tokens)
                    budgets = [TRIED] * len(prompts)
                    responses = run.generator.generate(prompts, budgets, "pilot", 0)
                    self.signals[name] = Signal.of(responses)


def texts(template: PromptTemplate) -> tuple[str | None, ...]:
    return template.system, template.user_prefix, template.user_suffix


def has_several_templates(template: PromptTemplate) -> bool:
    """Whether the sources of a mixture ask in different words, which no one template replaces."""
    is_mixed = isinstance(template, TemplateBySource)
    return is_mixed and len({*map(texts, vars(template)["templates"].values())}) > 1


def load_template(name: str) -> PromptTemplate:
    """A template of conf/data/template that adds texts to the question."""
    settings = yaml.safe_load((conf_dir() / "data" / "template" / f"{name}.yaml").read_text())
    return PromptTemplate(
        **{k: v for k, v in settings.items() if k not in ("defaults", "_target_")}
    )


def try_run(cfg: DictConfig) -> None:
    """Makes a trial of a run whose settings were checked, and prints what it found.

    Raises:
        UserError: the run cannot start, or generates no responses.
    """
    if is_supervised(cfg) or cfg.replay or cfg.ckpt_path:
        raise UserError(
            "trial=true generates responses with a new policy, which this run does not. Leave out"
            " trial=true, and replay= or ckpt_path= if they are set."
        )
    whole = copy.deepcopy(cfg)
    model, size = resolve_data(whole)
    parameters = empty_model(model, cfg.model.trust_remote_code).num_parameters()
    step = one_step(cfg, whole, parameters)
    is_whole = step.datamodule.responses_per_step == whole.datamodule.responses_per_step
    limit = whole.datamodule.max_response_tokens
    truncates_early = is_reduced(cfg, parameters) and limit > MAX_TOKENS
    sampler = instantiate(whole.sampler)
    segment_tokens = segment_tokens_of(whole, sampler)
    trial = Trial(segment_tokens, is_whole and not truncates_early, truncates_early)
    staleness = StalenessCheck(whole, sampler)

    def resolve_whole(reduced: DictConfig, algo: Algorithm) -> None:
        forecast = fit_memory(whole, size=size, algo=algo)
        # The trial has the run's layout, though its own settings might allow another.
        reduced.strategy = whole.strategy
        replace_auto(reduced, dict.fromkeys(TENSOR_PARALLEL, forecast.inputs.engine.parallel))
        if has_automatic_limit(cfg) and algo.extends_rollouts:
            limit_own_responses(whole)

    train(step, [trial, staleness], prepare=resolve_whole)
    if is_first():
        folder = Path(cfg.run_dir) / FOLDER
        (folder / "summary.json").unlink()  # so that the next trial may replace this one
        if staleness.obstacle is None:
            work = run_work(whole, trial)
            trial.outlook = read_outlook(whole, folder, trial.episode_seconds, work)
        print("\n".join(["", *report(whole, trial)]))


def is_reduced(cfg: DictConfig, parameters: int) -> bool:
    """Whether the trial limits the size of its steps."""
    return not on_gpu(cfg) and parameters > TINY


def one_step(cfg: DictConfig, whole: DictConfig, parameters: int) -> DictConfig:
    """The configuration of a run of one rollout step, or several if they are short, which saves
    nothing but its responses.

    Args:
        whole: `cfg` with the sizes that depend on model and data.
    """
    step = copy.deepcopy(cfg)
    data = step.datamodule
    sizes = whole.datamodule
    prompts = max(1, sizes.responses_per_step // sizes.responses_per_prompt)
    if is_reduced(cfg, parameters):
        prompts = min(prompts, MAX_PROMPTS)
        data.responses_per_prompt = min(sizes.responses_per_prompt, MAX_GROUP)
        data.max_response_tokens = min(sizes.max_response_tokens, MAX_TOKENS)
    data.responses_per_step = prompts * data.responses_per_prompt
    data.prompts_per_epoch = prompts
    data.refresh_every = None
    data.partial_rollout_tokens = None
    data.max_staleness = 0
    step.sampler = {"_target_": "rlzoo.samplers.Uniform"}
    step.limits = {"max_seconds": MIN_SECONDS}
    for name in ("validation", "checkpoint", "preemption", "export"):
        step.callbacks[name] = None
    for name in {"num_val", "val_prompts"} & {*step.data}:  # fewer would be reported
        step.data[name] = whole.data[name]
    step.logger = {name: node for name, node in step.logger.items() if name == "csv"}
    step.pipeline = "none"
    step.trial = False
    step.run_dir = str(Path(cfg.run_dir) / FOLDER)
    return step


def example(rollouts: Rollouts, tokenizer: Any) -> str:
    """The first response and what the reward says of it, as text."""
    table = readable(rollouts, tokenizer)
    read = "" if table["answer read"][0] is None else f", answer read: {table['answer read'][0]}"
    reference = f", reference: {answer}" if (answer := table["gold answer"][0]) else ""
    return (
        f"{table['question'][0]}\n> {table['response'][0]}\n"
        f"(reward {table['reward'][0]:.3g}{read}{reference})"
    )


def report(cfg: DictConfig, trial: Trial) -> Iterator[str]:
    """The result of a trial as text, line by line."""
    signal = trial.signals[YOURS]
    hours = run_hours(cfg, trial)
    if signal.fact:
        yield f"{signal.fact}\n"
    responses = format_count(signal.responses, "response")
    prompts = format_count(signal.prompts, "prompt")
    yield f"Trial: {responses} to {prompts}. The first one:\n"
    yield f"{trial.example}\n"
    yield from table(list(rows(trial.signals)))
    yield ""
    yield (
        f"A policy learns from prompts whose responses have different rewards: {signal.teaching}"
        f" of {signal.prompts} here."
    )
    if number := trial.added.number:
        yield f"For each of these responses, the algorithm generates {number:.3g} more."
    steps = count_work(cfg, signal.tokens, None, trial.updates_per_step, trial.added).steps
    length = format_count(steps, "rollout step")
    yield f"The run has {length} and takes {duration(hours)} on this machine."
    if trial.truncates_early and signal.ended < 1:
        yield (
            f"This is a lower bound: {1 - signal.ended:.0%} of the responses reach the trial's"
            f" limit of {MAX_TOKENS} tokens, and the run allows"
            f" {cfg.datamodule.max_response_tokens:,}."
        )
    if trial.gain and (note := trial_note(cfg, trial.gain)):
        yield note
    if trial.outlook and (note := staleness_note(cfg, trial.outlook)):
        yield note
    found = list(advice(cfg, trial, hours))
    yield from (f"- {reason}" for _, reason in found)
    if settings := " ".join(filter(None, (setting for setting, _ in found))):
        yield f"Add: {settings}"


def rows(signals: Mapping[str, Signal]) -> Iterator[list[str]]:
    yield ["prompt template", "prompts that teach", "correct", "complete", "mean tokens"]
    for name, signal in signals.items():
        correct = "" if signal.correct is None else f"{signal.correct:.0%}"
        teaching = f"{signal.teaching} of {signal.prompts}"
        yield [name, teaching, correct, f"{signal.ended:.0%}", f"{signal.tokens:.0f}"]


def run_work(cfg: DictConfig, trial: Trial) -> Work:
    mean = trial.signals[YOURS].tokens
    return count_work(cfg, mean, count_prompts(cfg).validated, trial.updates_per_step, trial.added)


def run_hours(cfg: DictConfig, trial: Trial) -> float:
    """Hours of the whole run on this machine, from the seconds of one rollout step."""
    signal = trial.signals[YOURS]
    seconds = dict(trial.seconds)
    work = run_work(cfg, trial)
    if not on_gpu(cfg) and not cfg.algo.get("kl_coef"):
        seconds.pop("scoring", 0.0)  # the first step alone compares all log-probs
    per_step = seconds.pop("weight_sync", 0.0) + seconds.pop("offload", 0.0)
    if trial.gain and is_set(cfg):
        per_step -= trial.gain.saved_seconds or 0.0
    start = sum(seconds.pop(name, 0.0) for name in START_PHASES)
    generation = sum(s for name, s in seconds.items() if name.endswith("/train"))
    per_response = sum(seconds.values()) / signal.responses
    steps = work.steps * per_step + work.responses * per_response
    total = start + steps / speedup_of_setting(cfg, trial.outlook)
    total += (work.pilots - work.reused + work.validated) * generation / signal.responses
    return total / 3600


def duration(hours: float) -> str:
    if hours < 1 / 60:
        return f"{3600 * hours:.1f} seconds"
    return f"{hours:,.1f} hours" if hours >= 1 else f"{60 * hours:.1f} minutes"


def advice(cfg: DictConfig, trial: Trial, hours: float) -> Iterator[tuple[str, str]]:
    """What would help, as a setting to add, or "", and its reason."""
    yours = trial.signals[YOURS]
    if yours.fact:  # such rewards and times say nothing about a run whose episodes work
        return
    for incentive in trial.incentive_watch.harmful() if trial.incentive_watch else ():
        yield "", describe_harm(incentive, Path(cfg.run_dir) / FOLDER)
    name = best_template(trial.signals, counts_tokens=not on_gpu(cfg))
    best = trial.signals[name]
    if name != YOURS:
        reason = (
            f"With data/template={name}, rewards differ for {best.teaching} of"
            f" {format_count(best.prompts, 'prompt')}, and responses have {best.tokens:.0f} tokens."
        )
        yield f"data/template={name}", reason
    limit = cfg.datamodule.max_response_tokens
    is_limit_low = best.ended < MOST and (on_gpu(cfg) or limit <= MAX_TOKENS)
    if is_limit_low:
        reason = f"{1 - best.ended:.0%} of the responses reach the limit of {limit} tokens."
        yield f"max_response_tokens={4 * limit}", reason
    is_explained = is_limit_low and best.ended < 0.5 and not best.is_mostly_correct
    if best.teaches < LITTLE / 2 and not is_explained:
        yield "", why_few_teach(best)
    if yours.image_tokens >= MANY_IMAGE_TOKENS and not on_gpu(cfg):
        reason = f"The images of a prompt take {yours.image_tokens:,.0f} tokens, which is slow."
        yield f"max_image_pixels={SMALL_IMAGE}", reason
    if against_waiting := waiting_advice(cfg, trial):
        yield against_waiting
    if hours > 1 and not on_gpu(cfg):
        size = "responses_per_step=64 max_seconds=1800"
        if 0 < 2 * best.longest_correct < limit:
            size += f" max_response_tokens={2 * best.longest_correct}"
        yield size, "Half an hour with small steps and short responses shows whether it learns."


def waiting_advice(cfg: DictConfig, trial: Trial) -> tuple[str, str] | None:
    """`max_staleness` or partial rollouts, of which a run can have only one."""
    if trial.outlook and (overlap := staleness_advice(cfg, trial.outlook)):
        return overlap
    return trial_advice(cfg, trial.gain) if trial.gain else None


def best_template(signals: Mapping[str, Signal], counts_tokens: bool) -> str:
    """The template with which clearly more prompts teach; `YOURS` if there is none.

    Args:
        counts_tokens: whether they are counted per token, since each takes long.
    """
    yours = signals[YOURS]

    def worth(name: str) -> float:
        signal = signals[name]
        if yours.is_mostly_correct and (signal.correct or 0) < (yours.correct or 0):
            return 0.0  # its rewards differ because it misleads a policy that knows the answers
        return signal.teaching / (signal.tokens if counts_tokens else 1)

    best = max(signals, key=worth)
    return best if worth(best) > CLEARLY * worth(YOURS) else YOURS


def why_few_teach(signal: Signal) -> str:
    if signal.correct is None:
        return (
            "The responses to most prompts have equal rewards: use a reward with finer steps, or"
            " other prompts."
        )
    if signal.is_mostly_correct:
        return "Most responses are correct already: choose more difficult questions."
    return (
        "Few responses are correct: choose easier questions or a larger model, or train on worked"
        " solutions first (algo=sft)."
    )
