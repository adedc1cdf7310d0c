"""No bench is without a test that starts it."""

import re
from pathlib import Path

from rlzoo_bench.__main__ import names

FOLDER = Path(__file__).parent
WITH_OWN_FILE = (
    *("balance", "chat_templates", "compiled_kernels", "published", "update", "verifier"),
    "vllm_families",
)


def test_every_bench_is_started_by_a_test():
    smoke = (FOLDER / "test_bench_smoke.py").read_text()
    started = re.findall(r'(?:figures\(|command\.main\(\[|\["bench",)\s*"(\w+)"', smoke)
    for name in WITH_OWN_FILE:
        if ".main([" in (FOLDER / f"test_bench_{name}.py").read_text():
            started.append(name)
    assert set(started) == set(names()), "Add a test of the bench to test_bench_smoke.py."
