"""`trial=true` describes the run that was asked for."""

import json
import re
import time
from types import SimpleNamespace

import pytest

import rlzoo
import rlzoo.cli.trial
from rlzoo.cli.trial_callback import load_template
from rlzoo.cli.trial_result import TrialResult
from rlzoo.cli.trial_signal import Signal
from rlzoo.cli.trial_time import run_hours, run_work, time_lines
from rlzoo.config.schema import check_settings
from rlzoo.data.templates import PromptTemplate
from rlzoo.evaluation.report.diagnosis import diagnose
from rlzoo.evaluation.report.runs import read_run
from rlzoo.launch.run_dir import check_run_dir
from rlzoo.logs.progress import format_duration
from rlzoo.rewards.pool import WorkerPool
from rlzoo.samplers import Auto, Uniform
from rlzoo.utils.conf_folder import option_names
from tests.config.composed import compose
from tests.helpers import toy_runs, warm
from tests.helpers.manual import read_blocks
from tests.samplers.test_varying_steps import Scripted


@pytest.fixture(autouse=True)
def one_step_alone(monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 0.001)


def never_correct(completions, **_):
    return [0.0] * len(completions)


never_correct.gives_verdicts = True


def train(folder, **settings):
    """Trains on steps of 4 prompts with 8 responses each, none of which is correct."""
    sizes = {"prompts_per_epoch": 16, "responses_per_prompt": 8, "responses_per_step": 32}
    own = {"run_dir": folder, "reward": never_correct, "max_responses": 320}
    own |= {"callbacks.checkpoint": None, "callbacks.export": None}
    shared = {name: x for name, x in toy_runs.SETTINGS.items() if "checkpoint" not in name}
    with warm.process_kept():
        return rlzoo.train(**shared | sizes | own | settings)


def summary(folder):
    return json.loads((folder / "summary.json").read_text())


@pytest.fixture
def estimated_work(monkeypatch):
    """Gets the work that each trial of the test counts for its run."""
    works = []

    def recording_hours(cfg, result):
        works.append(run_work(cfg, result))
        return run_hours(cfg, result)

    monkeypatch.setattr(rlzoo.cli.trial, "run_hours", recording_hours)
    return works


# --- the output ---------------------------------------------------------------------------------


@pytest.mark.slow
def test_a_trial_reports_on_one_step_and_leaves_the_directory_to_the_run(tmp_path):
    for _ in range(2):  # The second trial replaces the first.
        output = warm.passed(tmp_path, "trial=true")
    # The engine is compared with the trainer before the first update, and after the first result.
    assert output.index("Trial: 16 responses to 4 prompts") < output.index("and trainer agree")
    assert "The run has 2 rollout steps and takes" in output and "at most" not in output
    check_run_dir(tmp_path, None)
    files = {path.name for path in (tmp_path / "trial").iterdir()}
    assert {"rollouts", "metrics.csv"} <= files and "checkpoints" not in files


@pytest.mark.slow
def test_another_template_is_tried_where_nothing_can_be_learned(tmp_path):
    """The tiny policy knows the question alone, without a letter before it."""
    output = warm.passed(tmp_path, "trial=true", "data.template.user_prefix=xxxxxxxxxxxxxxxx")
    (line,) = [line for line in output.splitlines() if line.startswith("plain")]
    assert int(line.split()[1]) >= 2, output
    assert re.search(r"Trying the prompt template plain \(2 of \d\): 16 more responses", output)
    assert "Add: data/template=plain" in output


@pytest.mark.slow
def test_start_of_the_verifier_counts_once(tmp_path, monkeypatch):
    """The clock of the ledger jumps by an hour whenever a verifier starts its workers."""
    starts = []
    start_workers = WorkerPool._start_workers
    results = []

    def counted_start(pool):
        if not pool._workers:
            starts.append(pool)
        start_workers(pool)

    clock = SimpleNamespace(perf_counter=lambda: time.perf_counter() + 3600 * len(starts))
    monkeypatch.setattr("rlzoo.logs.ledger.time", clock)
    monkeypatch.setattr(WorkerPool, "_start_workers", counted_start)
    monkeypatch.setattr(rlzoo.cli.trial, "signal_lines", lambda x: results.append(x) or [])
    warm.passed(tmp_path, "trial=true")
    (result,) = results
    assert sum(result.seconds.values()) < 3600 < result.start_seconds


