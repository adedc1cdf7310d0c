"""`trial=true`: trains one rollout step, and says what a run would learn from, how long it takes,
and what would help.

This module makes the trial's settings and runs it. `trial_callback` measures, `trial_signal` and
`trial_time` interpret, and `trial_report` and `trial_advice` write the text.
"""

import copy
from collections.abc import Iterator
from contextlib import contextmanager
from pathlib import Path

from omegaconf import DictConfig

from rlzoo.cli.staleness_trial import StalenessCheck, read_outlook
from rlzoo.cli.trial_advice import FOLDER, Syntax, advice_lines
from rlzoo.cli.trial_callback import Trial, say
from rlzoo.cli.trial_report import signal_lines
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_time import run_hours, run_work, time_lines
from rlzoo.config.assembly.given import SETTINGS_ONLY
from rlzoo.config.assembly.memory import fit_memory
from rlzoo.config.assembly.protocols import Algorithm
from rlzoo.config.assembly.resolve import resolve_data
from rlzoo.config.assembly.sizes import count_prompts, find_sampler, limit_own_responses
from rlzoo.config.placeholders import has_automatic_limit, is_supervised
from rlzoo.engines.base import empty_model
from rlzoo.errors import UserError
from rlzoo.loop.launch.training import train
from rlzoo.memory.forecast import TENSOR_PARALLEL, replace_auto
from rlzoo.memory.workload import on_gpu
from rlzoo.models.loading import longest_sequence
from rlzoo.samplers.base import Sampler
from rlzoo.utils.cleanup import warn_on_error
from rlzoo.utils.cluster import is_first

# A trial begins further steps for so long, since the first one also has the costs of the start.
MIN_SECONDS = 20.0
# On a CPU, a whole rollout step of a model with more parameters than this may take hours.
TINY = 5e7
# The steps of such a model have these sizes. Their groups are as large as the run's.
MIN_PROMPTS = 4
MAX_PROMPTS = 8
RESPONSES = 32
MAX_TOKENS = 256


def try_run(cfg: DictConfig, syntax: Syntax = Syntax.COMMAND) -> None:
    """Makes a trial of a run whose settings were checked, and prints what it found.

    Raises:
        UserError: the run cannot start, or generates no responses.
    """
    if is_supervised(cfg) or cfg.replay or cfg.ckpt_path:
        setting = syntax.write({"trial": True})
        raise UserError(
            f"{setting} generates responses with a new policy, which this run does not. Leave out"
            f" {setting}, and replay= or ckpt_path= if they are set."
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
    staleness = StalenessCheck(whole)

    def resolve_whole(step: DictConfig, algo: Algorithm) -> None:
        forecast = fit_memory(whole, size=size, algo=algo)
        # The trial has the run's layout, though its own settings might allow another.
        step.strategy = whole.strategy
        replace_auto(step, dict.fromkeys(TENSOR_PARALLEL, forecast.inputs.engine.parallel))
        if has_automatic_limit(cfg) and algo.extends_rollouts:
            limit_own_responses(whole)

    if is_reduced:
        say("On a CPU, a trial makes small rollout steps. One of them may still take many minutes.")
    with restored_state(find_sampler(cfg, SETTINGS_ONLY)):
        train(one_step(cfg, whole, is_reduced), [trial, staleness], prepare=resolve_whole)
    if is_first():
        folder = Path(cfg.run_dir) / FOLDER
        (folder / "summary.json").unlink()  # Without it, the next trial may replace this one.
        result.num_validated = count_prompts(whole).validated
        if staleness.obstacle is None:
            work = run_work(whole, result)
            result.outlook = read_outlook(whole, folder, result.episode_seconds, work)
        hours = run_hours(whole, result)
        say("", *signal_lines(result), *time_lines(whole, result, hours))
        for line in advice_lines(whole, result, hours, syntax):
            say(line)


@contextmanager
def restored_state(sampler: object) -> Iterator[None]:
    """Makes a program's sampler object forget the trial, since the run may get it next. Other
    samplers are built anew for each run."""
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
    """Returns the settings of a run of one rollout step, or several if they are short. It has the
    run's algorithm and sampler, and saves nothing but its responses.

    Args:
        whole: `cfg` with the sizes that depend on model and data.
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
    data.prompts_per_epoch = prompts  # So a sampler generates the pilots of one step only.
    data.refresh_every = None
    data.partial_rollout_tokens = None
    data.max_staleness = 0
    step.limits = {"max_seconds": MIN_SECONDS}
    for name in ("validation", "checkpoint", "preemption", "export"):
        step.callbacks[name] = None
    # The short limit would otherwise reduce the validation split, with a message.
    for name in {"num_val", "val_prompts"} & {*step.data}:
        step.data[name] = whole.data[name]
    step.logger = {name: node for name, node in step.logger.items() if name == "csv"}
    step.pipeline = "none"
    step.trial = False
    step.run_dir = str(Path(cfg.run_dir) / FOLDER)
    return step
