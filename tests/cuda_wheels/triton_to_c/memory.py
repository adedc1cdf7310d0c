"""Loads, stores and atomics. Only one program runs at a time, so atomics need no lock."""

from tests.cuda_wheels.triton_to_c import dtypes
from tests.cuda_wheels.triton_to_c.elementwise import FORMULAS, apply, fill_in
from tests.cuda_wheels.triton_to_c.parsing import Operation
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer

ATOMICS = {
    "add": FORMULAS["arith.addi"],
    "fadd": FORMULAS["arith.addf"],
    "max": FORMULAS["arith.maxsi"],
    "min": FORMULAS["arith.minsi"],
    "umax": FORMULAS["arith.maxui"],
    "umin": FORMULAS["arith.minui"],
    "and": FORMULAS["arith.andi"],
    "or": FORMULAS["arith.ori"],
    "xor": FORMULAS["arith.xori"],
    "exch": "{1}",
}
NO_MASK = Tensor.full((), "i1", "1")
ZERO = Tensor.full((), "i32", "0")


def add_to_pointer(writer: Writer, operation: Operation) -> list[Tensor]:
    pointers, offsets = writer.operands(operation)
    formula = f"{{0}} + (int64_t){{1}} * {dtypes.size_of(dtypes.pointee(pointers.dtype))}"
    return apply(formula, [pointers, offsets], pointers.shape, pointers.dtype)


def load(writer: Writer, operation: Operation) -> list[Tensor]:
    pointers, *optional = writer.operands(operation)
    mask, other = optional + [NO_MASK, ZERO][len(optional) :]
    dtype = dtypes.pointee(pointers.dtype)

    def at(index):
        return f"{mask.at(index)} ? {dtypes.read(dtype, pointers.at(index))} : {other.at(index)}"

    return [writer.copy(Tensor(pointers.shape, dtype, at))]  # now, before a store changes it


def store(writer: Writer, operation: Operation) -> None:
    pointers, values, mask, *_ = *writer.operands(operation), NO_MASK
    with writer.each_index(pointers.shape) as index:
        statement = dtypes.write(values.dtype, pointers.at(index), values.at(index))
        writer.emit(f"if ({mask.at(index)}) {statement}")


def update(
    writer: Writer, formula: str, pointers: Tensor, operands: list[Tensor], mask: Tensor
) -> list[Tensor]:
    """Replaces elements by a formula of them and the operands, and returns the old ones."""
    dtype = dtypes.pointee(pointers.dtype)
    old = writer.copy(Tensor.full(pointers.shape, dtype, "0"))
    with writer.each_index(pointers.shape) as index, writer.braces(f"if ({mask.at(index)})"):
        new = fill_in(formula, dtype, old.at(index), *(x.at(index) for x in operands))
        writer.emit(f"int64_t address = {pointers.at(index)};")
        writer.emit(f"{old.at(index)} = {dtypes.read(dtype, 'address')};")
        writer.emit(dtypes.write(dtype, "address", dtypes.convert(dtype, new)))
    return [old]


def read_modify_write(writer: Writer, operation: Operation) -> list[Tensor]:
    pointers, values, mask, *_ = *writer.operands(operation), NO_MASK
    return update(writer, ATOMICS[operation.keyword], pointers, [values], mask)


def compare_and_swap(writer: Writer, operation: Operation) -> list[Tensor]:
    pointers, *operands = writer.operands(operation)
    return update(writer, "{0} == {1} ? {2} : {0}", pointers, operands, NO_MASK)


RULES = {
    "tt.addptr": add_to_pointer,
    "tt.atomic_cas": compare_and_swap,
    "tt.atomic_rmw": read_modify_write,
    "tt.load": load,
    "tt.store": store,
}
