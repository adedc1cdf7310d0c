"""Operations that only move elements. Most of them change the index and copy nothing."""

import re

from tests.cuda_wheels.triton_to_c.parsing import Operation
from tests.cuda_wheels.triton_to_c.tensors import Index, Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer


def make_range(_writer: Writer, operation: Operation) -> list[Tensor]:
    start = operation.integer("start")
    return [Tensor(*operation.last_type, lambda i: f"((int32_t){i.flat} + {start})", is_cheap=True)]


def splat(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    return [Tensor.full(*operation.last_type, x.scalar)]


def unsplat(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    return [Tensor.full((), x.dtype, x.scalar)]


def expand_dims(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    axis = operation.integer("axis")

    def at(index):
        return x.at(Index([*index.axes[:axis], *index.axes[axis + 1 :]], index.flat))

    return [Tensor(*operation.last_type, at, x.is_cheap, x.variable)]


def broadcast(writer: Writer, operation: Operation) -> list[Tensor]:
    x = writer.evaluate(*writer.operands(operation))

    def at(index):
        return x.at_axes(["0" if n == 1 else i for n, i in zip(x.shape, index.axes, strict=True)])

    return [Tensor(*operation.last_type, at, is_cheap=True)]


def reshape(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    return [Tensor(*operation.last_type, lambda i: x.at_flat(i.flat), x.is_cheap, x.variable)]


def transpose(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    order = [int(n) for n in re.search(r"array<i32: ([\d, ]+)>", operation.text)[1].split(",")]

    def at(index):
        return x.at_axes([index.axes[order.index(axis)] for axis in range(len(order))])

    return [Tensor(*operation.last_type, at, x.is_cheap)]


def join(writer: Writer, operation: Operation) -> list[Tensor]:
    first, second = writer.operands(operation)

    def at(index):
        *axes, last = index.axes
        return f"({last} ? {second.at_axes(axes)} : {first.at_axes(axes)})"

    return [Tensor(*operation.last_type, at)]


def split(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)

    def half(last):
        return Tensor(*operation.last_type, lambda i: x.at_axes([*i.axes, last]), x.is_cheap)

    return [half("0"), half("1")]


def concatenate(writer: Writer, operation: Operation) -> list[Tensor]:
    first, second = writer.operands(operation)

    def at(index):
        in_second = second.at_flat(f"{index.flat} - {first.size}")
        return f"({index.flat} < {first.size} ? {first.at_flat(index.flat)} : {in_second})"

    return [Tensor(*operation.last_type, at)]


def gather(writer: Writer, operation: Operation) -> list[Tensor]:
    source, positions = writer.operands(operation)
    source = writer.evaluate(source)
    axis = operation.integer("axis")

    def at(index):
        axes = list(index.axes)
        # Elements that the kernel masks later may have any position.
        axes[axis] = f"({positions.at(index)} & {source.shape[axis] - 1})"
        return source.at_axes(axes)

    return [Tensor(*operation.last_type, at)]


RULES = {
    "tt.broadcast": broadcast,
    "tt.cat": concatenate,
    "tt.expand_dims": expand_dims,
    "tt.gather": gather,
    "tt.join": join,
    "tt.make_range": make_range,
    "tt.reshape": reshape,
    "tt.splat": splat,
    "tt.split": split,
    "tt.trans": transpose,
    "tt.unsplat": unsplat,
}
