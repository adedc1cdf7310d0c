"""No setting is ignored. On each way into a run, another valid value reaches the object that reads
it or is refused by its name, and an invalid value is refused by its name.

`tests.helpers.every_setting` finds the settings. Nothing trains: a run ends when its parts are
built.
"""

import contextlib
import functools
import inspect
import json
import os
import re
import shutil
from datetime import timedelta
from pathlib import Path
from typing import Any, NamedTuple
from unittest import mock

import lightning
import pytest
import torch
from omegaconf import OmegaConf

import rlzoo
from rlzoo.config.texts import text
from rlzoo.data.tasks.arithmetic import ArithmeticPrompts
from rlzoo.errors import UserError
from rlzoo.models import policy
from rlzoo.models.policy import load_policy
from rlzoo.models.tokenizer import load_tokenizer, read_tokenizer
from rlzoo.utils.introspection import VARIADIC
from tests.helpers import warm
from tests.helpers.every_setting import GROUPS, RUN, TEXT, owner, settings_of, value_in
from tests.helpers.offline import offline

pytestmark = pytest.mark.slow

NOT_BUILT = ("rlzoo.logs.trackers", "rlzoo.strategies.deepspeed")  # need optional packages
OTHER_NAMES = {"environment.target": ["environment"], "datamodule.prefetch": ["pipeline"]}
READ_LATER = ("debug", "report", "resume")  # after an error, after training, with a checkpoint
OBJECTS = ("algo", "sampler", "strategy", "callbacks", "logger")  # that a program builds itself
RECORDS = re.compile(  # attributes that only record what an object was given
    r"hparams|given|constructor_arguments|settings$|^_?(cfg|config|record|resolved|choices|assembly)$"
)
DEPTH = 6  # of the attributes of an object that are searched
ROWS = [{"question": f"{i} + 1?", "answer": f"{i + 1}", "solution": f"{i + 1}"} for i in range(300)]
FEW_PROMPTS = {"data.num_train": 128, "data.num_val": 8}
NEEDED = {  # by a choice before it can be built
    "data=file": {"data.path": "rows.jsonl"},
    "data=mixture": {"data.sources": ["rows.jsonl"]},
    "data=reasoning_gym": {"data.tasks": ["chain_sum"]},
    "eval=file": {"eval.file.path": "rows.jsonl"},
    "environment=agent": {"environment.target": "examples.agent.solve"},
    "algo=sft": {"limits.max_updates": 200},
    "algo=opd": {"algo.teacher": "tiny"},
    **{
        f"reward={name}": {"reward.parts.judge.address": TEXT, "reward.parts.judge.model": "judge"}
        for name in ("judge", "judge_ranking", "judge_rubric")
    },
    "reward=classifier": {"reward.parts.classifier.model": "tiny"},
}
LOADED_ONCE = {
    "rlzoo.models.policy.load_frozen": functools.cache(policy.load_frozen),
    "rlzoo.models.tokenizer.read_tokenizer": functools.cache(read_tokenizer),
}


class Built(BaseException):
    """Ends a run, with the objects that it has built."""


class Outcome(NamedTuple):
    parts: Any = None  # None if the run was refused
    message: str = ""


# The three ways in


def command_line(setting, values):
    overrides = [f"{key}={text(value)}" for key, value in values.items()]
    outcome = warm.run(Path("run"), *filter(None, [setting.choice]), *overrides, small=False)
    if outcome.code == 0:  # plan=true
        raise Built(outcome.output)
    assert "Traceback" not in outcome.output, outcome.output[-300:]
    raise UserError(outcome.output.partition("rlzoo: ")[2])


def train_function(setting, values):
    rlzoo.train(*filter(None, [setting.choice]), **{"run_dir": "run", "report": False} | values)


def trainer(setting, values):
    """Objects get their arguments. The data module gets all other settings by their keys."""
    if setting.choice == "algo=sft":
        del values["limits.max_updates"]  # of NEEDED
    group, _, name = setting.choice.partition("=")
    objects = {"algo": rlzoo.GRPO("tiny"), "strategy": "auto", "logger": False, "callbacks": []}
    arguments = {group: name} if group in ("data", "reward", "engine", "environment") else {}
    if group != "data":
        arguments |= FEW_PROMPTS
    place = setting.node.partition(".")[0]
    is_nested = place == "algo" and setting.node != "algo"
    if not is_nested and place in (*OBJECTS, "model", "datamodule"):
        own = {key.rpartition(".")[2]: values.pop(key) for key in [*values]}
        if place == "model":
            objects["algo"] = rlzoo.GRPO(functools.partial(load_policy, **{"path": "tiny"} | own))
        else:
            own |= FEW_PROMPTS if setting.target is rlzoo.RolloutDataModule else {}
            objects[place] = setting.target(**required_arguments(setting) | own)
    if "sampler" in objects:
        arguments["sampler"] = objects["sampler"]
    data = objects.get("datamodule") or rlzoo.RolloutDataModule(**arguments, **values)
    options = {name: objects[name] for name in ("strategy", "logger", "callbacks")}
    fitter = lightning.Trainer(accelerator="cpu", devices=1, enable_progress_bar=False, **options)
    if place in ("datamodule", "data", "reward", "engine", "environment", ""):
        fitter.strategy.connect(objects["algo"])
        objects["algo"].trainer = data.trainer = fitter
        data.setup("fit")
    fitter.fit(objects["algo"], datamodule=data)


