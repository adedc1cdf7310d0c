"""`rlzoo COMMAND`, `--help` and `KEY=?`."""

import os
import signal
import subprocess
import sys
from importlib.util import find_spec
from types import SimpleNamespace

import pytest

from rlzoo import __main__ as commands
from rlzoo.cli import usage
from rlzoo.config.composition import compose_config
from rlzoo.errors import UserError
from rlzoo.utils.conf_folder import conf_dir
from tests.helpers.doc_pages import ROOT, rows_of


def test_the_overview_fits_a_screen_and_names_what_there_is():
    text = usage.overview()
    lines = text.splitlines()
    assert len(lines) <= 40 and max(map(len, lines[:-1])) <= 100
    for group in usage.GROUPS:
        names = {file.stem for file in (conf_dir() / group).glob("*.yaml")} - {*usage.PARTS}
        assert names and names <= {*text.split()}
    assert "+callbacks.NAME._target_=MODULE.CLASS" in text


def test_settings_to_change_first_are_those_of_the_guide():
    names = [row.split("`")[1] for row in rows_of("docs/guide/data.md", "Change the settings")]
    lines = usage.overview().splitlines()[2:12]
    assert [line.split("=")[0].strip() for line in lines] == names
    assert "  lr=0.0001                peak learning rate, or auto" in lines


@pytest.mark.slow
def test_overview_has_the_values_that_hydra_composes():
    lines = usage.overview().splitlines()[2:12]
    values = dict(line.split()[0].split("=") for line in lines)
    names = [name for name in values if name not in usage.GROUPS]
    composed = [value for _, value, _ in usage.describe_settings(names, ())]
    assert names and [values[name] for name in names] == composed


@pytest.mark.slow
def test_the_examples_of_the_overview_are_configurations():
    commands_ = [line.split()[3:] for line in usage.EXAMPLES.strip().splitlines()]
    assert len(commands_) == 2
    for overrides in commands_:
        compose_config(overrides, "train")


def test_every_choice_says_what_it_is():
    for group in (*usage.GROUPS, "experiment", "eval", "data/template"):
        descriptions = usage.choices(group)
        assert descriptions and all(len(text) > 9 for text in descriptions.values()), (
            group,
            descriptions,
        )


@pytest.mark.slow
@pytest.mark.parametrize(
    "question, lines",
    [
        ("algo.updates=?", ["algo.updates=4", "optimizer steps per pass", "policy_algorithm.py)"]),
        (
            "algo=dapo dual_clip=?",
            ["algo.dual_clip=null", "policy_algorithm.py)\n", "algo/dapo.yaml)"],
        ),
        ("model=hf lr=?", ["lr=auto below 1B parameters and 1e-06 ", "model/hf.yaml)"]),
        ("lr=?", ["lr=0.0001\n", "peak learning rate"]),
        ("model=hf algo=sft model.lora.r=4 lr=?", ["lr=1.0e-05\n"]),
        ("model=hf max_responses=?", ["limits.max_responses='${passes:3}'\n", "model/hf.yaml)"]),
        ("model.lora=?", ["model.lora=null\n", "LoRA: {r: 16"]),
        ("tis_cap=2.0 tis_cap=?", ["algo.tis_cap=2.0\n"]),
        ("pad_token_id=?", ["algo.pad_token_id=null\n  the token that pads microbatches"]),
        ("algo=sft betas=?", ["algo.optimizer.betas=[0.9, 0.95]\n", "algorithms.yaml)"]),
        ("trainer.min_steps=?", ["trainer.min_steps=null\n  (not set in any config file)"]),
        (
            "algo=?",
            ["  raft_pp ", "RAFT++, arXiv:2504.11343", "Start with the default, algo=grpo."],
        ),
        ("data.template=? seed=?", ["data.template=\n", "  qwen_boxed ", "seed=0\n"]),
    ],
)
def test_a_question_prints_value_comment_and_files(question, lines):
    text = usage.help_text(question.split())
    assert [line for line in lines if line not in text] == []


