"""rlzoo's models avoid kernels that are built for each shape, unless the user chooses them."""

import os
from importlib import metadata

import pytest

from rlzoo.models import kernel_defaults as module
from rlzoo.models.kernel_defaults import kernel_defaults


@pytest.fixture
def versions(monkeypatch):
    """Returns the versions of packages that seem to be installed, for a test to change."""
    installed = {"triton": "3.7.1", "fla-core": "0.5.2"}

    def version(name):
        if installed[name] is None:
            raise metadata.PackageNotFoundError(name)
        return installed[name]

    monkeypatch.setattr(module, "version", version)
    monkeypatch.delenv("FLA_TILELANG", raising=False)
    module.fla_accepts_triton.cache_clear()
    yield installed
    module.fla_accepts_triton.cache_clear()


@pytest.mark.parametrize(
    ("changed", "given", "expected"),
    [
        ({}, None, "0"),
        ({"triton": "3.10.0+git1", "fla-core": "0.6.2"}, None, "0"),
        ({}, "1", "1"),
        ({"triton": "3.7.0"}, None, None),
        ({"fla-core": "0.5.1"}, None, None),
        ({"fla-core": None}, None, None),
    ],
)
def test_tilelang_is_off_if_triton_is_accepted(changed, given, expected, versions, monkeypatch):
    versions |= changed
    if given is not None:
        monkeypatch.setenv("FLA_TILELANG", given)
    with kernel_defaults():
        assert os.environ.get("FLA_TILELANG") == expected
    assert os.environ.get("FLA_TILELANG") == given
