"""Operations that combine elements along an axis."""

import math

from tests.cuda_wheels.triton_to_c import dtypes
from tests.cuda_wheels.triton_to_c.memory import NO_MASK
from tests.cuda_wheels.triton_to_c.parsing import Operation
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer

TILE_ROWS = 4  # of `add_product` in prelude.h
TILE_COLUMNS = 16


def combine(
    writer: Writer, operation: Operation, arrays: list[Tensor], left: str, right: str, target: str
) -> None:
    """Applies the operation's region to two flat positions of the arrays."""
    head, *body = operation.regions[0]
    elements = [Tensor.full((), x.dtype, x.at_flat(i)) for i in (left, right) for x in arrays]
    writer.bind(head.parameters, [writer.copy(x) for x in elements])
    for array, result in zip(arrays, writer.write_region(body), strict=True):
        writer.emit(f"{array.at_flat(target)} = {result.scalar};")


def reduce(writer: Writer, operation: Operation) -> list[Tensor]:
    """Folds the axis in halves: that vectorizes, and rounds as little as a GPU's tree."""
    arrays = [writer.copy(x) for x in writer.operands(operation)]
    axis = operation.integer("axis")
    shape = arrays[0].shape
    stride = math.prod(shape[axis + 1 :])
    slab = shape[axis] * stride
    half = writer.new_name("half")
    halving = f"for (long {half} = {slab // 2}; {half} >= {stride}; {half} /= 2)"
    with writer.loop(math.prod(shape[:axis])) as outer, writer.braces(halving):
        writer.emit("#pragma GCC ivdep")
        with writer.loop(half) as i:
            left = f"{outer} * {slab} + {i}"
            combine(writer, operation, arrays, left, f"{left} + {half}", target=left)

    def first_slice(array):
        def at(index):
            return array.at_axes([*index.axes[:axis], "0", *index.axes[axis:]])

        return Tensor(shape[:axis] + shape[axis + 1 :], array.dtype, at)

    return [first_slice(x) for x in arrays]


def scan(writer: Writer, operation: Operation) -> list[Tensor]:
    arrays = [writer.copy(x) for x in writer.operands(operation)]
    axis = operation.integer("axis")
    shape = arrays[0].shape
    stride = math.prod(shape[axis + 1 :])
    slab = shape[axis] * stride
    with writer.loop(math.prod(shape[:axis])) as outer, writer.loop(slab, start=stride) as i:
        if "reverse = true" in operation.text:
            current = f"{outer} * {slab} + {slab - 1} - {i}"
            previous = f"{current} + {stride}"
        else:
            current = f"{outer} * {slab} + {i}"
            previous = f"{current} - {stride}"
        combine(writer, operation, arrays, previous, current, target=current)
    return arrays


def histogram(writer: Writer, operation: Operation) -> list[Tensor]:
    values, mask, *_ = *writer.operands(operation), NO_MASK
    counts = writer.copy(Tensor.full(*operation.last_type, "0"))
    with writer.each_index(values.shape) as index, writer.braces(f"if ({mask.at(index)})"):
        writer.emit(f"uint64_t bin = {values.at(index)};")
        writer.emit(f"if (bin < {counts.size}) {counts.at_flat('bin')}++;")
    return [counts]


def dot(writer: Writer, operation: Operation) -> list[Tensor]:
    """Multiplies in full precision where a GPU may take TF32."""
    left, right, addend = writer.operands(operation)
    left = writer.store(left)  # [..., rows, depth]
    right = writer.store(right)  # [..., depth, columns]
    total = writer.copy(addend)
    *batch, rows, columns = total.shape
    depth = left.shape[-1]
    are_floats = {dtypes.c_type(x.dtype) for x in (left, right, total)} == {"float"}
    with writer.each_index(tuple(batch)) as matrix:
        if are_floats and rows % TILE_ROWS == 0 and columns % TILE_COLUMNS == 0:
            starts = ", ".join(
                f"&{x.at_axes([*matrix.axes, '0', '0'])}" for x in (left, right, total)
            )
            writer.emit(f"add_product({starts}, {rows}, {depth}, {columns});")
        else:
            with writer.loop(rows) as i, writer.loop(depth) as k, writer.loop(columns) as j:
                term = (
                    f"{left.at_axes([*matrix.axes, i, k])} * {right.at_axes([*matrix.axes, k, j])}"
                )
                writer.emit(f"{total.at_axes([*matrix.axes, i, j])} += {term};")
    if total.dtype in dtypes.HALF_PRECISION:
        return [
            Tensor(total.shape, total.dtype, lambda i: dtypes.convert(total.dtype, total.at(i)))
        ]
    return [total]


RULES = {"tt.dot": dot, "tt.histogram": histogram, "tt.reduce": reduce, "tt.scan": scan}
