"""`trial=true`: trains for one rollout step to preview a run.

It reports what the run would learn from, how long it would take, and which settings would help.

This module builds the trial's settings and runs it. `trial_callback` takes the measurements,
`trial_signal` and `trial_time` interpret them, and `trial_report` and `trial_advice` write the
text.
"""

from __future__ import annotations

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path
from typing import TYPE_CHECKING

from lightning.pytorch.callbacks import EarlyStopping, ModelCheckpoint
from omegaconf import DictConfig, OmegaConf

from rlzoo.cli.trial_advice import FOLDER, Syntax, advice_lines
from rlzoo.cli.trial_callback import Trial, say
from rlzoo.cli.trial_report import signal_lines
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_time import run_hours, time_lines
from rlzoo.config.assembly.build_inputs import SETTINGS_ONLY, Given
from rlzoo.config.assembly.memory import fit_memory
from rlzoo.config.assembly.resolve import resolve_data
from rlzoo.config.assembly.sizes import count_prompts, find_sampler, limit_own_responses
from rlzoo.config.placeholders import has_automatic_limit, is_supervised, written_values
from rlzoo.config.source_nodes import data_nodes
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.launch.training import train
from rlzoo.memory.forecast import TENSOR_PARALLEL, replace_auto
from rlzoo.memory.workload import on_gpu
from rlzoo.models.loading import longest_sequence
from rlzoo.samplers.base import Sampler
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.cluster import is_first
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import is_kind, target_of

if TYPE_CHECKING:
    from rlzoo.algos.base.policy_algorithm import PolicyAlgorithm

# A `trial=true` run keeps starting rollout steps for this many seconds, because the time of the
# first step includes start-up costs.
MIN_SECONDS = 20.0
# On a CPU, a full rollout step may take hours if the model has more parameters than this.
TINY = 5e7
# The following constants size the smaller rollout steps that `trial=true` uses on a CPU for a model
# with more than `TINY` parameters. The number of responses per prompt is unchanged.
MIN_PROMPTS = 4
MAX_PROMPTS = 8
RESPONSES = 32
MAX_TOKENS = 256
OMITTED_CALLBACKS = ("validation", "checkpoint", "preemption", "export")


def try_run(cfg: DictConfig, syntax: Syntax = Syntax.COMMAND) -> None:
    """Runs `trial=true`, a short preview of a run, and prints the findings.

    The settings must already be checked.

    Raises:
        UserError: the run cannot start, or generates no responses.
    """
    if is_supervised(cfg) or cfg.replay or cfg.ckpt_path:
        setting = syntax.write({"trial": True})
        raise UserError(
            f"{setting} requires a run that generates responses with a new policy. Remove "
            f"{setting}, or remove replay= or ckpt_path= if they are set."
        )
    whole = copy.deepcopy(cfg)
    model, size = resolve_data(whole)
    parameters = empty_model(model, cfg.model.trust_remote_code).num_parameters()
    is_reduced = not on_gpu(cfg) and parameters > TINY
    context = longest_sequence(model)
    result = TrialResult(
        max_tokens=MAX_TOKENS if is_reduced else None,
        response_room=context and context - whole.datamodule.max_prompt_tokens,
    )
    trial = Trial(whole, result)

    def resolve_whole(step: DictConfig, algo: PolicyAlgorithm, sampler: Sampler | None) -> None:
        forecast = fit_memory(whole, Given(sampler=sampler), size=size, algo=algo)
        # The trial uses the full run's distributed strategy and tensor parallel size, even if its
        # smaller steps would allow others.
        step.strategy = whole.strategy
        replace_auto(step, dict.fromkeys(TENSOR_PARALLEL, forecast.inputs.engine.parallel))
        if has_automatic_limit(cfg) and algo.extends_rollouts:
            limit_own_responses(whole)

    if is_reduced:
        say(
            "On a CPU, the trial uses small rollout steps. Even so, one step may take many minutes."
        )
    with restored_state(find_sampler(cfg, SETTINGS_ONLY)):
        train(one_step(cfg, whole, is_reduced), [trial], prepare=resolve_whole)
    if is_first():
        folder = Path(cfg.run_dir) / FOLDER
        # summary.json marks a finished run. Without it, the next trial moves this one aside.
        (folder / "summary.json").unlink()
        if not result.signals:
            raise UserError(
                "The trial reached the run's limit before the sampler gave a rollout step any"
                " responses. Make `allocate` return some positive budgets, or raise the limit."
            )
        result.num_validated = count_prompts(whole).validated
        hours = run_hours(whole, result)
        say("", *signal_lines(result), *time_lines(whole, result, hours))
        for line in advice_lines(whole, result, hours, syntax):
            say(line)