@pytest.mark.slow
def test_a_run_that_samples_nothing_has_no_trial(tmp_path):
    assert "trial=true requires a run that generates responses" in warm.refused(
        tmp_path, "trial=true", "algo=sft", "limits.max_updates=1", small=False
    )


@pytest.mark.slow
def test_program_gets_its_syntax_and_its_sampler_back(tmp_path, capsys):
    sampler = Auto()
    state = repr(sampler.state_dict())
    run = train(tmp_path, trial=True, sampler=sampler, max_responses=32)
    output = capsys.readouterr().out
    assert "prompts with signal" in output and "has 1 rollout step and" in output
    assert "training prompts," not in output
    assert "Pass to rlzoo.train: max_response_tokens=16" in output and "lower bound" not in output
    assert run.metrics["reward"].notna().sum() == 1
    assert repr(sampler.state_dict()) == state


def test_sampler_that_cannot_load_its_first_state_only_warns(caplog):
    class Picky(Uniform):
        def load_state_dict(self, state):
            self.rates = state["rates"]

    with rlzoo.cli.trial.restored_state(Uniform()):
        pass
    assert not caplog.text
    with rlzoo.cli.trial.restored_state(Picky()):
        pass
    assert "Resetting Picky to its state before the trial" in caplog.text


def crashes(client, question):
    client.chat.completions.create(model="policy", messages=[{"role": "user", "content": "Mine"}])
    raise KeyError("forecast")


@pytest.mark.slow
def test_trial_of_an_agent_that_crashes_begins_with_that(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 3.0)
    output = warm.passed(tmp_path, "trial=true", f"agent={__name__}.crashes")
    assert re.search(r"in an exception.*KeyError: 'forecast'.*\n\nTrial:", output)
    assert "easier" not in output
    assert len(re.findall(r"^ +\d+ .*%", output, re.M)) == 1  # lines of the table of steps


@pytest.mark.slow
@pytest.mark.heavy
def test_run_of_an_agent_that_crashes_says_so_first(tmp_path):
    output = warm.passed(tmp_path, f"agent={__name__}.crashes", "report=true")
    assert re.search(r"\nAll episodes end in an exception.*'forecast'.*\n+Validation", output)
    assert "Next:" not in output
    assert output.count("The first prompt") == 1 and "Mine" in output
    assert "forecast" in diagnose(read_run(tmp_path))[0].evidence


# --- what the run learns from -------------------------------------------------------------------

RULES = {
    "it has a correct response": "raft raft_pp raft_pp_clip_higher raft_pp_no_clip sdpo sdpo_paper",
    "a response has a nonzero advantage, a teacher": "hdpo luffy opd opsd opsd_paper",
    "a response has a nonzero advantage:": "ppo reinforce reinforce_no_all_correct"
    " reinforce_no_all_wrong treerl vineppo",
}
ALGORITHMS = [name for name in option_names("algo") if name not in ("sft", "shared", "clipped")]


@pytest.mark.slow
@pytest.mark.sweep("opsd_paper")
@pytest.mark.parametrize("algo", ALGORITHMS)
def test_signal_is_that_of_the_algorithm(algo, tmp_path, capsys):
    """Nothing is solved, and a second part of the reward differs within groups."""
    settings = {"algo": algo, "reward": [never_correct, toy_runs.varied], "trial": True}
    settings |= {"opd": {"algo.teacher": "tiny"}}.get(algo, {})
    if algo == "opsd_paper":
        settings |= {"responses_per_prompt": 1, "responses_per_step": 4}
    run = train(tmp_path, **settings)
    output = capsys.readouterr().out
    rules = (rule for rule, names in RULES.items() if algo in names.split())
    rule = next(rules, "it has both correct and wrong responses")
    assert (
        f"a prompt gives a learning signal if {rule}" in output
        and "No response was correct" in output
    )
    teaching = int(re.search(r": (\d+) of 4 here", output)[1])
    differing = re.search(r"trained on (\d+) of", output)
    trained = int(differing[1]) if differing else teaching
    assert (trained > 0) == (run.metrics["updates"].max() > 0)
    if rule.startswith("it has"):
        assert teaching == 0
    if "teacher" in rule:
        assert "easier" not in output and "Trying the prompt template" not in output
    else:
        assert ("only from varied" in output) == (trained > 0)


