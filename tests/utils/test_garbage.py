"""Only a command of rlzoo freezes objects, and its early exit loses no data."""

import gc
import lzma
import subprocess
import sys

import pytest

from rlzoo.utils.garbage import large_imports
from tests.helpers.doc_pages import ROOT

pytestmark = pytest.mark.slow

COMMAND = """
import gc, sys
from rlzoo.utils.garbage import command_process, large_imports
sys.path.insert(0, sys.argv[1])
with command_process():
    with large_imports():
        is_paused = not gc.isenabled()
        import writer
    num_frozen = gc.get_freeze_count()
    kept = [[] for _ in range(100)]
    with large_imports():  # as the next job of a sweep
        import writer
    print(is_paused, gc.isenabled(), 0 < gc.get_freeze_count() <= num_frozen)
"""
WRITER = """
import lzma
class Writer:
    file = {opener}({path!r}, "wt")
    def write(self): ...
Writer.file.write("unflushed")
"""


@pytest.mark.parametrize("is_enabled", [True, False])
def test_program_keeps_its_collector(is_enabled, monkeypatch):
    num_frozen = gc.get_freeze_count()
    (gc.enable if is_enabled else gc.disable)()
    try:
        with large_imports():
            monkeypatch.setitem(sys.modules, "large_library", sys)
            assert gc.isenabled() == is_enabled
        assert gc.isenabled() == is_enabled and gc.get_freeze_count() <= num_frozen
    finally:
        gc.enable()


@pytest.mark.parametrize(("folder", "opener"), [("site-packages", "open"), ("own", "lzma.open")])
def test_command_freezes_imports_and_loses_no_open_file(folder, opener, tmp_path):
    path = tmp_path / "written"
    (tmp_path / folder).mkdir()
    (tmp_path / folder / "writer.py").write_text(WRITER.format(opener=opener, path=str(path)))
    command = [sys.executable, "-c", COMMAND, tmp_path / folder]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=True)
    assert done.stdout.split() == ["True", "True", "True"]
    content = path.read_bytes()
    assert (content if opener == "open" else lzma.decompress(content)) == b"unflushed"
