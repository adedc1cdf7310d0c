import gc

import pytest


@pytest.fixture(scope="module")
def frozen_imports():
    """vLLM would thaw all that pytest has imported, after which each of its many collections of
    garbage takes a second. It freezes nothing either, so that an engine that has ended is freed."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr(gc, "freeze", lambda: None)
        patch.setattr(gc, "unfreeze", lambda: None)
        yield