@contextmanager
def restored_state(sampler: object) -> Iterator[None]:
    """Restores the state of a user's sampler object after the trial.

    The same object may be passed to the real run next. Samplers that come from settings are built
    anew for each run, and need no reset.
    """
    action = f"Resetting {type(sampler).__name__} to its state before the trial"
    state = None
    if isinstance(sampler, Sampler):
        with warn_on_error(action):
            state = copy.deepcopy(sampler.state_dict())
    try:
        yield
    finally:
        if isinstance(sampler, Sampler) and state is not None:
            with warn_on_error(action):
                sampler.load_state_dict(state)


def one_step(cfg: DictConfig, whole: DictConfig, is_reduced: bool) -> DictConfig:
    """Returns the config for `trial=true`: one rollout step, or several if they are fast.

    The trial uses the full run's algorithm and sampler. It writes its responses, metrics and logs,
    but no checkpoint or policy.

    Args:
        whole: the full run's settings, in which the sizes that depend on model and data are
            resolved.
        is_reduced: whether the step has few prompts and short responses.
    """
    step = copy.deepcopy(cfg)
    data = step.datamodule
    sizes = whole.datamodule
    group = sizes.responses_per_prompt
    prompts = max(1, sizes.responses_per_step // group)
    if is_reduced:
        prompts = min(prompts, MAX_PROMPTS, max(MIN_PROMPTS, RESPONSES // group))
        data.max_response_tokens = min(sizes.max_response_tokens, MAX_TOKENS)
    data.responses_per_step = prompts * group
    # The epoch is shortened to one rollout step. Some samplers generate extra (pilot) responses to
    # estimate each prompt's difficulty; they then do so only for that step's prompts.
    data.prompts_per_epoch = prompts
    data.refresh_every = None
    data.partial_rollout_tokens = None
    data.max_staleness = 0
    # Settings that refer to a limit, such as the length of a schedule, keep the run's value.
    for key, value in leaves(written_values(cfg)):
        if isinstance(value, str) and "${limits." in value:
            OmegaConf.update(step, key, OmegaConf.select(whole, key))
    step.limits = {"max_seconds": MIN_SECONDS}
    for name, node in cfg.callbacks.items():
        if name in OMITTED_CALLBACKS or (node and saves_or_stops(node)):
            step.callbacks[name] = None
    # The trial copies the full run's number of validation prompts. Otherwise the trial's short time
    # limit would shrink the validation split, which would log a message.
    for source, node in data_nodes(step).items():
        for key in {"num_val", "val_prompts"} & {*node}:
            node[key] = data_nodes(whole)[source][key]
    step.logger = {name: node for name, node in step.logger.items() if name == "csv"}
    step.pipeline = "none"
    step.trial = False
    step.run_dir = str(Path(cfg.run_dir) / FOLDER)
    return step


def saves_or_stops(node: DictConfig) -> bool:
    """Returns whether a callback is Lightning's `ModelCheckpoint` or `EarlyStopping`."""
    target = target_of(node)
    kind = type(target.instance) if hasattr(target, "instance") else target
    return is_kind(kind, ModelCheckpoint) or is_kind(kind, EarlyStopping)
