"""An empty subclass of any public component behaves as its parent does."""

import importlib
import inspect
import re
import shutil
import sys

import pandas as pd
import pytest
from omegaconf import OmegaConf

import rlzoo
from rlzoo.config.algorithm_nodes import class_files
from rlzoo.config.answers import has_verifier, reads_answers
from rlzoo.config.assembly.memory import described_sampler
from rlzoo.config.choices import algorithm_choice, reward_choice, sampler_choice
from rlzoo.config.composition import algorithm_file, compose_config
from rlzoo.config.config_file import sum_rewards
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings, wrong_kind
from rlzoo.config.signatures import signature_of
from rlzoo.engines.capabilities import capabilities
from rlzoo.evaluation.report.html import budget_data
from rlzoo.evaluation.report.runs import read_run
from rlzoo.evaluation.report.steps import verifies_all_sources
from rlzoo.launch.preflight import max_updates
from rlzoo.loop.replay import restore_step, training_record
from rlzoo.records import local
from rlzoo.records.effects import declared_effects
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.overriding import effective_class
from rlzoo.utils.plain_values import leaves
from rlzoo.utils.targets import target_of
from tests.helpers import warm
from tests.helpers.forked import forks_for_spawn
from tests.helpers.recorded import recorded_rollouts

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("copies")]


def classes_in(group):
    """Maps the import path of each class that a config group names to a file that has it."""
    return {
        path: file.stem
        for file in sorted((conf_dir() / group).glob("*.yaml"))
        for path in re.findall(r"_target_: (rlzoo[\w.]*\.[A-Z]\w+)", file.read_text())
    }


ALGORITHMS = {path: name for path, name in class_files().items() if "PolicyAlgorithm" not in path}
SAMPLERS, CALLBACKS, REWARDS, ENGINES = map(
    classes_in, ("sampler", "callbacks", "reward", "engine")
)
PATHS = [*ALGORITHMS, *SAMPLERS, *CALLBACKS, *REWARDS, *ENGINES]


def copy_of(path):
    return f"copies.{path.rpartition('.')[2]}Copy"


def load(path):
    return target_of({"_target_": path})


@pytest.fixture(scope="module")
def copies(tmp_path_factory):
    """Makes a user's module importable that has an empty subclass of each class."""
    folder = tmp_path_factory.mktemp("copies")
    names = (path.rpartition(".") for path in PATHS)
    lines = (f"from {module} import {x}\nclass {x}Copy({x}): pass\n" for module, _, x in names)
    (folder / "copies.py").write_text("".join(lines))
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        yield importlib.import_module("copies")
    del sys.modules["copies"]


@pytest.mark.parametrize("path", PATHS)
def test_settings_treat_a_subclass_as_its_parent(path):
    def properties(target):
        node = OmegaConf.create({"_target_": target})
        yield signature_of(node)[:2], declared_effects(load(target), path in REWARDS)
        yield [bool(wrong_kind(key, target)) for key in ("algo", "sampler", "reward.parts.x")]
        if path in ALGORITHMS:
            yield algorithm_file(target)
        if path in ENGINES:
            yield capabilities(load(target))._replace(class_name="")
        if path in REWARDS:
            yield has_verifier(node), reads_answers(node)
            for other in ("math", "boxed"):
                yield sum_rewards([("mine", node), other])["reward.verdict"]

    assert effective_class(load(copy_of(path))) is load(path)
    assert [*properties(copy_of(path))] == [*properties(path)]


@pytest.mark.parametrize("path", [x for x in REWARDS if not x.endswith("WeightedReward")])
def test_reward_chosen_by_class_has_the_settings_of_its_parent(path):
    def arguments(node):
        parameters = inspect.signature(load(path)).parameters
        return {name: node.get(name, x.default) for name, x in parameters.items()}

    settings = ["seed=3", "trainer.devices=2", "run_dir=unused"]
    parent = compose_config([*settings, f"reward={REWARDS[path]}"], "train").reward
    expected = parent.parts[parent.verdict]
    required = {x: "mine" for x in expected if OmegaConf.is_missing(expected, x)}
    expected.update(required)
    for key, choice in (("reward.parts.custom", copy_of(path)), ("reward", load(copy_of(path)))):
        given = {f"{key}.{name}": value for name, value in required.items()}
        with configured_by(settings, reward_choice(choice) | given) as cfg:
            check_settings(cfg)
            assert arguments(OmegaConf.select(cfg, key)) == arguments(expected)


@pytest.mark.parametrize("members", [{"pool": 1}, {"_keep": len}, {"__call__": len}])
def test_subclass_with_a_member_is_not_empty(members):
    child = type("Child", (rlzoo.Auto,), members)
    assert effective_class(type("Grandchild", (child,), {"__doc__": "Empty."})) is child


def test_name_of_an_empty_subclass_decides_nothing():
    assert algorithm_file(type("PPO", (rlzoo.RAFT,), {})) == "raft"


@pytest.mark.parametrize("name, label", [("Rule", "Rule"), ("Same", "SameSampler")])
@pytest.mark.parametrize("is_object", [False, True])
def test_classes_of_a_function_keep_their_names_apart(name, label, is_object):
    algo = type("Same", (rlzoo.GRPO,), {})
    sampler = type(name, (rlzoo.GVM,), {})
    with local.owned_by({}):
        settings = algorithm_choice(algo) | sampler_choice(sampler() if is_object else sampler)
        assert load(settings["algo._target_"]) is algo
    assert settings["sampler"]["_target_"].endswith(f".{label}")


