"""What the released versions from aa0b002 on document works today.

`record.py` made the fixtures. These tests know documented names only, so that they hold wherever
the code moves.
"""

import contextlib
import importlib
import inspect
import re
import shlex
import sys
from collections.abc import Iterable, Iterator, Mapping
from copy import deepcopy
from itertools import chain
from typing import Any

import pytest
import yaml
from hydra.core.config_store import ConfigStore
from hydra.utils import get_object
from omegaconf import OmegaConf

from rlzoo.__main__ import main
from rlzoo.compatibility import is_old_key, update_settings
from tests.cli.command_checks import HYDRA, check_overrides, parse_options
from tests.compatibility.releases import LOADER, RELEASED, TESTS

CONF = TESTS.parent / "conf"
# Versions whose settings and commands are recorded too.
COMPLETE = [commit for commit, version in RELEASED.items() if "conf" in version]
pytestmark = pytest.mark.filterwarnings("ignore::DeprecationWarning")

# --- names --------------------------------------------------------------------------------------

MEMBERS = {  # documented attributes and methods
    "rlzoo.algos.PolicyAlgorithm": "select shape_rewards compute_advantages policy_loss"
    " auxiliary_loss policy_scores score_batch build_models parameter_groups check_options"
    " scores credit_scores uses_advantages smallest_group extend_rollouts logprobs"
    " reset_reference",
    "rlzoo.algos.distillation.OPSD": "hints token_divergence",
    "rlzoo.algos": "GRPO GSPO CISPO RLOO RAFT RAFTPlusPlus Reinforce ReinforceRej PPO SFT"
    " ReinforcePPBaseline IterativeDPO",
    "rlzoo.allocators.Allocator": "choose allocate observe done keep weigh bounds estimates"
    " state_dict load_state_dict per_step max_rounds replaces pool baseline pilots reuse needs"
    " max_oversampling num_spare_prompts",
    "rlzoo.allocators": "Uniform Auto Dynamic GRESO GVMBudgets Knapsack Neyman PODS ReinforceAda"
    " Speed TwoRounds VIP round_to_total",
    "rlzoo.callbacks": "Replan Pilots GVM WeightSync Doctor Validation RolloutLog SFTLog"
    " Checkpoint Preemption RankWatch Export Curriculum",
    "rlzoo.data.prompts": "FilePrompts",
    "rlzoo.data.templates": "PromptTemplate",
    "rlzoo.engines.base": "Engine Request Response SamplingParams Responses",
    "rlzoo.engines.base.Engine": "generate load_weights checksum score sleep wake close",
    "rlzoo.errors": "UserError",
    "rlzoo.learning.advantages": "group_advantages leave_one_out_advantages whiten"
    " generalized_advantages",
    "rlzoo.learning.losses": "LossOutput clipped_surrogate_loss policy_gradient_loss"
    " kl_to_reference",
    "rlzoo.rewards.base": "Scores Verdict",
    "rlzoo.rewards.parts": "by_response boxed think_tags cosine soft_overlong repetition language",
    "rlzoo.strategies": "DeepSpeed FSDP ddp auto",
    "rlzoo.types": "Prompt Rollouts RolloutBatch Credit Update collate",
    "rlzoo.TrainedRun": "metrics summary config model tokenizer generate evaluate report"
    " push_to_hub",
    "rlzoo": "GRPO GSPO CISPO RLOO RAFT RAFTPlusPlus Reinforce ReinforceRej PPO IterativeDPO GVM"
    " Auto Dynamic RolloutDataModule DeepSpeed FSDP train load compare PolicyAlgorithm Sampler",
}


IMPORTS = sorted({line for version in RELEASED.values() for line in version["imports"]})


@pytest.mark.slow
@pytest.mark.parametrize("statement", IMPORTS)
def test_documented_import(statement):
    exec(statement, {})


def found(path: str) -> Any:
    module, _, name = path.rpartition(".")
    try:
        return importlib.import_module(path)
    except ImportError:
        return getattr(found(module), name)


@pytest.mark.parametrize("path", MEMBERS)
def test_documented_members(path):
    owner = found(path)
    assert [name for name in MEMBERS[path].split() if not hasattr(owner, name)] == []


