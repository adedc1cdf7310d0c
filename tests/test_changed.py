"""The slow tests that `make test-changed` selects."""

import subprocess
import sys

import pytest

from tests.helpers.changed import DEPENDENTS, Checkout
from tests.helpers.doc_pages import ROOT

OPTIONS = ("-p", "tests.helpers.changed", "--disable-plugin-autoload", "-W", "ignore")
SLOW_TEST = "import pytest\n@pytest.mark.slow\n@pytest.mark.heavy\ndef test_slow(): ...\n"
FILES = {
    "rlzoo/loop/step.py": "def advance(): ...",
    "rlzoo/loop/limits.py": "",
    "rlzoo/loop/unnamed.py": "",
    "rlzoo/loop/table.yaml": "",
    "docs/page.md": "",
    "tests/helpers/planted.yaml": "- [stays, step.advance, a, b, tests/api/test_guard.py::test_x]",
    "tests/helpers/inner.py": "",
    "tests/helpers/outer.py": "from tests.helpers import (\n    inner,\n)",
    "tests/api/test_guard.py": SLOW_TEST,
    "tests/api/test_limits.py": f"{SLOW_TEST}RUN = 'reward=tests.helpers.outer.reward'",
    "tests/api/rows.jsonl": "",
    "tests/loop/conftest.py": "# from tests.helpers.fixtures import fixture",
    "tests/helpers/fixtures.py": "",
    "tests/loop/test_order.py": f"{SLOW_TEST}# from rlzoo.loop import limits, step",
    "tests/loop/test_ends.py": f"{SLOW_TEST}def test_quick(): ...",
    "tests/manual/test_page.py": f"{SLOW_TEST}PAGE = 'docs/page.md'",
    "tests/examples/test_gpus.py": (
        "import pytest\n@pytest.mark.slow\n"
        "@pytest.mark.parametrize('page', ['docs/page.md', 'docs/other.md'])\n"
        "def test_example(page): ..."
    ),
}
SELECTED = {
    "rlzoo/loop/step.py": {"guard", "order"},
    "rlzoo/loop/limits.py": {"limits", "order"},
    "rlzoo/loop/unnamed.py": {"order", "ends"},
    "rlzoo/loop/table.yaml": {"order", "ends"},
    "docs/page.md": {"page"},
    "tests/helpers/inner.py": {"limits"},
    "tests/helpers/fixtures.py": {"order", "ends"},
    "tests/api/rows.jsonl": {"guard", "limits"},
    "tests/api/test_guard.py": {"guard"},
    "tests/api/test_deleted.py": set(),
    "requirements/cpu.txt": {"guard", "limits", "order", "ends", "page", "gpus"},
    "LICENSE": set(),
}


def write_files(root):
    for name, text in FILES.items():
        (root / name).parent.mkdir(parents=True, exist_ok=True)
        (root / name).write_text(text)


@pytest.mark.parametrize("changed", SELECTED)
def test_changed_file_selects_its_tests(changed, tmp_path):
    write_files(tmp_path)
    selected = Checkout(tmp_path).tests_of(changed)
    assert {file.rpartition("/test_")[2][:-3] for file in selected} == SELECTED[changed]


def test_declared_dependents_exist():
    for start in [*DEPENDENTS, *(start for tests in DEPENDENTS.values() for start in tests)]:
        assert any(ROOT.glob(f"{start}*")), start


@pytest.mark.slow
def test_quick_tests_and_those_of_the_change_run(pytester, monkeypatch):
    def git(*arguments):
        identity = ["-c", "user.name=test", "-c", "user.email=test@example.com"]
        subprocess.run(["git", *identity, *arguments], cwd=pytester.path, check=True)

    def collect(since):
        arguments = ("--collect-only", "--noconftest", "--import-mode=importlib", *OPTIONS)
        hooks = pytester.inline_run(*arguments, f"--changed-since={since}")
        items = hooks.getcall("pytest_collection_finish").session.items
        return {item.nodeid.rpartition("/test_")[2] for item in items}

    # pytest would collect a real test module that is already imported in place of its namesake.
    for name in FILES:
        monkeypatch.delitem(sys.modules, name.removesuffix(".py").replace("/", "."), raising=False)
    write_files(pytester.path)
    (pytester.path / ".gitignore").write_text("__pycache__")
    git("init", "--quiet")
    git("add", ".")
    git("commit", "--quiet", "--message", "Begin")
    (pytester.path / "docs/page.md").write_text("A committed change")
    git("commit", "--quiet", "--all", "--message", "Change the page")
    (pytester.path / "tests/api/test_untracked.py").write_text(SLOW_TEST)
    since_head = {"ends.py::test_quick", "untracked.py::test_slow"}
    assert collect("HEAD") == since_head
    of_page = {"page.py::test_slow", "gpus.py::test_example[docs/page.md]"}
    assert collect("HEAD~1") == since_head | of_page
    result = pytester.runpytest_inprocess(*OPTIONS, "--changed-since=absent")
    assert result.ret == pytest.ExitCode.USAGE_ERROR and "absent" in result.stderr.str()
