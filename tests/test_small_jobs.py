"""Warning once, writing JSON and repeating HTTP requests, each of which has one implementation."""

import json
import logging
import pickle
from pathlib import Path

import pytest

from rlzoo.utils.atomic_files import write_json
from rlzoo.utils.retries import HttpRetry
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger("rlzoo.test")


def test_each_kind_is_logged_once_by_each_owner(caplog):
    for warn_once in (WarnOnce(log), pickle.loads(pickle.dumps(WarnOnce(log)))):
        assert "length" not in warn_once
        warn_once("3 tokens", kind="length")
        warn_once("4 tokens", kind="length")
        warn_once("empty")
        warn_once("empty")
        assert "length" in warn_once
    assert caplog.messages == ["3 tokens", "empty"] * 2


def test_interrupted_write_leaves_the_old_json(tmp_path, monkeypatch):
    path = tmp_path / "new" / "summary.json"
    write_json(path, {"step": 1})

    def write_half(self, text, **options):
        self.write_bytes(text[:5].encode())
        raise KeyboardInterrupt

    monkeypatch.setattr(Path, "write_text", write_half)
    with pytest.raises(KeyboardInterrupt):
        write_json(path, {"step": 2})
    assert json.loads(path.read_text()) == {"step": 1}
    assert list(path.parent.iterdir()) == [path]


def test_pauses_between_attempts_double():
    assert list(HttpRetry.up_to(5).pauses()) == [0, 2, 4, 8, 16]
    assert list(HttpRetry.up_to(0).pauses()) == []
