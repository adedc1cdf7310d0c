"""`python -m rlzoo report`: the data of the page, the diagnosis, and the comparison of runs."""

import csv
import json
import re
import shlex
import shutil
from pathlib import Path

import pyarrow as pa
import pyarrow.parquet as pq
import pytest

from rlzoo.errors import UserError
from rlzoo.evaluation.report import __main__ as command
from rlzoo.evaluation.report.comparison.metrics import benchmark_metrics
from rlzoo.evaluation.report.comparison.results import Benchmark, Result
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.html import (
    accuracy_bin,
    calibration,
    count_by_reward,
    explained_budgets,
    page_title,
    provenance,
)
from rlzoo.evaluation.report.objective import objective
from rlzoo.evaluation.report.responses import token_decoder
from rlzoo.evaluation.report.runs import (
    Run,
    differing_settings,
    read_run,
    run_labels,
)
from rlzoo.evaluation.report.stored_files import stored_file
from rlzoo.logs.loggers import RESTARTED, REWARD_RESTARTED
from rlzoo.logs.panels import filled_panels
from rlzoo.models.loading import TINY
from tests.evaluation.report.generated import page_data, write_run
from tests.helpers import number_run, warm

OPTIONS = ("val_every=1", "logger=csv")


@pytest.fixture(scope="module")
def runs(tmp_path_factory: pytest.TempPathFactory) -> list[Path]:
    """GRPO in two seeds, the second with its page, and GVM-RAFT++."""
    folder = tmp_path_factory.mktemp("report")
    warm.passed(folder / "a", *OPTIONS)
    warm.passed(folder / "b", *OPTIONS, "seed=1", "report=true")
    warm.passed(folder / "c", *OPTIONS, "algo=raft_pp", "sampler=gvm", "sampler.pilots=1")
    return [folder / name for name in "abc"]


@pytest.mark.slow
def test_every_run_leaves_a_page_of_itself(runs):
    data = page_data(runs[1] / "report.html")
    assert (runs[1] / "learning.png").exists()
    assert not [*runs[0].glob("*.html"), *runs[0].glob("*.png")], "report=false"
    (run,) = data["runs"]
    rows = list(csv.DictReader(open(runs[1] / "metrics.csv")))
    assert run["metrics"]["responses"] == [float(row["responses"]) for row in rows]
    assert data["compare"] is None and "seed 1" in data["about"]
    assert "commit" in data["provenance"][0] and "seed=1" in data["provenance"][1]
    assert {"Accuracy", "Entropy", "Speed"} <= {p["title"] for p in data["panels"]}
    page = (runs[1] / "report.html").read_text()
    assert "<title>GRPO, uniform, tiny, arithmetic</title>" in page
    rollouts = run["rollouts"]
    assert len(rollouts["rows"]) == 32 and rollouts["description"].startswith("32 of 32")
    row = rollouts["rows"][0]
    assert row["step"] == 1, "as in metrics.csv and on the terminal"
    tokens = [rollouts["vocabulary"][str(i)] for i in row["response_ids"]]
    assert "".join(tokens) == row["response"]
    assert len(tokens) == len(row["sampler_logprobs"]) == len(row["logprob_gap"])
    assert max(map(abs, row["logprob_gap"])) < 0.001
    assert sum(map(sum, run["budgets"]["responses"].values())) == 32
    validated = {(row["step"], row["prompt_id"]) for row in rollouts["validated"]}
    questions = {id_ for _, id_ in validated}
    assert validated == {(step, id_) for step in (0, 2) for id_ in questions} and questions
    assert questions <= rollouts["prompts"].keys()
    assert sum(run["token_use"].values()) == pytest.approx(1)
    assert {"generation", "training", "validation"} <= run["seconds"].keys()


@pytest.mark.slow
def test_several_runs_are_compared_by_their_differing_settings(runs, tmp_path, capsys):
    command.main([*map(str, runs), "--out", str(tmp_path / "page.html")])
    comparison = page_data(tmp_path / "page.html")["compare"]
    head, first, second, _ = comparison["parts"][0]["rows"]
    assert (first[:2], second[:2]) == (["grpo, uniform", "2"], ["raft_pp, gvm", "1"])
    assert head[2] == "validation\navg@2, %" and "–" in first[2]
    settings = comparison["differences"]
    assert settings["sampler"] == ["uniform", "uniform", "gvm"]
    assert not any(key.endswith(("seed", "run_dir")) for key in settings)
    assert not any(key.startswith(("sampler.", "algo.")) for key in settings)
    assert comparison["interval"] == "range of two seeds"
    assert (tmp_path / "page.html").stat().st_size < 15e6


