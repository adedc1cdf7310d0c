"""Inline PTX that computes one float32 from others, such as flash-linear-attention's softplus."""

import re

from tests.cuda_wheels.triton_to_c import Untranslatable
from tests.cuda_wheels.triton_to_c.elementwise import RELATIONS
from tests.cuda_wheels.triton_to_c.parsing import Operation
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer

INSTRUCTIONS = {
    "add": "{0} + {1}",
    "sub": "{0} - {1}",
    "mul": "{0} * {1}",
    "div": "{0} / {1}",
    "fma": "fmaf({0}, {1}, {2})",
    "mov": "{0}",
    "rcp": "1 / {0}",
    "ex2": "exp2f({0})",
    "lg2": "log2f({0})",
    "sqrt": "sqrtf({0})",
    "rsqrt": "1 / sqrtf({0})",
    "tanh": "tanhf({0})",
}
INSTRUCTIONS |= {f"setp.{name}": f"{{0}} {sign} {{1}}" for name, sign in RELATIONS.items()}
PRECISION = r"\.(approx|full|ftz|rn)\b"


def translate_instruction(instruction: str) -> str:
    """The operand `$1` is the C variable `operand1`."""
    instruction = instruction.replace("$", "operand")
    if match := re.fullmatch(r"\.reg\s+\.(?:pred|f32)\s+([\w, ]+)", instruction):
        return f"float {match[1]};"
    match = re.fullmatch(
        r"(?:@(!?\w+)\s+)?([\w.]+)\.f32\s+(.*)", re.sub(PRECISION, "", instruction)
    )
    if match is None or match[2] not in INSTRUCTIONS:
        raise Untranslatable(f"the instruction `{instruction}` has no translation")
    guard, name, registers = match.groups()
    target, *sources = registers.split(",")
    return f"if ({guard or 1}) {target} = {INSTRUCTIONS[name].format(*sources)};"


def inline_assembly(writer: Writer, operation: Operation) -> list[Tensor]:
    assembly = re.sub(r"\\0[9A]|[{}]", " ", operation.strings[0])  # tabs, newlines and scopes
    shape, dtype = operation.last_type
    if assembly.startswith("griddepcontrol"):  # The kernel before this one has ended anyway.
        return [Tensor.full(shape, dtype, "0")]
    statements = [translate_instruction(x.strip()) for x in assembly.split(";") if x.strip()]
    operands = writer.operands(operation)
    is_single = len(operation.results) == operation.integer("packed_element") == 1
    if not is_single or {dtype, *(x.dtype for x in operands)} != {"f32"}:
        raise Untranslatable(f"`{assembly}` does not map float32 elements to one float32")
    result = writer.declare(shape, dtype)
    with writer.braces(""), writer.each_index(shape) as index:
        writer.emit("float operand0;")
        for number, x in enumerate(operands, start=1):
            writer.emit(f"float operand{number} = {x.at(index)};")
        writer.emit("\n".join(statements))
        writer.emit(f"{result.at(index)} = operand0;")
    return [result]


RULES = {"tt.elementwise_inline_asm": inline_assembly}
