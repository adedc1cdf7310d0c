"""The documentation builds as a site, and its notebook runs."""

import subprocess
import sys
from pathlib import Path

import pytest

pytestmark = pytest.mark.slow

ROOT = Path(__file__).parents[1]


def test_site_builds_with_a_page_for_every_choice(tmp_path):
    pytest.importorskip("sphinx", reason="requirements/cpu.txt has it, cuda.txt has not")
    build = [sys.executable, "docs/site.py", str(tmp_path)]
    built = subprocess.run(build, cwd=ROOT, capture_output=True, text=True)
    assert built.returncode == 0, built.stdout + built.stderr
    html = tmp_path / "html"
    for group in ("algo", "sampler"):
        names = {path.stem for path in (ROOT / "conf" / group).glob("*.yaml")}
        names -= {"shared", "clipped"}
        assert {path.stem for path in (html / group).glob("*.html")} == names
    assert (
        "min(s A, clip(s, 1 - low" in (tmp_path / "pages/algo/grpo").with_suffix(".md").read_text()
    )
    assert "clip_high" in (html / "reference/settings.html").read_text()
    assert "## How it works" in (tmp_path / "pages/algo/dapo").with_suffix(".md").read_text()
    pages = {path.relative_to(ROOT / "docs") for path in ROOT.glob("docs/**/*.md")}
    pages -= {Path("README.md")}  # contents.html
    assert not [page for page in pages if not (html / page).with_suffix(".html").is_file()]
    sidebar = (html / "trust.html").read_text()
    assert 'href="guide/start.html"' in sidebar and 'href="start.html"' not in sidebar


def test_the_notebook_trains_a_custom_algorithm(tmp_path):
    nbformat = pytest.importorskip("nbformat", reason="as above")
    nbclient = pytest.importorskip("nbclient", reason="as above")
    notebook = nbformat.read(ROOT / "docs/tutorial.ipynb", as_version=4)
    (training,) = (cell for cell in notebook.cells if "num_val=64," in cell.source)
    smaller = "num_val=24, max_response_tokens=48, num_threads=1,"
    training.source = training.source.replace("num_val=64,", smaller)
    accuracy = nbformat.v4.new_code_cell('print(*scores["val/avg_at_8"].iloc[[0, -1]])')
    notebook.cells.append(accuracy)
    working_directory = {"metadata": {"path": str(tmp_path)}}
    nbclient.NotebookClient(notebook, timeout=300, resources=working_directory).execute()
    first, last = map(float, accuracy.outputs[0].text.split())
    assert last > first + 0.1
