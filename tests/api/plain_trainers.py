"""A plain Trainer, and sizes for short runs in it."""

from pathlib import Path

from lightning import Callback, Trainer

from tests.helpers.toy_runs import varied

SIZES = {
    **{"num_train": 64, "num_val": 4, "max_response_tokens": 24},
    **{"prompts_per_epoch": 8, "responses_per_step": 32},  # two rollout steps an epoch
}
TOY_SIZES = SIZES | {"reward": varied, "max_response_tokens": 4, "temperature": 2.0}


def plain_trainer(folder: Path, *callbacks: Callback, **settings: object) -> Trainer:
    defaults = {"accelerator": "cpu", "logger": False, "enable_progress_bar": False}
    defaults |= {"enable_model_summary": False, "default_root_dir": folder}
    return Trainer(callbacks=[*callbacks], **(defaults | settings))
