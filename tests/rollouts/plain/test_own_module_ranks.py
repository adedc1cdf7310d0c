"""A user's own LightningModule on two ranks makes the updates of one process."""

import signal

import pytest
from transformers import AutoModelForCausalLM

from rlzoo.callbacks.rank_watch import LOST_RANK
from tests.rollouts.plain.ranks import CLIP, NUM_STEPS, Case, fit, fit_on_ranks, launch
from tests.rollouts.plain.small_training import distance, make_policy

pytestmark = [pytest.mark.slow, pytest.mark.deepspeed]
STRATEGIES = ("ddp", "zero1", "zero2", "zero3", "fsdp")
# The cases of CI. They clip, have three microbatches per rank, and leave a rank without responses.
COMMON = [Case(x, clip=CLIP, is_sparse=True) for x in ("zero2", "fsdp")]
VARIANTS = {
    "sparse": [Case(x, clip=CLIP, is_sparse=True) for x in ("ddp", "zero1", "zero3")],
    "clipping": [Case(x, clip=CLIP) for x in (*STRATEGIES, "zero2_offload")],
    "pods": [Case(x, sampler="pods", is_sparse=True) for x in STRATEGIES],
    "direct_calls": [Case(x, "Direct") for x in STRATEGIES],
    "two_losses": [Case(x, "TwoLosses", clip=CLIP) for x in STRATEGIES],
    "manual": [Case(x, "Manual") for x in STRATEGIES],
    "two_optimizers": [Case(x, "TwoOptimizers") for x in ("ddp_unused", "fsdp")],
    "accumulation": [Case(x, accumulate=2) for x in STRATEGIES],
    "lora": [Case(x, lora=0.0) for x in STRATEGIES] + [Case("fsdp", "Direct", lora=0.0)],
    "configure_model": [Case(x, "Late", validates=True) for x in ("ddp", "zero3", "fsdp")],
    "second_fit": [Case(x, validates=True, refits=True) for x in ("zero2", "zero3", "fsdp")],
    "two_nodes": [Case(x, clip=CLIP, num_nodes=2) for x in ("ddp", "zero3", "fsdp")],
}


@pytest.fixture(scope="module")
def folder(tmp_path_factory):
    return tmp_path_factory.mktemp("ranks")


@pytest.fixture(scope="module")
def on_one_process(folder):
    results = {}

    def run(case):
        case = case._replace(strategy="auto", num_nodes=1)
        if case not in results:
            results[case] = fit(case, folder)
        return results[case] | {"policy": folder / case.name / "policy"}

    return run


@pytest.fixture(scope="module")
def common_results(folder):
    return fit_on_ranks(COMMON, folder)


def largest_difference(weights, other):
    assert weights.keys() == other.keys()
    return max(float((weights[name] - other[name]).abs().max()) for name in weights)


def assert_like_one_process(case, results, expected, folder):
    saved = AutoModelForCausalLM.from_pretrained(folder / case.name / "policy")
    expected_policy = AutoModelForCausalLM.from_pretrained(expected["policy"])
    change = distance(expected_policy, make_policy())
    assert distance(saved, expected_policy) < 1e-3 * change, case
    for result in results:
        assert result["steps"] == expected["steps"], case
        assert result["val_tokens"] == expected["val_tokens"] > 0, case
        assert largest_difference(result["weights"], expected["weights"]) < 1e-3 * change, case
        assert case.module == "Direct" or case.sampler == "pods" or max(result["num_passes"]) >= 3
    assert results[0]["num_passes"] == results[1]["num_passes"], case


def assert_resumed_exactly(case, results, whole):
    for result, expected in zip(results, whole, strict=True):
        assert result["steps"] == expected["steps"][NUM_STEPS - 1 :], case
        assert largest_difference(result["weights"], expected["weights"]) == 0, case


@pytest.mark.parametrize("case", COMMON, ids=lambda case: case.name)
def test_two_ranks_train_and_save_like_one_process(case, common_results, on_one_process, folder):
    results = common_results[case]
    expected = on_one_process(case)
    assert_like_one_process(case, results, expected, folder)
    assert all(0 < result["num_scored"] < expected["num_scored"] for result in results)


def test_common_cases_clip_only_some_steps(on_one_process):
    """A gradient of the wrong scale would go unnoticed if all steps were clipped."""
    norms = on_one_process(COMMON[0])["norms"]
    assert min(filter(None, norms)) < CLIP < max(norms), norms


@pytest.mark.heavy
@pytest.mark.parametrize("variant", VARIANTS)
def test_variant_trains_like_one_process(variant, on_one_process, tmp_path):
    for case, results in fit_on_ranks(VARIANTS[variant], tmp_path).items():
        assert_like_one_process(case, results, on_one_process(case), tmp_path)


RESUMES = {
    "ddp": Case("ddp", lora=0.2),
    "zero1": Case("zero1", "Late"),
    "zero2": COMMON[0],
    "zero2_bf16": Case("zero2", precision="bf16-mixed"),
    "zero3_two_nodes": Case("zero3", "Late", lora=0.2, num_nodes=2),
    "fsdp_two_nodes": Case("fsdp", "Late", precision="bf16-mixed", num_nodes=2),
    "zero3_vllm": pytest.param(Case("zero3", engine="vllm"), marks=pytest.mark.vllm),
    "fsdp_vllm": pytest.param(Case("fsdp", engine="vllm", num_nodes=2), marks=pytest.mark.vllm),
}


@pytest.mark.heavy
@pytest.mark.parametrize("case", RESUMES.values(), ids=RESUMES)
def test_resume_after_a_kill_is_exact(case, tmp_path):
    (tmp_path / "whole").mkdir()
    whole = fit_on_ranks([case], tmp_path / "whole")[case]
    assert whole[0]["buffer_dtypes"] == {"torch.float32"}
    first, second = launch([case._replace(event="kill")], tmp_path)
    assert (first.returncode, second.returncode) == (LOST_RANK, -signal.SIGKILL)
    resumed = case._replace(event="resume")
    assert_resumed_exactly(case, fit_on_ranks([resumed], tmp_path)[resumed], whole)


@pytest.mark.heavy
@pytest.mark.parametrize("strategy", ["ddp", "zero3"])
def test_error_on_one_rank_ends_all(strategy, tmp_path):
    first, second = launch([Case(strategy, event="raise")], tmp_path)
    assert (first.returncode, second.returncode) == (LOST_RANK, 1)
    assert "failed: ZeroDivisionError" in first.said.read_text()


@pytest.mark.heavy
def test_second_manual_backward_under_deepspeed_is_rejected(tmp_path):
    for program in launch([Case("zero2", "TwoBackwards")], tmp_path):
        assert "manual_backward was called twice" in program.said.read_text()
