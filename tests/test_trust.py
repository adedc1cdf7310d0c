"""docs/trust.md, where it says that nothing is run."""

import ast
import json
import re
import shutil
import sys
from collections.abc import Iterator
from contextlib import nullcontext
from pathlib import Path

import pytest
import torch
from transformers import AutoConfig

import rlzoo
import rlzoo.api.ask
import rlzoo.export.__main__
from rlzoo.errors import UserError
from rlzoo.models.loading import TINY
from rlzoo.models.policy import load_policy
from rlzoo.rewards.classifier import Classifier
from rlzoo.rewards.math.verdicts import verdict
from tests.helpers import warm


@pytest.fixture
def stranger(tmp_path: Path) -> Path:
    """A model directory that brings code along, which leaves a mark where it is run."""
    folder = shutil.copytree(TINY, tmp_path / "stranger")
    config = json.loads((folder / "config.json").read_text())
    auto = {"AutoConfig": "theirs.TheirConfig", "AutoModelForCausalLM": "theirs.TheirModel"}
    config |= {"model_type": "theirs", "auto_map": auto}
    (folder / "config.json").write_text(json.dumps(config))
    (folder / "theirs.py").write_text(
        f"open({str(tmp_path / 'mark')!r}, 'w').close()\n"
        "from transformers import Qwen2Config, Qwen2ForCausalLM\n"
        "class TheirConfig(Qwen2Config):\n    model_type = 'theirs'\n"
        "class TheirModel(Qwen2ForCausalLM):\n    config_class = TheirConfig\n"
    )
    return folder


@pytest.mark.quick("transformers")
@pytest.mark.parametrize("engine", ["transformers", "vllm", "vllm_server"])
def test_a_models_own_code_is_not_run_unless_it_is_asked_for(engine, stranger, tmp_path):
    servers = ["engine.addresses=[http://localhost:1]"] if engine == "vllm_server" else []
    model = ["model=hf", f"model.path={stranger}"]
    told = warm.refused(tmp_path / "run", f"engine={engine}", *servers, *model)
    assert "trust_remote_code" in told
    assert not (tmp_path / "mark").exists()


@pytest.mark.slow
def test_nor_is_that_of_a_model_that_weights_are_taken_from(stranger, tmp_path):
    load_policy("tiny", init_from=str(stranger))
    assert not (tmp_path / "mark").exists()


@pytest.fixture
def prompts(tmp_path, monkeypatch) -> Iterator[list[str]]:
    """The questions of transformers to a user who always agrees. Code is cached in `tmp_path`."""
    cache = str(tmp_path / "modules")
    monkeypatch.setattr("transformers.dynamic_module_utils.HF_MODULES_CACHE", cache)
    monkeypatch.syspath_prepend(cache)
    questions = []
    monkeypatch.setattr("builtins.input", lambda text: questions.append(text) or "y")
    yield questions
    for name in [name for name in sys.modules if name.startswith("transformers_modules")]:
        del sys.modules[name]


def test_code_of_a_reward_model_is_not_run(stranger, tmp_path, prompts):
    Classifier.device_bytes({"model": str(stranger)}, on_gpu=False)
    with pytest.raises(UserError, match="custom code.*LoadedClassifier"):
        Classifier(str(stranger))
    assert not prompts and not (tmp_path / "mark").exists()


@pytest.mark.slow
@pytest.mark.parametrize("trust", [None, False, True])
def test_only_the_user_lets_a_runs_model_run_code(trust, stranger, tmp_path, prompts):
    stranger.rename(tmp_path / "policy")
    (tmp_path / "config.yaml").write_text(json.dumps({"model": {"trust_remote_code": True}}))
    run = rlzoo.load(tmp_path, trust_remote_code=trust)
    with nullcontext() if trust else pytest.raises(UserError, match="trust_remote_code"):
        assert run.model.config.model_type == "theirs"
    assert not prompts and (tmp_path / "mark").exists() == bool(trust)


