"""`check_sampler` names the mistake of a wrong sampler, and accepts every correct one."""

import random
from collections import defaultdict
from functools import partial

import numpy as np
import pytest

from rlzoo.config.composition import compose_node
from rlzoo.errors import UserError
from rlzoo.samplers import GVM, Dynamic, Neyman, Sampler, Uniform, round_to_total
from rlzoo.testing import check_sampler
from rlzoo.types import Prompt
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.targets import build
from tests.samplers.from_papers import CERO, HORA
from tests.testing import wrong_samplers
from tests.testing.valid_samplers import VALID
from tests.testing.wrong_samplers import PassRates

pytestmark = pytest.mark.slow
SHIPPED = sorted(path.stem for path in (conf_dir() / "sampler").glob("*.yaml"))
# Steps of four prompts are enough for most mistakes, and take a fraction of the time.
SMALL = {"responses_per_step": 32}


class GlobalRandom(Sampler):
    def allocate(self, prompt_ids, total, round_=0):
        return round_to_total([random.random() for _ in prompt_ids], total)


class SeedFromGlobal(Sampler):
    def __init__(self):
        self.offset = np.random.randint(1000)

    def allocate(self, prompt_ids, total, round_=0):
        return round_to_total(np.random.default_rng(self.offset).random(len(prompt_ids)), total)


class SetOrder(Sampler):
    def allocate(self, prompt_ids, total, round_=0):
        ranks = {prompt_id: rank for rank, prompt_id in enumerate(set(prompt_ids))}
        return round_to_total([1 + ranks[x] for x in prompt_ids], total)


class SharedByInstances(Sampler):
    visits = defaultdict(int)

    def allocate(self, prompt_ids, total, round_=0):
        self.visits[min(prompt_ids)] += 1
        return round_to_total([1 + self.visits[x] % 5 for x in prompt_ids], total)


class UnsavedGenerator(Sampler):
    def __init__(self):
        self.rng = np.random.default_rng(0)

    def allocate(self, prompt_ids, total, round_=0):
        return round_to_total(self.rng.random(len(prompt_ids)), total)


class Misspelled(Uniform):
    def observes(self, observation): ...


class OneRound(Uniform):
    def done(self, prompt_id):
        return False


class IgnoresItsLimit(Neyman):
    def __init__(self):
        super().__init__(n_max=10)

    def allocate(self, prompt_ids, total, round_=0):
        return round_to_total(np.arange(len(prompt_ids)), total)


class KeepsNothing(Uniform):
    def keep(self, rollouts):
        return rollouts.rewards > 1


class StopsWhenSolved(PassRates):
    per_step = True
    max_step_ratio = 1.0

    def allocate(self, prompt_ids, total, round_=0):
        return 8 * (self.rates(prompt_ids) < 0.85)


MISTAKES = {
    wrong_samplers.FailureShare: "sum to 64.*round_to_total.*max_step_ratio",
    wrong_samplers.Thompson: "equal seeds.*fixed seed",
    wrong_samplers.InversePassRate: "Weights must be finite",
    wrong_samplers.SmoothedDifficulty: "resumed at step.*Not restored: self.difficulty",
    wrong_samplers.LeastVisited: "checkpoint can't hold",
    wrong_samplers.Frontier: "choose returned.*instead of numbers",
    wrong_samplers.MixedGroups: "keep returned.*one value for each",
    wrong_samplers.BalancedClasses: "the weight nan",
    wrong_samplers.SecondChance: "`allocate` raised ZeroDivisionError",
    wrong_samplers.GrowingGroups: "without a limit.*None as the limit",
    wrong_samplers.GradientShare: "`observe` raised TypeError",
    wrong_samplers.PreferShort: "the weight -",
    GlobalRandom: "different global seeds",
    SeedFromGlobal: "different global seeds",
    SetOrder: "hashes of strings",
    SharedByInstances: "class body",
    UnsavedGenerator: "resumed at step.*random generator",
    Misspelled: "Rename it to `observe`",
    OneRound: "max_rounds = 2",
    IgnoresItsLimit: "`bounds` promises",
    KeepsNothing: "No response would ever train",
    StopsWhenSolved: "every response is correct.*20 rollout steps in a row",
}


def name_of(cls):
    return cls.__name__


@pytest.mark.sweep("FailureShare", "SmoothedDifficulty", "GlobalRandom", "SetOrder", "PreferShort")
@pytest.mark.parametrize("sampler", MISTAKES, ids=name_of)
def test_mistake_is_named(sampler):
    with pytest.raises(
        AssertionError, match=f"{sampler.__name__} fails.*\n- .*{MISTAKES[sampler]}"
    ):
        check_sampler(sampler, **SMALL)


@pytest.mark.sweep("gvm")
@pytest.mark.parametrize("name", SHIPPED)
def test_shipped_sampler_passes(name):
    check_sampler(build(compose_node("sampler", name)))


@pytest.mark.sweep("CERO")
@pytest.mark.parametrize("sampler", [CERO, HORA, *VALID], ids=name_of)
def test_correct_sampler_passes(sampler):
    check_sampler(sampler, **SMALL)


@pytest.mark.heavy
@pytest.mark.parametrize("sampler", [partial(GVM, pilots=0), Dynamic(oversample=True)])
def test_sampler_with_arguments_passes(sampler):
    check_sampler(sampler, responses_per_prompt=4)


def test_instance_and_global_generators_stay_unchanged():
    sampler = PassRates()
    state = random.getstate()
    check_sampler(sampler, responses_per_prompt=2, responses_per_step=4)
    assert sampler.counts == {} and random.getstate() == state


def test_sampler_reads_the_given_prompts():
    class ByLevel(Uniform):
        pool = 2

        def choose(self, prompts, count):
            return np.argsort([prompt.row["level"] for prompt in prompts], kind="stable")[:count]

    sizes = {"responses_per_prompt": 2, "responses_per_step": 4}
    with pytest.raises(AssertionError, match="`choose` raised KeyError"):
        check_sampler(ByLevel, **sizes)
    prompts = [Prompt(str(i), f"{i}?", "0", row={"level": i % 3}) for i in range(12)]
    check_sampler(ByLevel, prompts=prompts, **sizes)


@pytest.mark.parametrize(
    ("sampler", "arguments", "message"),
    [
        ("gvm", {}, "needs a subclass of Sampler"),
        (Uniform, {"responses_per_step": 12}, "multiple of the second"),
        (Uniform, {"prompts": [Prompt("a", "1?", "1")]}, "at least 32 prompts"),
    ],
)
def test_invalid_argument_is_explained(sampler, arguments, message):
    with pytest.raises(UserError, match=message):
        check_sampler(sampler, **arguments)
