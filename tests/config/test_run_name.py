"""The ranks of a program agree on a run's name only if the user has not chosen its folder."""

import pytest

from rlzoo.config.python_overrides import configured_by
from rlzoo.errors import UserError
from rlzoo.utils.cluster import TORCHRUN


def test_run_dir_spares_the_store_of_torchrun(monkeypatch):
    monkeypatch.delenv("RLZOO_RUN_NAME", raising=False)
    for name in TORCHRUN:
        monkeypatch.setenv(name, "1")
    monkeypatch.setenv("TORCHELASTIC_USE_AGENT_STORE", "False")
    for overrides, settings in ((["run_dir=mine"], {}), ([], {"run_dir": "mine"})):
        with configured_by(overrides, settings) as cfg:
            assert cfg.run_dir == "mine"
    with pytest.raises(UserError, match="Set run_dir"), configured_by([], {}):
        pass