CALLS = (  # documented functions with their arguments, positional ones first
    "rlzoo.learning.losses.clipped_surrogate_loss(logprobs, old_logprobs, advantages, weights,"
    " clip_low=0, clip_high=0, dual_clip=0)",
    "rlzoo.learning.losses.policy_gradient_loss(logprobs, advantages, weights)",
    "rlzoo.learning.losses.kl_to_reference(logprobs, ref_logprobs, weights, estimator=0)",
    "rlzoo.learning.advantages.group_advantages(rewards, group_ids, scale_by_std=0, singleton=0,"
    " epsilon=0)",
    "rlzoo.learning.advantages.leave_one_out_advantages(rewards, group_ids, singleton=0)",
    "rlzoo.learning.advantages.generalized_advantages(rewards, values, mask, gamma=0, lam=0)",
    "rlzoo.learning.advantages.whiten(values, weights, epsilon=0)",
    "rlzoo.models.policy.load_policy(path, dtype=0, attention=0, gradient_checkpointing=0,"
    " trust_remote_code=0, init_from=0, lora=0)",
    "rlzoo.models.policy.load_tokenizer(path, trust_remote_code=0)",
    "rlzoo.models.gather.through(module, function, argument)",
    "rlzoo.types.collate(rows, pad_token_id=0, divisor=0, names=0)",
    "rlzoo.allocators.round_to_total(shares, total, low=0, high=0, first=0)",
    "rlzoo.allocators.rounding.round_to_total(shares, total, low=0, high=0, first=0)",
    "rlzoo.engines.base.Engine.generate(self, requests, params, expected_version, on_response=0)",
    "rlzoo.engines.base.Engine.load_weights(self, named_tensors, version)",
    "rlzoo.engines.base.BaseEngine.sample_responses(self, requests, params, add)",
    "rlzoo.rewards.base.Scores(rewards, verdicts, answers=0, parts=0)",
    "rlzoo.tools.curate.stage.Sifted(why, columns)",
    "rlzoo.tools.curate.stage.cells(rows, name)",
    "rlzoo.load(run_dir)",
    "rlzoo.agents.set_reward(client, reward, state=0)",
    "rlzoo.vision.with_images(prompt, images)",
    "rlzoo.callbacks.rollout_log.RolloutLog(folder)",
    "rlzoo.algos.PolicyAlgorithm.reset_reference(self, rate=0, model=0)",
    "rlzoo.testing.check_algorithm(algorithm, quantile=0)",
)


@pytest.mark.parametrize("call", CALLS, ids=lambda call: call.partition("(")[0])
def test_documented_call_fits(call):
    path, _, arguments = call.strip(")").partition("(")
    names = arguments.split(", ")
    positional = [name for name in names if "=" not in name]
    function = found(path)
    inspect.signature(function).bind(*positional, **{n[:-2]: 0 for n in names if "=" in n})


@pytest.mark.parametrize("name", ["PolicyAlgorithm", "GRPO", "PPO", "RAFT"])
def test_documented_arguments_of_an_algorithm(name):
    given = {
        **{"updates": 1, "passes": 1, "aggregation": "token_mean", "rejected": "zero"},
        **{"reward_scale": "zero_one", "clip_low": 0.2, "clip_high": 0.2, "dual_clip": None},
        **{"kl_coef": 0.0, "kl_estimator": "k3", "kl_in": "loss", "entropy_coef": 0.0},
        **{"old_logprobs": "trainer", "tis_cap": None, "overlong_filter": False, "seed": 0},
        **{"overlong_buffer": 0.0, "overlong_penalty": 1.0, "graded_rewards": False},
        **{"right_reward": 1.0, "temperature": 1.0, "max_response_tokens": 128},
        **{"tokens_per_microbatch": "auto", "max_logprob_gap": 0.1, "max_skipped_updates": 10},
    }
    found(f"rlzoo.algos.{name}")(None, None, scheduler=None, pad_token_id=0, **given)


# --- settings -----------------------------------------------------------------------------------


