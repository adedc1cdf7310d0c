"""The examples of docs/resuming.md do what the page says."""

import pytest

import rlzoo
from rlzoo.declarations import Effect
from rlzoo.records.effects import declared_effects
from tests.helpers.manual import follow_page
from tests.manual.short_runs import NO_EXPORT, NO_VALIDATION, TRAINING_ONLY, in_runs
from tests.manual.short_steps import SETTINGS, STEP, shorter_limits

PAGE = "docs/resuming.md"
pytestmark = pytest.mark.slow


@pytest.fixture(scope="module")
def reader(tmp_path_factory):
    sizes = "num_train=64, num_val=2, num_test=2, val_responses=1, max_response_tokens=32"
    few = {
        "prompts_per_epoch=8, responses_per_step=64": "prompts_per_epoch=4, responses_per_step=32",
        '"arithmetic",': f'"arithmetic", {sizes},',
        **in_runs(["first"], NO_VALIDATION, NO_EXPORT),
        **in_runs(["second"], *TRAINING_ONLY),
    }
    return follow_page(
        PAGE,
        tmp_path_factory.mktemp("resuming"),
        replace=shorter_limits(PAGE) | few,
        # With this sampler, every short step has groups to train on, so the warm-up ends.
        run_settings=(*SETTINGS, "sampler=auto"),
    )


def steps_of(reader, name):
    return rlzoo.load(reader.folder / "outputs" / name).metrics.dropna(subset="reward")


def test_resumes_continue_the_counts_and_change_the_rate(reader):
    steps = steps_of(reader, "first")
    assert steps["responses"].tolist() == [STEP, 2 * STEP, 3 * STEP, 4 * STEP]
    assert steps["lr"].tolist()[-2:] == pytest.approx([1e-4, 3e-5])


def test_another_rate_needs_resume_weights(reader):
    reader.refused = ["lr=1e-5"]
    output = reader.run("rlzoo run run_dir=outputs/trunk ckpt_path=last lr=1e-5")
    assert "lr" in output and "resume=weights" in output


def test_checkpoints_are_kept_and_exported(reader):
    folder = reader.folder / "outputs/trunk/checkpoints"
    assert {x.stem for x in folder.glob("step_*")} == {"step_000002", "step_000004"}
    assert len([*folder.glob("weights_*")]) == 3
    assert (reader.folder / "outputs/best_model/config.json").is_file()


def test_branch_inherits_the_steps_before_its_fork(reader):
    trunk, branch = steps_of(reader, "trunk"), steps_of(reader, "branch")
    assert branch["responses"].tolist() == trunk["responses"].tolist()
    assert branch["loss"].tolist()[:2] == trunk["loss"].tolist()[:2]
    assert branch["loss"].tolist()[2:] != trunk["loss"].tolist()[2:]


def test_run_from_weights_counts_from_zero(reader):
    assert steps_of(reader, "second")["responses"].tolist() == [STEP]


def test_annotated_argument_has_no_effect(reader):
    assert declared_effects(reader.scope["judged"]) == {"address": Effect.NOTHING}


def test_trainer_resumes_after_its_first_epoch(reader):
    assert (reader.scope["first"].global_step, reader.scope["resumed"].global_step) == (4, 8)
    assert "test/avg_at_1" in reader.scope["resumed"].callback_metrics
    assert not (reader.folder / "saved/checkpoints/earlier_1").exists()
