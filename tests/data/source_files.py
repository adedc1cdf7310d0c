"""Rows and files for the sources of a mixture."""

import json
from pathlib import Path


def sums(count: int, start: int = 0, **columns) -> list[dict]:
    return [
        {"question": f"What is {i} + 2?", "answer": str(i + 2), **columns}
        for i in range(start, start + count)
    ]


def write(path: Path, rows: list[dict]) -> str:
    path.parent.mkdir(exist_ok=True)
    path.write_text("".join(f"{json.dumps(row)}\n" for row in rows))
    return str(path)
