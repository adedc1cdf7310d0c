"""Every file of conf/ composes and builds what it names; so does an algorithm from outside."""

import json
import sys
from itertools import pairwise
from pathlib import Path

import lightning
import pyarrow
import pyarrow.parquet
import pytest
import torch
from hydra.utils import get_class, instantiate

import rlzoo.logs.trackers
from rlzoo.launch.training import build, build_trainer
from rlzoo.utils.conf_folder import conf_dir
from tests.config.composed import compose
from tests.conftest import make_tiny_model
from tests.rewards.classifiers import save_classifier

GROUPS = sorted(p for p in conf_dir().iterdir() if p.is_dir())
BASES = ("algo/shared", "algo/clipped")  # keys that algorithms share, no choice of their own
FILES = [f"{group.name}/{p.stem}" for group in GROUPS for p in sorted(group.glob("*.yaml"))]
GENERATED = ("arithmetic", "code", "letter_counting", "reasoning_gym")
READ_ELSEWHERE = {path.stem for path in (conf_dir() / "data").glob("*.yaml")} - {
    *GENERATED,
    *("file", "jsonl", "parquet", "gsm8k"),
}  # data sets, of which tests/data/test_presets.py reads each
CHOICES = [
    name
    for name in FILES
    if name not in BASES
    and name.removeprefix("data/") not in READ_ELSEWHERE
    and not name.startswith("eval/")  # tests/evaluation/test_suites.py
    and not name.startswith("curate/")  # of python -m rlzoo curate: tests/curate
]
ON_CPU = ["trainer.accelerator=cpu", "trainer.precision=32-true"]
NEEDS = {  # what a user has to give besides the choice, and what this machine has not
    "algo/opd": ["algo.teacher=tiny"],
    "engine/vllm_server": ["engine.addresses=[http://localhost:8000]"],
    "model/declared": ["model.path=tiny"],
    "model/hf": ["model.path=tiny", "lr=1e-4"],
    **{
        f"model/{name}": ["model.path=tiny"]  # no hub here
        for name in ("qwen25_math_7b", "qwen25_math_15b", "llama32_3b", "r1_distill_qwen_15b")
    },
    "experiment/gsm8k_lora": [*ON_CPU, "trainer.devices=1", "model.path=tiny"],
    "experiment/geometry3k": [*ON_CPU, "trainer.devices=1", "model.path=tiny"],
    "experiment/word_problems": ["model.path=tiny"],
    "environment/agent": ["environment.target=examples.agent.solve"],
    "environment/tools": ["environment.tools=[rlzoo.environments.examples.calculator]"],
    "reward/custom": ["reward.parts.custom._target_=rlzoo.rewards.parts.boxed"],
    **{
        f"reward/{name}": [f"reward.parts.judge.{key}=x" for key in ("address", "model")]
        for name in ("judge", "judge_ranking", "judge_rubric")
    },
    "datamodule/sft": ["algo=sft"],
    "callbacks/sft": ["algo=sft"],
    "trainer/gpu": ON_CPU,
    "trainer/gpu2": ON_CPU,
    "trainer/gpu4": ON_CPU,
    "trainer/gpu8": ON_CPU,
    "trainer/slurm": ON_CPU,
}


# tests/learning/test_laws.py has each algorithm, and other tests' runs have the usual choices.
@pytest.mark.slow
@pytest.mark.sweep(
    "data/reasoning_gym",
    "engine/transformers_process",
    "engine/vllm",
    "engine/vllm_server",
    "environment/python",
    "environment/tools",
    "logger/mlflow",
    "logger/none",
    "logger/wandb",
    "reward/accuracy_format",
    "reward/classifier",
    "reward/code",
    "reward/judge",
    "reward/judge_ranking",
    "reward/judge_rubric",
    "sampler/greso",
    "strategy/deepspeed_zero3",
    "strategy/deepspeed_zero3_offload",
    "strategy/fsdp",
    "trainer/gpu8",
    "trainer/slurm",
)
@pytest.mark.parametrize("choice", CHOICES)
def test_every_choice_builds_a_whole_run(choice, tmp_path, monkeypatch):
    group, name = choice.split("/")
    if name in ("wandb", "mlflow"):  # imported when their runs begin
        monkeypatch.setattr(rlzoo.logs.trackers, "find_spec", lambda name: name)
    overrides = [f"{group}={name}", f"run_dir={tmp_path}", *NEEDS.get(choice, [])]
    if group == "data" and name not in GENERATED:
        rows = [{"question": f"1 + {i}?", "answer": f"#### {1 + i}"} for i in range(64)]
        suffix = "parquet" if name == "parquet" else "jsonl"
        path = tmp_path / f"prompts.{suffix}"
        if suffix == "parquet":
            pyarrow.parquet.write_table(pyarrow.Table.from_pylist(rows), path)
        else:
            path.write_text("".join(json.dumps(row) + "\n" for row in rows))
        overrides.append(f"data.path={path}")
    if choice == "reward/classifier":
        part = "reward.parts.classifier"
        overrides += [
            f"{part}.model={save_classifier(tmp_path / 'model')}",
            f"{part}.label=POSITIVE",
        ]
    config = compose(*overrides, "limits.max_updates=10")
    algo, data, callbacks = build(config)
    try:
        trainer = build_trainer(config, callbacks, None)
        assert isinstance(trainer, lightning.Trainer)
        assert type(algo) is get_class(config.algo._target_)
        algo.policy_source.factory = make_tiny_model
        algo.configure_model()
        (optimizer, schedule) = algo.configure_optimizers().values()
        assert isinstance(optimizer, torch.optim.AdamW)
        assert schedule["interval"] == "step"
    finally:
        if hasattr(data, "engine"):
            data.engine.close()
            data.reward.close()


def test_every_configuration_file_and_value_has_a_comment():
    for name in FILES:
        assert_commented(conf_dir() / f"{name}.yaml")


def assert_commented(path):
    lines = [line.strip() for line in path.read_text().splitlines() if line.strip()]
    assert lines[0].startswith("# "), path
    if path.parent.name == "experiment":  # values of other files' keys
        return
    structure = ("-", "defaults:", "_target_:", "_partial_:", "{}")
    for above, line in pairwise(lines):
        if not line.startswith(structure) and not line.endswith(":") and "${" not in line:
            assert "#" in line or above.startswith("#"), f"{path}: {line}"


@pytest.mark.slow
def test_algorithm_of_another_package_is_found_by_its_name(tmp_path: Path, monkeypatch):
    package = tmp_path / "outside"
    (package / "conf" / "algo").mkdir(parents=True)
    (package / "__init__.py").write_text("")
    (package / "signs.py").write_text(
        "from rlzoo.algos import PolicyAlgorithm\n"
        "class Signs(PolicyAlgorithm):\n"
        "    def __init__(self, *args, gain=1.0, **shared):\n"
        "        super().__init__(*args, **shared)\n"
        "        self.gain = gain\n"
        "    def compute_advantages(self, rollouts):\n"
        "        return self.gain * (2 * rollouts.rewards - 1)\n"
    )
    (package / "conf" / "algo" / "signs.yaml").write_text(
        "defaults: [clipped, _self_]\n_target_: outside.signs.Signs\ngain: 2.0\n"
    )
    monkeypatch.syspath_prepend(str(tmp_path))
    config = compose("algo=signs", f"hydra.searchpath=[file://{package / 'conf'}]")
    algo = instantiate(config.algo)
    assert type(algo).__name__ == "Signs" and algo.gain == 2.0 and algo.clip_low == 0.2
    assert "outside.signs" in sys.modules
