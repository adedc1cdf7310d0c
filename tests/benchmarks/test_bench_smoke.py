"""Every `rlzoo bench NAME` at its smallest size: it runs, and prints the figures it promises."""

import json
import logging
import time
from argparse import Namespace
from collections.abc import Iterator
from pathlib import Path
from types import SimpleNamespace

import pytest

from rlzoo.errors import UserError
from rlzoo.launch.process_state import LIBRARIES
from rlzoo.loop import RolloutLoop
from rlzoo_bench import __main__ as command
from rlzoo_bench.helpers import _runs
from rlzoo_bench.rewards import gold
from rlzoo_bench.runs import disk, trial
from rlzoo_bench.training import mfu, old_logprobs
from rlzoo_bench.versions import main_job, start
from tests.helpers import forked, warm
from tests.simulated_gpu.replays import save_family

pytestmark = [pytest.mark.slow, pytest.mark.usefixtures("forked_commands")]


@pytest.fixture(autouse=True)
def log_levels() -> Iterator[None]:
    """Restores what a bench sets in this process, which runs other tests later."""
    levels = {name: logging.getLogger(name).level for name in LIBRARIES}
    with warm.process_kept():
        yield
    for name, level in levels.items():
        logging.getLogger(name).setLevel(level)


@pytest.fixture
def warm_runs(monkeypatch):
    """The runs of `_runs.rows_of` happen in this process, with short responses."""

    def run(command, **_):
        (_, _, _, folder, *overrides) = command
        outcome = warm.run(Path(folder.removeprefix("run_dir=")), *overrides)
        assert outcome.code == 0, outcome.output
        return SimpleNamespace(returncode=outcome.code, stdout=outcome.output)

    monkeypatch.setattr(_runs, "subprocess", SimpleNamespace(run=run, PIPE=None, STDOUT=None))


def figures(name, capsys, *arguments: str) -> dict[str, object]:
    command.main([name, *arguments])
    return json.loads(capsys.readouterr().out.splitlines()[-1])


@pytest.mark.heavy
def test_checkpoints(capsys):
    result = figures("checkpoints", capsys, "--trained", "tiny", "--identified", "tiny")
    assert result["resumes_equal"] and result["checkpoint_mb"] <= 4 * result["adapter_mb"]
    assert (result["first"]["files_hashed"], result["second"]["files_hashed"]) == (1, 0)


@pytest.mark.deepspeed
@pytest.mark.sweep("lora_with_base")
@pytest.mark.parametrize("case", disk.CASES)
def test_disk(case, capsys):
    ratios = figures("disk", capsys, "--cases", case, "--width", "256", "--layers", "4")
    assert ratios == pytest.approx(dict.fromkeys(ratios, 1), rel=0.1) and len(ratios) == 3


def test_release(capsys, monkeypatch):
    monkeypatch.setattr("rlzoo.algos.base.module.is_wide", lambda model: True)
    result = figures("release", capsys, "--model", "tiny", "--runs", "1")
    assert result["freed"] == [True] and result["passed"]


def test_comparison(capsys):
    shares = figures("comparison", capsys, "--seeds", "3", "--repetitions", "10")["3"]
    assert shares["difference_covered"] > 0.5 > shares["equal_p_below_0.05"]


@pytest.mark.heavy
def test_long_runs(capsys):
    sizes = ("--steps", "4", "--prompts", "2", "--tokens", "8", "--shaped")
    costs = figures("long_runs", capsys, *sizes)
    assert [*costs] == ["report", "refresh", "why", "rollouts", "study"]
    assert 0 < costs["rollouts"]["peak_mb"] < costs["report"]["peak_mb"]


def test_sampling(capsys):
    sizes = ("--shape", "1m", "--responses", "16", "--longest", "12", "--repeats", "1")
    found = figures("sampling", capsys, *sizes)
    assert found["tokens_per_second_ratio"] > 0 and 0 < found["outside_share"] < 1
    assert 0 < found["peak_bytes"] and 0 < found["generate_peak_bytes"]
    assert {"step_ms", "trunk_ms", "head_ms", "draw_ms", "rest_ms"} < set(found)


