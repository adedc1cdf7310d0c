"""What a command must have left behind."""

import json
from pathlib import Path

import pandas as pd
import yaml

from tests.gpu_commands.shrinking import STEPS


def run_dirs(folder: Path) -> list[Path]:
    return sorted({file.parent.resolve() for file in folder.rglob("metrics.csv")})


def settings_of(run_dir: Path) -> dict:
    return yaml.safe_load((run_dir / "config.yaml").read_text())


def assert_updated(run_dir: Path) -> None:
    metrics = pd.read_csv(run_dir / "metrics.csv")
    assert metrics["updates"].iloc[-1] > 0
    is_supervised = settings_of(run_dir)["algo"]["_target_"].endswith("SFT")
    assert metrics["loss" if is_supervised else "grad_norm"].max() > 0


def assert_finished(run_dir: Path) -> None:
    """The run has validated and exported its policy."""
    metrics = pd.read_csv(run_dir / "metrics.csv")
    assert metrics.filter(like="val/").iloc[-1].notna().any()
    assert (run_dir / "policy" / "config.json").is_file()
    has_lora = settings_of(run_dir)["model"]["lora"] is not None
    assert (run_dir / "adapter" / "adapter_config.json").is_file() == has_lora


def assert_learned_from_rewards(run_dir: Path) -> None:
    """Groups were mixed and tokens had advantages, so no penalty made the gradient alone."""
    assert_updated(run_dir)
    files = sorted(run_dir.glob("rollouts/step_*.parquet"))
    assert len(files) == STEPS
    rollouts = pd.concat(map(pd.read_parquet, files))
    assert {*rollouts["verdict"]} >= {"right", "wrong"}
    assert pd.read_csv(run_dir / "metrics.csv")["fate/credit"].iloc[-1] > 0
    groups = rollouts.groupby("prompt_id")
    settings = settings_of(run_dir)
    if settings["datamodule"]["responses_per_prompt"] > 1:
        assert groups["verdict"].nunique().max() > 1
    has_unequal_budgets = groups.size().nunique() > 1
    assert has_unequal_budgets == settings["sampler"]["_target_"].endswith("GVM")


def assert_evaluated(folder: Path) -> None:
    """Each suite of the evaluation has a score, and no response was cut off."""
    figures = json.loads((folder / "figures.json").read_text())
    suites = settings_of(folder)["eval"]
    assert suites
    for name in suites:
        assert figures[name]["questions"] == 2
        assert figures[name]["truncated"] == 0