@pytest.mark.slow
@pytest.mark.heavy
def test_readme_trial_of_a_model_that_solves_nothing(tmp_path, monkeypatch, capsys):
    """The README's reward with SmolLM2-135M-Instruct. Responses end where `is_short` does."""
    monkeypatch.setattr("rlzoo.cli.trial_callback.TEMPLATES", ("number",))
    (block,) = (x for x in read_blocks("README.md") if "trial=True" in x.code)
    problems = [
        {
            "question": f"A baker has {n} trays with 37 rolls each, and sells {n + 418} rolls."
            " How many rolls are left?",
            "answer": str(36 * n - 418),
        }
        for n in range(131, 251)
    ]
    changes = {"model": "HuggingFaceTB/SmolLM2-135M-Instruct", "data": problems}
    changes |= {"run_dir": tmp_path, "max_response_tokens": 200, "engine": "transformers"}
    changes["template"] = {"arguments": None}  # SmolLM2's chat template has no switch for thinking.
    whole_train = rlzoo.train
    monkeypatch.setattr(rlzoo, "train", lambda **settings: whole_train(**settings | changes))
    with warm.process_kept():
        exec(block.code, {})
    output = capsys.readouterr().out
    print(output)  # `pytest -rP` shows it.
    assert "No response was correct" in output and "wrong responses: 0 of 4 here" in output
    assert re.search(
        r"The learning signal comes only from is_short \(\d prompts?\), and not from", output
    )
    assert "The learning signal is driven by length" in output
    assert "Pass to rlzoo.train: " in output and "data/template" not in output


# --- how long the run takes ---------------------------------------------------------------------

SAMPLERS = {name: {"sampler": name} for name in option_names("sampler")}
SAMPLERS["oversample"] = {"sampler": "dynamic", "sampler.oversample": True}


@pytest.mark.slow
@pytest.mark.sweep("dynamic")
@pytest.mark.parametrize("sampler", SAMPLERS)
def test_steps_and_responses_are_those_of_the_run(
    sampler, tmp_path, monkeypatch, capsys, estimated_work
):
    # An epoch of a trial is one step, so this trial has two on a machine of any speed.
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 3600.0)
    settings = SAMPLERS[sampler] | {"trainer.max_epochs": 2, "max_responses": 250}
    train(tmp_path, trial=True, **settings)
    output = capsys.readouterr().out
    train(tmp_path, **settings)
    (work,) = estimated_work
    run = summary(tmp_path)
    if sampler == "oversample":  # Its first step has fewer spare prompts than all later ones.
        assert work.steps == 2 and run["rollout_steps"] == 3
    else:
        assert work.steps == run["rollout_steps"]
        assert work.responses + work.pilots - work.reused == run["responses"]
    assert re.search(rf"The run has (about )?{work.steps} rollout step", output)
    assert ("Sampler round 4: 32 more responses" in output) == (sampler == "dynamic")


@pytest.mark.slow
def test_trial_waits_for_a_step_with_responses(tmp_path, capsys):
    train(tmp_path, trial=True, sampler=Scripted([[0], [0], [24]]))
    output = capsys.readouterr().out
    assert "Trial: 24 responses" in output and "The run has about 14 rollout steps" in output


@pytest.mark.slow
def test_empty_steps_alone_give_no_timing(tmp_path, monkeypatch, estimated_work):
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 3600.0)
    settings = {"trainer.max_epochs": 2, "reward": toy_runs.varied}
    train(tmp_path, trial=True, sampler=Scripted([[24], [0]]), **settings)
    (work,) = estimated_work
    assert work.responses == 24 * work.steps


@pytest.mark.slow
def test_sampler_reads_the_runs_limit_and_stays_below_it(tmp_path, monkeypatch):
    """The other prompt templates use 64 responses after the first step."""
    monkeypatch.setattr("rlzoo.cli.trial.MIN_SECONDS", 3600.0)
    sampler = Scripted([[24]])
    train(tmp_path, trial=True, sampler=sampler, max_responses=64, **{"trainer.max_epochs": 2})
    assert sampler.calls == [(32, 0, 64)]


