"""The stand-in computes what the CPU does, and notices a kernel without values."""

import pytest

from tests.cuda_wheels.commands import run, run_program

# The stand-in has no function for this kernel.
WITHOUT_VALUES = """
import torch, vllm._C_stable_libtorch
x = torch.ones(4, 64, device="cuda")
torch.ops._C.gelu_quick(torch.empty_like(x), x)
"""


@pytest.mark.parametrize("program", ["tensors", "triton_kernels"])
def test_values_are_those_of_the_cpu(program, tmp_path):
    run_program(program, tmp_path).check()


def test_kernel_without_values_fails_the_run(tmp_path):
    outcome = run(["python", "-c", WITHOUT_VALUES], tmp_path)
    assert outcome.exit_code == 0
    (problem,) = outcome.problems()
    assert problem.startswith("this kernel got no values") and "gelu_quick" in problem
