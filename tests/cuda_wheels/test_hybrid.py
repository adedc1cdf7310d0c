"""Qwen3.5, whose gated delta networks run as Triton kernels in the trainer and in the engine."""

from tests.cuda_wheels.models import small_model
from tests.cuda_wheels.training import train

# vLLM has copies of other kernels of flash-linear-attention, under the same names.
TRAINER_FORWARD = {"chunk_gated_delta_rule_fwd_kernel_wy"}
TRAINER_BACKWARD = {"chunk_gated_delta_rule_bwd_kernel_dhu_blockdim64"}


def test_qwen3_5_trains_with_flash_linear_attention(tmp_path):
    tilelang_cache = tmp_path / "tilelang"
    variables = {"TILELANG_CACHE_DIR": str(tilelang_cache)}
    outcome = train(tmp_path, *small_model("Qwen3.5-4B"), variables=variables)
    assert TRAINER_FORWARD | TRAINER_BACKWARD <= outcome.calls["triton"]
    assert not [path for path in tilelang_cache.rglob("*") if path.is_file()]
