"""A run resumes exactly and is exported, with every optimizer and schedule that it accepts."""

import inspect

import pytest
import torch
from hydra.utils import get_object
from transformers import optimization

from rlzoo.export import export
from tests.helpers import warm
from tests.helpers.toy_runs import LAST, assert_same_policy

pytestmark = pytest.mark.slow

OPTIMIZERS = [
    f"torch.optim.{name}"
    for name, member in inspect.getmembers(torch.optim, inspect.isclass)
    if torch.optim.Optimizer in member.__mro__[1:]
]
OPTIMIZERS += [f"bitsandbytes.optim.{name}" for name in ("AdamW8bit", "PagedAdamW8bit")]
SCHEDULES = sorted(
    {function.__name__ for function in optimization.TYPE_TO_SCHEDULER_FUNCTION.values()}
)
REFUSED = {  # with a word of the message
    "torch.optim.LBFGS": "LBFGS",
    "torch.optim.SparseAdam": "sparse",
    "get_reduce_on_plateau_schedule": "metric",
    "get_greedy_schedule": "metric",
}
ARGUMENTS = {  # for those that take them; every list of the settings is an object of OmegaConf
    "optimizer": {
        "betas": "[0.9,0.95]",
        "etas": "[0.5,1.2]",
        "step_sizes": "[1e-6,1e-3]",
        "ns_coefficients": "[3.4,-4.7,2.0]",
        "momentum": 0.9,
    },
    "scheduler": {
        "num_warmup_steps": 1,
        "num_training_steps": 6,
        "num_decay_steps": 4,
        "min_lr_rate": 0.1,
    },
}
DEFAULT_KEYS = {"optimizer": ("betas", "weight_decay", "fused"), "scheduler": ("num_warmup_steps",)}


def overrides(part, target):
    parameters = inspect.signature(get_object(target)).parameters
    values = {name: value for name, value in ARGUMENTS[part].items() if name in parameters}
    return [
        f"algo.{part}._target_={target}",
        *(f"~algo.{part}.{name}" for name in DEFAULT_KEYS[part] if name not in values),
        *(f"++algo.{part}.{name}={value}" for name, value in values.items()),
    ]


def assert_resumes_or_is_refused(name, settings, folder):
    settings = [*warm.TOY, "callbacks.validation=null", *settings]
    if name in REFUSED:
        assert REFUSED[name] in warm.refused(folder, *settings, small=False)
        assert not [*folder.glob("rollouts/*")]
        return
    warm.passed(
        folder / "whole", *settings, "callbacks.checkpoint.keep_every_n_steps=1", small=False
    )
    first = folder / "whole" / "checkpoints" / "step_000001.ckpt"
    warm.passed(folder / "resumed", *settings, f"ckpt_path={first}", small=False)
    export(folder / "resumed" / LAST, folder / "exported")
    assert_same_policy(folder / "whole" / "policy", folder / "exported")
    before, after = (torch.load(x)["state_dict"] for x in (first, folder / "resumed" / LAST))
    assert any(not torch.equal(before[key], after[key]) for key in before)


@pytest.mark.sweep("bitsandbytes.optim.AdamW8bit")
@pytest.mark.parametrize("name", OPTIMIZERS)
def test_optimizer_resumes_exactly(name, tmp_path):
    adapters = ["lora={r:2}"] if name == "torch.optim.Muon" else []  # it takes only matrices
    assert_resumes_or_is_refused(name, [*overrides("optimizer", name), *adapters], tmp_path)


@pytest.mark.sweep("get_greedy_schedule")
@pytest.mark.parametrize("name", SCHEDULES)
def test_schedule_resumes_exactly(name, tmp_path):
    settings = overrides("scheduler", f"transformers.optimization.{name}")
    assert_resumes_or_is_refused(name, settings, tmp_path)
