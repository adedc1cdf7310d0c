"""Reads the text of TTIR into a tree of operations."""

import re
from collections import Counter
from collections.abc import Iterator
from dataclasses import dataclass, field

from tests.cuda_wheels.triton_to_c import Untranslatable

VALUE = r"%[\w$.#-]+"
STRING = r'"((?:[^"\\]|\\.)*)"'
ELEMENT = r"!tt\.ptr<[^>]+>|!tt\.\w+|\b(?:i\d+|bf16|f\d+\w*)\b"
TYPE = rf"tensor<(?:\d+x)*(?:!tt\.ptr<[^>]+>|\w+)>|{ELEMENT}"
LABEL = "label"  # the name of the operation that stands for the head of a block

Shape = tuple[int, ...]


@dataclass
class Operation:
    name: str
    results: list[str]
    text: str  # the rest of its first line, with empty strings
    strings: list[str]
    regions: list[list[Operation]] = field(default_factory=list)

    @property
    def operands(self) -> list[str]:
        return re.findall(VALUE, self.text)

    @property
    def keyword(self) -> str:
        """The first word, such as the predicate of a comparison."""
        return self.text.split()[0].rstrip(",")

    @property
    def last_type(self) -> tuple[Shape, str]:
        return parse_type(re.findall(TYPE, self.text)[-1])

    @property
    def result_types(self) -> list[tuple[Shape, str]]:
        """The types after the arrow."""
        results = self.text.partition("->")[2].partition("attributes")[0]
        return [parse_type(x) for x in re.findall(TYPE, re.sub(r"{.*?}", "", results))]

    @property
    def parameters(self) -> dict[str, tuple[Shape, str]]:
        """The names and types that a function or a block declares."""
        return {name: parse_type(x) for name, x in re.findall(rf"({VALUE}): ({TYPE})", self.text)}

    @property
    def symbol(self) -> str:
        """The function that is defined or called."""
        return re.search(r"@([\w$.]*)", self.text)[1] or self.strings[0]

    def integer(self, attribute: str) -> int:
        return int(re.search(rf"\b{attribute} = (-?\d+)", self.text)[1])


def parse_type(text: str) -> tuple[Shape, str]:
    """Returns the shape and the type of the elements."""
    if match := re.fullmatch(r"tensor<((?:\d+x)*)(.*)>", text):
        return tuple(int(x) for x in match[1].split("x")[:-1]), match[2]
    return (), text


def parse_functions(ttir: str) -> list[Operation]:
    """Returns the kernel, and then the functions that were not inlined."""
    lines = (x.strip() for x in ttir.splitlines() if x.strip() and not x.startswith("#"))
    (module,), _ = parse_region(lines)
    return sorted(module.regions[0], key=lambda x: x.keyword != "public")


def parse_region(lines: Iterator[str]) -> tuple[list[Operation], str]:
    """Returns the operations up to a closing brace, and the line of that brace."""
    operations = []
    for line in lines:
        if line.startswith("}"):
            return operations, line
        operation = parse_operation(line)
        while line.endswith("{"):
            region, line = parse_region(lines)
            operation.regions.append(region)
        operations.append(operation)
    return operations, ""


def parse_operation(line: str) -> Operation:
    if line.startswith("^"):
        results, name, rest = "", LABEL, line
    elif match := re.fullmatch(r'(?:(%[^=]*) = )?"?([\w.]+)"?(.*)', line):
        results, name, rest = match.groups("")
    else:
        raise Untranslatable(f"cannot parse {line}")
    text = re.sub(STRING, '""', rest).partition("//")[0]
    return Operation(name, parse_results(results), text, re.findall(STRING, rest))


def parse_results(text: str) -> list[str]:
    """`%x:2` defines `%x#0` and `%x#1`."""
    names = []
    for name, count in re.findall(rf"({VALUE})(?::(\d+))?", text):
        names += [f"{name}#{i}" for i in range(int(count))] if count else [name]
    return names


def walk(region: list[Operation]) -> Iterator[Operation]:
    for operation in region:
        yield operation
        for inner in operation.regions:
            yield from walk(inner)


def count_uses(region: list[Operation]) -> Counter[str]:
    return Counter(name for operation in walk(region) for name in operation.operands)
