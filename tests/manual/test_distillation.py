"""docs/distillation.md: its examples run, and do what the page says."""

import runpy
from types import SimpleNamespace

import pytest

import rlzoo
from rlzoo.data.templates import PromptTemplate
from rlzoo.models.tokenizer import load_tokenizer
from rlzoo.types import Prompt
from tests.helpers.manual import follow_page
from tests.manual.short_runs import (
    NO_CHECKPOINT,
    NO_EXPORT,
    NO_VALIDATION,
    QUIET,
    SHORT_RESPONSES,
    in_runs,
)

pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    stand_ins = {
        "max_responses=1024": "max_responses=32",
        "responses_per_step=64 ": "",
        "max_responses=256": "max_responses=16",
        **in_runs(["student", "distributions", "subjects", "opsd", "sdpo", "clipped"], NO_EXPORT),
        **in_runs(["current"], NO_EXPORT),
    }
    settings = (
        *QUIET,
        SHORT_RESPONSES,
        "responses_per_step=16",
        NO_VALIDATION,
        NO_CHECKPOINT,
        "data.num_train=64",
        "data.num_val=4",
    )
    folder = tmp_path_factory.mktemp("distillation")
    pages = ["docs/distillation.md", "experiments/distillation/README.md"]
    return follow_page(pages, folder, replace=stand_ins, run_settings=settings)


def load(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name)


def log_ratios(run):
    """The teacher's log-prob minus the policy's, for the tokens of each response."""
    return run.rollouts["teacher_logprobs"] - run.rollouts["sampler_logprobs"]


@pytest.mark.parametrize("name", ["student", "subjects"])
def test_advantage_is_the_difference_of_the_logprobs(reader, name):
    run = load(reader, name)
    expected = [ratios.mean() for ratios in log_ratios(run)]
    assert max(map(abs, expected)) > 1e-2
    assert [*run.rollouts["advantage"]] == pytest.approx(expected, abs=1e-4)


def test_loss_estimates_the_reverse_kl(reader):
    run = load(reader, "student")
    expected = -log_ratios(run).explode().mean()
    assert run.metrics["loss"].iloc[-1] == pytest.approx(expected, abs=1e-4)


@pytest.mark.parametrize("name", ["distributions", "sdpo"])
def test_divergence_of_distributions_is_logged(reader, name):
    assert load(reader, name).metrics["divergence"].iloc[-1] > 0


def test_own_divergence_trains(reader):
    metrics = load(reader, "clipped").metrics.iloc[-1]
    assert metrics["grad_norm"] > 0 and metrics["divergence"] < 0.05


def test_current_release_of_opsd_trains(reader):
    metrics = load(reader, "current").metrics.iloc[-1]
    assert metrics["grad_norm"] > 0 and metrics["updates"] == 1


def test_only_the_teacher_thinks(reader):
    tokenizer = load_tokenizer("tiny")
    tokenizer.chat_template += "{% if not enable_thinking %}0{% endif %}"
    template = PromptTemplate(arguments={"enable_thinking": False})
    data = SimpleNamespace(tokenizer=tokenizer, source=SimpleNamespace(template=template))
    for name, is_thinking in {"Clipped": False, "ThinkingTeacher": True}.items():
        algo = runpy.run_path(reader.folder / "clipped.py")[name]("tiny", divergence="forward")
        algo.trainer = SimpleNamespace(datamodule=data)
        hinted = algo.hinted_ids(Prompt("id", "What is 1 + 1?", "2"), "1+1=2")
        assert tokenizer.decode(hinted).endswith("<|assistant|>") == is_thinking


def test_teacher_adds_a_tenth_to_grpos_advantages(reader):
    run = load(reader, "both")
    of_grpo = run.rollouts["advantage"] - 0.1 * log_ratios(run).map(lambda x: x.mean())
    assert of_grpo.groupby(run.rollouts["prompt_id"]).mean().abs().max() < 1e-4
    assert of_grpo.max() > 0.1


def test_hint_gives_advantages(reader):
    assert load(reader, "opsd").rollouts["advantage"].abs().min() > 0


def test_recorded_teacher_is_replayed(reader):
    sizes = "responses_per_prompt=1 max_responses=16 run_dir=outputs/replayed"
    reader.run(f"rlzoo run algo=opd replay=outputs/student/rollouts sampler=uniform {sizes}")
    losses = [load(reader, name).metrics["loss"].iloc[-1] for name in ("student", "replayed")]
    assert losses[0] == pytest.approx(losses[1], abs=1e-5)
