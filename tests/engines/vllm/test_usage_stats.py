"""vLLM's usage statistics are off by default. No engine starts here, so nothing can be sent."""

import os
import runpy

import pytest

from rlzoo.engines.vllm.base import import_vllm, isolated
from tests.helpers import forked

pytestmark = pytest.mark.slow


def check_choices(rank, folder):
    from vllm.usage import usage_lib

    def start_engine():
        with isolated(folder / "vllm.log"):
            import_vllm(folder / "vllm.log")

    def start_worker():
        runpy.run_module("rlzoo.engines.servers.vllm_worker")

    usage_lib._USAGE_STATS_DO_NOT_TRACK_PATH = str(folder / "absent")
    for start in (start_engine, start_worker):
        for value in (None, "", "0", "1"):
            for name in ("VLLM_NO_USAGE_STATS", "VLLM_DO_NOT_TRACK", "DO_NOT_TRACK"):
                os.environ.pop(name, None)
            os.environ |= {} if value is None else {"VLLM_NO_USAGE_STATS": value}
            start()
            usage_lib._USAGE_STATS_ENABLED = None
            assert usage_lib.is_usage_stats_enabled() == (value == "0"), (start, value)


@pytest.mark.vllm
def test_usage_stats_are_off_unless_the_user_wants_them(tmp_path):
    forked.on_ranks(check_choices, (tmp_path,), 1)
