"""`python -m tests.cuda_wheels.programs.faults FAULT SETTINGS` runs rlzoo with a planted fault."""

import runpy
import sys


def offsets_in_int64() -> None:
    from rlzoo.models import attention

    varlen_attn = attention.varlen_attn

    def attend(q, k, v, cu_seqlens_q, cu_seqlens_k, *args, **kwargs):
        return varlen_attn(q, k, v, cu_seqlens_q.long(), cu_seqlens_k.long(), *args, **kwargs)

    attention.varlen_attn = attend


def read_while_asleep() -> None:
    from rlzoo.engines.vllm import VLLMEngine

    sleep = VLLMEngine.sleep

    def sleep_and_read(engine):
        sleep(engine)
        if engine.asleep:
            engine._llm.apply_model(lambda model: next(model.parameters()).sum().item())

    VLLMEngine.sleep = sleep_and_read


def default_that_needs_nvcc() -> None:
    from rlzoo.engines.vllm import kernels

    kernels.DEFAULT_VARIABLES["VLLM_USE_FLASHINFER_SAMPLER"] = "1"


if __name__ == "__main__":
    plant = globals()[sys.argv.pop(1)]
    plant()
    runpy.run_module("rlzoo.run", run_name="__main__", alter_sys=True)
