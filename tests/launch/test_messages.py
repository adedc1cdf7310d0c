"""Settings and options that messages name exist in the command that prints the message."""

import ast
import re
from collections.abc import Iterator
from functools import cache
from pathlib import Path
from typing import Any

import pytest
import yaml

from rlzoo.config.algorithm_nodes import class_files, class_node
from rlzoo.config.composition import CHOICES
from rlzoo.loop.checks.trainer_arguments import TRAINER
from rlzoo.models.lora.adapters import DEFAULTS

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[2]
CONF, SOURCE = ROOT / "conf", ROOT / "rlzoo"
HOLE = "\0"  # stands for a value in an f-string
SETTING = re.compile(  # `algo.updates`, `logger=csv`
    rf"(?<![\w./{HOLE}\"'=-])([A-Za-z_]\w*(?:\.[A-Za-z_]\w*)*)(=\w*)?(?![\w/(.]*[/({HOLE}])"
)
CALL = re.compile(r"[A-Za-z_][\w.]*\([^()]*\)")
OPTION = re.compile(r"(?<![\w-])--[a-z][\w-]+")

GROUPS = {  # that the configuration of a command is made of
    "train": {path.name for path in CONF.iterdir() if path.is_dir()} - {"curate"},
    "evaluate": {"eval", "reward", "engine"},
    "curate": {"curate", "data"},
}
MODULES = {  # whose messages other commands print too, or alone
    "evaluation/report": "train",
    **dict.fromkeys(("cli/evaluate.py", "evaluation"), "evaluate"),
    **dict.fromkeys(
        ("rollouts/generate.py", "engines/servers/http.py", "engines/servers/vllm_server.py"),
        "evaluate",
    ),
    **dict.fromkeys(("config/import_guard.py", "api/trained_run.py"), "evaluate"),
    "cli/curate": "curate",
}
TRAINING = re.compile(r"rlzoo run|\btraining\b", re.IGNORECASE)  # a message about its settings
NOT_SETTINGS = {  # `name=value` of something else
    *("is_decoder", "tie_word_embeddings", "eos_token_id"),  # a model's config.json
    *(
        "dequantize",
        "script",
        "max_new_tokens",
        "return_full_text",
        "needs_forward",
    ),  # arguments of Python functions
    *("srcdoc", "width", "height", "style"),  # of HTML
    *("reward.parts.short", "reward.parts.short.weight"),  # that `rlzoo init` creates
    *("callbacks.curriculum.column", "callbacks.curriculum.order"),  # of a callback that users add
    *("trainer.test", "trainer.validate", "trainer.predict"),  # methods of Lightning's Trainer
    *("key", "s", "n", "charset", "content", "report.html"),
}
OTHER_PROGRAMS = {  # options of torchrun, srun, submitit, hf, docker, pip, vllm serve and Hydra
    "--speculative-config",
    *("--nproc-per-node", "--nnodes", "--node-rank", "--master-addr", "--master-port"),
    *("--nodes", "--ntasks", "--ntasks-per-node", "--gpus-per-node", "--gpus-per-task"),
    *("--signal", "--signals-to-handle", "--shutdown-timeout"),
    *("--repo-type", "--local-dir", "--shm-size", "--no-build-isolation"),
    *("--max-model-len", "--logprobs-mode", "--middleware", "--weight-transfer-config"),
    *("--mm-processor-kwargs", "--dtype", "--served-model-name", "--trust-remote-code"),
    *("--multirun", "--cfg", "--help"),
    "--config",  # of rlzoo run, which reads it before Hydra does
}


def regular_expressions(tree: ast.AST) -> Iterator[ast.AST]:
    """The nodes that make up the first argument of a function of `re`."""
    for node in ast.walk(tree):
        match node:
            case ast.Call(func=ast.Attribute(value=ast.Name(id="re")), args=[pattern, *_]):
                yield from ast.walk(pattern)


@cache
def sentences() -> list[tuple[str, str]]:
    """(module, text) of all strings of several words, except docstrings and regular expressions."""
    found = []
    for file in SOURCE.rglob("*.py"):
        tree = ast.parse(file.read_text(encoding="utf-8"))
        left_out = {id(node.value) for node in ast.walk(tree) if isinstance(node, ast.Expr)}
        left_out |= {*map(id, regular_expressions(tree))}
        for node in ast.walk(tree):
            if id(node) in left_out:
                continue
            text = ""
            if isinstance(node, ast.JoinedStr):
                left_out |= {id(part) for part in node.values}
                parts = (getattr(part, "value", None) for part in node.values)
                text = "".join(part if isinstance(part, str) else HOLE for part in parts)
            elif isinstance(node, ast.Constant) and isinstance(node.value, str):
                text = node.value
            if " " in text and "bench" not in file.parts:
                found.append((str(file.relative_to(SOURCE)), text))
    return found