@pytest.mark.parametrize("command", ["ask", "export"])
def test_untrusted_overrules_a_stored_trust_remote_code(
    command, stranger, tmp_path, prompts, monkeypatch, capsys
):
    stranger.rename(tmp_path / "policy")
    model = {"path": str(tmp_path / "policy"), "trust_remote_code": True}
    settings = {name: {"_target_": "unused.Class"} for name in ("algo", "model", "trainer")}
    settings["model"] |= model
    (tmp_path / "config.yaml").write_text(json.dumps(settings))
    checkpoints = Path(__file__).parent / "fixtures" / "format_7" / "checkpoints"
    shutil.copytree(checkpoints, tmp_path / "checkpoints")
    export = [f"{tmp_path}/checkpoints/last.ckpt", f"{tmp_path}/out"]
    arguments = [str(tmp_path), "1 + 1"] if command == "ask" else export
    monkeypatch.setattr(sys, "argv", [command, *arguments, "untrusted=true"])
    with pytest.raises(SystemExit) as ended:
        {"ask": rlzoo.api.ask, "export": rlzoo.export.__main__}[command].main()
    assert "trust_remote_code" in f"{ended.value}{capsys.readouterr().err}"
    assert not prompts and not (tmp_path / "mark").exists()


@pytest.mark.slow
def test_every_auto_class_gets_trust_remote_code():
    """Without the argument, transformers asks on the terminal whether to run a model's code."""
    loading = re.compile(r"(Auto\w+|auto_class\(.*\))\.from_(pretrained|config)")
    texts = (file.read_text() for file in Path(rlzoo.__file__).parent.rglob("*.py"))
    trees = [ast.parse(text) for text in texts if loading.search(text)]
    calls = [node for tree in trees for node in ast.walk(tree) if isinstance(node, ast.Call)]
    loads = [ast.unparse(call) for call in calls if loading.fullmatch(ast.unparse(call.func))]
    assert loads and not [call for call in loads if "trust_remote_code=" not in call]


def test_asked_for_it_is_run(stranger, tmp_path, prompts):
    AutoConfig.from_pretrained(stranger, trust_remote_code=True)
    assert (tmp_path / "mark").exists()  # so that the tests above could fail


@pytest.mark.parametrize(
    "text",
    [
        r"\boxed{__import__('pathlib').Path('MARK').touch()}",
        r"\boxed{\text{__import__('pathlib').Path('MARK').touch()}}",
        "The final answer is $1 + __import__('pathlib').Path('MARK').touch()$.",
        "The answer is 1 + __import__('pathlib').Path('MARK').touch()",
        "The answer is (1).__class__.__base__.__subclasses__()",
    ],
)
def test_an_answer_is_parsed_and_never_run(text, tmp_path):
    assert not verdict("7", text.replace("MARK", str(tmp_path / "mark")))
    assert not (tmp_path / "mark").exists()


def checkpoint_with(folder: Path, **arguments) -> Path:
    """A checkpoint of GRPO with a teacher, whose constructor arguments a stranger has chosen."""
    algo = rlzoo.GRPO("tiny")
    algo.configure_model()
    state = {"pytorch-lightning_version": "2.6.0", "state_dict": algo.state_dict()}
    state["hyper_parameters"] = {"policy": "tiny", "teacher_coef": 1.0, **arguments}
    torch.save(state | {"hparams_name": "kwargs"}, folder / "stranger.ckpt")
    return folder / "stranger.ckpt"


@pytest.mark.slow
@pytest.mark.parametrize("column", [None, "subject"])
def test_checkpoint_chooses_no_teacher_server(column, tmp_path):
    address = "http://127.0.0.1:1"
    teacher = address if column is None else {"math": "tiny", "code": address}
    file = checkpoint_with(tmp_path, teacher=teacher, teacher_column=column)
    with pytest.raises(UserError, match=f"load_from_checkpoint.*teacher=.*{address}"):
        rlzoo.GRPO.load_from_checkpoint(file)
    algo = rlzoo.GRPO.load_from_checkpoint(file, teacher=teacher)
    assert address in algo.teachers.models.values()


@pytest.mark.slow
def test_checkpoint_calls_no_function_as_teachers_class(tmp_path):
    file = checkpoint_with(tmp_path, teacher="tiny", teachers="builtins.print")
    with pytest.raises(UserError, match="teachers='builtins.print'"):
        rlzoo.GRPO.load_from_checkpoint(file)
