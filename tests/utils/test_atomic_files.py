"""Files that several ranks write at the same time."""

import os

import pytest

from rlzoo.utils.atomic_files import write_shared_file


def refuse_link(source, target):
    raise PermissionError


@pytest.mark.parametrize("link", [os.link, refuse_link], ids=["links", "no_links"])
def test_second_writer_replaces_only_other_content(link, tmp_path, monkeypatch):
    monkeypatch.setattr(os, "link", link)
    path = tmp_path / "inputs" / "data"
    write_shared_file(path, b"rows")
    os.utime(path, ns=(1, 1))
    write_shared_file(path, b"rows")
    assert path.stat().st_mtime_ns == 1
    path.write_bytes(b"damaged")
    write_shared_file(path, b"rows")
    assert path.read_bytes() == b"rows"
    assert [*path.parent.iterdir()] == [path]
