"""Loads rows as a data set."""

import json
from pathlib import Path
from typing import Any

from rlzoo.data.prompts import FilePrompts
from rlzoo.types import Prompt


def load(folder: Path, rows: list[dict[str, Any]], **options: Any) -> list[Prompt]:
    (folder / "rows.jsonl").write_text("\n".join(map(json.dumps, rows)))
    source = FilePrompts(str(folder / "rows.jsonl"), **{"val_fraction": 0.0} | options)
    return list(source.load("train"))
