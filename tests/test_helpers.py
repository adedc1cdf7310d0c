"""Tests of the helpers memoized, disk_space and compile_once, and of the names of test files."""

import subprocess
import sys
from collections import Counter
from concurrent.futures import ThreadPoolExecutor, wait
from importlib.machinery import SourceFileLoader
from pathlib import Path

import pytest

from rlzoo.config.composition import compose_config, hydra_config
from tests.helpers.compile_once import compiling_once, locked


def test_configurations_of_the_same_choices_share_nothing():
    first = compose_config(["algo=ppo", "algo.updates=7"], "train")
    first.algo.passes = 9
    second = compose_config(["algo=ppo", "seed=3"], "train")
    assert (first.algo.updates, second.seed) == (7, 3)
    assert first.seed != 3 and second.algo.updates != 7 and second.algo.passes != 9


@pytest.mark.slow
def test_a_configuration_follows_files_that_a_test_changes(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults: [part, _self_]")
    for value in (1, 2):
        (tmp_path / "part.yaml").write_text(f"key: {value}")
        with hydra_config([], "main", tmp_path) as cfg:
            assert cfg.key == value


def test_a_list_of_defaults_may_refer_to_another_choice(tmp_path):
    (tmp_path / "main.yaml").write_text("defaults:\n- first: a\n- second: ${first}\n- _self_")
    for group in ("first", "second"):
        (tmp_path / group).mkdir()
        for name in "ab":
            (tmp_path / group / f"{name}.yaml").write_text(f"name: {name}")
    with hydra_config(["first=b"], "main", tmp_path) as cfg:
        assert cfg.second.name == "b"


WRITING_TEST = """
import pytest

@pytest.mark.parametrize("passes", [True, False])
def test_write(passes, tmp_path, pytestconfig):
    (tmp_path / "run").mkdir()
    (tmp_path / "run" / "weights").touch()
    (tmp_path / "link").symlink_to(pytestconfig.rootpath / "shared")
    assert passes
"""


@pytest.mark.slow
def test_only_a_failing_test_keeps_its_files(tmp_path):
    (tmp_path / "writing.py").write_text(WRITING_TEST)
    (tmp_path / "shared").mkdir()
    (tmp_path / "shared" / "model").touch()
    command = [sys.executable, "-m", "pytest", "writing.py", "--basetemp=out"]
    command += ["-p", "tests.helpers.disk_space"]
    environment = {"PYTHONPATH": str(Path(__file__).parents[1])}
    environment["PYTEST_DISABLE_PLUGIN_AUTOLOAD"] = "1"
    result = subprocess.run(command, cwd=tmp_path, env=environment, capture_output=True, text=True)
    assert "1 failed, 1 passed" in result.stdout
    assert not any((tmp_path / "out" / "test_write_True_0").iterdir())
    assert (tmp_path / "out" / "test_write_False_0" / "run" / "weights").exists()
    assert (tmp_path / "shared" / "model").exists()


@pytest.mark.slow
def test_import_waits_for_whoever_compiles_its_module(tmp_path):
    source = tmp_path / "module.py"
    source.write_text("value = 1\n")
    with compiling_once(), ThreadPoolExecutor() as pool:
        with locked(source):
            loading = pool.submit(SourceFileLoader("module", str(source)).get_code, "module")
            assert not wait([loading], timeout=0.2).done
        assert loading.result().co_names == ("value",)


def test_test_files_have_distinct_module_names():
    """Outside packages, pytest imports a file by its base name. Two files with one name would only
    fail when they are collected together, which `make test` doesn't do for slow files."""
    files = Path(__file__).parent.rglob("test_*.py")
    names = Counter(file.name for file in files if not file.with_name("__init__.py").exists())
    assert [name for name, count in names.items() if count > 1] == []