def merged(files: Mapping[str, Any], name: str) -> dict[str, Any]:
    """A file of conf/ with what it includes from its own group."""
    if name not in files and name.startswith("algo/rlzoo."):  # a signature has these settings
        return {} if name.endswith(".unclipped") else {"_target_": name.removeprefix("algo/")}
    file, group = files[name], name.rpartition("/")[0]
    settings: dict[str, Any] = {}
    for choice in file.get("defaults", ()):
        if isinstance(choice, dict) and (option := choice.get("override /trainer")):
            # A recipe may take its number of devices from the file of trainer/ that it chooses.
            settings["trainer"] = {"devices": merged(files, f"trainer/{option}")["devices"]}
    for entry in dict.fromkeys(
        [*(x for x in file.get("defaults", ()) if isinstance(x, str)), "_self_"]
    ):
        if entry == "_self_":
            update(settings, {key: value for key, value in file.items() if key != "defaults"})
        else:
            path, _, package = entry.partition("@")
            included = merged(files, path[1:] if path[0] == "/" else f"{group}/{path}")
            for key in reversed(package.replace("_here_", "").split(".")):
                included = {key: included} if key else included
            update(settings, included)
    return settings


def update(settings: dict[str, Any], others: Mapping[str, Any]) -> None:
    for key, value in others.items():
        if isinstance(value, dict) and isinstance(settings.get(key), dict):
            update(settings[key], value)
        else:
            settings[key] = deepcopy(value)


def keys(settings: Mapping[str, Any], prefix: str = "") -> Iterator[str]:
    for key, value in settings.items():
        yield f"{prefix}{key}"
        if isinstance(value, dict):
            yield from keys(value, f"{prefix}{key}.")


def nodes(value: Any) -> Iterator[dict[str, Any]]:
    """All parts of a configuration that have a `_target_`."""
    if isinstance(value, dict):
        if "_target_" in value:
            yield value
        value = [*value.values()]
    for part in value if isinstance(value, list) else ():
        yield from nodes(part)


def missing_arguments(node: Mapping[str, Any]) -> set[str]:
    """Keys of a part that its class, or function, does not take."""
    target = get_object(node["_target_"])
    makers = [vars(base).get("__init__") for base in getattr(target, "__mro__", ())] or [target]
    taken = {"defaults", "weight", "seconds"}  # of a file, and of a reward
    if target.__name__ == "Mixture":
        taken |= {"shared", "weights"}  # which the configuration hands to its sources
    for maker in makers:
        if inspect.isroutine(maker) and maker is not object.__init__:
            parameters = inspect.signature(maker).parameters
            taken |= {*parameters}
            if makers == [target] and any(p.kind == p.VAR_KEYWORD for p in parameters.values()):
                return set()
    return {key for key in node if key[0] != "_"} - taken


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMPLETE)
def test_documented_classes_take_their_settings(commit):
    conf = RELEASED[commit]["conf"]
    choices = [name for name in conf if "/" in name and not name.startswith("experiment")]
    missing = {}
    for name in choices:
        group = name.partition("/")[0]
        settings = merged(conf, name)
        if group in ("curate", "eval"):  # whose files include others beside themselves
            settings = conf[name] | {"defaults": None}
        settings = settings if group in settings else {group: settings}
        update_settings(settings)
        for node in nodes(settings):
            if node["_target_"] != "???" and (arguments := missing_arguments(node)):
                missing[name, node["_target_"]] = arguments
    assert not missing


@pytest.mark.slow
@pytest.mark.parametrize("commit", COMPLETE)
def test_documented_settings_exist(commit):
    """Each file of conf/ is still there, with its keys, or they are translated."""
    conf = RELEASED[commit]["conf"]
    today = {
        str(path.relative_to(CONF).with_suffix("")): yaml.load(path.read_text(), LOADER)
        for path in CONF.rglob("*.yaml")
    }
    assert not {*conf} - {*today}
    for name, stored in ConfigStore.instance().repo["algo"].items():  # which these files include
        today[f"algo/{name.removesuffix('.yaml')}"] = OmegaConf.to_container(stored.node)
    missing = {}
    for name in conf.keys() - {"algorithms"}:  # whose keys are classes, not settings
        settings = {*keys(merged(conf, name))} - {*keys(merged(today, name))}
        group = f"{name.partition('/')[0]}." if "/" in name else ""
        if gone := [key for key in settings if not is_old_key(f"{group}{key}")]:
            missing[name] = gone
    assert not missing


# --- commands -----------------------------------------------------------------------------------


WRONG_ON_PURPOSE = "kl_cof=|num_iterations=|actor_rollout_ref"  # their pages show the error
# Pairs of keys or of settings that no command can have together.
EXCLUSIVE = ({"engine.servers", "engine.addresses"}, {"algo=sft", "val_temperature"})


