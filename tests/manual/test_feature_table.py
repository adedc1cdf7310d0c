"""The table of docs/reference/compatibility.md agrees with the startup checks.

The checks get the objects of a run, but no weights, prompts or running engine.
"""

import functools
import itertools
import re
from collections.abc import Mapping
from typing import Any
from unittest import mock

import pytest
import torch

import rlzoo
from rlzoo.cli.plan_checks import NoPrompts
from rlzoo.config.composition import compose_node
from rlzoo.data.templates import PromptTemplate
from rlzoo.engines.capabilities import capabilities
from rlzoo.engines.servers.vllm_server import VLLMServerEngine
from rlzoo.engines.transformers.engine import TransformersEngine
from rlzoo.engines.vllm.engine import VLLMEngine
from rlzoo.errors import UserError
from rlzoo.logs.limits import Limits
from rlzoo.loop.checks.parts import check_parts
from rlzoo.models.quantization import check_not_sharded
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts.plain import checks as own_code_checks
from rlzoo.rollouts.plain import training as own_code
from rlzoo.samplers.base import Sampler, Uniform
from rlzoo.types import Prompt
from rlzoo.utils.targets import build
from tests.helpers.doc_pages import ROOT

pytestmark = pytest.mark.slow

Settings = Mapping[str, Any]

DATA_ARGUMENTS = ("max_staleness", "partial_rollout_tokens", "prefetch", "top_p", "top_k")
SIZES = {
    "prompts_per_epoch": 64,
    "responses_per_step": 64,
    "max_prompt_tokens": 64,
    "max_response_tokens": 64,
}
VLLM = capabilities(VLLMEngine)
SERVERS = capabilities(VLLMServerEngine)
LORA = {"r": 4}


class VaryingSteps(Uniform):
    per_step = True
    max_step_ratio = 2.0


# The settings of each feature in the table. A feature with several cases must agree in all of them.
FEATURES: dict[str, list[Settings]] = {
    "`dynamic` with `sampler.oversample=true`": [{"sampler": "dynamic sampler.oversample=true"}],
    "Training on pilot rollouts (`sampler.reuse=true`)": [
        {"sampler": f"{name} sampler.reuse=true"} for name in ("gvm", "neyman")
    ],
    "A sampler whose steps vary in size (`max_step_ratio`)": [{"sampler": VaryingSteps}],
    "Losses with advantages, such as GRPO, RAFT and PPO": [
        {"algo": algo} for algo in (rlzoo.GRPO, rlzoo.RAFT, rlzoo.PPO)
    ],
    "Losses without advantages, such as Iterative DPO": [{"algo": rlzoo.IterativeDPO}],
    "Algorithms that add responses, such as LUFFY, VinePPO and TreeRL": [
        {"algo": algo} for algo in (rlzoo.LUFFY, rlzoo.VinePPO, rlzoo.TreeRL)
    ],
    "LoRA": [{"lora": LORA}],
    "QLoRA": [{"lora": LORA, "quantization": "nf4"}],
    "Images": [{"images": True}],
    "Routing replay": [{"routing_replay": True}],
    "ZeRO and FSDP": [{"is_sharded": True}],
    "Colocated engine": [{"engine": VLLM}, {"engine": capabilities(TransformersEngine)}],
    "Colocated vLLM with tensor parallelism": [{"engine": VLLM._replace(tensor_parallel=2)}],
    "vLLM servers": [{"engine": SERVERS}],
    "Tools and agents": [{"environment": mock.sentinel.environment}],
    "`max_staleness`": [{"max_staleness": 2}],
    "Partial rollouts": [{"partial_rollout_tokens": 16}],
    "`pipeline=one_step`": [{"prefetch": True}],
    "Top-p and top-k": [{"top_p": 0.9}, {"top_k": 20}],
    "Your own training code": [{"algo": None, "routing_replay": False}],
}


def read_table() -> dict[str, dict[str, str]]:
    """Returns the cells by row and column, without links, emphasis and the rows of headings."""
    text = (ROOT / "docs/reference/compatibility.md").read_text()
    text = re.sub(r"\[(.+?)\]\(.+?\)", r"\1", text).replace("**no**", "no")
    lines = [line.split("|")[1:-1] for line in text.splitlines() if line.startswith("| ")]
    (_, *columns), *rows = ([cell.strip() for cell in line] for line in lines)
    return {row: dict(zip(columns, cells, strict=True)) for row, *cells in rows if "**" not in row}


