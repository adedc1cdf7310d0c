"""Asks the sampler how many responses each prompt gets, and reports the results back to it.

All ranks must call these functions together.
"""

from __future__ import annotations

from functools import partial
from typing import TYPE_CHECKING

from rlzoo.logs.limits import pilot_reuse
from rlzoo.samplers.base import Observation, budget_table
from rlzoo.samplers.hook_results import checked_budgets, checked_metrics
from rlzoo.utils.ranks import raise_errors_of_others

if TYPE_CHECKING:
    from rlzoo.loop.rollout_base import RolloutLoopBase
    from rlzoo.types import Rollouts


def allocate(loop: RolloutLoopBase) -> None:
    """Lets the sampler set each prompt's budget, which is its number of responses.

    If the sampler needs pilot responses to estimate pass rates, they are generated first.
    """
    run = loop.run
    data = loop.data
    sampler = loop.sampler
    prompts = data.allocation_prompts()
    pilots = None
    if sampler.pilots:
        from rlzoo.loop.pilots import generate_pilots

        loop.sync_weights()
        pilots = generate_pilots(run, data, sampler, loop.algo, loop.memory.repeat)
        report_graded(loop, pilots)
    with run.ledger.phase("planning"):
        prompt_ids = [prompt.id for prompt in prompts]
        budgets = checked_budgets(sampler, prompts, data.responses_per_allocation)
        data.set_budgets(dict(zip(prompt_ids, budgets, strict=True)))
    # A `per_step` sampler may give a prompt more responses later in the step. So for such a
    # sampler, the response counts are logged after the step and not here.
    if not sampler.per_step:
        table = budget_table(sampler, prompts, budgets, data.upcoming_step)
        loop.rollout_log.write_budgets(data.allocation_index, table)
    if pilots is not None:
        keep_pilots(loop, pilots)
    raise_errors_of_others()


def keep_pilots(loop: RolloutLoopBase, pilots: Rollouts) -> None:
    """Logs the pilots (responses that estimate difficulty), and keeps those to train on."""
    data = loop.data
    if reuse := pilot_reuse(loop.sampler, data):
        budgets = data.upcoming_budgets() if reuse == "first_step" else data.budgets
        pilots.selected = loop.run.pilots.fill(pilots, budgets or {})
    name = f"rollouts/pilots_{pilots.rollout_step:06d}.parquet"
    loop.rollout_log.write_rollouts(name, pilots, data)


def observe(loop: RolloutLoopBase, rollouts: Rollouts) -> None:
    """Passes the results of a generation round to the sampler."""
    run = loop.run
    sampler = loop.sampler
    report_graded(loop, rollouts)
    norms = None
    if sampler.needs == "norms" and not sampler.pilots:
        from rlzoo.loop.pilots import NORMS, response_norms

        if not run.generates_during_updates:
            run.sleep_engine()
        compute = partial(response_norms, run, sampler, loop.algo, rollouts)
        norms = loop.memory.repeat(NORMS, compute)
        if sampler.max_rounds > 1 and not run.generates_during_updates:
            # Wakes the engine, since another round may follow.
            loop.sync_weights()
    observation = Observation.from_rollouts(rollouts, norms)
    run.row |= checked_metrics(sampler, observation)
    sampler.observe(observation)
    raise_errors_of_others()


def report_graded(loop: RolloutLoopBase, rollouts: Rollouts) -> None:
    if on_graded := loop.run.generator.on_graded:
        on_graded(rollouts)
