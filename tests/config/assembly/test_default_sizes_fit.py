"""The data module accepts the sizes that nobody sets, for any data, group size and sampler."""

import itertools
import random
import re
from types import SimpleNamespace

import pytest
from transformers import GPT2Config

from rlzoo import RolloutDataModule
from rlzoo.config.assembly.build_inputs import Given
from rlzoo.config.assembly.resolve import resolve_data
from rlzoo.config.assembly.sizes import resolve_sizes
from rlzoo.data.sizes import DataSize, Sizes, fit_sizes
from rlzoo.errors import UserError
from rlzoo.logs.limits import check_epoch
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.samplers import Auto, Uniform
from rlzoo.utils.conf_folder import option_names
from rlzoo.utils.targets import build
from tests.config.composed import compose

STEP = "responses_per_step"


def is_accepted(epoch: int, step: int, group: int, sampler) -> bool:
    data = SimpleNamespace(
        responses_per_prompt=group,
        responses_per_step=step,
        steps_per_epoch=epoch * group // step,
        refresh_every=None,
        check_replay=lambda sampler: None,
    )
    try:
        check_epoch(epoch, group, step)
        RolloutDataModule.use_sampler(data, sampler)
    except UserError:
        return False
    return True


@pytest.mark.parametrize("sampler", [Auto(), Uniform()], ids=["auto", "uniform"])
@pytest.mark.parametrize("automatic", [(STEP,), (STEP, "prompts_per_epoch")])
def test_default_sizes_fit_and_those_that_fit_stay(automatic, sampler):
    counts = [1, 63, 64, 1023, 1024, 50_000, *random.Random(0).sample(range(1, 3000), 10)]
    defaults = [Sizes(1024, 1024, 8, 8), Sizes(64, 256, 8, 8), Sizes(512, 1024, 8, 8)]
    for sizes, count, group in itertools.product(defaults, counts, [*range(1, 33), 300, 2000]):
        if automatic == (STEP,) and count < sizes.prompts_per_epoch:
            continue  # the user has asked for more prompts than there are
        steps = 1 if sampler.per_step else None
        fitted = fit_sizes(sizes, automatic, group, None, DataSize(count), steps)
        assert fitted.prompts_per_epoch <= count
        assert is_accepted(*fitted[:2], group, sampler), (sizes, count, group)
        if sizes.prompts_per_epoch <= count and is_accepted(*sizes[:2], group, sampler):
            assert fitted == sizes


def test_step_larger_than_the_data_names_sizes_that_work():
    def fit(count, responses_per_step, responses_per_prompt):
        sizes = Sizes(64, responses_per_step, 8, 8)
        return fit_sizes(
            sizes, ["prompts_per_epoch"], responses_per_prompt, None, DataSize(count), 1
        )

    for count, group in itertools.product([1, 3, 24, 100], [4, 6, 8]):
        given = {STEP: 1024, "responses_per_prompt": group}
        with pytest.raises(UserError, match=f"the data has only {count}\\.") as error:
            fit(count, **given)
        fixes = re.findall(r"(\w+)=(\d+)", str(error.value).partition("Set ")[2])
        assert len(fixes) == 2
        for name, value in fixes:
            settings = given | {name: int(value)}
            fitted = fit(count, **settings)
            assert is_accepted(*fitted[:2], settings["responses_per_prompt"], Uniform())


@pytest.mark.quick("auto")
@pytest.mark.sweep("gvm")
@pytest.mark.parametrize("name", option_names("sampler"))
def test_each_sampler_gets_sizes_that_it_accepts(name):
    group = "datamodule.responses_per_prompt=6"
    cfg = compose("model=hf", "model.path=somewhere", f"sampler={name}", group)
    resolve_sizes(cfg, GPT2Config(), DataSize(7000))
    sampler = build(cfg.sampler)
    sizes = cfg.datamodule.prompts_per_epoch, cfg.datamodule.responses_per_step
    assert is_accepted(*sizes, 6, sampler)
    assert sizes == ((1024, 768) if sampler.per_step else (1024, 1024))


@pytest.mark.slow
@pytest.mark.parametrize("sampler, step", [(Auto(), 96), (Uniform(), 256)])
def test_sampler_of_a_program_decides_the_sizes(sampler, step):
    cfg = compose("datamodule.responses_per_prompt=12", "data.num_train=64", "sampler=gvm")
    resolve_data(cfg, Given(sampler=sampler))
    assert cfg.datamodule.responses_per_step == step


@pytest.mark.parametrize("sampler", [Auto(), Uniform()], ids=["auto", "uniform"])
def test_data_module_of_objects_accepts_its_defaults(sampler):
    source = SimpleNamespace(template=None, load=list)
    objects = {"tokenizer": load_tokenizer("tiny"), "sampler": sampler}
    for group in range(1, 13):
        data = RolloutDataModule(source, responses_per_prompt=group, **objects)
        if is_accepted(128, 256, group, sampler):
            assert (data.prompts_per_epoch, data.responses_per_step) == (128, 256)
