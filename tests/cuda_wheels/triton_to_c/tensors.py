"""A tensor gives the C expression of its element at an index. A scalar has the shape ()."""

import math
from collections.abc import Callable, Sequence
from dataclasses import dataclass

from tests.cuda_wheels.triton_to_c.parsing import Shape


@dataclass
class Index:
    """C expressions for one position: along each axis, and in row-major order."""

    axes: Sequence[str]
    flat: str

    @classmethod
    def from_axes(cls, shape: Shape, axes: Sequence[str]) -> Index:
        terms = [f"{x} * {math.prod(shape[n + 1 :])}" for n, x in enumerate(axes) if x != "0"]
        return cls(axes, f"({' + '.join(terms) or 0})")

    @classmethod
    def from_flat(cls, shape: Shape, flat: str) -> Index:
        """Triton's lengths are powers of two."""
        axes = []
        for n, length in enumerate(shape):
            shift = math.prod(shape[n + 1 :]).bit_length() - 1
            if length == 1:
                axes.append("0")
            elif length == math.prod(shape):
                axes.append(flat)
            else:
                axes.append(f"({flat} >> {shift} & {length - 1})")
        return cls(axes, flat)


@dataclass
class Tensor:
    shape: Shape
    dtype: str
    at: Callable[[Index], str]
    # Whether `at` does no arithmetic on the values, so that repeating it costs nothing.
    is_cheap: bool = False
    # The C variable that holds the elements in row-major order, if one does.
    variable: str | None = None

    @classmethod
    def in_variable(cls, shape: Shape, dtype: str, variable: str) -> Tensor:
        def at(index):
            return variable if math.prod(shape) == 1 else f"{variable}[{index.flat}]"

        return cls(shape, dtype, at, is_cheap=True, variable=variable)

    @classmethod
    def full(cls, shape: Shape, dtype: str, expression: str) -> Tensor:
        return cls(shape, dtype, lambda _: expression, is_cheap=True)

    @property
    def size(self) -> int:
        return math.prod(self.shape)

    @property
    def scalar(self) -> str:
        return self.at_flat("0")

    def at_axes(self, axes: Sequence[str]) -> str:
        return self.at(Index.from_axes(self.shape, axes))

    def at_flat(self, flat: str) -> str:
        return self.at(Index.from_flat(self.shape, f"({flat})"))