def keys(node: Any, place: str) -> Iterator[str]:
    """Dotted keys of a node of a configuration, and those of the groups that it includes."""
    yield place
    for name, value in node.items() if isinstance(node, dict) else ():
        if name == "defaults":
            included = [next(iter(each)) for each in value if isinstance(each, dict)]
            yield from (f"{place}.{each.partition('@')[2]}" for each in included if "@" in each)
        else:
            yield from keys(value, f"{place}.{name}".lstrip("."))


@cache
def settings(command: str) -> set[str]:
    """Every key that a command has under any choice of its groups."""
    found = set(keys(yaml.load((CONF / f"{command}.yaml").read_text(), yaml.CSafeLoader), ""))
    for file in (file for group in GROUPS[command] for file in (CONF / group).rglob("*.yaml")):
        folder, text = file.relative_to(CONF).parent, file.read_text(encoding="utf-8")
        package = re.match(r"# @package (\S+)", text)
        place = package[1].replace("_global_", "") if package else ".".join(folder.parts)
        found |= {*keys(yaml.load(text, yaml.CSafeLoader), place), ".".join(folder.parts)}
    if command == "train":  # Lightning's own, and those of a node that is null by default
        found |= {key for path in class_files() for key in keys(class_node(path), "algo")}
        found |= {f"trainer.{name}" for name in TRAINER}
        found |= {"model.lora", *(f"model.lora.{name}" for name in DEFAULTS)}
        found |= {name for name, *_ in CHOICES}  # `agent=` stands for two settings
    return found


@cache
def last_parts(command: str) -> set[str]:
    return {key.rpartition(".")[2] for key in settings(command)}


def command_of(module: str, text: str) -> str:
    """The command whose settings a message names."""
    if TRAINING.search(text):
        return "train"
    if named := re.search(r"rlzoo[ .](evaluate|curate)", text):
        return named[1]
    return next((command for part, command in MODULES.items() if part in module), "train")


def exists(name: str, value: str | None, command: str) -> bool:
    """Whether a command has a setting, which may be named by its last part if it has a value, or
    without what lies between group and last part."""
    known, (group, _, last) = settings(command), name.rpartition(".")
    pattern = re.escape(name).replace("NAME", r"\w+")
    if "NAME" in name:
        return any(re.fullmatch(pattern, key) for key in known)
    choices = {path.stem for path in (CONF / name).glob("*.yaml")}
    if value and choices and value[1:].islower():
        return name in GROUPS[command] and value[1:] in choices
    is_short = any(key.startswith(f"{group}.") and key.endswith(f".{last}") for key in known)
    return name in known or name in last_parts(command) or is_short


def without_calls(text: str) -> str:
    """A message without its Python code, such as `Trainer(max_steps=...)`, whose names are those of
    arguments."""
    shorter = CALL.sub("", text)
    return text if shorter == text else without_calls(shorter)


def test_settings_in_messages_exist_in_the_printing_command():
    keys = {key for command in GROUPS for key in settings(command)}
    roots = {key.partition(".")[0] for key in keys if "." in key}
    unknown = []
    for module, text in sentences():
        if module.startswith("config/translation/"):  # which names the settings of TRL and verl
            continue
        command = command_of(module, text)
        for name, value in SETTING.findall(without_calls(text)):
            is_setting = value or ("." in name and name.partition(".")[0] in roots)
            if not is_setting or name in NOT_SETTINGS or name.isupper():
                continue
            if not exists(name, value, command):
                unknown.append((module, name + value, text))
    assert not unknown, "\n".join(map(str, unknown))


def test_messages_name_nothing_that_only_a_checkout_has():
    checkout = re.compile(r"docs/\w+\.md|python -m rlzoo(\.run|\.tools| )")
    assert [text for module, text in sentences() if checkout.search(text)] == []
    comments = [path.read_text() for path in CONF.rglob("*.yaml")]
    assert not [text for text in comments if checkout.search(text)]


def test_options_that_messages_name_exist():
    source = "".join(file.read_text(encoding="utf-8") for file in SOURCE.rglob("*.py"))
    known = OTHER_PROGRAMS | set(re.findall(r"\badd(?:_argument)?\(\s*\"(--[\w-]+)\"", source))
    assert not [(m, o) for m, text in sentences() for o in OPTION.findall(text) if o not in known]