TABLE = read_table()


def cases_of(feature: str) -> list[Settings]:
    """Returns the settings of a feature. A row without an entry in FEATURES lists samplers."""
    return FEATURES.get(feature) or [{"sampler": name.strip("`")} for name in feature.split(", ")]


@functools.cache
def sampler_node(choice: str) -> Any:
    name, *overrides = choice.split()
    return compose_node("sampler", name, overrides)


def build_sampler(choice: str | type[Sampler]) -> Sampler:
    return build(sampler_node(choice)) if isinstance(choice, str) else choice()


tokenizer = functools.cache(functools.partial(load_tokenizer, "tiny"))


def build_data(settings: Settings, allow_truncated_sampling: bool) -> rlzoo.RolloutDataModule:
    data = rlzoo.RolloutDataModule(
        NoPrompts(),
        tokenizer(),
        build_sampler(settings.get("sampler", "uniform")),
        allow_truncated_sampling=allow_truncated_sampling,
        **SIZES,
        **{name: settings[name] for name in DATA_ARGUMENTS if name in settings},
    )
    # `pipeline=one_step` gets the engine that it needs, unless the other feature is an engine.
    data.engine = settings.get("engine", SERVERS if data.prefetch else VLLM)
    data.environment = settings.get("environment")
    data.has_images = settings.get("images", False)
    return data


def check_template(data: rlzoo.RolloutDataModule) -> None:
    template = PromptTemplate()
    if data.environment is not None:
        template.add_tools(None, None, None)
    if data.has_images:
        prompt = Prompt("picture", "What is this?", "a cat", images=mock.sentinel.images)
        with mock.patch("rlzoo.data.templates.vision"):
            template.image_prompt(prompt, tokenizer(), {})


def check_algorithm(settings: Settings, data: rlzoo.RolloutDataModule) -> None:
    options = {name: settings[name] for name in ("lora", "routing_replay") if name in settings}
    algo = settings.get("algo", rlzoo.GRPO)("tiny", **options)
    algo.policy_source.options["images"] = data.has_images
    check_not_sharded(settings.get("quantization"), settings.get("is_sharded", False))
    check_parts(algo, data, Limits())


def check_own_code(settings: Settings, data: rlzoo.RolloutDataModule) -> None:
    own_code_checks.check_settings(data)
    own_code_checks.check_parts(data)
    with mock.patch.multiple(
        own_code,
        check_model=lambda model: model,
        quantization_of=lambda _: settings.get("quantization"),
    ):
        own_code.UsersPolicy.check(mock.sentinel.source, torch.nn.Identity())


def passes_checks(settings: Settings, allow_truncated_sampling: bool = False) -> bool:
    data = build_data(settings, allow_truncated_sampling)
    check_training = check_algorithm if settings.get("algo", rlzoo.GRPO) else check_own_code
    try:
        check_template(data)
        check_training(settings, data)
    except UserError:
        return False
    return True


def cell_of(first: Settings, second: Settings) -> str:
    """Returns what the table must say. Two values of the same setting get an empty cell."""
    if first.keys() & second.keys():
        return ""
    settings = {**first, **second}
    if passes_checks(settings):
        return "yes"
    return "opt-in" if passes_checks(settings, allow_truncated_sampling=True) else "no"


def cells_of(first: str, second: str) -> set[str]:
    return {*itertools.starmap(cell_of, itertools.product(cases_of(first), cases_of(second)))}


@pytest.mark.parametrize("row", TABLE)
def test_cells_agree_with_startup_checks(row):
    expected = {column: {cell} for column, cell in TABLE[row].items()}
    assert {column: cells_of(row, column) for column in TABLE[row]} == expected


@pytest.mark.heavy
def test_features_without_a_column_work_together():
    columns = TABLE["LoRA"]
    pairs = itertools.combinations([row for row in TABLE if row not in columns], 2)
    assert [pair for pair in pairs if "no" in cells_of(*pair)] == []


def test_table_has_every_sampler():
    listed = {case.get("sampler") for row in TABLE for case in cases_of(row)}
    assert {file.stem for file in (ROOT / "conf/sampler").glob("*.yaml")} <= listed