def test_servers(capsys):
    result = figures("servers", capsys, "--responses", "8", "--tokens", "100", "--rounds", "1")
    assert result["step_tokens"] == 800 and 2 < result["bytes_per_parameter"] < 2.1
    assert result["update_ratio"] > 0


@pytest.mark.heavy
def test_state_cache(capsys):
    result = figures("state_cache", capsys, "--tokens", "16", "--repeats", "1")
    assert result["speedup"] > 1.5 and result["logprob_gap"] < 1e-4


def test_start_checks(capsys):
    found = figures("start_checks", capsys, "--model", "tiny", "--formats", "bfloat16")
    assert 0 < found["bfloat16"]["fast_paths"] < found["bfloat16"]["total"]


@pytest.mark.heavy
def test_dataset(capsys):
    found = figures("dataset", capsys, "--rows", "2048")
    starts = [found[f"{kind}_{n}"] for kind in ("jsonl", "parquet") for n in ("first", "second")]
    assert found["open_seconds"] == max(start["open_seconds"] for start in starts) > 0
    assert found["resident_mb"] > 0


@pytest.mark.heavy
def test_absurd_rows(capsys):
    found = figures("absurd_rows", capsys, "--only", "run/jsonl/nesting|config/yaml/aliases")
    assert found["run/jsonl/nesting"]["has_cause"] and found["config/yaml/aliases"]["has_cause"]
    assert found["seconds"] > 0 and found["resident_mb"] > 0


def test_mixture(capsys):
    sizes = ("--prompts", "32", "--samplers", "auto")
    found = figures("mixture", capsys, "--first", "arithmetic", "--second", "arithmetic", *sizes)
    assert found["largest_gap"] < 100 / 32 and found["auto"]["responses"]["first"] == 50


@pytest.mark.heavy
def test_peak(capsys):
    """Of a model so small that the forecast says little; the bench itself is of 25M parameters."""
    found = figures("peak", capsys, "--shape", "1m", "--tokens", "1024", "--cases", "float32")
    assert set(found["peak_over_forecast"]) == {"float32"}
    assert 0.5 < found["worst"] < 1.5


@pytest.mark.heavy
def test_mfu(capsys, monkeypatch):
    steps = []
    close = mfu.Worker.close

    def record(worker):
        steps.extend(worker.steps)
        close(worker)

    monkeypatch.setattr(mfu.Worker, "close", record)
    monkeypatch.setattr(mfu, "SIDE", 256)
    sizes = ("--shape", "1m", "--responses", "8", "--limit", "8", "--repeats", "1")
    found = figures("mfu", capsys, *sizes, "--dtypes", "float32")
    step = mfu.step_of(Namespace(shape="1m", responses=8, limit=8), bf16=False)
    rate = mfu.operations(step) / steps[-1]["seconds/update"]
    assert found["gflops_float32"] == pytest.approx(rate / 1e9, abs=1e-3)
    assert 0 < found["mfu_float32_low"] <= found["mfu_float32"] <= found["mfu_float32_high"]
    assert found["peak_gflops_float32"] > 0


@pytest.mark.heavy
def test_old_logprobs(capsys, monkeypatch, warm_runs):
    monkeypatch.setattr(old_logprobs, "STEPS", 2)
    monkeypatch.setitem(old_logprobs.RESPONSES, "tiny", 8)
    found = figures(
        "old_logprobs", capsys, "--policies", "tiny", "--repeats", "1", "--updates", "2"
    )
    assert found["tiny_step_ratio"] > 0 and found["tiny_scoring_seconds"] > 0
    assert {"tiny_training_ratio", "tiny_saved_seconds"} < set(found)


@pytest.mark.heavy
def test_truncation(capsys):
    sizes = ("--model", "tiny", "--tokens", "4", "--steps", "1", "--repeats", "1")
    assert max(figures("truncation", capsys, "gap", *sizes)["gap"].values()) < 1e-4
    assert figures("truncation", capsys, "time", *sizes)["time_ratio"] > 0


@pytest.mark.heavy
def test_half_precision(capsys):
    found = figures("half_precision", capsys, "--model", "tiny", "--seeds", "0", "--tokens", "4")
    assert found["float32"]["passes"] == found["rounded"]["passes"]
    assert found["float32"]["first_kl"] == [0] and 0 < found["float32"]["gap"][0] < 0.1


