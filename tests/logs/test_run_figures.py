"""What a run says of itself: seconds by stream, avg@k of its own k."""

import csv
import json
import re
from dataclasses import replace
from pathlib import Path

import pytest
import torch

from rlzoo import as_reward
from rlzoo.engines.base import Response, Responses, SamplingParams
from rlzoo.evaluation.report.at_end import RunReport
from rlzoo.launch.summary import paragraph, reward_line, validation_scores
from rlzoo.logs.ledger import Ledger
from rlzoo.logs.progress import ProgressBars
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.rollouts import generate as draw
from rlzoo.rollouts.generate import RolloutGenerator, concatenate
from rlzoo.types import Prompt
from tests.helpers import warm
from tests.helpers.released import FIXTURES

GVM = (  # one rollout step of 16 responses after 16 pilots, validated twice with 3 responses
    "sampler=gvm_paper",
    "sampler.pilots=2",
    "datamodule.responses_per_prompt=2",
    "datamodule.val_responses=3",
    "limits.max_responses=32",
)
RATES = ("time/tokens_per_second", "time/training_tflops", "time/idle_share")


def rows_of(path: Path) -> list[dict[str, str]]:
    with open(path, newline="") as file:
        return list(csv.DictReader(file))


@pytest.fixture(scope="module")
def run(tmp_path_factory: pytest.TempPathFactory) -> tuple[Path, str]:
    """A run's directory and what it printed."""
    run_dir = tmp_path_factory.mktemp("figures") / "run"
    return run_dir, warm.passed(run_dir, *GVM)


@pytest.mark.slow
def test_seconds_of_training_and_pilots_are_separate(run):
    start, step = rows_of(run[0] / "metrics.csv")
    for kind in ("sampling", "verifying"):
        assert float(start[f"time/{kind}/val"]) > 0 and not start[f"time/{kind}/train"]
        for stream in ("train", "pilot", "val"):
            assert float(step[f"time/{kind}/{stream}"]) > 0
    assert "time/sampling" not in step and "time/validating" not in step
    tokens = int(step["tokens/train"]) / float(step["time/sampling/train"])
    assert float(step["time/tokens_per_second"]) == pytest.approx(tokens, rel=0.05)


@pytest.mark.slow
def test_the_row_says_how_fast_the_updates_were(run):
    start, step = rows_of(run[0] / "metrics.csv")[:2]
    assert not start.get("time/training_tflops")  # nothing was trained on before the first row
    assert 0 < float(step["time/training_tflops"]) < 100
    assert "time/mfu" not in step  # nobody has said what this machine can do


@pytest.mark.slow
def test_all_columns_of_seconds_sum_to_the_seconds_of_the_run(run):
    for name in ("ledger.csv", "metrics.csv"):
        rows = rows_of(run[0] / name)
        times = [
            {n: float(x) for n, x in row.items() if n.startswith("time/") and x} for row in rows
        ]
        totals = [row.pop("time/seconds") for row in times]
        sums = [sum(v for n, v in row.items() if n not in RATES) for row in times]
        if name == "metrics.csv":  # of each step alone
            sums = [sum(sums[: i + 1]) for i in range(len(sums))]
        assert sums == pytest.approx(totals, abs=1e-6)


@pytest.mark.slow
def test_the_summary_says_what_pilots_cost_in_seconds(run):
    summary = json.loads((run[0] / "summary.json").read_text())
    spent = rows_of(run[0] / "ledger.csv")[-1]
    pilots = sum(float(v) for n, v in spent.items() if n.startswith("time/") and "/pilot" in n)
    whole = float(spent["time/seconds"])
    assert summary["pilot_seconds_share"] == pytest.approx(pilots / whole, rel=0.3)
    assert summary["pilot_share"] == 16 / 32
    assert 0 < summary["pilot_seconds_share"] < 1 and 0 < summary["planning_share"] < 1


@pytest.mark.slow
def test_validation_with_another_k_is_in_all_outputs(run):
    run_dir, output = run
    assert "avg@3" in output and "avg@8" not in output
    start, _ = rows_of(run_dir / "metrics.csv")
    shown = f"{100 * float(start['val/avg_at_3']):.1f}%"
    (line,) = [line for line in output.splitlines() if re.match(r" *0 ", line)]
    assert shown in line.split()
    summary = json.loads((run_dir / "summary.json").read_text())
    assert summary["val_avg_at_3_first"] == float(start["val/avg_at_3"])
    assert "Validation avg@3 went from" in output
    assert (run_dir / "checkpoints" / "best.ckpt").exists()