def required_arguments(setting):
    """For the parameters without a default, what a run passes."""
    passed = {
        "policy": lambda: "tiny",
        "tokenizer": lambda: load_tokenizer("tiny"),
        "source": ArithmeticPrompts,
    }
    arguments = {}
    for name, parameter in inspect.signature(setting.target).parameters.items():
        if parameter.default is parameter.empty and parameter.kind not in VARIADIC:
            key = f"{setting.node}.{name}"
            arguments[name] = passed[name]() if name in passed else value_in(setting.choice, key)
    return arguments


WAYS = {"command_line": command_line, "train_function": train_function, "trainer": trainer}


def stop_at_fit(self, model, datamodule=None, **options):
    parts = {"algo": model, "data": datamodule, "threads": torch.get_num_threads()}
    parts["deterministic"] = torch.are_deterministic_algorithms_enabled()
    own = {name: getattr(self, name) for name in ("callbacks", "loggers", "strategy")}
    raise Built(parts | own | {"trainer": self})


def stop_at_constructor(target):
    constructor = target.__init__

    @functools.wraps(constructor)
    def stop(self, *args, **arguments):
        if not arguments:  # another part builds one for itself; settings are passed by name
            return constructor(self, *args)
        configs = {name: x for name, x in arguments.items() if OmegaConf.is_config(x)}
        raise Built(arguments | {name: OmegaConf.to_object(x) for name, x in configs.items()})

    return mock.patch.object(target, "__init__", stop)


def is_stopped(way, setting):
    """Whether a run ends at the constructor of a setting, which is far cheaper. What a program
    builds itself is built whole, so that the object must also hold the value."""
    module = setting.target.__module__ if inspect.isclass(setting.target) else ""
    is_own = way is trainer and setting.node.partition(".")[0] in (*OBJECTS, "datamodule")
    if not module.startswith("rlzoo.") or setting.name == "weight":  # which the sum reads
        return False
    return not is_own or module.startswith(NOT_BUILT)


def attempt(way, setting, values, stops=False):
    """Starts a run with values for the node of a setting."""
    shutil.rmtree("run", ignore_errors=True)
    with contextlib.ExitStack() as stack:
        stack.enter_context(warm.process_kept())
        stack.enter_context(mock.patch.object(lightning.Trainer, "fit", stop_at_fit))
        if stops:
            stack.enter_context(stop_at_constructor(setting.target))
        try:
            few = {} if way is trainer or setting.key.startswith("data.") else FEW_PROMPTS
            way(setting, few | NEEDED.get(setting.choice, {}) | values)
        except Built as built:
            return Outcome(built.args[0])
        except UserError as error:
            return Outcome(message=str(error))
        except Exception as error:
            return Outcome(message=f"CRASH {type(error).__name__}: {error}")
    raise AssertionError("the run has trained")


# What the built objects hold


def members(value):
    if isinstance(value, dict):
        return value.items()
    if isinstance(value, list | tuple):
        return value._asdict().items() if hasattr(value, "_asdict") else enumerate(value[:16])
    if isinstance(value, functools.partial):
        return [*enumerate(value.args), *value.keywords.items()]
    if inspect.isfunction(value):
        return inspect.getclosurevars(value).nonlocals.items()
    if isinstance(value, type | torch.Tensor) or OmegaConf.is_config(value):
        return ()
    is_ours = type(value).__module__.startswith(("rlzoo", "lightning"))
    return getattr(value, "__dict__", {}).items() if is_ours else ()


def walk(value, path=(), depth=DEPTH):
    """(path, value) of all that an object holds, without its records of what it was given."""
    yield path, value
    for name, member in members(value) if depth else ():
        if not RECORDS.search(str(name)) and name not in ("_trainer", "_lightning_module"):
            if name != "trainer" or not path:
                yield from walk(member, (*path, str(name)), depth - 1)


def plain(value):
    if isinstance(value, timedelta):
        return value.total_seconds()
    if isinstance(value, os.PathLike):
        return os.fspath(value)
    if OmegaConf.is_config(value):
        return plain(OmegaConf.to_container(value))
    if isinstance(value, dict) and TEXT in value:
        return value
    if isinstance(value, list | tuple) and len(value) <= 16:
        return [plain(item) for item in value]
    return value if isinstance(value, str | int | float) else None


def held(setting, parts):
    """The plain values that the object of a setting holds, by path."""
    if setting.key.startswith("reward.") and "algo" in parts:
        parts = parts["data"].reward
    elif inspect.isclass(setting.target) and setting.target is not lightning.Trainer:
        parts = next((x for _, x in walk(parts) if type(x) is setting.target), parts)
    return {path: plain(value) for path, value in walk(parts)}


