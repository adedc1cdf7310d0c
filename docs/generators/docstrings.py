"""Turns docstrings in Google's style into Markdown."""

import re
import textwrap

from .markdown import code, escape

SECTION = re.compile(r"(Args|Attributes|Returns|Raises|Yields):\n")
ENTRY = re.compile(r"(\*{0,2}[\w.]+(?:\(\w*\))?(?:, \*{0,2}\w+)*): (.*)")
PAGE = re.compile(r"(?<![`/])docs/([\w/]+\.md)")
TITLES = {"Args": "Arguments"}


def to_markdown(docstring: str | None) -> list[str]:
    """The paragraphs of a docstring without indentation."""
    blocks = re.split(r"\n\n+(?=\S)", docstring or "")  # each with what is indented below it
    return [paragraph for block in blocks if block for paragraph in convert_block(block)]


def convert_block(block: str) -> list[str]:
    if section := SECTION.match(block):
        title = TITLES.get(section[1], section[1])
        body = textwrap.dedent(block[section.end() :])
        if entries := entry_list(body):
            return [f"**{title}**", entries]
        return [f"**{title}** {one_line(body)}"]
    text, _, indented = block.partition("\n\n")
    items = re.split(r"\n(?=- )", re.sub("::$", ":", text))
    paragraph = "\n".join(map(one_line, items))
    if not indented:
        return [paragraph]
    indented = textwrap.dedent(indented)
    return [paragraph, entry_list(indented) or f"```text\n{indented}\n```"]


def entry_list(text: str) -> str | None:
    """Lines such as `name: meaning` as a list; None if the text has another form."""
    lines = []
    for item in re.split(r"\n+(?=\S)", text):
        entry = ENTRY.fullmatch(" ".join(item.split()))
        if entry is None:
            return None
        lines.append(f"- {code(*entry[1].split(', '))}: {one_line(entry[2])}")
    return "\n".join(lines)


def one_line(text: str) -> str:
    """A paragraph in which the pages that it names are links."""
    return PAGE.sub(r"[\1](../\1)", escape(" ".join(text.split())))
