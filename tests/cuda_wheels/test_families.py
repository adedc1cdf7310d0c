"""Small copies of today's models train with vLLM on an H100. test_hybrid.py has Qwen3.5."""

from tests.cuda_wheels.commands import run
from tests.cuda_wheels.models import small_model
from tests.cuda_wheels.silence import IN_TMUX, Silences, read_terminal
from tests.cuda_wheels.training import RLZOO_RUN, assert_trained, train, training_settings


def test_qwen3_mixture_trains_in_a_terminal(tmp_path):
    silences = Silences(read_terminal)
    command = [IN_TMUX, *RLZOO_RUN, *training_settings(*small_model("Qwen3-30B-A3B"))]
    outcome = run(command, tmp_path, observe=silences).check()
    assert_trained(tmp_path)
    assert "fused_moe_kernel" in outcome.calls["triton"]
    print(silences.report())
    assert max(silences.of_engine) <= max(silences.of_others)


def test_gpt_oss_trains_from_its_quantized_files(tmp_path):
    outcome = train(tmp_path, *small_model("gpt-oss-20b"))
    assert "fused_moe_kernel" in outcome.calls["triton"]


def test_gemma_4_trains(tmp_path):
    outcome = train(tmp_path, *small_model("gemma-4-26B-A4B-it"))
    assert "fused_moe_kernel" in outcome.calls["triton"]
    assert "FlashAttention 4" in outcome.calls["used"]
