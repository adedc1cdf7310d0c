"""Formats tables as Markdown and LaTeX."""

import re
import unicodedata
from collections.abc import Mapping, Sequence
from typing import Literal

TableFormat = Literal["markdown", "csv", "latex"]
SUFFIXES = {"markdown": "md", "csv": "csv", "latex": "tex"}
LATEX = {"\\": r"\textbackslash{}", "~": r"\textasciitilde{}", "^": r"\textasciicircum{}"}
LATEX |= {character: f"\\{character}" for character in "&%$#_{}"}
# At the start of a row, LaTeX would read an unbraced `[` or `*` as part of the preceding line
# break.
LATEX |= {character: f"{{{character}}}" for character in "[*"}
LATEX |= {character: f"${character}$" for character in "<>|"}
LATEX |= {"–": "--", "−": "$-$", '"': "''", "≈": r"$\approx$", "±": r"$\pm$", "×": r"$\times$"}
LATEX |= {"≤": r"$\leq$", "≥": r"$\geq$", "≠": r"$\neq$", "→": r"$\to$", "∞": r"$\infty$"}
LATEX |= {
    letter: f"$\\{name}$"
    for letter, name in zip(
        "αβγδεζηθικλμνξπρστυφχψωΓΔΘΛΞΠΣΥΦΨΩ",
        "alpha beta gamma delta epsilon zeta eta theta iota kappa lambda mu nu xi pi rho sigma tau"
        " upsilon phi chi psi omega Gamma Delta Theta Lambda Xi Pi Sigma Upsilon Phi Psi"
        " Omega".split(),
        strict=True,
    )
}
LATEX |= {letter: f"$_{digit}$" for digit, letter in enumerate("₀₁₂₃₄₅₆₇₈₉")}
LATEX |= {letter: f"$^{digit}$" for digit, letter in enumerate("⁰¹²³⁴⁵⁶⁷⁸⁹")} | {"⁻": "$^-$"}
# Matches a minus sign before a number, but not a hyphen within a name.
MINUS = re.compile(r"(?<![^\s(≈–*])-(?=\d)")


def latex_table(rows: Sequence[Sequence[str]], num_labels: int = 1) -> str:
    """Formats a table for LaTeX's booktabs package. The first row is the header.

    Args:
        rows: a cell may have several lines, and text between `**` is bold.
        num_labels: the number of leading columns that are aligned to the left.
    """
    head, *body = (f"{' & '.join(map(latex_cell, row))} \\\\" for row in rows)
    columns = "l" * num_labels + "r" * (len(rows[0]) - num_labels)
    lines = [rf"\begin{{tabular}}{{{columns}}}", r"\toprule", head, r"\midrule", *body]
    return "\n".join([*lines, r"\bottomrule", r"\end{tabular}", ""])


def latex_cell(text: str) -> str:
    lines = r"\\".join(map(latex_text, text.splitlines()))
    if "\n" in text:
        return rf"\begin{{tabular}}[t]{{@{{}}r@{{}}}}{lines}\end{{tabular}}"
    return rf"\quad {lines.lstrip()}" if text.startswith(" ") else lines


def latex_text(text: str) -> str:
    pieces = re.split(r"\*\*(.+?)\*\*", MINUS.sub("−", text))  # Plain and bold text alternate.
    escaped = ["".join(map(latex_character, piece)) for piece in pieces]
    return "".join(rf"\textbf{{{x}}}" if i % 2 else x for i, x in enumerate(escaped))


def latex_character(character: str) -> str:
    """Escapes a character for LaTeX. Variants of a letter, such as ϵ for ε, are recognized too."""
    return LATEX.get(character) or LATEX.get(unicodedata.normalize("NFKC", character), character)


def latex_document(body: str) -> str:
    r"""Wraps `body` in a LaTeX file that compiles alone and also works with `\input` in a paper."""
    lines = (
        r"\ifdefined\section\let\rlzooend\relax\else  % only if compiled alone",
        r"\documentclass{article}\usepackage{booktabs}\usepackage[margin=1cm]{geometry}",
        r"\def\rlzooend{\end{document}}\begin{document}\small\noindent\fi",
        rf"{body}\rlzooend",
    )
    return "\n".join(lines) + "\n"


def align_columns(rows: Sequence[Sequence[str]], num_labels: int = 1) -> list[list[str]]:
    """Pads cells to their column's width. Only the first `num_labels` columns are left-aligned."""
    widths = [max(map(len, column)) for column in zip(*rows, strict=True)]
    aligned = []
    for row in rows:
        labels = map(str.ljust, row[:num_labels], widths, strict=False)
        numbers = map(str.rjust, row[num_labels:], widths[num_labels:], strict=False)
        aligned.append([*labels, *numbers])
    return aligned


def markdown_table(rows: Sequence[Sequence[str]], num_labels: int = 1) -> str:
    """Formats a Markdown table whose columns also line up in plain text.

    The arguments are those of `latex_table`.
    """
    rows = [[cell.replace("\n", " ").replace("|", r"\|") for cell in row] for row in rows]
    rows = align_columns(rows, num_labels)
    lines = [f"| {' | '.join(row)} |" for row in rows]
    widths = map(len, rows[0])
    rules = ("-" * (width + 1) + ("-" if i < num_labels else ":") for i, width in enumerate(widths))
    return "\n".join([lines[0], f"|{'|'.join(rules)}|", *lines[1:]])


def percent(share: float) -> str:
    return f"{100 * share:.1f}"


def interval(estimate: Mapping[str, float]) -> str:
    return f"{percent(estimate['low'])} to {percent(estimate['high'])}"
