"""Lists the statements of the manual, so that each can be checked against the code.

    python docs/statements.py --count 40 --seed 0      # a random sample of all pages
    python docs/statements.py docs/resuming.md         # all statements of one page

A statement is a sentence or a row of a table. Headings and code blocks are left out: the tests run
the code blocks.
"""

import argparse
import os
import random
import re
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

ROOT = Path(__file__).parents[1]
SENTENCE_END = re.compile(r"(?<=[.?!])(?<!\be\.g\.)(?<!\bet al\.)\s+(?=[A-Z`\[*]|rlzoo|vLLM|torch)")
LIST_MARK = re.compile(r"(?:-|\d+\.) ")
TABLE_RULE = re.compile(r"\|[-:| ]+\|")


class Statement(NamedTuple):
    line: int
    text: str


def read_statements(markdown: str) -> Iterator[Statement]:
    """The statements of a page that has each paragraph on one line."""
    lines = [line.strip() for line in markdown.splitlines()]
    in_code = False
    for number, (line, following) in enumerate(zip(lines, [*lines[1:], ""], strict=True), start=1):
        is_table_head = TABLE_RULE.fullmatch(line) or TABLE_RULE.fullmatch(following)
        if line.startswith("```"):
            in_code = not in_code
        elif in_code or is_table_head or not line or line.startswith(("#", "![")):
            continue
        elif line.startswith("|"):
            yield Statement(number, line)
        else:
            yield from (Statement(number, sentence) for sentence in split_sentences(line))


def split_sentences(paragraph: str) -> list[str]:
    mark = LIST_MARK.match(paragraph)
    return SENTENCE_END.split(paragraph[mark.end() :] if mark else paragraph)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("pages", nargs="*", type=Path, help="default: README.md and docs/*.md")
    parser.add_argument("--count", type=int, help="size of a random sample; default: all")
    parser.add_argument("--seed", type=int, default=0)
    arguments = parser.parse_args()

    pages = arguments.pages or [ROOT / "README.md", *sorted(ROOT.glob("docs/*.md"))]
    lines = [
        f"{os.path.relpath(page)}:{statement.line}: {statement.text}"
        for page in pages
        for statement in read_statements(page.read_text())
    ]
    if arguments.count is not None:
        if not 0 < arguments.count <= len(lines):
            parser.error(f"--count must be from 1 to {len(lines)}; got {arguments.count}.")
        lines = random.Random(arguments.seed).sample(lines, arguments.count)
    print("\n".join(lines))


if __name__ == "__main__":
    main()
