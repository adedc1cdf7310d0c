"""vLLM engines on a GPU."""

import pytest
import torch

from rlzoo.engines.vllm.engine import VLLMEngine
from tests.engines.vllm.vllm_policies import EOS

one_gpu = [
    pytest.mark.gpu,
    pytest.mark.skipif(not torch.cuda.is_available(), reason="no CUDA device"),
]
INSPECTION = "vllm.model_executor.models.registry._run_in_subprocess"
SHARE = 0.2  # of a GPU's memory


def make_engine(folder: str, rank: int = 0, **options: object) -> VLLMEngine:
    log_file = f"{folder}/{rank}.log"
    lengths = {"max_prompt_tokens": 32, "max_response_tokens": 32}
    common = {"gpu_memory_share": SHARE, "max_num_seqs": 64, "enforce_eager": True}
    if not torch.cuda.is_available():
        common["kv_cache_gb"] = 0.1
    return VLLMEngine(folder, [EOS], log_file=log_file, **lengths, **common | options)
