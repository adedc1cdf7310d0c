r"""Finds the LaTeX commands that set words within a formula, such as `\text{...}`."""

import re

TEXT = r"\\(?:text(?:rm|bf|it|normal)?|mbox|mathrm|operatorname)\s*"
WRAPPED = re.compile(rf"{TEXT}\{{([^{{}}]*)\}}")


def unwrap_text(answer: str) -> str:
    r"""Replaces each `\text{...}` in an answer by its content."""
    return WRAPPED.sub(r" \1 ", answer)
