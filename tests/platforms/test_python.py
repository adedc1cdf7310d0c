"""What `make test-python` runs with another interpreter: the libraries that pickle or compile."""

import pytest

from rlzoo.export import export
from tests.helpers import warm
from tests.helpers.toy_runs import LAST, assert_same_policy
from tests.loop.whole_runs import run, summary_of

pytestmark = [pytest.mark.slow, pytest.mark.heavy]
TOY = (*warm.TOY, "report=false", "callbacks.validation=null")


@pytest.mark.parametrize(
    "settings",
    [
        "strategy=fsdp trainer.devices=2",
        pytest.param("strategy=deepspeed_zero2 trainer.devices=2", marks=pytest.mark.deepspeed),
        pytest.param("engine=vllm engine.kv_cache_gb=0.25", marks=pytest.mark.vllm),
    ],
)
def test_run_trains_resumes_and_exports(settings, tmp_path):
    run_dir = tmp_path / "run"
    for steps, resume in ((1, ()), (2, ("ckpt_path=last",))):
        run(run_dir, *TOY, *settings.split(), f"limits.max_responses={16 * steps}", *resume)
        assert summary_of(run_dir)["updates"] == 2 * steps
        export((run_dir / LAST).resolve(), tmp_path / f"step_{steps}")
        assert_same_policy(tmp_path / f"step_{steps}", run_dir / "policy")
    with pytest.raises(AssertionError):
        assert_same_policy(tmp_path / "step_1", tmp_path / "step_2")
