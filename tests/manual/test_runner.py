"""Every example of the manual has a test, and the runner of these tests notices a wrong one."""

import sys

import pytest

from tests.helpers.doc_pages import ROOT
from tests.helpers.manual import follow_page, read_blocks

PAGE = """
```python
# numbers_of_page.py
FIRST = 1
```
```python
# numbers_of_page.py
SECOND = 2
```
```bash
pip install nothing
cat > rows.txt <<'END'
it's a row
END
export ROWS=rows.txt
cat $ROWS | wc -l
rlzoo \\
    --version    # it's a comment
rlzoo walk
```
```text
not code
```
```python
from numbers_of_page import FIRST, SECOND
total = FIRST + SECOND + 10
```
```bash
# Needs several GPUs
torchrun --nnodes 2 -m rlzoo.run trainer=gpu8 trainer.num_nodes=$SLURM_NNODES
rlzoo evaluate model=Qwen/Qwen2.5-1.5B eval=gsm8k
```
```python
# Needs a GPU
from rlzoo import GRPO
raise RuntimeError
```
"""


@pytest.fixture
def page(tmp_path):
    (tmp_path / "page").write_text(PAGE)
    return str(tmp_path / "page")


@pytest.mark.slow
def test_blocks_run_in_order_in_one_folder(page, tmp_path):
    reader = follow_page(page, tmp_path, replace={"+ 10": "+ 20"}, refused=["walk"])
    assert reader.scope["total"] == 23
    assert reader.output_of("wc -l") == "1\n"
    assert reader.output_of("--version")[0].isdigit()
    assert "walk" in reader.output_of("walk")
    assert reader.run("cat rows.txt") == "it's a row\n"
    assert "numbers_of_page" not in sys.modules


@pytest.mark.slow
@pytest.mark.parametrize(
    ("old", "new", "message"),
    [
        ("not on the page", "", "No block contains"),
        ("cat $ROWS", "cat missing.txt", "missing.txt"),
        ("--version", "fly", "fly"),
        ("rlzoo walk", "echo walk", "exit code 0"),
        ("rlzoo walk", "", "No command contains"),
        ("trainer=gpu8", "trainer=gpu9", "gpu9"),
        ("eval=gsm8k", "eval=gsm9k", "gsm9k"),
        ("import GRPO", "import GRPOO", "GRPOO"),
    ],
)
def test_wrong_example_fails(page, tmp_path, old, new, message):
    with pytest.raises(Exception, match=message):
        follow_page(page, tmp_path, replace={old: new}, refused=["walk"])


def test_every_page_with_code_has_a_test():
    """A file of this folder is named after its page; one follows the whole guide."""
    untested = []
    for page in sorted(ROOT.glob("docs/**/*.md")):
        name = "guide" if page.parent.name == "guide" else page.stem
        test = ROOT / "tests" / "manual" / f"test_{name}.py"
        if read_blocks(str(page)) and not (test.is_file() and "follow_page(" in test.read_text()):
            untested.append(str(page.relative_to(ROOT)))
    assert not untested
