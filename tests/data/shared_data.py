"""Real data sets, for tests that need them."""

import os
from pathlib import Path

import pytest

BESIDE = Path(__file__).parents[2].parent / "shared" / "data"
DATA = Path(os.environ.get("RLZOO_SHARED_DATA", BESIDE))
needs_data = pytest.mark.skipif(
    not DATA.is_dir(),
    reason="the real data is not at ../shared/data beside the repository, nor at RLZOO_SHARED_DATA",
)
