"""The examples of docs/installation.md. tests/test_packaging.py installs the package."""

from types import SimpleNamespace

import pytest

from tests.helpers.manual import follow_page

pytestmark = pytest.mark.slow


def test_doctor_accepts_the_installation(tmp_path, monkeypatch):
    monkeypatch.setattr("shutil.disk_usage", lambda path: SimpleNamespace(free=1e10))
    reader = follow_page("docs/installation.md", tmp_path, replace={"doctor": "doctor --quick"})
    assert "torch" in reader.output_of("rlzoo doctor")
