import functools
import sys

import pytest


@pytest.fixture(scope="session")
def machine(tmp_path_factory):
    if sys.platform != "linux":
        pytest.skip("vLLM on the simulated GPU needs Linux")
    from tests.gpu_commands.shell import gpu_machine

    with gpu_machine(tmp_path_factory.mktemp("hf_home")) as variables:
        yield variables


@pytest.fixture
def run(machine, tmp_path):
    """Runs printed commands in `tmp_path`."""
    from tests.gpu_commands.shell import run_script

    return functools.partial(run_script, folder=tmp_path, variables=machine)