@pytest.mark.slow
def test_longer_validation_is_measured(tmp_path, capsys, estimated_work):
    """The responses of validation end long after training's limit, and long before their own."""
    settings = {"val_max_response_tokens": 96, "data.val_prompts": 16, "max_responses": 32}
    settings |= {"datamodule.temperature": 1.0}
    train(tmp_path, trial=True, **settings)
    assert "validation response length: 16 responses of up to 96 tokens" in capsys.readouterr().out
    train(tmp_path, **settings)
    (work,) = estimated_work
    tokens = work.validated * work.validated_length * work.mean
    assert tokens == pytest.approx(summary(tmp_path)["ledger"]["tokens/val"], rel=0.2)


def measured(**changes):
    """Returns a trial in which a step of 16 responses of 10 tokens takes 3 seconds."""
    result = TrialResult(signals={"yours": Signal(16, 4, 2, 0.5, 0.5, 10.0, 10)}, **changes)
    result.step_responses = 16
    result.seconds = {"sampling/train": 1.0, "training": 2.0}
    result.counts |= {"responses/train": 16, "tokens/train": 160}
    return result


@pytest.mark.slow
def test_time_follows_validation_and_each_limit():
    cfg = compose(*warm.SMALL, "limits.max_responses=160")
    short, long = (measured(val_lengths=[n], num_validated=8) for n in (10, 50))
    # There are 10 steps, and 2 validations of 16 responses with a limit of 32 tokens.
    assert 3600 * run_hours(cfg, short) == pytest.approx(30 + 2)
    assert 3600 * run_hours(cfg, long) == pytest.approx(30 + 2 * 3.2)
    cfg.limits.max_seconds = 12
    assert run_work(cfg, short).steps == 4
    cfg.limits.max_responses = None
    cfg.limits.max_seconds = 3001
    assert "The run has about 1,000 rollout steps" in next(time_lines(cfg, short, 1.0))
    cfg.limits.max_seconds = None
    assert "no stopping condition. An epoch has 2" in next(time_lines(cfg, short, 1.0))
    cfg.limits.max_updates = 8
    short.counts |= {"updates": 1, "skipped/empty": 1}
    assert "skipped 50% of its updates" in [*time_lines(cfg, short, 1.0)][-1]


def test_time_of_episodes_without_tokens():
    trial = measured(val_lengths=[0], num_validated=8)
    trial.signals["yours"] = trial.signals["yours"]._replace(tokens=0.0)
    trial.counts["tokens/train"] = 0
    assert 3600 * run_hours(compose(*warm.SMALL), trial) == pytest.approx(6)


def test_short_run_does_not_take_zero_minutes():
    assert [format_duration(x, 1) for x in (0.36, 1800, 7200)] == ["0.4 s", "30.0 min", "2.0 h"]


@pytest.mark.slow
def test_time_is_a_lower_bound_if_the_trial_truncates(tmp_path, monkeypatch):
    monkeypatch.setattr("rlzoo.cli.trial.TINY", 0)
    monkeypatch.setattr("rlzoo.cli.trial.MAX_TOKENS", 2)
    output = warm.passed(tmp_path, "trial=true", "max_response_tokens=3")
    assert "This is a lower bound: 100% of the responses" in output


@pytest.mark.slow
def test_valid_run_gives_a_valid_trial():
    cfg = compose(
        "algo.scheduler._target_=transformers.get_cosine_schedule_with_warmup",
        "+algo.scheduler.num_training_steps=${limits.max_updates}",
        "limits.max_updates=100",
        "~callbacks.export",
        "+callbacks.stop._target_=lightning.pytorch.callbacks.EarlyStopping",
        "+callbacks.stop.monitor=val/accuracy",
    )
    check_settings(cfg)
    step = rlzoo.cli.trial.one_step(cfg, cfg, is_reduced=False)
    check_settings(step)
    assert step.algo.scheduler.num_training_steps == 100
    assert step.callbacks.stop is None


def test_tried_template_changes_only_the_texts():
    options = {"arguments": {"enable_thinking": False}, "date": "2025-01-01", "max_image_pixels": 9}
    tried = load_template("number", PromptTemplate(user_prefix="Q: ", **options))
    assert {name: getattr(tried, name) for name in options} == options
    assert tried.system and not tried.user_prefix