@pytest.mark.slow
def test_unknown_name_in_a_question_offers_the_nearest():
    assert usage.help_text(["algo=grpo"]) is None
    for question, name in (("samplr=?", "sampler"), ("kl_coeff=?", "algo.kl_coef")):
        with pytest.raises(UserError, match=rf"Did you mean {name}\?$"):
            usage.help_text([question])


def test_one_command_runs_the_others_and_tells_a_wrong_one(tmp_path, monkeypatch, capsys):
    run: list[tuple[str, list[str]]] = []
    runpy = SimpleNamespace(run_module=lambda name, **_: run.append((name, sys.argv[1:])))
    monkeypatch.setattr(commands, "runpy", runpy)
    here = str(tmp_path)  # which a script does not look for modules in
    monkeypatch.chdir(here)
    monkeypatch.setattr(sys, "path", [place for place in sys.path if place != ""])

    def call(*arguments: str) -> str:
        monkeypatch.setattr(sys, "argv", ["rlzoo", *arguments])
        commands.main()
        return capsys.readouterr().out.strip()

    # An editable installation keeps the metadata of the version that was installed.
    assert f"\nversion: {call('--version')}\n" in (ROOT / "CITATION.cff").read_text()
    for name in commands.COMMANDS:
        call(name, "--help")
        module, arguments = run.pop()
        assert find_spec(module) is not None and arguments == ["--help"]
    call("algo=grpo", "seed=1")  # settings alone train
    assert run == [("rlzoo.run", ["algo=grpo", "seed=1"])] and sys.path[0] == here
    with pytest.raises(SystemExit) as ended:
        call("trian")
    assert all(f"rlzoo {name}" in ended.value.code for name in commands.COMMANDS)
    assert "'trian'" in ended.value.code


@pytest.mark.slow
@pytest.mark.sweep("learning_rate=1e-5-lr=1e-5")
@pytest.mark.parametrize(
    ("override", "message"),
    [
        ("model=RUN/../nothing eval=gsm8k", "nothing: there is no such folder"),
        ("learning_rate=1e-5", "lr=1e-5"),
        ("--lr=1e-5", "lr=1e-5"),
        ("algo.clip_lo=0.1", "Did you mean algo.clip_low=0.1"),
        ("kl_cof=0.1", "Did you mean algo.kl_coef=0.1"),
        ("trainer.devics=2", "Did you mean trainer.devices=2"),
        ("datamodule.engine=vllm", "Use engine=NAME"),
    ],
)
def test_mistakes_are_reported_before_torch_is_imported(override, message, tmp_path):
    (tmp_path / "summary.json").write_text("{}")
    module = "rlzoo.cli.evaluate" if "eval=" in override else "rlzoo.run"
    code = (
        f"import sys; import {module}\ntry: {module}.main()\nexcept SystemExit: pass\n"
        "assert not {'torch', 'transformers', 'lightning'} & {*sys.modules}"
    )
    command = [sys.executable, "-c", code, *override.replace("RUN", str(tmp_path)).split()]
    done = subprocess.run(command, capture_output=True, text=True)
    assert done.returncode == 0, done.stderr
    assert message in done.stdout + done.stderr


@pytest.mark.quick("--help")
@pytest.mark.sweep
@pytest.mark.parametrize("arguments", ["--help", "run --help", "run --cfg job", "run plan=true"])
def test_a_command_ends_quietly_if_its_output_is_closed(arguments):
    reader, writer = os.pipe()
    os.close(reader)  # as `head` does when it has its lines
    command = [sys.executable, "-m", "rlzoo", *arguments.split()]
    done = subprocess.run(command, stdout=writer, stderr=subprocess.PIPE, text=True)
    os.close(writer)
    assert (done.returncode, done.stderr) == (128 + signal.SIGPIPE, "")


@pytest.mark.slow
def test_setting_is_explained_beside_a_file_and_a_short_name():
    text = usage.help_text(["data=mine.jsonl", "template=plain", "kl_coef=0.1", "data.path=?"])
    assert text.startswith("data.path=mine.jsonl\n")
