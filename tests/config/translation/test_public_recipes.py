"""`plan=` accepts the command that is printed for each recipe of recipes.yaml.

With `-s`, the test shows the translations.
"""

import shlex
from pathlib import Path

import pandas
import pytest
import yaml
from transformers import AutoConfig

from rlzoo.cli import plan
from rlzoo.cli.estimates import KEYS
from tests.config.translation.printed import printed_command
from tests.helpers import warm

pytestmark = pytest.mark.slow

RECIPES = yaml.safe_load(Path(__file__).with_name("recipes.yaml").read_text())
# The sizes of the models that `plan=` would read from the hub, in the order of `KEYS`.
MODELS = {
    "Qwen/Qwen2.5-7B": ("qwen2", 152064, 3584, 18944, 28, 28, 4, 131072, False),
    "Qwen/Qwen2.5-Coder-7B-Instruct": ("qwen2", 152064, 3584, 18944, 28, 28, 4, 32768, False),
    "Qwen/Qwen3-0.6B": ("qwen3", 151936, 1024, 3072, 28, 16, 8, 40960, True),
    "Qwen/Qwen3-1.7B": ("qwen3", 151936, 2048, 6144, 28, 16, 8, 40960, True),
    "Qwen/Qwen3-8B": ("qwen3", 151936, 4096, 12288, 36, 32, 8, 40960, False),
}
DATA = ("data", "data/gsm8k", "data/math")


@pytest.fixture(scope="module")
def project(tmp_path_factory):
    """A working directory with the models' configurations, and data in verl's format."""
    root = tmp_path_factory.mktemp("project")
    for name, sizes in MODELS.items():
        AutoConfig.for_model(**dict(zip(KEYS, sizes, strict=True))).save_pretrained(root / name)
    for folder in DATA:
        (root / folder).mkdir(parents=True)
        for split, size in (("train", 1024), ("test", 8)):
            rows = [
                {
                    "data_source": folder,
                    "prompt": [{"role": "user", "content": f"{folder} {split}: {i} + 1?"}],
                    "reward_model": {"style": "rule", "ground_truth": str(i + 1)},
                }
                for i in range(size)
            ]
            pandas.DataFrame(rows).to_parquet(root / folder / f"{split}.parquet")
    return root


@pytest.mark.sweep("r1_distill", "verl_lora")
@pytest.mark.parametrize("name", RECIPES)
def test_printed_command_is_accepted(name, project, monkeypatch):
    monkeypatch.chdir(project)
    arguments = shlex.split(RECIPES[name]["arguments"])
    if settings := RECIPES[name].get("file"):
        Path("recipe.yaml").write_text(yaml.safe_dump(settings))
        arguments += ["--config", "recipe.yaml"]
    translation = warm.run(Path("run"), *arguments, small=False)
    print(translation.output)
    assert translation.code == 2
    plans = []
    plan_run = plan.plan_run
    monkeypatch.setattr(plan, "plan_run", lambda cfg: plans.append(plan_run(cfg)) or plans[-1])
    outcome = warm.run(Path("run"), *printed_command(translation.output), "plan=h100", small=False)
    print(outcome.output)
    assert outcome.code == 0, outcome.output
    assert not plans[0].refusals
    assert "has no effect" not in outcome.output
