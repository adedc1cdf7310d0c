import subprocess

import pytest


@pytest.fixture
def forked_commands(monkeypatch):
    """The Python programs that a bench starts skip the seconds of their imports."""
    from tests.helpers.forked_popen import ForkedPopen

    monkeypatch.setattr(subprocess, "Popen", ForkedPopen)
