"""A stored run is data (docs/trust.md): no command calls what is planted in its settings."""

import contextlib
import copy
import importlib
import json
import os
import shutil
import sys
from collections.abc import Callable, Collection, Iterator, Mapping
from functools import partial
from pathlib import Path
from typing import Any
from unittest import mock

import pytest
import torch
import yaml
from omegaconf import OmegaConf

import rlzoo
import rlzoo.api.ask
import rlzoo.export.__main__
from rlzoo.cli.study.drift import measure_drift
from rlzoo.config.import_guard import StoredRun, resumed_settings
from rlzoo.errors import UserError
from rlzoo.evaluation.conditions import CONDITIONS
from rlzoo.logs.run_settings import read_settings
from rlzoo.models.checkpoints import run_state
from rlzoo.models.origin import ORIGIN
from rlzoo.models.paths import SETTINGS
from rlzoo.models.trained_template import trained_template
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.plain_values import value_at
from tests.evaluation import evaluations
from tests.helpers import warm
from tests.helpers.released import FIXTURES, RUNS

Key = tuple[Any, ...]
dump_yaml = partial(yaml.dump, Dumper=getattr(yaml, "CSafeDumper", yaml.SafeDumper))
ONE_STEP = ("limits.max_responses=16", "datamodule.max_response_tokens=4", "algo.updates=1")
# These set nothing of the reward, since an evaluation would then not read that of the run.
SUITE = (
    *evaluations.ASKED[1:-1],
    "eval.arithmetic.data.num_test=2",
    "k=1",
    "max_response_tokens=2",
)
SHORT = {"k": 1, "max_response_tokens": 2, "eval.arithmetic.data.num_test": 2}
CALCULATOR = {
    "_target_": "rlzoo.environments.Environment",
    "target": None,
    "tools": ["rlzoo.environments.examples.calculator"],
    "describe": False,
}
REWARD = "def reward(prompts, texts, truncated):\n    return [0.0] * len(texts)\n"
INSTALLED = '''
from os import makedirs
from pathlib import Path

def reward(completions, **columns): ...
def make_reward(limit):
    def inner(completions, **columns): ...
    return inner
def agent(client, question): ...
def other(name): ...
def tool(text: str) -> str:
    """Repeats a text.

    Args:
        text: any text.
    """
class Game:
    def reset(self, seed=None): ...
    def step(self, action): ...
class Other:
    def reset(self): ...
    def remove(self, name): ...
class Plugins:
    loaded_code = staticmethod(lambda arguments: [arguments["module"], Path(arguments["file"])])
'''


@pytest.fixture
def modules(tmp_path, monkeypatch) -> Iterator[None]:
    """`own` is the user's module and `library` an installed one. `run.shipped` came with the run,
    and `marking` is the user's; importing one of these two makes the folder `mark`."""
    marking = f"import os\nos.makedirs({str(tmp_path / 'mark')!r}, exist_ok=True)\n{REWARD}"
    texts = {"own": INSTALLED, "site-packages/library": INSTALLED}
    for name, text in (texts | {"run/shipped": marking, "marking": marking}).items():
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / f"{name}.py").write_text(text)
    for folder in ("site-packages", ""):
        monkeypatch.syspath_prepend(tmp_path / folder)
    yield
    for name in ("own", "library", "marking", "run", "run.shipped"):
        sys.modules.pop(name, None)


def settings_with(place: str, name: str) -> dict[str, Any]:
    """Settings with a name in one place."""
    node = {"_target_": name}
    return {
        "reward": {"reward": node},
        "argument": {"reward": {"_target_": "own.other", "name": [{"x": node}]}},
        "template": {"data": {"template": node}},
        "environment": {"environment": node},
        "class": {"environment": CALCULATOR | {"target": name}},
        "agent": {"environment": {"_target_": "rlzoo.environments.agents.Agent", "target": name}},
        "tool": {"environment": CALCULATOR | {"tools": [name]}},
    }[place]


def is_accepted(settings: dict[str, Any], folder: Path, untrusted: bool = False) -> bool:
    try:
        StoredRun(settings, folder, untrusted).component(next(iter(settings)))
    except UserError:
        return False
    return True