@pytest.mark.heavy
def test_routing_replay(capsys, tmp_path):
    options = ("--model", str(save_family(tmp_path / "model", "granitemoe")), "--seeds", "0")
    gaps = figures("routing_replay", capsys, "gap", *options, "--tokens", "4")["0"]
    assert gaps["replayed"] < 0.1 and gaps["differing"] < 0.1
    steps = figures("routing_replay", capsys, "training", *options, "--steps", "1")["0"]
    assert len(steps["reward"]) == len(steps["routing/differing"]) == 1


def test_allocators(capsys):
    found = figures("allocators", capsys, "--prompts", "400", "--repeats", "1", "--slow")
    assert found["exact"] and 0 <= found["gvm_seconds"] < 5
    assert {"neyman_seconds", "uniform_seconds", "two_rounds_seconds"} < set(found)


@pytest.mark.heavy
def test_baselines(capsys, tmp_path):
    sizes = ("--prompts", "4", "--responses", "12", "--repeats", "20", "--resamples", "5")
    folders = ("--pools", str(tmp_path / "pools"), "--out", str(tmp_path))
    found = figures("baselines", capsys, "tiny", *sizes, *folders)
    assert {f"shrunk_over_group_{n}{end}" for n in (2, 4, 8) for end in ("", "_low")} < set(found)
    assert json.loads((tmp_path / "baselines.jsonl").read_text().splitlines()[-1]) == found


def test_selection(capsys):
    found = figures("selection", capsys, "tiny", "--prompts", "4", "--overrides", "data.levels=[3]")
    assert found["predicted"] > 0 and 0 <= found["spread"] <= 0.6


@pytest.mark.heavy
def test_gradient_variance(capsys, tmp_path):
    sizes = ("--prompts", "4", "--responses", "12", "--repeats", "20", "--resamples", "5")
    folders = ("--pools", str(tmp_path / "pools"), "--out", str(tmp_path))
    found = figures("gradient_variance", capsys, "tiny", *sizes, *folders)
    for name in ("gvm_over_uniform", "gvm_over_uniform_unpaid", "neyman_over_uniform"):
        assert {name, f"{name}_low", f"{name}_high"} <= set(found)
    lines = (tmp_path / "results.jsonl").read_text().splitlines()
    assert json.loads(lines[-1]) == found and (tmp_path / "figure.png").exists()
    assert figures("gradient_variance", capsys, "tiny", *sizes, *folders) == found, "other pools"


def test_architectures(capsys):
    assert figures("architectures", capsys, "llama") == {"works": 1}


@pytest.mark.heavy
def test_busy_machine(capsys, warm_runs):
    found = figures("busy_machine", capsys, "--repeats", "1", "--busy", "0", "--responses", "4")
    assert set(found) == {"libgomp", "rlzoo", "passive"}
    assert found["libgomp"]["idle"] == 1 and found["passive"]["busy"] > 0


def test_gold(capsys, tmp_path):
    for name in gold.FILES:
        rows = [{"question": f"What is {n} + 0?", "answer": str(n)} for n in (3, 4)]
        if name in gold.JOINED:
            rows = [
                {"Body": "Add.", "Question": x["question"], "Answer": x["answer"]} for x in rows
            ]
        (tmp_path / name).parent.mkdir(exist_ok=True)
        (tmp_path / name).write_text("".join(json.dumps(row) + "\n" for row in rows))
    found = figures("gold", capsys, "--data", str(tmp_path), "--pairs", "4", "--workers", "1")
    assert (found["golds"], found["gold_right_share"]) == (2 * len(gold.FILES), 1)
    assert (found["mismatched"], found["mismatched_right"]) == (4, 0)


def test_copied_answers(capsys):
    counts = figures("copied_answers", capsys, "--arithmetic", "20", "--workers", "1")
    boxed = counts["arithmetic, boxed"]
    assert boxed["correct"] == 0 < boxed["correct_without_question"]
    assert counts["arithmetic, solution"]["correct"] == 20
    named = counts["reference, with a name"]
    assert named["rejected"] == 0 and named["cases"] > 20


