"""Values that sweeps and programs pass, short names, and settings of other libraries."""

import enum
import runpy
import sys
from decimal import Decimal
from fractions import Fraction
from pathlib import Path

import numpy as np
import pandas as pd
import pytest
import torch
import yaml
from hydra.utils import instantiate
from omegaconf import OmegaConf

from rlzoo.config import other_libraries
from rlzoo.config.composition import complete_arguments, compose_config, hydra_config
from rlzoo.config.config_file import expand_config_file
from rlzoo.config.python_overrides import configured_by
from rlzoo.config.schema import check_settings
from rlzoo.config.settings import freeze
from rlzoo.config.suite_files import expand_suite_files
from rlzoo.config.sweeps import complete_job_keys
from rlzoo.config.texts import escape, text
from rlzoo.errors import UserError
from rlzoo.utils.plain_values import ESCAPED

pytestmark = pytest.mark.slow


class Rule(enum.StrEnum):
    DROP = "drop"


def test_values_of_a_sweep_become_plain():
    given = {  # key: (value, plain value)
        "lr": (np.logspace(-1, 0, 2)[0], 0.1),
        "seed": (np.arange(4)[3], 3),
        "report": (np.False_, False),
        "algo.kl_coef": (torch.tensor(0.5), 0.5),
        "algo.clip_low": (Fraction(1, 4), 0.25),
        "algo.clip_high": (Decimal("0.3"), 0.3),
        "algo.optimizer.betas": (np.array([0.5, 0.75]), [0.5, 0.75]),
        "datamodule.temperature": (np.float32(0.5), 0.5),
        "datamodule.val_responses": (pd.Series([2]).iloc[0], 2),
        "datamodule.on_too_long": (Rule.DROP, "drop"),
        "data.levels": (range(1, 3), [1, 2]),
        "data.families": ((np.str_("sums"),), ["sums"]),
        "model.lora.r": (np.int32(4), 4),
        "run_dir": (Path("a") / "b", "a/b"),
    }
    settings = {key: value for key, (value, _) in given.items()}
    with configured_by([], settings | {"engine": np.str_("transformers")}) as cfg:
        check_settings(cfg)
        saved = OmegaConf.create(yaml.safe_load(OmegaConf.to_yaml(cfg, resolve=True)))
    assert {key: OmegaConf.select(saved, key) for key in given} == {
        key: plain for key, (_, plain) in given.items()
    }


@pytest.mark.parametrize(
    ("settings", "message"),
    [
        ({"lr": slice(1, 2)}, "lr=slice.* is a slice"),
        ({"run_dir": "a${1 b"}, r"run_dir=.*`\$\{` starts a reference"),
    ],
)
def test_value_that_settings_cannot_hold_is_refused(settings, message):
    with pytest.raises(UserError, match=message), configured_by([], settings):
        pass


TEXTS = [r"Half of 1 is ${1 \over 2}$. ", "${x}^2$ and ${}_nC_k$", "echo ${HOME} ${a:-b}", "${"]


@pytest.mark.sweep(
    "program-Half of 1 is ${1 \\\\over 2}$. ",
    "command line-${x}^2$ and ${}_nC_k$",
    "file-echo ${HOME} ${a:",
)
@pytest.mark.parametrize("example", TEXTS)
@pytest.mark.parametrize("way", ["program", "command line", "file"])
def test_text_with_dollar_and_brace_reaches_the_template(tmp_path, way, example):
    file = tmp_path / "run.yaml"
    file.write_text(yaml.safe_dump({"user_prefix": example}))
    overrides = {
        "program": [],
        "command line": [f"user_prefix={text(example)}"],
        "file": expand_config_file(["--config", str(file)]),
    }
    with configured_by(overrides[way], {} if overrides[way] else {"user_prefix": example}) as cfg:
        check_settings(cfg)
        freeze(cfg)
        assert instantiate(cfg.data.template).user_prefix == example
        OmegaConf.save(cfg, file)
    repeated = compose_config(expand_config_file(["--config", str(file)]), "train")
    assert instantiate(repeated.data.template).user_prefix == example


def test_decimal_fraction_is_no_relative_reference():
    texts = "${.5}$ ${.5:1}$ ${.user_prefix}"
    assert escape("system", texts, ()) == texts.replace("${", ESCAPED, 2)