@pytest.mark.sweep("rlzoo.samplers.GVM", "rlzoo.samplers.Auto")
@pytest.mark.parametrize("path", SAMPLERS)
def test_sampler_has_the_updates_of_its_parent(path):
    arguments = inspect.signature(load(path)).parameters
    settings = ["sampler.reuse=false"] * ("reuse" in arguments)
    choices = SAMPLERS[path], copy_of(path)
    configs = (compose_config([f"sampler={x}", *settings], "train") for x in choices)
    assert len({max_updates(cfg, 1, described_sampler(cfg)) for cfg in configs}) == 1


@pytest.mark.parametrize("path", ALGORITHMS)
def test_subclass_and_parent_replay_each_others_decisions(path):
    algorithms = [object.__new__(load(x)) for x in (path, copy_of(path))]
    for writer, reader in (algorithms, algorithms[::-1]):
        rollouts = recorded_rollouts()
        rollouts.replayed = True
        rollouts.sampler_mask = rollouts.selected = rollouts.correct
        rollouts.training_record = training_record(rollouts, rollouts, writer, rlzoo.Uniform())
        assert restore_step(rollouts, reader) is not None


SMALL = [x for x in warm.SMALL if not x.startswith(("sampler", "reward", "limits", "algo"))]
SUPERVISED = [x for x in SMALL if not x.startswith(("datamodule", "val_every"))]
EXTRAS = {
    "opd": ["algo.teacher=tiny"],
    "rloo": ["reward=majority_vote"],
    "raft": ["engine=transformers_process"],
}
# Each algorithm and each sampler is in one case. All callbacks are replaced in every case.
SAMPLER_OF = dict(zip(sorted(ALGORITHMS.values()), [*SAMPLERS.values()] * 3, strict=False))


def with_subclasses(settings):
    """The same command line with an empty subclass in place of every component."""
    config = OmegaConf.to_container(compose_config(settings, "train"))
    result = [x for x in settings if not x.startswith(("algo=", "sampler="))]
    for key, path in leaves(config):
        group = key.partition(".")[0]
        is_used = group in ("algo", "callbacks") or "algo=sft" not in settings
        if key.endswith("_target_") and path in PATHS and is_used:
            result.append(f"{group if group in ('algo', 'sampler') else key}={copy_of(path)}")
    return result


def results(run_dir):
    """What a run has learned and reported, without its times and the names of its classes."""
    run = read_run(run_dir)
    metrics = pd.read_csv(run_dir / "metrics.csv")
    timeless = [x for x in metrics if not re.search("time|second|memory|verifier/", x)]
    warnings = "".join(file.read_text() for file in run_dir.glob("warnings.jsonl"))
    return {
        "metrics": {name: repr(metrics[name].tolist()) for name in timeless},
        "files": sorted(str(file.relative_to(run_dir)) for file in run_dir.glob("*/*")),
        "warnings": warnings.replace("Copy", ""),
        "budgets": budget_data(run, {}),
        "has verifier": verifies_all_sources(run),
        "cards": ["supervised" in x.read_text() for x in run_dir.glob("*/README.md")],
    }


def plan_try_train_and_resume(run_dir, settings):
    def run(*more):
        return warm.passed(run_dir, *settings, *more, small=False)

    limits = "limits.max_responses=null", "limits.max_updates=1"
    plan = run(*limits, "plan=true")
    outcome = {"plan": re.sub(r"\s+", " ", plan.replace("Copy", ""))}
    if "algo=sft" not in settings and "algo=copies.SFTCopy" not in settings:
        run(*limits, "trial=true")
        outcome["trial"] = results(run_dir / "trial")
        limits = ("limits.max_responses=1",)
    run(*limits)
    done = pd.read_csv(run_dir / "metrics.csv").iloc[-1]
    more = f"max_responses={int(done.responses) + 1}" if "trial" in outcome else "max_updates=2"
    output = run(*limits[:-1], f"limits.{more}", "ckpt_path=last")
    outcome |= results(run_dir) | {"advice": re.findall("Next: .*", output)}
    assert read_run(run_dir).metrics["rollout_step"][-1] > done.rollout_step
    shutil.rmtree(run_dir)
    return outcome


@pytest.mark.heavy
@pytest.mark.parametrize("algo, sampler", SAMPLER_OF.items())
def test_subclasses_plan_train_resume_and_report_as_parents(algo, sampler, tmp_path, monkeypatch):
    # A trial makes one step, however fast the machine is.
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 1e-3)
    settings = [*SMALL, f"sampler={sampler}", "responses_per_prompt=8", "prompts_per_epoch=4"]
    if algo == "sft":
        settings = [*SUPERVISED, "datamodule.batch_size=4", "datamodule.updates_per_step=1"]
    settings += [f"algo={algo}", "seed=3", *EXTRAS.get(algo, ())]
    with forks_for_spawn():
        expected = plan_try_train_and_resume(tmp_path / "run", settings)
        actual = plan_try_train_and_resume(tmp_path / "run", with_subclasses(settings))
    for name in expected:
        assert actual[name] == expected[name], name
