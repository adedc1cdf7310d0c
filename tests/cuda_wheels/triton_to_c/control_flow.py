"""Loops, branches, calls and the position in the grid."""

import re

from tests.cuda_wheels.triton_to_c.parsing import LABEL, VALUE, Operation, walk
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer


def for_loop(writer: Writer, operation: Operation) -> list[Tensor]:
    """scf.for %counter = %start to %stop step %step iter_args(%carried = %initial, ...)"""
    counter_name, *names = operation.operands
    start, stop, step = (writer.tensors[x] for x in names[:3])
    carried = [writer.copy(writer.tensors[x]) for x in names[4::2]]
    counter = writer.copy(start)
    writer.bind([counter_name, *names[3::2]], [counter, *carried])
    head = f"for (; {counter.scalar} < {stop.scalar}; {counter.scalar} += {step.scalar})"
    with writer.braces(head):
        writer.assign_together(carried, writer.write_region(operation.regions[0]))
    return carried


def while_loop(writer: Writer, operation: Operation) -> list[Tensor]:
    """scf.while (%carried = %initial, ...) { test } do { body }"""
    test, body = operation.regions
    carried = [writer.copy(writer.tensors[x]) for x in operation.operands[1::2]]
    results = [writer.declare(*x) for x in operation.result_types]
    writer.bind(operation.operands[::2], carried)
    with writer.braces("for (;;)"):
        condition, *passed = writer.write_region(test)
        for result, x in zip(results, passed, strict=True):
            writer.assign(result, x)
        writer.emit(f"if (!{condition.scalar}) break;")
        if body[0].name == LABEL:
            writer.bind(body[0].parameters, results)
            body = body[1:]
        writer.assign_together(carried, writer.write_region(body))
        if may_wait(test + body):
            writer.emit("let_others_run();")
    return results


def may_wait(loop: list[Operation]) -> bool:
    """Whether the loop reads what another program writes, as at the barrier of vLLM's top-k."""
    return any(x.name.startswith("tt.atomic") or "isVolatile = true" in x.text for x in walk(loop))


def if_else(writer: Writer, operation: Operation) -> list[Tensor]:
    (condition,) = writer.operands(operation)
    results = [writer.declare(*x) for x in operation.result_types]
    for head, region in zip((f"if ({condition.scalar})", "else"), operation.regions, strict=False):
        with writer.braces(head):
            for result, x in zip(results, writer.write_region(region), strict=True):
                writer.assign(result, x)
    return results


def label_of(text: str) -> str:
    return re.search(r"\^(\w+)", text)[1]


def start_block(writer: Writer, operation: Operation) -> None:
    label = label_of(operation.text)
    writer.bind(operation.parameters, writer.block_parameters[label])
    writer.emit(f"{label}:;")


def jump(writer: Writer, target: str) -> None:
    """`target` is a label and its arguments."""
    arguments = [writer.tensors[x] for x in re.findall(VALUE, target)]
    writer.assign_together(writer.block_parameters[label_of(target)], arguments)
    writer.emit(f"goto {label_of(target)};")


def branch(writer: Writer, operation: Operation) -> None:
    jump(writer, operation.text)


def conditional_branch(writer: Writer, operation: Operation) -> None:
    _, if_true, if_false = re.split(r"(?=\^)", operation.text)
    with writer.braces(f"if ({writer.operands(operation)[0].scalar})"):
        jump(writer, if_true)
    jump(writer, if_false)


def call(writer: Writer, operation: Operation) -> list[Tensor]:
    """Triton inlines every function that takes or returns more than scalars."""
    results = [writer.declare(*x) for x in operation.result_types]
    arguments = [x.scalar for x in writer.operands(operation)] + [f"&{x.scalar}" for x in results]
    writer.emit(f"{writer.functions[operation.symbol]}({', '.join(['program', *arguments])});")
    return results


def return_from_function(writer: Writer, operation: Operation) -> None:
    for number, x in enumerate(writer.operands(operation)):
        writer.emit(f"*result{number} = {x.scalar};")
    writer.emit("return;")


def program_id(_writer: Writer, operation: Operation) -> list[Tensor]:
    return [Tensor((), "i32", lambda _: f"program.id.{operation.keyword}")]


def num_programs(_writer: Writer, operation: Operation) -> list[Tensor]:
    return [Tensor((), "i32", lambda _: f"program.grid.{operation.keyword}")]


def device_assert(writer: Writer, operation: Operation) -> None:
    (condition,) = writer.operands(operation)
    message = re.sub(r"\\..", " ", operation.strings[0])  # C reads MLIR's escapes differently.
    with writer.each_index(condition.shape) as index:
        writer.emit(f'if (!{condition.at(index)}) fail("device-side assert: {message}");')


def ignore(_writer: Writer, _operation: Operation) -> None:
    """Hints, prints and barriers between the threads of one program change no value."""


RULES = {
    LABEL: start_block,
    "cf.br": branch,
    "cf.cond_br": conditional_branch,
    "gpu.barrier": ignore,
    "llvm.intr.assume": ignore,
    "scf.for": for_loop,
    "scf.if": if_else,
    "scf.while": while_loop,
    "tt.assert": device_assert,
    "tt.call": call,
    "tt.get_num_programs": num_programs,
    "tt.get_program_id": program_id,
    "tt.print": ignore,
    "tt.return": return_from_function,
    "ttg.barrier": ignore,
}
