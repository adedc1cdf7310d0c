"""The predicted length of a run is that of its steps, counted one by one."""

from random import Random
from types import SimpleNamespace

from rlzoo.logs.limits import Limits, run_length, step_costs


def test_pilots_count_when_they_are_generated():
    rng = Random(0)
    for _ in range(100):
        sampler = SimpleNamespace(pilots=rng.randint(0, 6), per_step=rng.random() < 0.3)
        data = SimpleNamespace(
            responses_per_prompt=4, responses_per_step=8, refresh_every=rng.choice([None, 1, 2, 4])
        )
        period = 1 if sampler.per_step else data.refresh_every or 8
        limit = rng.randint(1, 400)
        steps = responses = 0
        while responses < limit:
            responses += 8 + (0 if steps % period else 2 * period * sampler.pilots)
            steps += 1
        costs = step_costs(sampler, data, updates=1, prompts=16)
        assert run_length(Limits(max_responses=limit), costs)[0] == steps
