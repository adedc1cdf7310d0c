"""The recipes of three papers: each composes and fits, and its page says what is true of it.

tests/gpu_commands/test_paper_recipes.py trains them.
"""

import csv
import functools
import re
import statistics
from pathlib import Path

import pytest
from omegaconf import DictConfig, OmegaConf

from rlzoo.cli.estimates import SIZES, read_config
from rlzoo.cli.plan import plan_run
from rlzoo.config.schema import check_settings
from rlzoo.memory.forecast import exceeding_phase, usable_bytes
from rlzoo.models.loading import longest_sequence
from rlzoo.utils.plain_values import leaves
from tests.config.composed import compose
from tests.helpers.recipes import FILES, NAMED, PAPERS

ROOT = Path(__file__).parents[2]
BARE = [
    name for name in FILES if name not in NAMED
]  # open-rs's, and those that leave the model open
GVM = ["gvm/raft_pp", "gvm/grpo"]


@functools.cache
def recipe(*overrides: str) -> DictConfig:
    return compose(*overrides)


@pytest.mark.slow
@pytest.mark.sweep("minimalist/grpo", "open_rs/exp1")
@pytest.mark.parametrize("name", [*BARE, *NAMED])
def test_recipe_fits_the_sequence_length_of_its_model(name):
    cfg = recipe(f"experiment={name}").copy()
    is_open = cfg.model.path == "tiny"
    assert is_open or cfg.model.path in SIZES
    model = None if is_open else read_config(cfg.model.path)
    check_settings(cfg)
    data = cfg.datamodule
    assert data.prompts_per_epoch * data.responses_per_prompt % data.responses_per_step == 0
    if model is not None:
        assert data.max_prompt_tokens + data.max_response_tokens <= longest_sequence(model)


def test_recipes_of_a_model_differ_only_in_choices():
    """So what holds for the one holds for the other, and GVM's pairs differ in the sampler."""
    for name, model in NAMED.items():
        base = name.removesuffix(f"_{model}")
        choices = [{"override /model": model}]
        for sampler, choice in (("_uniform", "uniform"), ("_gvm", "gvm_paper")):
            if base.endswith(sampler):
                base = base.removesuffix(sampler)
                choices.insert(0, {"override /sampler": choice})
        assert base in BARE and FILES[name] == {"defaults": [f"/experiment/{base}", *choices]}, name
    uniform = {name for name in NAMED if "_uniform_" in name}
    assert {name.replace("_uniform_", "_gvm_") for name in uniform} == {
        name for name in NAMED if "_gvm_" in name
    }


@pytest.mark.slow
@pytest.mark.parametrize("name", GVM)
def test_a_pair_of_gvms_differs_in_the_sampler_alone(name):
    uniform, gvm = (
        dict(leaves(OmegaConf.to_container(recipe(f"experiment={name}_{sampler}_qwen25_math_7b"))))
        for sampler in ("uniform", "gvm")
    )
    differ = {key for key in uniform.keys() | gvm.keys() if uniform.get(key) != gvm.get(key)}
    assert differ and {key.partition(".")[0] for key in differ} == {"sampler"}


@pytest.mark.slow
@pytest.mark.sweep("minimalist/ppo_qwen25_math_7b")
@pytest.mark.parametrize("name", NAMED)
def test_every_recipe_fits_eight_gpus_of_80_gb(name):
    plan = plan_run(recipe(f"experiment={name}", "plan=h100"))
    assert not plan.refusals
    memory = plan.memory
    assert exceeding_phase(memory, usable_bytes(memory.inputs)) is None


# --- pages ----------------------------------------------------------------------------------------


def rows(file: Path) -> list[dict[str, str]]:
    with open(file, newline="") as opened:
        return list(csv.DictReader(opened))


@pytest.mark.parametrize("paper", PAPERS)
def test_a_pages_numbers_are_those_of_its_csv(paper):
    folder = ROOT / "experiments" / paper
    published = [[row[key] for key in row] for row in rows(folder / "published.csv")]
    found = 0
    for line in (folder / "README.md").read_text().splitlines():
        numbers = re.findall(r"(?<=\| )\d+\.\d+\b", line)
        if line.startswith("|") and len(numbers) >= 4:
            assert any(set(numbers) <= set(row) for row in published), line
            found += 1
    assert found >= 7


def test_published_means_are_those_of_their_columns():
    """But for one that the paper has wrong; so a number that was copied wrongly shows."""
    sets, wrong = ("math500", "minerva", "olympiad", "aime24", "amc23"), []
    for paper in PAPERS:
        for row in rows(ROOT / "experiments" / paper / "published.csv"):
            scores = [float(row[name]) for name in sets if row[name]]
            if row["average"] and scores:
                if abs(statistics.mean(scores) - float(row["average"])) > 0.065:
                    wrong.append((row["model"], row["average"]))
    assert wrong == [("Qwen2.5-Math-1.5B", "39.64")]


@pytest.mark.parametrize("paper", PAPERS)
def test_a_page_names_every_recipe_and_no_other(paper):
    page = (ROOT / "experiments" / paper / "README.md").read_text()
    for name in re.findall(r"experiment=(\S+)", page):
        assert name in FILES, name
    for name in BARE:
        if name.startswith(paper) and "as_released" not in name:
            assert re.search(rf"\b{name.partition('/')[2]}\b", page), name
