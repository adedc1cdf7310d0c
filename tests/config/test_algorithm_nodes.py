"""The keys of `algo`, their defaults and their explanations come from the class."""

import copy
import json
import pickle
import shutil
import subprocess
import sys
from pathlib import Path

import pytest
import yaml
from hydra.utils import get_class
from omegaconf import OmegaConf

from rlzoo import GRPO
from rlzoo.cli.usage import algorithm_comments, help_text
from rlzoo.config.algorithm_nodes import NOT_KEYS, class_files, class_node
from rlzoo.config.assembly.algorithm import build_algorithm
from rlzoo.config.choices import algorithm_choice
from rlzoo.config.composition import compose_config
from rlzoo.config.default_values import as_defaults, is_default
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from rlzoo.utils.introspection import VARIADIC, constructor_signature
from rlzoo.utils.plain_values import leaves

ROOT = Path(__file__).parents[2]


def test_nodes_have_the_arguments_and_defaults_of_the_imported_classes():
    for path in class_files():
        node = class_node(path)
        parameters = constructor_signature(get_class(path)).parameters
        names = {name for name, x in parameters.items() if x.kind not in VARIADIC}
        assert node.keys() - {"_target_"} == names - {*NOT_KEYS}, path
        for name in names & node.keys():
            if not isinstance(node[name], dict) and "${" not in str(node[name]):
                assert node[name] == parameters[name].default, (path, name)


@pytest.mark.slow
def test_every_key_has_an_explanation():
    for path in class_files():
        explained = {key for _, texts in algorithm_comments(path) for key in texts if texts[key]}
        keys = {f"algo.{key}" for key, _ in leaves(class_node(path)) if not key.endswith("_")}
        assert not keys - explained, path


def test_no_file_repeats_a_default():
    paths = {file: path for path, file in class_files().items()}
    files = {x.stem: yaml.safe_load(x.read_text()) for x in (conf_dir() / "algo").glob("*.yaml")}
    for name in files.keys() - {"shared"}:
        defaults = class_node(paths.get(name) or paths[files[name]["defaults"][0]])
        assert not [pair for pair in files[name].items() if pair in defaults.items()], name


@pytest.mark.parametrize("copied", [copy.deepcopy, lambda x: pickle.loads(pickle.dumps(x))])
def test_value_that_is_set_to_its_default_is_no_default(copied):
    values = {"a": 1, "b": None, "c": "${a}", "d": {"e": [0.5, 1], "f": "text"}}
    for key, value in leaves(values):
        name = key.partition(".")[0]
        updated = OmegaConf.create(as_defaults(values))
        OmegaConf.update(updated, key, value)
        merged = OmegaConf.merge(as_defaults(values), {name: values[name]})
        for node in map(copied, (updated, merged)):
            assert OmegaConf.to_container(node) == values
            assert [x for x in values if not is_default(node, x)] == [name]


class Wider(GRPO):
    """GRPO with a wider clip.

    Args:
        clip_high: wider than in
            the paper.
    """

    def __init__(self, policy, clip_high=0.3, clip_low=0.3, **settings):
        super().__init__(policy, clip_high=clip_high, clip_low=clip_low, **settings)


def compose_file(folder, text, *overrides):
    (folder / "algo").mkdir()
    (folder / "algo/mine.yaml").write_text(text)
    search = f"hydra.searchpath=[file://{folder}]"
    return compose_config(["algo=mine", search, "run_dir=unused", *overrides], "train")


@pytest.mark.slow
@pytest.mark.parametrize("included", ["shared", "clipped", "grpo"])
def test_class_in_a_users_file_gets_only_what_is_set(included, tmp_path):
    text = f"defaults: [{included}, _self_]\n_target_: {__name__}.Wider\nclip_high: 0.2\n"
    cfg = compose_file(tmp_path, text, "kl_coef=0.5")
    check_settings(cfg)
    of_run = {"_target_", "policy", "seed", "temperature", "max_response_tokens"}
    arguments = {key: cfg.algo[key] for key in cfg.algo.keys() - of_run}
    assert arguments == {"clip_high": 0.2, "kl_coef": 0.5}