def called(commit: str) -> Iterator[tuple[str, str]]:
    """Name and arguments of each documented command."""
    for line in RELEASED[commit]["commands"]:
        name, _, arguments = re.sub("^(python -m )?rlzoo[. ]", "", line).partition(" ")
        yield name, arguments.removesuffix(" &")


def with_new_words(commands: Iterable[tuple[str, str]], word: str) -> Iterator[tuple[str, str]]:
    """Commands that have a word, such as a flag, which no longer one has."""
    seen = set()
    for name, arguments in sorted(commands, key=lambda command: -len(command[1])):
        words = {(name, found) for found in re.findall(word, arguments)}
        if not words <= seen:
            yield name, arguments
        seen |= words


def bundles(commit: str) -> Iterator[tuple[str, str]]:
    """Documented settings, those of several commands together if they choose the same files."""
    commands = [c for c in called(commit) if c[0] in HYDRA]
    commands = [c for c in commands if not re.search("experiment=|--", c[1])]
    commands = [c for c in commands if not re.search(WRONG_ON_PURPOSE, c[1])]
    found: list[tuple[str, dict[str, str]]] = []
    for name, arguments in with_new_words(commands, r"(?<!\S)[\w.+/'\"]+="):
        words = [word for word in shlex.split(arguments) if re.match(r"[+\w][^ ]*=[^?]|~", word)]
        words = [word for word in words if not re.search("=(rank_grpo|hard_first)$|^hydra", word)]
        given = {word.partition("=")[0].lstrip("+"): word for word in words}
        for other, others in found:
            shared = {key.partition(".")[0] for key in given} & {
                k.partition(".")[0] for k in others
            }
            together = {*given, *others, *given.values(), *others.values()}
            if any(pair <= together for pair in EXCLUSIVE):
                continue
            if name == other and all(given.get(key) == others.get(key) for key in shared):
                others |= given
                break
        else:
            found.append((name, given))
    yield from ((name, shlex.join(given.values())) for name, given in found)


BUNDLED = (
    "aa0b002",
    "d7a761c8",
    "93b21e86",
    "77276bc7",
    "2b4baf28",
    "4e2dcc30",
    "15cd2a8a",
    "212bbc8d",
    "765230fd",
)
# Versions repeat most of their commands. These bundles have each KEY=VALUE of all of them.
BUNDLES = [*with_new_words((x for commit in BUNDLED for x in bundles(commit)), r"\S+")]


@pytest.fixture
def modules_of_the_manual(tmp_path, monkeypatch):
    """Commands may name the classes and rewards that their page has saved in a file."""
    names = {"loophole", "remote", "style", "relative", "bonus", "near", "clipped"}
    programs = [RELEASED[commit]["programs"].values() for commit in ("4e2dcc30", "77276bc7")]
    for text in chain(*programs):
        if (file := re.match(r"# (\w+)\.py\n", text)) and file[1] in names:
            (tmp_path / f"{file[1]}.py").write_text(text)
    monkeypatch.syspath_prepend(tmp_path)
    yield
    for name in names:
        sys.modules.pop(name, None)


@pytest.mark.slow
@pytest.mark.parametrize("command", BUNDLES, ids=" ".join)
def test_documented_settings_compose(command, modules_of_the_manual):
    check_overrides(*command)


OTHERS = [
    c
    for commit in COMPLETE
    for c in called(commit)
    if c[0] not in HYDRA and c[1] not in ("", "--help")
]


@pytest.mark.slow
@pytest.mark.parametrize("command", [*with_new_words(OTHERS, r"^\w+|--\w+")], ids=" ".join)
def test_documented_options_are_accepted(command, monkeypatch, tmp_path):
    monkeypatch.chdir(tmp_path)
    parse_options(*command, monkeypatch)


OPTIONS = [RELEASED[commit]["options"] for commit in COMPLETE]


@pytest.mark.slow
@pytest.mark.parametrize("name", sorted({name for options in OPTIONS for name in options}))
def test_documented_command_has_its_flags(name, monkeypatch, capsys):
    monkeypatch.setattr(sys, "argv", ["rlzoo", name, "--help"])
    with contextlib.suppress(SystemExit):
        main()
    text = capsys.readouterr().out
    flags = [flag for options in OPTIONS for flag in options.get(name, ())]
    assert text and [flag for flag in flags if flag not in text] == []