DAMAGE = {
    "cut short": lambda content: content[: len(content) // 2],
    "empty": lambda content: b"",
    "another file": lambda content: b"<html>404</html>",
    "with a hole": lambda content: (
        content[:200] + bytes(len(content) // 2) + content[200:][len(content) // 2 :]
    ),
}


@pytest.mark.slow
@pytest.mark.parametrize(
    "pattern, kind",
    [
        ("rollouts/step_*0", "with a hole"),
        ("rollouts/pilots*", "cut short"),
        ("budgets/*", "empty"),
        *(("*/*", kind) for kind in DAMAGE),
    ],
)
def test_damaged_files_are_left_out_and_named(runs, tmp_path, pattern, kind):
    run = shutil.copytree(runs[2], tmp_path / "run")
    damaged = [*run.glob(f"{pattern}.parquet")]
    for path in damaged:
        path.write_bytes(DAMAGE[kind](path.read_bytes()))
    command.main([str(run)])
    (page,) = page_data(run / "report.html")["runs"]
    (finding,) = [x for x in page["findings"] if x["title"] == "Some files are corrupted"]
    assert all(f"{path.parent.name}/{path.name}" in finding["evidence"] for path in damaged)
    steps = {row["step"] for row in page["rollouts"]["rows"]}
    assert steps == {"rollouts/step_*0": {2}, "*/*": set()}.get(pattern, {1, 2})
    assert page["budgets"]["steps"] == sorted(steps)


@pytest.mark.slow
def test_reward_without_verdicts_is_reported_as_number(tmp_path):
    run = number_run.train(tmp_path / "run", kl_coef=0.05, max_response_tokens=4)
    command.main([str(run)])
    data = page_data(run / "report.html")
    assert data["panels"][0]["title"] == "Reward"
    (panel,) = [panel for panel in data["panels"] if panel["title"] == "KL"]
    assert panel["columns"]["ref_kl"] == "to the initial model"
    (page,) = data["runs"]
    assert (page["score"], page["has_verdicts"]) == ("val/reward", False)
    text = json.dumps([page["findings"], page["budgets"], data["panels"]])
    assert not re.search("wrong|no answer|not improved|correct", text)
    counts = page["budgets"]["responses"]
    assert [sum(step) for step in zip(*counts.values(), strict=True)] == [16, 16, 16]
    with pytest.raises(UserError, match="no correctness labels"):
        objective(run)


@pytest.mark.slow
@pytest.mark.parametrize("kind", ["png", "svg", "csv", "latex"])
def test_figures_and_tables_for_papers(kind, runs, tmp_path, capsys):
    out = tmp_path / f"out.{kind}"
    command.main([*map(str, runs), "--format", kind, "--against", "tokens", "--out", str(out)])
    assert capsys.readouterr().out.strip() == str(out)
    content = out.read_bytes()
    begins = {"png": b"\x89PNG", "svg": b"<?xml", "csv": b"variant,", "latex": rb"\begin{tabular}"}
    assert content.startswith(begins[kind]) and len(content) > 100


def test_no_panel_repeats_another_or_is_a_flat_line():
    run = {"accept_rate": [None, 0.5, 0.75], "val/avg_at_8": [0.25, None, 0.5]}
    run |= {"budget/mean": [None, 8.0, 8.0], "entropy": [None, 0.3, 0.2]}
    equal = run | {"reward": run["accept_rate"], "val/reward": run["val/avg_at_8"]}
    assert [panel.title for panel in filled_panels([equal])] == ["Accuracy", "Entropy"]
    other = equal | {"reward": [None, 0.6, 0.8], "budget/mean": [None, 8.0, 9.0]}
    titles = [panel.title for panel in filled_panels([equal, other])]
    assert titles == ["Accuracy", "Reward", "Entropy", "Responses per prompt"]
    first = {"accept_rate": [0.0], "reward": [0.5], "entropy": [0.2]}
    assert len(filled_panels([first])) == 3, "a single step is no flat line"


def test_a_folder_that_is_no_run_directory_is_a_user_error(tmp_path):
    with pytest.raises(UserError, match="is not a run directory"):
        read_run(tmp_path)


def test_an_evaluation_is_reported_as_one(tmp_path):
    (tmp_path / "config.yaml").touch()
    (tmp_path / "responses" / "suite=gsm8k").mkdir(parents=True)
    with pytest.raises(UserError, match="is an evaluation.*figures.txt.*compare="):
        read_run(tmp_path)


def make_run(**columns: list[float]) -> Run:
    """A run with these columns and without files."""
    rows = max(map(len, columns.values()), default=1)
    defaults = {
        "rollout_step": [*range(rows)],
        "responses": [256.0 * i for i in range(rows)],
        "val/avg_at_8": [0.3] + [0.6] * (rows - 1),
    }
    return Run(Path("nowhere"), {}, {}, {}, defaults | columns)


PROBLEMS = {
    "Almost no responses are correct": {"accept_rate": [0.0] * 9},
    "Updates are too large": {"approx_kl": [0.01, 0.3]},
    "Responses are truncated": {"truncated": [0.0, 0.4, 0.5], "length/mean": [50.0, 90.0, 96.0]},
    "Most groups have no training signal": {
        "degenerate_groups": [0.9] * 5,
        "accept_rate": [0.9] * 5,
    },
    "The engine and trainer are often idle": {
        "time/idle_share": [0.75],
        "time/sampling/train": [10.0],
    },
    "Generating pilot rollouts is slow": {"time/sampling/pilot": [9.0], "time/training": [5.0]},
    "Responses are unverifiable": {"unverifiable": [0.2] * 5},
    "Gradients are NaN or infinite": {"skipped/non_finite": [0.0, 3.0], "updates": [4.0, 8.0]},
    "The entropy has collapsed": {"entropy": [0.3] + [0.001] * 6},
    "Checkpointing is slow": {"time/checkpointing": [9.0, 9.0], "time/training": [5.0, 5.0]},
    "Validation has not improved": {"val/avg_at_8": [0.5, 0.4]},
    "Validation peaked earlier": {"val/avg_at_8": [0.3, 0.8, 0.5], "val/stderr": [0.02] * 3},
}


def make_number_run(**columns: list[float]) -> Run:
    """A run whose reward is only a number."""
    run = make_run(**{"val/reward": [0.4, 0.9], "reward": [0.4, 0.9]} | columns)
    del run.metrics["val/avg_at_8"]
    return run


NUMBER_PROBLEMS = {
    "The reward has not risen": {"val/reward": [0.5, 0.4]},
    "The reward peaked earlier": {"val/reward": [0.3, 0.8, 0.5], "val/stderr": [0.02] * 3},
    "The reward has risen": {},
    "Responses are unverifiable": {"unverifiable": [0.2, 0.2]},
    "Most groups have no training signal": {"degenerate_groups": [0.9, 0.9]},
}


@pytest.mark.parametrize("title", NUMBER_PROBLEMS)
def test_findings_without_verdicts_mention_no_correctness(title):
    findings = {f.title: f for f in diagnose(make_number_run(**NUMBER_PROBLEMS[title]))}
    assert title in findings
    assert not re.search("wrong|correct|answer|improved", str(findings))


def test_end_token_is_first_suspect_if_no_response_ends():
    columns = {"truncated": [1.0] * 5, "length/mean": [96.0] * 5, "accept_rate": [0.0] * 5}
    (first, *others) = diagnose(make_run(**columns))
    assert first.title == "Responses never finish"
    assert 0 < first.fix.index("end token") < first.fix.index("max_response_tokens")
    assert "max_response_tokens" not in str(others)


def test_texts_that_all_end_at_the_limit_are_no_problem():
    run = make_number_run(truncated=[0.9, 1.0], **{"length/mean": [24.0, 24.0]})
    assert [finding.title for finding in diagnose(run)] == ["The reward has risen"]


@pytest.mark.parametrize("title", PROBLEMS)
def test_each_problem_is_detected_with_evidence_and_a_fix(title):
    findings = {finding.title: finding for finding in diagnose(make_run(**PROBLEMS[title]))}
    assert title in findings and findings[title].fix
    assert re.search(r"\d", findings[title].evidence), "no figure behind it"


def test_a_run_without_problems_has_one_good_finding():
    (finding,) = diagnose(
        make_run(accept_rate=[0.3, 0.5], entropy=[0.3, 0.2], truncated=[0.0, 0.0])
    )
    assert finding.level == "good" and "30.0% to 60.0%" in finding.evidence


def test_equal_rewards_with_advantages_are_no_problem():
    run = make_run(degenerate_groups=[1.0] * 3, wasted_tokens=[0.0] * 3)
    assert [finding.level for finding in diagnose(run)] == ["good"]


def test_cause_of_a_collapse_comes_before_small_findings():
    columns = {"approx_kl": [0.01, 0.3], "val/stderr": [0.05, 0.05], "time/sampling/val": [9, 9]}
    findings = diagnose(make_run(**columns, **{"val/avg_at_8": [0.383, 0.125]}))
    titles = ["Updates are too large", "Validation has fallen", "Validation is slow"]
    assert [finding.title for finding in findings] == titles


def test_learning_rate_is_named_once():
    first = {"lr": 1e-3, "algo.lr": None, "algo.optimizer.lr": 1e-3}
    second = {"lr": 1e-3, "algo.lr": 1e-4}
    assert make_labels(("grpo", first), ("grpo", second)) == ["lr=0.001", "lr=0.0001"]


def test_tokens_are_shown_with_the_tokenizer_of_the_run(tmp_path):
    text = (TINY / "tokenizer.json").read_text()
    tokens = json.loads(text)["model"]["vocab"]
    swapped = json.loads(text)
    swapped["model"]["vocab"] |= {"1": tokens["2"], "2": tokens["1"]}
    shutil.copytree(TINY, tmp_path / "other")
    (tmp_path / "other" / "tokenizer.json").write_text(json.dumps(swapped))
    for tokenizer, expected in ((None, "1"), (str(tmp_path / "other"), "2")):
        run = make_run()._replace(config={"model.path": "tiny", "tokenizer": tokenizer})
        assert token_decoder(run)([tokens["1"]]) == expected


def test_a_run_from_python_has_the_names_of_its_choices():
    config = {
        "algo._target_": "rlzoo.algos.GRPO",
        "sampler._target_": "rlzoo.samplers.GVMBudgets",
        "model.path": "Qwen/Qwen2.5-0.5B",
        "data._target_": "rlzoo.data.tasks.arithmetic.ArithmeticPrompts",
    }
    run = make_run(reward=[0.0])._replace(config=config)
    assert page_title([run]) == "GRPO, gvm, Qwen2.5-0.5B, arithmetic"


def test_a_budget_is_explained_by_the_estimates_of_its_sampler():
    columns = {"prompt_id": ["a", "b"], "budget": [0, 16], "accept_rate": [0.0, 0.4]}
    rows = explained_budgets(pa.table(columns), {"b": {"question": "1 + 1?"}})
    assert rows == [
        [16, "predicted pass rate 0.40", "1 + 1?"],
        [0, "predicted pass rate 0.00", "a"],
    ]


def make_labelled(*runs: tuple[str, dict]) -> list[Run]:
    """Runs of these algorithms with these columns."""
    return [make_run(**columns)._replace(summary={"algo": algo}) for algo, columns in runs]


def make_labels(*runs: tuple[str, dict]) -> list[str]:
    """Of runs of these algorithms and settings."""
    made_runs = [
        run._replace(config=config | {"run_dir": ".", "seed": i, "log": "./log"})
        for i, (run, (_, config)) in enumerate(
            zip(make_labelled(*((algo, {}) for algo, _ in runs)), runs, strict=True)
        )
    ]
    return run_labels(made_runs)


def test_runs_with_other_settings_do_not_share_a_label():
    grpo = {"lr": 1e-4, "algo.kl_coef": 0.0, "algo.optimizer.lr": 1e-4}
    labels = make_labels(
        ("grpo", grpo), ("grpo", grpo | {"algo.kl_coef": 0.1}), ("raft", {"lr": 1e-4})
    )
    assert labels == ["grpo, kl_coef=0.0", "grpo, kl_coef=0.1", "raft, kl_coef=None"]
    assert make_labels(("grpo", {"lr": 1e-4}), ("grpo", {"lr": 3e-4})) == ["lr=0.0001", "lr=0.0003"]
    grid = [dict(zip("abcde", map(int, f"{i:05b}"), strict=True)) for i in range(32)]
    assert len({*make_labels(*(("grpo", config) for config in grid))}) == 32  # more than four keys


def test_defaults_of_other_settings_do_not_name_a_run():
    shared = {"datamodule.max_response_tokens": 24, "algo.max_response_tokens": 24}
    first = shared | {"sizes.max_response_tokens": 24, "algo.kl_coef": 0.0}
    second = shared | {"sizes.max_response_tokens": 3072, "algo.kl_coef": 0.05}
    assert make_labels(("grpo", first), ("grpo", second)) == ["kl_coef=0.0", "kl_coef=0.05"]


def test_runs_from_python_with_other_data_have_other_names():
    """`rlzoo.train` writes rows to a file in the run directory, named by their content."""
    runs = [
        make_run()._replace(
            summary={"data": "file"},
            config={"run_dir": name, "data.path": f"{name}/inputs/{data}", "log": f"{name}/log"},
        )
        for name, data in (("a", "data-1"), ("b", "data-1"), ("c", "data-2"))
    ]
    assert run_labels(runs[:2]) == ["equal settings"] * 2
    assert run_labels(runs[1:]) == ["path=inputs/data-1", "path=inputs/data-2"]
    runs[2].summary["model"] = "other"
    assert run_labels(runs[1:]) == ["none, path=inputs/data-1", "other, path=inputs/data-2"]


def test_copies_of_a_setting_count_once():
    first = {"lr": 1e-4, "algo.optimizer.lr": 1e-4, "engine.vllm.path": "a", "model.path": "a"}
    second = first | {"algo.optimizer.lr": 3e-4}  # lr has no effect
    third = {"lr": 5e-4, "algo.optimizer.lr": 5e-4, "engine.vllm.path": "b", "model.path": "b"}
    runs = [make_run()._replace(config=config) for config in (first, second, third)]
    settings = differing_settings(runs)
    assert settings == {"model": ["a", "a", "b"], "lr": [1e-4, 3e-4, 5e-4]}


def test_responses_are_counted_in_quarters_of_all_rewards(tmp_path):
    paths = [tmp_path / "0.parquet", tmp_path / "1.parquet"]
    for path, rewards in zip(paths, ([0.1, 0.2, 0.3, 0.5], [0.4, 0.6, 0.7, 0.8]), strict=True):
        columns = {"reward": [*rewards, 0.0], "verdict": [None] * 4 + ["unverifiable"]}
        pq.write_table(pa.table(columns), path)
    assert count_by_reward([*map(stored_file, paths)]) == {
        "below 0.275": [2, 0],
        "0.275 to 0.45": [1, 1],
        "0.45 to 0.625": [1, 1],
        "0.625 or more": [0, 2],
    }


def test_groups_are_binned_by_their_accuracy():
    assert [accuracy_bin(correct, 8) for correct in (0, 1, 3, 4, 7, 8)] == [0, 1, 1, 2, 2, 3]
    assert calibration([(0.11, 0.0), (0.19, 1.0), (1.0, 1.0)]) == [[0.15, 0.5, 2], [1.0, 1.0, 1]]


def test_list_of_data_files_names_the_run():
    run = Run(Path("run"), {"data.path": ["sets/add.jsonl", "mul.jsonl"]}, {}, {}, {})
    assert run.choices["data"] == "add.jsonl + mul.jsonl"


def test_title_names_model_and_file_after_the_run_too():
    config = {"data.path": "sets/add.jsonl", "model.path": "org/Model-7B"}
    running = Run(Path("run"), config, {}, {}, {})
    ended = running._replace(summary={"data": "file", "model": "hf"})
    assert ended.title_names == running.title_names
    assert running._replace(summary={"data": "gsm8k"}).title_names["data"] == "gsm8k"


@pytest.mark.parametrize(
    ("errors", "level"), [([0.07, 0.07], "good"), ([0.08, 0.08], "watch"), ([None, None], "watch")]
)
def test_gain_within_the_intervals_is_not_called_good(errors, level):
    (finding,) = diagnose(make_run(**{"val/avg_at_8": [0.3, 0.6], "val/stderr": errors}))
    assert finding.level == level


@pytest.mark.parametrize(
    ("scores", "errors"),
    [
        ([0.400, 0.410, 0.406], [0.02] * 3),
        ([0.400, 0.410, 0.399], [0.02] * 3),
        ([0.0, 7 / 30, 3 / 30], [0.0, 0.079, 0.056]),
        ([0.0, 4 / 30], [0.0, 0.063]),
        ([4 / 30, 0.0], [0.063, 0.0]),
        ([26 / 30, 1.0], [0.063, 0.0]),
    ],
)
def test_noise_is_neither_gain_nor_loss(scores, errors):
    columns = {"val/avg_at_8": scores, "val/stderr": errors, "approx_kl": [0.02]}
    (finding,) = diagnose(make_run(**columns))
    assert finding.level != "good" and not finding.is_cause


def test_advice_names_no_setting_that_only_some_algorithms_use():
    fixes = [x.fix for columns in PROBLEMS.values() for x in diagnose(make_run(**columns))]
    assert not re.search(r"algo\.|sampler=|best\.ckpt", str(fixes))


def test_score_is_that_of_the_latest_k():
    run = make_run(**{"val/avg_at_8": [0.1, None, 0.3], "val/avg_at_4": [None, 0.2, None]})
    assert run.history().final() == 0.3


@pytest.mark.parametrize(
    "columns",
    [
        {"val/avg_at_8": [0.4, 0.1], "val/stderr": [0.03] * 2, "val/reward": [0.4, 5.0]},
        {"accept_rate": [0.4, 0.1], "num_groups": [64] * 2, "reward": [0.4, 5.0]},
    ],
)
def test_replaced_reward_has_not_risen(columns):
    assert "reward rose" in str(diagnose(make_run(**columns)))
    assert "reward rose" not in str(diagnose(make_run(**columns, **{REWARD_RESTARTED: [None, 1]})))


def test_unfinished_seed_belongs_to_its_variant():
    running = make_run()._replace(config={"model.path": "org/Model", "data.path": "a.jsonl"})
    ended = running._replace(summary={"model": "hf", "data": "file"})
    assert run_labels([running, ended]) == ["equal settings"] * 2


def test_page_is_valid_json_with_infinite_settings(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.evaluation.report.html.plotly", str)
    for name in ("1.0", ".inf"):
        run = write_run(tmp_path / f"clip{name}", 0, [0.1, 0.5])
        (run / "config.yaml").write_text(f"clip: {name}")
    command.main([str(tmp_path), "--out", str(tmp_path / "page.html")])
    assert page_data(tmp_path / "page.html")["compare"]["differences"]["clip"] == ["Infinity", 1]


@pytest.mark.slow
def test_panels_follow_the_flags(tmp_path, monkeypatch):
    monkeypatch.chdir(tmp_path)
    for name in ("a", "b", "c"):
        run = write_run(Path(name, "run"), 0, [])
        (run / "metrics.csv").write_text("rollout_step,responses,updates,accept_rate\n1,0,4,0.5\n")
    command.main(["Ours=a", "b", "c", "--panels", "--format", "svg", "--out", "lr0.1"])
    text = Path("lr0.1").read_text()
    assert all(f"<!-- {label}" in text for label in ("Ours:", "b:", "c:", "updates"))
    with pytest.raises(UserError, match="--against tokens"):
        command.main(["a", "--format", "svg", "--against", "tokens"])


def test_only_a_page_can_be_watched():
    with pytest.raises(UserError, match="--watch"):
        command.parse_arguments(["run", "--watch", "--format", "png"])


def test_extension_of_output_chooses_default_format():
    kinds = {
        "a.png": "png",
        "a.PDF": "pdf",
        "a.tex": "latex",
        "table.md": "markdown",
        "lr0.1": "html",
    }
    for out, kind in kinds.items():
        assert command.parse_arguments(["run", "--out", out]).format == kind
        assert command.parse_arguments(["run", "--out", out, "--format", "csv"]).format == "csv"


@pytest.mark.parametrize("folders", [("0", "1"), ("cosine", "linear"), ("runs/a", "runs/b")])
def test_names_of_folders_do_not_change_differing_settings(folders):
    runs = [
        make_run()._replace(
            config={"run_dir": x, "save_dir": x, "out": x, "devices": 1, "schedule": schedule},
            environment={"follow_run_dir": ["out"]},
        )
        for x, schedule in zip(folders, ("cosine", "linear"), strict=True)
    ]
    assert differing_settings(runs) == {"schedule": ["cosine", "linear"]}


def test_equal_numbers_are_one_setting():
    assert make_labels(*(("grpo", {"kl": x}) for x in (0, 0.0, 0.1))) == ["kl=0", "kl=0", "kl=0.1"]


def test_fork_may_name_its_checkpoint_from_inside_the_trunk():
    fork = {"checkpoint": "checkpoints/last.ckpt", "rollout_step": 2}
    assert make_run()._replace(environment={"fork": fork}).fork == ("last.ckpt", 2)


@pytest.mark.parametrize("mark", [RESTARTED, REWARD_RESTARTED])
def test_score_is_reward_after_resume_without_verdicts(mark):
    columns = {"val/avg_at_8": [0.1, 0.2, None, None], "val/reward": [0.1, 0.2, 3.0, 4.0]}
    run = make_run(**columns, **{mark: [None, None, 1, None]})
    assert run.history().scores == [3.0, 4.0]
    assert run.result(("a",)).k is None


def test_float32_reward_on_an_edge_is_not_below_it(tmp_path):
    columns = {"reward": pa.array([0.7] * 4, pa.float32()), "verdict": [None] * 4}
    pq.write_table(pa.table(columns), tmp_path / "0.parquet")
    file = stored_file(tmp_path / "0.parquet")
    assert count_by_reward([file]) == {"below 0.7": [0], "0.7 or more": [4]}


def test_command_on_page_can_be_pasted():
    words = ["data.path=my data.jsonl", "eval=[a,b]", "out=${run_dir}"]
    run = make_run()._replace(environment={"command": ["rlzoo", *words]})
    assert shlex.split(provenance([run])[1]) == words


def test_average_of_some_suites_names_them():
    suites = {name: Benchmark(k, {"avg": 0.5}, {}) for name, k in {"a": 4, "b": 4, "c": 1}.items()}
    notes = []
    benchmark_metrics([Result(("model",), 0, benchmarks=suites)], notes)
    assert notes == ["The average pass@4 covers only a, b."]


@pytest.mark.parametrize(
    ("columns", "advice"),
    [
        ({"val/avg_at_8": [1.0, 1.0]}, "train longer"),
        ({"val/avg_at_8": [26 / 30, 1.0], "val/stderr": [0.063, 0.0]}, "train longer"),
        ({"entropy": [0.3] + [0.001] * 6, "accept_rate": [0.3] + [1.0] * 6}, "Lower lr"),
        ({"time/idle_share": [0.75], "time/sampling/train": [0.1]}, "max_staleness"),
    ],
)
def test_advice_that_would_change_nothing_is_left_out(columns, advice):
    assert advice not in str(diagnose(make_run(**columns)))


@pytest.mark.parametrize(
    "change",
    [
        {"config": {"datamodule.max_staleness": 1}},
        {"environment": {"staleness_obstacle": "rounds"}},
    ],
)
def test_staleness_is_advised_only_where_it_can_be_set(change):
    run = make_run(**PROBLEMS["The engine and trainer are often idle"])
    assert "max_staleness" not in str(diagnose(run._replace(**change)))


def test_reward_that_only_ranks_is_not_judged_by_its_mean():
    columns = dict.fromkeys(("val/reward", "reward", "reward/rank"), [0.5, 0.5 + 1e-8, 0.5])
    assert diagnose(make_number_run(**columns)) == []


def test_part_that_skips_a_step_can_gain_most():
    columns = {"accept_rate": [0.9] * 4 + [0.1] * 4, "num_groups": [64] * 8, "reward": [*range(8)]}
    run = make_run(**columns, **{"reward/a": [None, *range(7)]})
    config = {"reward.parts.a._target_": "a.a", "reward.parts.a.weight": 1.0}
    assert "`a` increased the most" in str(diagnose(run._replace(config=config)))