@pytest.mark.slow
def test_a_monitor_that_is_no_column_is_refused(tmp_path):
    told = warm.refused(tmp_path / "run", *GVM, "callbacks.checkpoint.monitor=val/avg_at_8")
    assert "callbacks.checkpoint.monitor=val/avg_at_8 is not a column of metrics.csv" in told
    assert "val/avg_at_3" in told and "val/pass_at_1" in told


class SleepyEngine:
    """Takes two seconds a call, whatever is asked of it."""

    def __init__(self, clock) -> None:
        self.clock = clock

    def generate(self, requests, params, version, on_response=None):
        self.clock.sleep(2.0)
        responses = Responses(requests, on_response)
        for index, request in enumerate(requests):
            for k in range(len(request.seeds)):
                responses.add(index, k, Response(torch.tensor([5, 6]), torch.zeros(2), False, 0))
        return responses.groups()


def test_tokens_a_second_are_by_the_slowest_rank_over_all_rounds(clock, monkeypatch):
    ledger, prompts = Ledger(), [Prompt(str(i), "q", "1", token_ids=(3, 4)) for i in range(2)]
    reward = lambda prompts, texts, truncated: [0.0] * len(prompts)  # noqa: E731
    generator = RolloutGenerator(
        SleepyEngine(clock),
        as_reward(reward),
        load_tokenizer("tiny"),
        SamplingParams(),
        ledger,
        ProgressBars(False),
        0,
    )
    alone = generator.generate(prompts, [2, 1], "train", 0)
    assert ledger.phases["sampling/train"] == alone.sampling_seconds == 2
    slower = lambda part: (replace(part[0].at([]), sampling_seconds=7.0), [])  # noqa: E731
    monkeypatch.setattr(draw, "all_gather", lambda part: [part, slower(part)])
    beside = generator.generate(prompts, [2, 1], "train", 1)
    assert beside.sampling_seconds == 7
    assert concatenate([alone, beside]).sampling_seconds == alone.sampling_seconds + 7
    assert ledger.phases["sampling/train"] == 4  # its own


@pytest.mark.parametrize(("last", "lines"), [(0.5, 0), (0.25, 1)])
def test_validation_reward_equal_to_accuracy_is_not_printed(last, lines, tmp_path):
    rows = f"rollout_step,val/avg_at_8,val/reward\n0,0.0,0.0\n1,,\n2,0.5,{last}\n"
    (tmp_path / "metrics.csv").write_text(rows)
    scores = {name: history.scores for name, history in validation_scores(tmp_path).items()}
    assert scores == {"val/reward": [0.0, last], "val/avg_at_8": [0.0, 0.5]}
    figures = {"val_reward_first": 0.0, "val_reward_last": last}
    assert len(reward_line(figures, *scores["val/avg_at_8"])) == lines
    assert reward_line({}, 0.0, 0.5) == []  # of an older run


def test_run_without_progress_ends_with_its_cause(tmp_path):
    (tmp_path / "config.yaml").write_text("seed: 0\n")
    for accuracy, cause in ((1, "no training signal"), (0, "algo=sft")):
        rows = f"rollout_step,reward,accept_rate,degenerate_groups\n1,{accuracy},{accuracy},1\n"
        (tmp_path / "metrics.csv").write_text(rows)
        assert cause in str(RunReport(tmp_path).advice())
    for phase in ("other", "sampling/val"):  # neither is why a run does not improve
        rows = f"rollout_step,time/{phase},time/training\n1,9,1\n"
        (tmp_path / "metrics.csv").write_text(rows)
        assert RunReport(tmp_path).advice() is None


def test_summary_names_the_policy_only_if_there_is_one(tmp_path):
    figures = json.loads((FIXTURES / "format_3" / "summary.json").read_text())
    assert "policy/" not in "".join(paragraph(figures, tmp_path, "val/avg_at_2", None))
    (tmp_path / "policy").mkdir()
    assert "load the policy from policy/" in "".join(
        paragraph(figures, tmp_path, "val/avg_at_2", None)
    )


def test_summary_counts_applied_and_skipped_updates(tmp_path):
    figures = json.loads((FIXTURES / "format_3" / "summary.json").read_text())
    figures |= {"updates": 15, "ledger": {"skipped/empty": 2, "skipped/non_finite": 1}}
    lines = paragraph(figures, tmp_path, "val/avg_at_2", None)
    assert "15 updates (3 more skipped)" in "".join(lines)