def test_verdicts(capsys, tmp_path):
    labels = [
        ("0.192", "0.1919", True),
        ("46", "12 34", False),
        ("1", "1", False),
        ("1", "2", None),
    ]
    rows = [{"answer": a, "response": rf"\boxed{{{b}}}", "correct": c} for a, b, c in labels]
    (tmp_path / "labels.jsonl").write_text("\n".join(map(json.dumps, rows)))
    solutions = [{"answer": f"He needs 3*6=<<3*6=18>>18 days to rest.\n#### {x}"} for x in (18, 19)]
    (tmp_path / "solutions.jsonl").write_text("\n".join(map(json.dumps, solutions)))
    (tmp_path / "references_a.jsonl").write_text('{"answer": 7}')
    result = figures("verdicts", capsys, str(tmp_path))
    errors = {
        name: [result["labels"][f"{name}_false_{kind}"] for kind in ("accepts", "rejects")]
        for name in ("rlzoo", "rounded", "math_verify")
    }
    assert errors == {"rlzoo": [1, 2], "rounded": [1, 1], "math_verify": [2, 2]}
    assert (result["laws"]["wrong"], result["laws"]["rlzoo_false_accepts"]) == (4, 0)


def test_gpu_check(capsys, tmp_path):
    found = figures("gpu_check", capsys, "--only", "1", "--out", str(tmp_path))
    assert (found["ok"], found["failed"]) == (1, 0)
    assert json.loads((tmp_path / "gpu_check.json").read_text()) == found


@pytest.mark.heavy
def test_growth(capsys):
    found = figures("growth", capsys, "--axes", "data", "--points", "2", "--repeats", "1")
    small, large = found["seconds_data"]
    assert 10 ** found["exponent_data"] == pytest.approx(large / small, rel=0.01)


def test_long_responses(capsys):
    found = figures("long_responses", capsys, "--lengths", "40", "120", "--prompts", "2")
    short, long = found["held_bytes"]
    assert long - short == pytest.approx(8 * (90 - 30) * 16, abs=200)  # bytes of a token
    assert min(found["seconds"]) > 0


@pytest.mark.heavy
def test_logprobs(capsys):
    sizes = ("--tokens", "64", "--timed-tokens", "1024", "--width", "8", "--vocabulary", "64")
    found = figures("logprobs", capsys, *sizes, "--repeats", "1")
    assert min(found["memory_ratio"], found["time_ratio"], found["norm_time_ratio"]) > 0


def test_divergence(capsys):
    found = figures("divergence", capsys, "--tokens", "8", "--vocabulary", "64", "--top-k", "4")
    assert found["8"]["tensor_bytes"] > found["8"]["logits_bytes"] == 2048


def test_loop(tmp_path):
    """TRL has an environment of its own; test_bench_loop.py starts rlzoo's side."""
    with pytest.raises(UserError, match="run `make trl` first"):
        command.main(["loop", "--cases", "1m_float32", "--trl", str(tmp_path / "python")])


@pytest.mark.heavy
def test_main_job(capsys, monkeypatch):
    job_settings = main_job.job_settings
    sizes = [size for size in warm.SMALL if not size.startswith("sampler=")]
    sizes += ["datamodule.val_responses=8", "sampler.pilots=2", "report=false"]
    monkeypatch.setattr(main_job, "job_settings", lambda folder: job_settings(folder) + sizes)
    monkeypatch.setattr(main_job, "children_seconds", time.monotonic)  # forks are no children
    found = figures("main_job", capsys, str(warm.ROOT), "--repeats", "1")
    assert found["gain"] == found["other_gain"]
    assert 0 < found["validation_share"] == found["other_validation_share"] < 1


@pytest.mark.heavy
def test_start(capsys, monkeypatch):
    monkeypatch.setattr(start, "COMMANDS", ["grade"])
    monkeypatch.setattr(start, "children_seconds", time.monotonic)  # Forks are no children.
    found = figures("start", capsys, str(warm.ROOT), "--repeats", "1", "--engines", "transformers")
    assert found["transformers_low"] == found["transformers"] > 0 and found["help_seconds"] > 0


