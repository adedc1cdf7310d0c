"""Writes the equations of SVAMP as solutions, to warm a policy up on their form.

    python experiments/allocation/solutions.py svamp.jsonl solutions.jsonl

A line has `question` and `solution`, such as "290 / 2 = \\boxed{145}".
"""

from __future__ import annotations

import argparse
import json
from pathlib import Path


def solution(equation: str, answer: float) -> str:
    """The equation without its outer brackets, whole numbers as such, and the boxed answer."""
    parts = equation.strip().removeprefix("(").removesuffix(")").split()
    left = " ".join(number(float(part)) if part[0].isdigit() else part for part in parts)
    return f"{left} = \\boxed{{{number(answer)}}}"


def number(value: float) -> str:
    return str(int(value)) if value == int(value) else str(value)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__.splitlines()[0])
    parser.add_argument("svamp", type=Path, help="JSON lines of Body, Question, Equation, Answer")
    parser.add_argument("output", type=Path)
    options = parser.parse_args()
    rows = [json.loads(line) for line in options.svamp.read_text().splitlines()]
    with options.output.open("w") as file:
        for row in rows:
            question = f"{row['Body'].strip()} {row['Question'].strip()}"
            line = {"question": question, "solution": solution(row["Equation"], row["Answer"])}
            file.write(json.dumps(line) + "\n")


if __name__ == "__main__":
    main()