PLACES = ("reward", "argument", "template", "environment", "class", "agent", "tool")
ACCEPTED_IN = {
    "own.other": PLACES,
    "library.reward": ("reward", "argument"),
    "library.make_reward": ("reward", "argument"),
    "library.agent": ("agent",),
    "library.tool": ("tool",),
    "library.Game": ("class",),
    "rlzoo.rewards.parts.boxed": ("reward", "argument"),
    "rlzoo.data.templates.PromptTemplate": ("template",),
    "rlzoo.environments.Environment": ("environment",),
    "rlzoo.environments.examples.GuessNumber": ("class",),
    "rlzoo.environments.examples.calculator": ("tool",),
    **dict.fromkeys(("os.makedirs", "own.makedirs", "rlzoo.errors.os.makedirs", "open"), ()),
    **dict.fromkeys(("library.other", "library.Other", "own.other.__call__", "this.s"), ()),
    **dict.fromkeys(
        ("rlzoo.utils.atomic_files.write_json", "rlzoo.export.export", "run.shipped.reward"), ()
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize("name", ACCEPTED_IN)
def test_name_is_accepted_only_in_its_places(name, modules, tmp_path):
    for place in PLACES:
        settings = settings_with(place, name)
        expected = place in ACCEPTED_IN[name]
        assert is_accepted(settings, tmp_path / "run") == expected, place
        is_rlzoos = name.startswith("rlzoo.") and place != "argument"
        assert is_accepted(settings, tmp_path / "run", True) == (expected and is_rlzoos), place
    assert not (tmp_path / "mark").exists() and "this" not in sys.modules


@pytest.mark.parametrize("group", ["reward", "environment", "data"])
def test_every_component_of_conf_is_accepted(group, tmp_path):
    nodes = [yaml.safe_load(file.read_text()) for file in (conf_dir() / group).glob("*.yaml")]
    for node in (x for x in nodes if "???" not in str(x)):
        StoredRun({group: node}, tmp_path).component(group)


@pytest.mark.slow
@pytest.mark.parametrize("name", RUNS)
def test_released_run_opens_even_if_untrusted(name):
    run = StoredRun.of_directory(FIXTURES / name, untrusted=True)
    assert all(map(run.component, ("data", "data.template", "reward")))


@pytest.mark.parametrize(
    "node",
    [
        {"_target_": "rlzoo.rewards.code.CodeReward", "isolation": "limits"},
        {"_target_": "rlzoo.rewards.judges.judge.Judge", "address": "http://localhost:1"},
    ],
)
def test_untrusted_run_keeps_isolation_and_keys(node, tmp_path):
    repeated = {f"reward.{name}": value for name, value in node.items() if name != "_target_"}
    assert not is_accepted({"reward": node}, tmp_path)
    assert StoredRun({"reward": node}, tmp_path, repeated=repeated).component("reward") == node
    with pytest.raises(UserError, match="untrusted=true"):
        StoredRun({"reward": node}, tmp_path, True, repeated).component("reward")


@pytest.mark.parametrize(
    "change", [{"_args_": ["os.makedirs"]}, {"tools": {"os.makedirs": 1}}, {"tools": "os.makedirs"}]
)
def test_tools_in_another_form_are_refused(change, tmp_path):
    assert not is_accepted({"environment": CALCULATOR | change}, tmp_path)


@pytest.mark.parametrize(
    ("module", "file", "expected"),
    [
        ("library", "own.py", True),
        ("run.shipped", "own.py", False),
        ("library", "run/shipped.py", False),
    ],
)
def test_plugins_never_come_from_the_run(module, file, expected, modules, tmp_path):
    node = {"_target_": "own.Plugins", "module": module, "file": str(tmp_path / file)}
    assert is_accepted({"environment": node}, tmp_path / "run") == expected
    assert not (tmp_path / "mark").exists()


def test_resume_copies_no_stored_target():
    adam = {"_target_": "torch.optim.AdamW", "_partial_": True, "lr": 1.0}
    call = {"_target_": "os.makedirs", "name": "mark"}
    algo = {"_target_": "own.Algorithm", "optimizer": adam | {"eps": call}, "scheduler": call}
    settings = resumed_settings({"algo": algo | {"x": [call, "${planted:}"]}}, Path())
    plain = {"name": "mark"}
    assert settings["algo"]["optimizer"] == {"lr": 1.0, "eps": plain}
    assert settings["algo"]["scheduler"] == settings["algo"]["x"][0] == plain
    assert "${" not in settings["algo"]["x"][1]


@pytest.mark.parametrize("text", ["[1]", "a: [", "a: &a [*a]", "\0"])
def test_damaged_settings_name_their_file(text, tmp_path):
    (tmp_path / "config.yaml").write_text(text)
    with pytest.raises(UserError, match="config.yaml"):
        read_settings(tmp_path / "config.yaml")


@pytest.fixture(scope="module")
def original(tmp_path_factory) -> Path:
    """A run of one step, with its policy, checkpoint and rollouts."""
    folder = tmp_path_factory.mktemp("original") / "run"
    warm.passed(folder, *ONE_STEP)
    return folder


@pytest.fixture(scope="module")
def evaluation(original) -> Path:
    folder = original.parent / "evaluation"
    evaluations.passed(f"model={original}", *SUITE, f"run_dir={folder}")
    return folder


def call_main(module: Any, *arguments: object) -> None:
    with mock.patch.object(sys, "argv", ["rlzoo", *map(str, arguments)]):
        module.main()


def evaluate(root: Path, model: str, *options: str) -> None:
    evaluations.passed(f"model={root / model}", *SUITE, f"run_dir={root / 'out'}", *options)


def train(root: Path, *overrides: str) -> None:
    warm.passed(root / "out", *ONE_STEP, "callbacks.export=null", *overrides)


def use_loaded(root: Path, *options: str) -> None:
    run = rlzoo.load(root / "run", untrusted=bool(options))
    OmegaConf.to_container(run.config, resolve=True)
    run.generate("1 + 1", max_new_tokens=1)


def resume(root: Path) -> None:
    """Not with `warm.passed`, which takes the planted files for outputs of the run."""
    outcome = warm.run(root / "run", *ONE_STEP, "ckpt_path=last", "limits.max_responses=32")
    assert outcome.code == 0, outcome.output


def ask(root: Path, *options: str) -> None:
    call_main(rlzoo.api.ask, root / "run", *options, "1 + 1")


def export(root: Path, checkpoint: str, *options: str) -> None:
    call_main(rlzoo.export.__main__, root / checkpoint, root / "out", *options)


def rescore(root: Path, *options: str) -> None:
    source = f"rescore={root / 'evaluation'}"
    evaluations.passed(source, f"run_dir={root / 'out'}", evaluations.ASKED[-1], *options)


LAST = "run/checkpoints/last.ckpt"
ALONE = "run/alone.ckpt"  # its settings are only in itself
WITH_UNTRUSTED: dict[str, Callable[..., object]] = {
    "load": use_loaded,
    "ask": ask,
    "evaluate_run": lambda root, *options: evaluate(root, "run", *options),
    "evaluate_policy": lambda root, *options: evaluate(root, "run/policy", *options),
    "evaluate_checkpoint": lambda root, *options: evaluate(root, ALONE, *options),
    "export": lambda root, *options: export(root, LAST, *options),
    "export_alone": lambda root, *options: export(root, ALONE, *options),
    "rescore": rescore,
}
COMMANDS: dict[str, Callable[..., object]] = WITH_UNTRUSTED | {
    "report": lambda root: rlzoo.load(root / "run").report(),
    "why": lambda root: rlzoo.why(root / "run", "1"),
    "compare": lambda root: rlzoo.compare(root / "run", root / "evaluation"),
    "study_drift": lambda root: measure_drift(root / "run"),
    "model": lambda root: train(root, f"model.path={root / 'run/policy'}"),
    "init_from": lambda root: train(root, f"init_from={root / LAST}"),
    "replay": lambda root: train(root, f"replay={root / 'run/rollouts'}"),
    "resume": resume,
}
READ_EVALUATIONS = ("rescore", "compare")


def keys_in(value: Any, key: Key = ()) -> Iterator[Key]:
    """The key of each value at any depth, and a new key in each mapping."""
    if isinstance(value, dict):
        yield (*key, "planted")
    if isinstance(value, dict | list):
        for name, item in value.items() if isinstance(value, dict) else enumerate(value):
            yield (*key, name)
            yield from keys_in(item, (*key, name))


def plant(settings: Any, keys: list[Key], value: Any) -> Any:
    """A copy with a value at those of the keys whose parents it has."""
    settings = copy.deepcopy(settings)
    for *parents, name in keys:
        with contextlib.suppress(LookupError, TypeError):
            node = settings
            for parent in parents:
                node = node[parent]
            node[name] = copy.deepcopy(value)
    return settings


class KeySearch:
    """Tries keys in few attempts. An error at one key may hide the others, so each key ends up in
    an attempt that works or is tried alone.

    Args:
        works: plants at some keys, and tells whether the command ends without an error.
    """

    FEW = 6  # Halving so few keys takes more attempts than trying each.

    def __init__(self, works: Callable[[list[Key]], bool]) -> None:
        self.works = works
        self.failed: set[Key] = set()

    def try_all(self, keys: Collection[Key]) -> None:
        """Goes by depth, since keys of one depth do not replace each other. Keys under one that has
        failed are likely to fail too, and are kept apart from the others."""
        for depth in sorted(set(map(len, keys))):
            level = [key for key in keys if len(key) == depth]
            self.try_together([key for key in level if key[:-1] in self.failed])
            self.try_together([key for key in level if key[:-1] not in self.failed])

    def try_together(self, keys: list[Key]) -> bool:
        if not keys or self.works(keys):
            return True
        if len(keys) == 1:
            self.failed.update(keys)
        else:
            self.try_parts(keys)
        return False

    def try_parts(self, keys: list[Key]) -> None:
        """Splits keys that fail together."""
        first, second = keys[: len(keys) // 2], keys[len(keys) // 2 :]
        if len(keys) <= self.FEW:
            for key in keys:
                self.try_together([key])
        elif self.try_together(first):
            self.try_parts(second)
        else:
            self.try_together(second)


@pytest.mark.parametrize("period", [1, 2, 7, 50, 1000])
def test_search_lets_no_error_hide_a_key(period):
    keys = [*keys_in(read_settings(FIXTURES / RUNS[0] / "config.yaml"))]
    failing = {*keys[::period]}
    tried = []

    def works(attempt):
        has_worked = failing.isdisjoint(attempt)
        if has_worked or len(attempt) == 1:
            tried.extend(attempt)
        return has_worked

    KeySearch(works).try_all(keys)
    assert {*tried} == {*keys}


def load_settings(path: Path) -> Any:
    return json.loads(path.read_text()) if path.suffix == ".json" else read_settings(path)


class Stranger:
    """Copies of a run and its evaluation, with a value in all files that store settings."""

    def __init__(self, root: Path, run: Path, evaluation: Path | None = None) -> None:
        self.root = root
        self.state = torch.load(run / "checkpoints/last.ckpt", weights_only=True)
        shutil.copytree(run, root / "run", dirs_exist_ok=True, ignore=lambda *_: ["checkpoints"])
        self.settings = read_settings(run / "config.yaml") | {"environment": CALCULATOR}
        self.evaluation_files = {}
        if evaluation is not None:
            folder = shutil.copytree(evaluation, root / "evaluation")
            paths = [folder / "config.yaml", *folder.rglob(CONDITIONS)]
            self.evaluation_files = {path: load_settings(path) for path in paths}

    def write(self, keys: list[Key], value: Any) -> None:
        shutil.rmtree(self.root / "out", ignore_errors=True)
        shutil.rmtree(self.root / "run/checkpoints", ignore_errors=True)
        for path in self.root.glob("run/config.resume-*.yaml"):
            path.unlink()
        for path, settings in self.evaluation_files.items():
            planted = plant(settings, keys, value)
            path.write_text(json.dumps(planted) if path.suffix == ".json" else dump_yaml(planted))
        planted = plant(self.settings, keys, value)
        text = dump_yaml(planted)
        for name in ("config.yaml", "config.resume-1.yaml", f"policy/{SETTINGS}"):
            (self.root / "run" / name).write_text(text)
        run_state(self.state)["record"]["config"] = planted
        self.state[ORIGIN]["template"] = value_at(planted, "data.template")
        torch.save(self.state, self.root / ALONE)
        (self.root / LAST).parent.mkdir()
        os.link(self.root / ALONE, self.root / LAST)

    def works(self, command: Callable[[Path], object], keys: list[Key], value: Any) -> bool:
        """Whether a command ends without an error; in either case it must leave no mark."""
        self.write(keys, value)
        try:
            command(self.root)
            has_worked = True
        except Exception, SystemExit:
            has_worked = False
        assert not (self.root / "mark").exists(), f"{value} ran in one of {keys}"
        return has_worked

    def search_all(self, command: Callable[[Path], object], value: Any) -> None:
        self.write([], None)
        command(self.root)  # so that errors come from what is planted
        files = [self.settings, *self.evaluation_files.values()]
        keys = dict.fromkeys(key for settings in files for key in keys_in(settings))
        KeySearch(partial(self.works, command, value=value)).try_all(keys)


@pytest.fixture
def planted(modules, tmp_path) -> Iterator[Mapping[str, Any]]:
    """Values that make the folder `mark` if they are called, resolved or imported."""
    mark = str(tmp_path / "mark")
    OmegaConf.register_new_resolver("planted", partial(os.makedirs, mark, exist_ok=True))
    importlib.invalidate_caches()
    yield {
        "call": {"_target_": "os.makedirs", "name": mark, "exist_ok": True},
        "resolver": "${planted:}",
        "module": "run.shipped.reward",
        "untrusted": "marking.reward",
    }
    OmegaConf.clear_resolver("planted")


FORMS = ("call", "resolver", "module")
CASES = [(command, form) for command in COMMANDS for form in FORMS]
CASES += [(command, "untrusted") for command in WITH_UNTRUSTED]


def command_for(name: str, form: str) -> Callable[[Path], object]:
    options = ["untrusted=true"] if form == "untrusted" else []
    return lambda root: COMMANDS[name](root, *options)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["resolver", "module", "untrusted"])
def test_nothing_planted_runs_in_a_loaded_run(form, planted, original, tmp_path):
    """Tries a few keys with the forms that CI leaves out of `test_nothing_planted_runs`."""
    stranger = Stranger(tmp_path, original)
    command = command_for("load", form)
    assert stranger.works(command, [], None)
    for key in (("environment",), ("environment", "target"), ("data", "template", "system")):
        stranger.works(command, [key], planted[form])


def test_template_of_a_policy_stays_plain(planted, tmp_path):
    template = {"system": planted["call"], "arguments": {"x": planted["call"]}}
    (tmp_path / SETTINGS).write_text(dump_yaml({"datamodule": {}, "data": {"template": template}}))
    assert "_target_" not in str(trained_template(str(tmp_path)))


@pytest.mark.slow
@pytest.mark.sweep("load-call")
@pytest.mark.parametrize(("command", "form"), CASES)
def test_nothing_planted_runs(command, form, planted, original, tmp_path, request):
    evaluation = request.getfixturevalue("evaluation") if command in READ_EVALUATIONS else None
    stranger = Stranger(tmp_path, original, evaluation)
    stranger.search_all(command_for(command, form), planted[form])


@pytest.mark.slow
@pytest.mark.parametrize("form", FORMS)
def test_nothing_planted_runs_in_a_comparison(form, planted, original, tmp_path):
    """Any change of the settings that a resume compares ends it, so halving would find no key."""
    stranger = Stranger(tmp_path, original)
    record = run_state(stranger.state)["record"]
    keys = [key for key in keys_in(record["settings"]) if key[-1] in ("_target_", "planted")]
    record["settings"] = plant(record["settings"], keys, planted[form])
    assert not stranger.works(resume, [], None)


@pytest.mark.slow
def test_evaluation_goes_on_without_a_refused_reward(planted, original, tmp_path, caplog):
    Stranger(tmp_path, original).write([("reward",)], {"_target_": planted["untrusted"]})
    evaluate(tmp_path, "run", "untrusted=true")
    assert "marking.reward" in caplog.text and not (tmp_path / "mark").exists()
    rlzoo.load(tmp_path / "run", untrusted=True).evaluate("arithmetic", **SHORT)
    assert not (tmp_path / "mark").exists()
    evaluate(tmp_path, "run")  # the user's own module
    assert (tmp_path / "mark").exists()