@pytest.mark.heavy
def test_save_memory(capsys):
    result = figures("save_memory", capsys, str(warm.ROOT), "--width", "64")
    assert [*result] == ["qwen3_5 full", "qwen3_5 lora"]
    assert all(0 <= case["this"] < 1 and case["largest_file"] > 0 for case in result.values())


@pytest.mark.heavy
@pytest.mark.linux
def test_load_memory(tmp_path):
    """A mixture on each rank would take at least as many models as there are ranks."""
    case = ("--strategies", "fsdp", "--families", "qwen3_moe", "--cases", "full")
    # The benchmark forks its ranks, which must not inherit what earlier tests left in this process.
    program = forked.Program("rlzoo", ["bench", "load_memory", *case], tmp_path / "log.txt")
    output, _ = program.communicate()
    assert program.returncode == 0, output
    assert 1 < json.loads(output.splitlines()[-1])["fsdp qwen3_moe full"] <= 2


@pytest.mark.heavy
def test_pretrained(capsys):
    gaps = figures("pretrained", capsys, "tiny", "--engine", "transformers")
    assert max(gaps["engine"], gaps["policy"], gaps["adapter"]) < 1e-3 < gaps["untrained"]


@pytest.mark.heavy
def test_step(capsys):
    found = figures("step", capsys, str(warm.ROOT), "--repeats", "1", "--model", "tiny")
    assert found["processor_seconds_low"] == found["processor_seconds"] > 0


@pytest.mark.heavy
def test_memory(capsys):
    sizes = ("--width", "64", "--layers", "1")
    found = figures("memory", capsys, *sizes, "--strategies", "ddp", "zero2", "zero3")
    exact = ("ddp_weights", "ddp_gradients", "ddp_optimizer", "zero2_weights", "zero2_optimizer")
    exact += ("zero3_optimizer",)
    assert [found[name] for name in exact] == pytest.approx([1] * len(exact), abs=0.01)
    assert 1 <= found["zero2_gradients"] < 1.1  # DeepSpeed's overhead shows in so small a model


def test_objective(capsys, tmp_path):
    warm.passed(
        tmp_path / "run", "callbacks.rollout_log.rollouts_every=1", "callbacks.validation=null"
    )
    found = figures("objective", capsys, str(tmp_path / "run"))
    assert sum(found["prompts"]) == pytest.approx(1, abs=0.01)
    assert len(found["weights"]) == len(found["rates"])
    assert (tmp_path / "run" / "objective.png").exists()


@pytest.mark.heavy
def test_overlap(capsys, warm_runs):
    sizes = ("--responses", "8", "--steps", "2", "--updates", "1", "--repeats", "1")
    with forked.forks_for_spawn():
        found = figures("overlap", capsys, *sizes)
    assert 1 < found["bound"] <= 4 / 3  # of two steps, one generation overlaps
    assert found["overlap_ratio"] > 0 and 0 < found["waiting_share"] < 1


@pytest.mark.heavy
def test_readability(capsys, monkeypatch):
    for name in ("updates", "end_step"):  # the bench replaces them
        monkeypatch.setattr(RolloutLoop, name, getattr(RolloutLoop, name))
    monkeypatch.setattr("sys.argv", [])
    found = figures("readability", capsys, "--step")
    assert 0 < found["lines of a step"] < found["lines of the core"] < found["lines"]
    assert 0 < found["modules loaded by the loop"] < found["files"]


@pytest.mark.heavy
def test_resume(capsys):
    """With this seed the kill is aimed at training, the longest phase."""
    sizes = ("trainer.devices=1", "limits.max_responses=96", "datamodule.max_response_tokens=24")
    arguments = ("--strategies", "ddp", "--kills", "1", "--seed", "0", "--overrides", *sizes)
    found = figures("resume", capsys, *arguments, "logger=csv")
    assert found["kills"] == {"ddp": 1}
    assert found["equal"] and found["control_differs"]


@pytest.mark.heavy
def test_same_metrics(capsys):
    with pytest.raises(SystemExit) as ended:
        command.main(["same_metrics", str(warm.ROOT), "grpo"])
    assert capsys.readouterr().out.splitlines()[-1] == "1 runs, 0 differences"
    assert not ended.value.code