@pytest.mark.slow
def test_override_reaches_the_class_although_it_is_the_default():
    with configured_by(["kl_coef=0.0"], algorithm_choice(Wider) | {"passes": 1}) as cfg:
        check_settings(cfg)
    assert (cfg.algo.kl_coef, cfg.algo.passes) == (0.0, 1) and "updates" not in cfg.algo


class SetsClip(GRPO):
    def __init__(self, policy, **settings):
        super().__init__(policy, clip_low=0.125, **settings)


class TakesNoClip(GRPO):
    def __init__(self, policy):
        super().__init__(policy, clip_low=0.125)


@pytest.mark.slow
@pytest.mark.parametrize("cls", [SetsClip, TakesNoClip])
def test_file_may_repeat_a_default_that_the_class_does_not_name(cls, tmp_path):
    text = f"defaults: [grpo, _self_]\n_target_: {__name__}.{cls.__name__}\nclip_low: 0.2\n"
    cfg = compose_file(tmp_path, text)
    check_settings(cfg)
    assert build_algorithm(cfg).clip_low == 0.125


@pytest.mark.slow
def test_plus_sets_a_key_that_has_a_default():
    cfg = compose_config(["algo=reinforce_rej", "+algo.scale_by_std=true"], "train")
    assert cfg.algo.scale_by_std is True


def test_question_shows_default_and_docstring_of_a_users_class():
    lines = help_text([f"algo._target_={__name__}.Wider", "clip_high=?"]).splitlines()
    assert lines[0] == "algo.clip_high=0.3"
    assert lines[-1].startswith("  wider than in the paper.") and Path(__file__).name in lines[-1]


def test_misspelt_short_name_suggests_the_short_name():
    with pytest.raises(UserError, match=r"Did you mean max_responses=8\?"):
        compose_config(["max_reponses=8"], "train")


PROGRAM = """
import json, sys
from rlzoo.cli.usage import help_text
from rlzoo.config.composition import compose_config

explanation = help_text(["algo=dapo", "sharpness=?"])
overrides = ["algo=dapo", "run_dir=unused"]
configs = [compose_config([*overrides, *x], "train") for x in ([], ["sharpness=2"])]
has_torch = "torch" in sys.modules

from generators.algorithm_settings import algorithm_sections
from rlzoo.config.assembly.algorithm import build_algorithm
from rlzoo.config.assembly.run_config import make_config
from rlzoo.config.records import command_record
from rlzoo.records.comparison import compare

algos = [build_algorithm(cfg) for cfg in configs]
records = [command_record(make_config(cfg, algo), algo) for cfg, algo in zip(configs, algos)]
differences = [(x.key, x.old, x.new, x.effect.name) for x in compare(*records)]
print(json.dumps([explanation, has_torch, "".join(algorithm_sections()), differences]))
"""
ADDED_LINES = {  # to rlzoo/algos/grpo.py, each after the line that is its key
    "import torch\n": "from rlzoo.declarations import Effect\n",
    "    Args:\n": "        sharpness: how sharp it is.\n",
    "        *,\n": (
        "        sharpness: Annotated[float, Effect.ROUNDING, Needs('kl_coef')] = 0.75,\n"
    ),
}


@pytest.mark.slow
@pytest.mark.heavy
def test_new_argument_needs_no_other_edit(tmp_path):
    for folder in ("rlzoo", "conf"):
        shutil.copytree(ROOT / folder, tmp_path / folder)
    shutil.copytree(ROOT / "docs/generators", tmp_path / "generators")
    file = tmp_path / "rlzoo/algos/grpo.py"
    for line, added in ADDED_LINES.items():
        source = file.read_text()
        assert line in source
        file.write_text(source.replace(line, line + added, 1))
    command = [sys.executable, "-c", PROGRAM]
    done = subprocess.run(command, cwd=tmp_path, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    explanation, has_torch, page, differences = json.loads(done.stdout.splitlines()[-1])
    assert explanation.startswith("algo.sharpness=0.75\n  how sharp it is.")
    assert not has_torch
    meaning = "how sharp it is. It needs `algo.kl_coef above 0`."
    assert f"| `algo.sharpness` | `0.75` | {meaning} | warning (rounding) |" in page
    assert differences == [["algo.sharpness", 0.75, 2, "ROUNDING"]]
    assert "algo.sharpness=2 has no effect with algo.kl_coef=0" in done.stderr
