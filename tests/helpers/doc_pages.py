"""The pages of the documentation, and the rows of their tables."""

import re
from pathlib import Path

ROOT = Path(__file__).parents[2]
PATTERNS = ("*.md", "docs/**/*.md", "examples/*.md", "tests/*.md")
PAGES = sorted({page for pattern in PATTERNS for page in ROOT.glob(pattern)})
REPORTS = sorted(ROOT.glob("experiments/**/*.md"))
INDEX = ROOT / "docs/README.md"
GUIDE = [f"docs/{name}" for name in re.findall(r"^\d+\. \[.+?\]\((.+?)\)", INDEX.read_text(), re.M)]


def rows_of(page: str, title: str) -> list[str]:
    """The rows of the table under a heading, its own head left out."""
    section = (ROOT / page).read_text().split(f"\n## {title}\n")[1].split("\n## ")[0]
    return [line for line in section.splitlines() if line.startswith("|")][2:]
