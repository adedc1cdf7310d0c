"""`rlzoo bench vllm_families` gives each family the result that the documentation lists.

The command needs a new process, in which torchvision can be imported. One process serves all cases.
"""

import csv
import shutil
import subprocess
import sys
from pathlib import Path

import pytest

from rlzoo.engines.vllm.errors import FAILING_FAMILIES
from rlzoo.errors import UserError
from rlzoo_bench.families import vllm_families
from rlzoo_bench.families.vllm_families import COLUMN, TABLES, Case

pytestmark = pytest.mark.vllm

DOCS = Path(__file__).parents[2] / "docs"
ENTRIES = {
    Case(row["family"], images).name: row[COLUMN]
    for images, name in TABLES.items()
    for row in csv.DictReader((DOCS / name).read_text().splitlines())
}
KINDS = {name: entry.partition(":")[0] for name, entry in ENTRIES.items()}
TRIED = [name for name, kind in KINDS.items() if kind in ("equal", "close", "fails")]
WITH_SERVER = ("mixtral", "gpt_oss", "olmo3", "gemma3+images", "qwen3_vl_moe+images")


def results_of(request, test, *options):
    """The entries of those cases of a test that this session runs."""
    items = [item for item in request.session.items if item.function is test]
    names = [item.callspec.params["name"] for item in items]
    command = [sys.executable, "-m", "rlzoo", "bench", "vllm_families", *options, *names]
    process = subprocess.run(command, capture_output=True, text=True, check=False)
    results = dict(line.partition(": ")[::2] for line in process.stdout.splitlines())
    assert results.keys() >= set(names), process.stderr
    return results


@pytest.fixture(scope="module")
def in_process(request):
    return results_of(request, test_family_has_the_listed_result)


@pytest.fixture(scope="module")
def with_server(request):
    return results_of(request, test_family_is_equal_in_a_server, "--server")


@pytest.mark.slow
@pytest.mark.sweep("gemma3+images", "qwen3_vl_moe+images")
@pytest.mark.parametrize("name", TRIED)
@pytest.mark.heavy
def test_family_has_the_listed_result(name, in_process):
    assert in_process[name].startswith(f"{KINDS[name]}:")


@pytest.mark.slow
@pytest.mark.sweep("mixtral")
@pytest.mark.parametrize("name", WITH_SERVER)
@pytest.mark.heavy
def test_family_is_equal_in_a_server(name, with_server):
    assert with_server[name].startswith("equal:")


@pytest.mark.locked
def test_every_family_is_equal_or_has_a_reason():
    assert sorted(ENTRIES) == sorted(case.name for case in vllm_families.all_cases())
    assert set(KINDS.values()) == {"equal", "close", "fails", "not tried", "not in vLLM"}
    failing = {name: entry for name, entry in ENTRIES.items() if KINDS[name] == "fails"}
    assert failing == {name: f"fails: {reason}" for name, reason in FAILING_FAMILIES.items()}


def test_writing_changes_only_the_entries_of_its_families(tmp_path):
    for name in TABLES.values():
        shutil.copy(DOCS / name, tmp_path)
    vllm_families.write_columns(tmp_path, {Case("gemma3", images=True): "new"})
    assert (tmp_path / TABLES[False]).read_text() == (DOCS / TABLES[False]).read_text()
    old = (DOCS / TABLES[True]).read_text()
    new = old.replace(ENTRIES["gemma3+images"], "new", 1)
    assert (tmp_path / TABLES[True]).read_text() == new != old


def test_results_of_servers_are_not_written():
    with pytest.raises(UserError, match="--write .* --server"):
        vllm_families.main(["--server", "--write", "docs"])
