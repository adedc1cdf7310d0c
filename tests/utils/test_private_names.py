"""A private name of another library fails loudly when it is gone."""

import ast
import re
from collections.abc import Iterator
from pathlib import Path
from unittest import mock

import pytest
import torch
from lightning import Trainer
from lightning.pytorch.strategies import DeepSpeedStrategy
from peft.tuners.tuners_utils import BaseTunerLayer

from rlzoo import FSDP, GRPO, DeepSpeed, RolloutDataModule
from rlzoo.errors import UserError
from rlzoo.models.lora.adapters import adapters_off, lora_layers
from rlzoo.models.policy import load_policy
from rlzoo.models.probe import repeatable
from tests.helpers import forked
from tests.simulated_gpu.short_runs import by_parity

pytestmark = pytest.mark.slow

PACKAGE = Path(__file__).parents[2] / "rlzoo"
PRIVATE = re.compile(r"_[a-z]\w*[a-z0-9]")
UNCHECKED = {  # names that need not exist, with what shows that their use has its effect
    "_grad_scale_for_cpu_adam": "GroupUpdates.checked_step, in every update",
    "_hparams_name": "tests/compatibility/test_released.py, by load_from_checkpoint",
    "_weight_conversions": "tests/models/test_saving.py; only loaded models have it",
    "_hf_peft_config_loaded": "is read before it is set",
    "_make": "tests/models/test_serialization.py; it is a public method of named tuples",
    "_parameters": "is read before it is set",
}


def is_private(name: object) -> bool:
    return isinstance(name, str) and PRIVATE.fullmatch(name) is not None


def constant(node: ast.AST) -> object:
    return node.value if isinstance(node, ast.Constant) else None


def name_of(node: ast.AST) -> str | None:
    return node.id if isinstance(node, ast.Name) else None


def is_vars(node: ast.AST) -> bool:
    return isinstance(node, ast.Call) and name_of(node.func) == "vars"


def names_in_call(call: ast.Call) -> list[object]:
    function = name_of(call.func)
    if function in ("hasattr", "setattr") or (function == "getattr" and len(call.args) == 3):
        return [constant(call.args[1])]
    if isinstance(call.func, ast.Attribute) and is_vars(call.func.value):
        return [*map(constant, call.args[:1]), *(keyword.arg for keyword in call.keywords)]
    return []


def silent_uses(nodes: list[ast.AST]) -> Iterator[object]:
    """Names in uses that raise nothing if the name is unknown."""
    for node in nodes:
        is_stored = isinstance(getattr(node, "ctx", None), ast.Store)
        if isinstance(node, ast.Attribute) and is_stored:
            yield node.attr
        elif isinstance(node, ast.Subscript) and is_stored and is_vars(node.value):
            yield constant(node.slice)
        elif isinstance(node, ast.Call):
            yield from names_in_call(node)
        elif isinstance(node, ast.ClassDef):  # a method may override one
            yield from (x.name for x in node.body if isinstance(x, ast.FunctionDef))


def own_or_checked(nodes: list[ast.AST]) -> Iterator[object]:
    """Names that a class reads from itself, and those that a module calls or checks."""
    methods = {node.name for node in nodes if isinstance(node, ast.FunctionDef)}
    for node in nodes:
        if isinstance(node, ast.Attribute) and isinstance(node.ctx, ast.Load):
            if name_of(node.value) in ("self", "cls") or node.attr in methods:
                yield node.attr
        elif isinstance(node, ast.Call) and name_of(node.func) == "require_private":
            yield constant(node.args[1])
        elif isinstance(node, ast.Call) and is_vars(getattr(node.func, "value", node.func)):
            if ast.unparse(node.func).startswith("vars(self)."):
                yield from map(constant, node.args[:1])
        elif isinstance(node, ast.Assign) and name_of(node.targets[0]) == "OVERRIDDEN":
            yield from ast.literal_eval(node.value)


def unchecked(sources: list[str]) -> set[object]:
    silent, known = set(), set()
    for source in sources:
        nodes = [*ast.walk(ast.parse(source))]
        silent.update(filter(is_private, silent_uses(nodes)))
        known.update(own_or_checked(nodes))
    return silent - known


def test_no_private_name_is_used_silently():
    """Use `set_private` or `require_private`, or read the attribute without a default."""
    sources = [path.read_text() for path in PACKAGE.rglob("*.py")]
    assert unchecked(sources) == UNCHECKED.keys()


# --- peft and transformers ----------------------------------------------------------------------


@pytest.fixture
def adapted():
    return load_policy("tiny", lora={"r": 2})


def test_a_renamed_switch_of_adapters_is_an_error(adapted):
    for layer in lora_layers(adapted):
        vars(layer).pop("_disable_adapters", None)
    with pytest.MonkeyPatch.context() as patch:
        patch.delattr(BaseTunerLayer, "_disable_adapters")
        with pytest.raises(UserError, match="peft .* no _disable_adapters"), adapters_off(adapted):
            pass


def test_a_switch_of_adapters_without_effect_is_an_error(adapted):
    with mock.patch.object(type(lora_layers(adapted)[0]), "disable_adapters", False):
        with pytest.raises(UserError, match="does not turn adapters off"), adapters_off(adapted):
            pass


def test_a_renamed_function_of_gradient_checkpointing_is_an_error():
    policy = load_policy("tiny", gradient_checkpointing=True)
    with repeatable(policy):
        pass
    del policy.model.layers[0]._gradient_checkpointing_func
    with pytest.raises(UserError, match="no _gradient_checkpointing_func"), repeatable(policy):
        pass


# --- Lightning and DeepSpeed --------------------------------------------------------------------


@pytest.mark.deepspeed
def test_a_renamed_method_of_lightnings_strategy_is_an_error(monkeypatch):
    monkeypatch.delattr(DeepSpeedStrategy, "_setup_model_and_optimizer")
    with pytest.raises(UserError, match="Lightning .* no _setup_model_and_optimizer"):
        DeepSpeed()


def test_a_renamed_size_of_lightnings_mesh_is_an_error():
    strategy = FSDP()
    del strategy._data_parallel_size
    with pytest.raises(UserError, match="Lightning .* no _data_parallel_size"):
        strategy.setup_environment()


def train_with_bypass(rank, stage, name):
    class Bypassed(GRPO):
        def on_train_start(self):
            super().on_train_start()
            # The optimizer calls its own method again, as if that had got another name.
            delattr(self.trainer.strategy.deepspeed_engine.optimizer, name)

        def compute_advantages(self, rollouts):
            return torch.ones(len(rollouts))

    sizes = {"prompts_per_epoch": 1, "responses_per_prompt": 2, "responses_per_step": 2}
    data = RolloutDataModule(reward=by_parity, max_response_tokens=2, num_val=1, **sizes)
    quiet = {"logger": False, "enable_checkpointing": False, "limit_val_batches": 0}
    trainer = Trainer(accelerator="cpu", strategy=DeepSpeed(stage), max_epochs=1, **quiet)
    with pytest.raises(UserError, match="DeepSpeed .* bypasses gradient clipping"):
        trainer.fit(Bypassed("tiny", updates=1), datamodule=data)


@pytest.mark.deepspeed
@pytest.mark.parametrize("stage, name", [(3, "_optimizer_step"), (2, "scaled_global_norm")])
def test_a_step_that_bypasses_a_replaced_method_is_an_error(stage, name):
    forked.on_ranks(train_with_bypass, (stage, name), 1)
