"""A digest of the user's code changes with that code, and with nothing else."""

import ast
import sys
from pathlib import Path
from types import ModuleType

import pytest

from rlzoo.cli.study.evaluation import Evaluation
from rlzoo.records.comparison import compare
from rlzoo.records.digests import code_digests
from rlzoo.records.record import Record

SCRIPT = """
LOW, HIGH = 1, 5
def short(row):
    return LOW < len(f"a {row['text']=:>{HIGH}}")
def late():
    from digested import LIMIT
settings = dict(
    reward=lambda row: short(row) * 2 + late(),
    other=lambda: 3,
    epochs=4,
)
"""


@pytest.fixture
def record(tmp_path, monkeypatch):
    script = ModuleType("__main__")
    script.__file__ = str(tmp_path / "script.py")
    monkeypatch.setitem(sys.modules, "__main__", script)
    monkeypatch.chdir(tmp_path)
    Path("digested.py").write_text("LIMIT = 1")

    def record(code=SCRIPT, paths=()):
        Path(script.__file__).write_text(code)
        exec(code, vars(script))
        return Record(digests=code_digests(paths, [script.settings["reward"]]))

    return record


def evaluation(record):
    return Evaluation((), tuple(record.digests.values()), {})


@pytest.mark.parametrize(
    ("old", "new", "counts"),
    [
        ("* 2", "* 2.0", True),
        ("1, 5", "1, 6", True),
        ('f"a ', 'f"b ', True),
        (":>", ":<", True),
        ("lambda: 3", "lambda: 4", False),
        ("epochs=4", "epochs=5", False),
        ("settings =", "# A comment.\nsettings =", False),
    ],
)
def test_a_lambda_and_what_it_uses_count(record, old, new, counts):
    assert bool(compare(record(), record(SCRIPT.replace(old, new)))) == counts


def test_a_module_that_only_a_lambda_uses_counts(record):
    before = record()
    Path("digested.py").write_text("LIMIT = 2")
    assert [x.key for x in compare(before, record())] == ["digested.py"]


def test_a_python_that_prints_other_quotes_finds_no_change(record, monkeypatch):
    before = record(paths=["__main__.short"])
    unparse = ast.unparse
    monkeypatch.setattr(ast, "unparse", lambda node: unparse(node).replace("'", '"'))
    after = record(paths=["__main__.short"])
    assert not compare(before, after)
    assert evaluation(before).folder == evaluation(after).folder


def test_the_end_of_a_long_chain_of_branches_counts(record):
    branches = "".join(f"    elif x == {i}: return {i}\n" for i in range(300))
    code = f"def score(x):\n    if x: pass\n{branches}settings = dict(reward=score)"
    assert compare(record(code), record(code.replace("return 299", "return 0")))
