import pytest

from tests.lightning_table.programs import SIZES


@pytest.fixture
def short_responses(monkeypatch):
    """For the programs in pytest's own process. Those in forked processes keep their length."""
    monkeypatch.setitem(SIZES, "max_response_tokens", 4)