def test_text_may_still_refer_to_settings(monkeypatch):
    monkeypatch.setenv("TONE", "brief")
    system = r"system='Be ${oc.env:TONE}, ${mine}, ${limits.max_updates}, \${seed}'"
    cfg = compose_config([system, "+mine=5", "limits.max_updates=7"], "train")
    assert instantiate(cfg.data.template).system == "Be brief, 5, 7, ${seed}"


@pytest.mark.parametrize("run_dir", ["/big/search", "~/search", "'$HOME/search'"])
def test_jobs_of_a_sweep_are_in_run_dir(run_dir, monkeypatch):
    monkeypatch.setenv("HOME", "/big")
    with hydra_config([f"run_dir={run_dir}"]) as cfg:
        assert cfg.hydra.sweep.dir == "/big/search"


@pytest.mark.parametrize(
    "setting",
    ["experiment=minimalist/raft_pp_qwen25_math_7b", "experiment=open_rs/exp3", "eval=[math500]"],
)
def test_short_names_of_the_readme_mean_training(setting):
    short = ["lr=0.5", "responses_per_step=48", "max_response_tokens=77", "max_responses=99"]
    cfg = compose_config([setting, *short], "train")
    assert (cfg.algo.optimizer.lr, cfg.limits.max_responses) == (0.5, 99)
    assert (cfg.datamodule.responses_per_step, cfg.datamodule.max_response_tokens) == (48, 77)


@pytest.mark.parametrize("other", ["kl_coef=0.5", "++trainer.devices=1"])
def test_list_item_is_set_beside_short_or_added_keys(other):
    cfg = compose_config([other, "algo.optimizer.betas.1=0.95"], "train")
    assert cfg.algo.optimizer.betas[1] == 0.95
    with pytest.raises(UserError, match=r"betas\.2"):
        compose_config([other, "algo.optimizer.betas.2=0.95"], "train")


def refusal(capsys, monkeypatch, *arguments):
    monkeypatch.setattr(sys, "argv", ["rlzoo", *arguments])
    monkeypatch.setenv("RLZOO_RUN_NAME", "unused")
    with pytest.raises(SystemExit):
        runpy.run_module("rlzoo", run_name="__main__")
    return capsys.readouterr().err


def test_file_may_have_a_key_that_another_reads(tmp_path):
    (tmp_path / "run.yaml").write_text("beta: 0.25\nalgo.kl_coef: ${beta}\nlr: 0.5\n")
    cfg = compose_config(expand_config_file(["--config", str(tmp_path / "run.yaml")]), "train")
    assert (cfg.algo.kl_coef, cfg.lr) == (0.25, 0.5)


@pytest.mark.parametrize(
    "arguments",
    [
        ("evaluate", "model=a/b", "model.revision=main"),
        ("evaluate", "model=a/b", "revision=main"),
        ("run", "model=a/b", "data=gsm8k", "model.revision=main"),
    ],
)
def test_revision_of_a_model_is_part_of_its_name(arguments, capsys, monkeypatch):
    assert "model=NAME@REVISION" in refusal(capsys, monkeypatch, *arguments)


@pytest.mark.parametrize(
    ("overrides", "is_advised"),
    [
        (["min_tokens=5"], False),
        (["datamodule.min_tokens=5"], False),
        (["limits.max_days=5"], False),
        (["engine=vllm", "engine.options.block_size=32"], True),
        (["data.template.arguments.enable_thinking=false"], True),
    ],
)
def test_plus_is_advised_only_for_keys_that_are_read(overrides, is_advised):
    try:
        check_settings(compose_config(overrides, "train"))
    except UserError as error:
        assert (f"+{overrides[-1]}" in str(error)) == is_advised
    else:
        assert is_advised  # it needs no plus


def test_job_of_a_sweep_takes_the_short_names_of_its_choices():
    short = ["question_column=text", "val_prompts=8"]
    *_, column, size = complete_arguments(["-m", "data=a.jsonl,b.jsonl", *short])
    with hydra_config([]) as cfg:
        complete = complete_job_keys(["data=file", column, size], cfg.hydra)
    assert [x.lstrip("+") for x in complete[1:]] == [f"data.{x}" for x in short]


def test_suites_stay_apart():
    sweep = ["eval=[a.csv,gsm8k],[b.csv]"]
    assert [*expand_suite_files(sweep)] == sweep
    assert "eval.file__2.path='几何.csv'" in expand_suite_files(["eval=[代数.csv,几何.csv]"])


def test_translated_values_are_overrides():
    for row in other_libraries.names().values():
        for value in row.get("values", ()):
            assert all("=" in x for x in other_libraries.translated(row, value).split())