def holds(setting, values):
    """Whether the valid value is there under its name; a fraction is recognized under any."""
    valid = setting.valid
    return any(
        value == valid and (type(valid) is float or path[-1].strip("_") == setting.name)
        for path, value in values.items()
        if path
    )


def names(setting, message):
    name = "|".join([setting.name, *OTHER_NAMES.get(setting.key, ())])
    return not message.startswith("CRASH") and bool(re.search(rf"\b({name})\b", message))


# The two checks. Settings of one node are passed together, and alone only where that fails.


def ignored(way, settings):
    """The faults with valid values, by key."""
    first = settings[0]
    outcome = attempt(way, first, {x.key: x.valid for x in settings}, is_stopped(way, first))
    if outcome.parts is not None:
        values = held(first, outcome.parts)
        unseen = [x for x in settings if not holds(x, values) and x.key not in READ_LATER]
        return {x.key: f"{x.valid!r} is ignored" for x in unseen if not changes_parts(way, x)}
    if len(settings) == 1:
        return {} if names(first, outcome.message) else {first.key: outcome.message}
    subjects = [first_named(settings, line) for line in outcome.message.splitlines()]
    named = [x for x in settings if x in subjects and names(x, outcome.message)]
    if named:  # a number or a choice may be refused only because of another setting of the batch
        is_unknown = re.search(
            "not a (known )?setting|unknown setting|can't be set", outcome.message
        )
        alone = [[x] for x in named if x.valid != TEXT and not is_unknown]
        batches = filter(None, [*alone, [x for x in settings if x not in named]])
    else:
        batches = [settings[: len(settings) // 2], settings[len(settings) // 2 :]]
    return {key: fault for batch in batches for key, fault in ignored(way, batch).items()}


def changes_parts(way, setting):
    """Whether a value that is stored in another form makes a difference to its object."""
    outcome = attempt(way, setting, {setting.key: setting.valid}, is_stopped(way, setting))
    if outcome.parts is None:
        return names(setting, outcome.message)
    before, varying = usual_values(way, setting)
    after = held(setting, outcome.parts)
    return any(before.get(x) != after.get(x) for x in {*before, *after} - varying)


USUAL = {}


def usual_values(way, setting):
    """`held` with the defaults, and the paths that differ between two equal runs."""
    key = way, setting.choice, setting.node, setting.name == "weight"
    if key not in USUAL:
        outcomes = [attempt(way, setting, {}, is_stopped(way, setting)) for _ in range(2)]
        assert outcomes[0].parts is not None, outcomes[0].message
        one, other = (held(setting, outcome.parts) for outcome in outcomes)
        USUAL[key] = one, {x for x in {*one, *other} if one.get(x) != other.get(x)}
    return USUAL[key]


def accepted(way, settings):
    """The faults with invalid values, by key."""
    while settings:
        outcome = attempt(way, settings[0], {x.key: x.invalid for x in settings})
        if outcome.parts is not None:
            return {x.key: f"{x.invalid!r} is accepted" for x in settings}
        lines = outcome.message.splitlines()
        subjects = {id(x) for line in lines if (x := first_named(settings, line))}
        if outcome.message.startswith("CRASH") or not subjects:
            if len(settings) == 1:
                return {settings[0].key: outcome.message}
            half = len(settings) // 2
            return accepted(way, settings[:half]) | accepted(way, settings[half:])
        settings = [x for x in settings if id(x) not in subjects]
    return {}


def first_named(settings, line):
    """The setting that a line of a message is about."""
    by_name = {setting.name: setting for setting in settings}
    return next((by_name[word] for word in re.findall(r"\w+", line) if word in by_name), None)


def is_own_argument(setting):
    """Whether rlzoo declares an argument, and no class of Lightning that a program calls."""
    return owner(setting.target, setting.name).__module__.startswith("rlzoo.")


@pytest.mark.sweep("sampler-trainer")
@pytest.mark.parametrize("way", WAYS)
@pytest.mark.parametrize("group", [*GROUPS, RUN])
def test_no_setting_is_ignored(group, way, tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name, function in LOADED_ONCE.items():
        monkeypatch.setattr(name, function)
    monkeypatch.setattr("huggingface_hub.constants.HF_HUB_OFFLINE", True)
    Path("rows.jsonl").write_text("\n".join(map(json.dumps, ROWS)))
    if (group, way) == ("eval", "trainer"):  # a Trainer has no benchmarks, so none of their keys
        with pytest.raises(UserError, match="does not accept eval="):
            rlzoo.RolloutDataModule(eval="arithmetic")
        return
    batches = {}
    for setting in settings_of(group, by_class=way == "trainer"):
        if way == "trainer" and group == "logger" and not is_own_argument(setting):
            continue
        batch = setting.choice, setting.node, setting.name == "weight"
        batches.setdefault(batch, []).append(setting)
    assert batches
    faults = []
    with offline():
        for (choice, *_), settings in batches.items():
            for check in (ignored, accepted):
                found = check(WAYS[way], settings).items()
                faults += [f"{check.__name__} {choice} {key}: {x!r:.200}" for key, x in found]
    assert not faults, "\n".join(faults)
