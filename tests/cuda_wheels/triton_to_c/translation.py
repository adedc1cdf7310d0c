"""Writes a C function for each function of the module, and the entry that grid.h calls."""

from tests.cuda_wheels.triton_to_c import (
    control_flow,
    dtypes,
    elementwise,
    inline_ptx,
    memory,
    reductions,
    shapes,
)
from tests.cuda_wheels.triton_to_c.parsing import LABEL, Operation, parse_functions
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer

RULES = (
    control_flow.RULES
    | elementwise.RULES
    | inline_ptx.RULES
    | memory.RULES
    | reductions.RULES
    | shapes.RULES
)


def translate(ttir: str) -> str:
    functions = parse_functions(ttir)
    writer = Writer(RULES)
    writer.emit('#include "prelude.h"')
    writer.emit('#include "grid.h"')
    for function in functions:
        writer.functions[function.symbol] = writer.new_name("function")
        writer.emit(f"{signature(writer, function)};")
    for function in functions:
        write_function(writer, function)
    write_entry(writer, functions[0])
    return "\n".join(writer.lines)


def signature(writer: Writer, function: Operation) -> str:
    parameters = ["Program program"]
    for number, (_, dtype) in enumerate(function.parameters.values()):
        parameters.append(f"{dtypes.c_type(dtype)} parameter{number}")
    for number, (_, dtype) in enumerate(function.result_types):
        parameters.append(f"{dtypes.c_type(dtype)}* result{number}")
    return f"static void {writer.functions[function.symbol]}({', '.join(parameters)})"


def write_function(writer: Writer, function: Operation) -> None:
    (body,) = function.regions
    for number, (name, (shape, dtype)) in enumerate(function.parameters.items()):
        writer.tensors[name] = Tensor.in_variable(shape, dtype, f"parameter{number}")
    with writer.braces(signature(writer, function)):
        for head in (x for x in body if x.name == LABEL):
            parameters = [writer.declare(*x) for x in head.parameters.values()]
            writer.block_parameters[control_flow.label_of(head.text)] = parameters
        writer.write_region(body)


def write_entry(writer: Writer, kernel: Operation) -> None:
    arguments = ["program"]
    for number, (_, dtype) in enumerate(kernel.parameters.values()):
        arguments.append(dtypes.read(dtype, f"parameters + {number}"))
    with writer.braces("static void run_program(Program program, void** parameters)"):
        writer.emit(f"{writer.functions[kernel.symbol]}({', '.join(arguments)});")