@pytest.mark.heavy
def test_same_settings(capsys):
    with pytest.raises(SystemExit) as ended:
        command.main(["same_settings", str(warm.ROOT), "conf/experiment/gsm8k_lora.yaml"])
    last_line = capsys.readouterr().out.splitlines()[-1]
    assert last_line == "1 commands, 0 of them refused, 0 differences"
    assert not ended.value.code


@pytest.mark.heavy
def test_open_data(capsys):
    ratios = figures("open_data", capsys, str(warm.ROOT), "--rows", "256")
    assert {"plain.csv", "verl.parquet"} < ratios.keys() and min(ratios.values()) > 0


@pytest.mark.heavy
def test_host_work(capsys):
    command.main(["host_work", str(warm.ROOT), "--responses", "64", "--tokens", "800"])
    name, *figures = capsys.readouterr().out.splitlines()[-1].split()
    assert name == "all" and min(map(float, figures)) > 0


@pytest.mark.heavy
@pytest.mark.linux
def test_weight_sync(capsys):
    result = figures("weight_sync", capsys, str(warm.ROOT), "--servers", "1", "--scale", "4")
    assert 0 < result["this"]["repeated"] < result["this"]["first"]


def test_sampler(capsys):
    found = figures("sampler", capsys, "--case", "alone_transformers", "--prompts", "8")
    assert found["responses"] == 8
    assert found["differing"] == found["differing_near_ties"]


@pytest.mark.heavy
def test_scoring(capsys):
    found = figures("scoring", capsys, "--cases", "1m", "--repeats", "1")
    assert 0 <= found["waiting_share"] < 1 and found["off_over_on_1m"] > 0


def test_trial(capsys, monkeypatch, tmp_path):
    """The trial runs in this process, where it can be shortened. The measured run has its own."""
    in_own_process = trial.run

    def run(*arguments):
        if "trial=true" in arguments:
            return warm.passed(tmp_path, "trial=true")
        return in_own_process(*arguments)

    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.1)
    monkeypatch.setattr(trial, "run", run)
    found = figures("trial", capsys, *warm.SMALL)
    assert found["forecast_hours"] < 0.1  # seconds, which the trial rounds to tenths of minutes
    assert 0.2 < found["memory_ratio"] < 5


@pytest.mark.vllm
@pytest.mark.heavy
def test_episode_cache(capsys):
    sizes = ("--episodes", "32", "--turns", "5", "--cache-ratio", "3")
    result = figures("episode_cache", capsys, *sizes)
    assert 1 <= result["priority"]["times_computed"] <= 2 < result["arrival"]["times_computed"]


def test_staleness(capsys):
    sizes = ("--steps", "3", "--episodes", "8", "--median", "0.1", "--max-episodes", "12")
    result = figures("staleness", capsys, "--staleness", "0", "2", *sizes)
    assert result["2"]["same_prompts"] and result["2"]["speedup"] > 0
    assert result["0"]["peak_episodes"] <= 8 < result["2"]["peak_episodes"] <= 12
    assert result["0"]["largest_age"] == 0 < result["2"]["largest_age"] <= 2


def test_turns(capsys):
    sizes = ("--shape", "1m", "--responses", "8", "--turns", "2", "--longest", "12")
    found = figures("turns", capsys, *sizes, "--repeats", "1")
    assert found["time_ratio"] > 0 and 8 <= found["tokens"] <= 8 * 12


@pytest.mark.vllm
@pytest.mark.heavy
def test_qlora_engines_agree_and_a_killed_run_resumes(capsys):
    result = figures("qlora", capsys, "--model", "tiny", "--steps", "3")
    assert result["resumes_equal"] and result["peft_logprob_difference"] < 1e-4
    assert max(result["logprob_gap"].values()) < 1e-4
    assert result["bytes_over_bfloat16"] <= 0.3
    assert result["forecast_over_bytes"] == pytest.approx(1, rel=0.1)


def test_sampling_bias(capsys):
    sizes = ("--model", "tiny", "--responses", "8")
    found = figures("sampling_bias", capsys, "faults", *sizes, "--cases", "exact")
    assert found["exact"]["stopped"] == 0 < found["exact"]["num_tokens"][0]
