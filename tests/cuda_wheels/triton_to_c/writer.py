"""Collects the C of a module, and knows the tensor behind each name of TTIR."""

import itertools
import math
from collections import Counter
from collections.abc import Callable, Iterable, Iterator
from contextlib import contextmanager

from tests.cuda_wheels.triton_to_c import Untranslatable
from tests.cuda_wheels.triton_to_c.dtypes import c_type
from tests.cuda_wheels.triton_to_c.parsing import Operation, Shape, count_uses
from tests.cuda_wheels.triton_to_c.tensors import Index, Tensor

# They end a region and hand their operands to the operation around it.
TERMINATORS = {"scf.yield", "scf.condition", "tt.reduce.return", "tt.scan.return"}
SHORTEST_INNER_LOOP = 8

# Writes an operation, and returns its results if it has any.
Rule = Callable[["Writer", Operation], list[Tensor] | None]


class Writer:
    def __init__(self, rules: dict[str, Rule]) -> None:
        self.rules = rules
        self.lines: list[str] = []
        self.tensors: dict[str, Tensor] = {}
        self.functions: dict[str, str] = {}  # C names, by symbol
        self.block_parameters: dict[str, list[Tensor]] = {}  # in the current function, by label
        self.numbers = itertools.count()

    def emit(self, line: str) -> None:
        self.lines.append(line)

    def new_name(self, prefix: str) -> str:
        return f"{prefix}{next(self.numbers)}"

    def operands(self, operation: Operation) -> list[Tensor]:
        return [self.tensors[name] for name in operation.operands]

    def bind(self, names: Iterable[str], tensors: Iterable[Tensor]) -> None:
        self.tensors.update(zip(names, tensors, strict=True))

    @contextmanager
    def braces(self, head: str) -> Iterator[None]:
        self.emit(f"{head} {{")
        yield
        self.emit("}")

    @contextmanager
    def loop(self, stop: int | str, start: int = 0) -> Iterator[str]:
        i = self.new_name("i")
        with self.braces(f"for (long {i} = {start}; {i} < {stop}; {i}++)"):
            yield i

    @contextmanager
    def each_index(self, shape: Shape) -> Iterator[Index]:
        """At most two loops: `tl.sort` makes a dozen axes, which gcc is slow to compile."""
        size = math.prod(shape)
        if size == 1:
            yield Index.from_flat(shape, "0")
        elif SHORTEST_INNER_LOOP <= shape[-1] < size:
            with self.loop(size // shape[-1]) as row, self.loop(shape[-1]) as column:
                axes = [*Index.from_flat(shape[:-1], row).axes, column]
                yield Index(axes, f"({row} * {shape[-1]} + {column})")
        else:
            with self.loop(size) as i:
                yield Index.from_flat(shape, i)

    def declare(self, shape: Shape, dtype: str) -> Tensor:
        tensor = Tensor.in_variable(shape, dtype, self.new_name("v"))
        length = f"[{tensor.size}]" if tensor.size > 1 else ""
        self.emit(f"{c_type(dtype)} {tensor.variable}{length};")
        return tensor

    def assign(self, target: Tensor, source: Tensor) -> None:
        with self.each_index(target.shape) as index:
            self.emit(f"{target.at(index)} = {source.at(index)};")

    def assign_together(self, targets: list[Tensor], sources: list[Tensor]) -> None:
        """Reads all sources before it changes a target, since they may depend on targets."""
        variables = {x.variable for x in targets}
        pairs = [
            (target, self.copy(source) if source.variable in variables else self.store(source))
            for target, source in zip(targets, sources, strict=True)
            if source is not target
        ]
        for target, source in pairs:
            self.assign(target, source)

    def copy(self, source: Tensor) -> Tensor:
        target = self.declare(source.shape, source.dtype)
        self.assign(target, source)
        return target

    def store(self, tensor: Tensor) -> Tensor:
        """Returns the tensor in a variable."""
        return tensor if tensor.variable else self.copy(tensor)

    def evaluate(self, tensor: Tensor) -> Tensor:
        """Returns the tensor in a form that is cheap to read several times."""
        return tensor if tensor.is_cheap else self.copy(tensor)

    def write_region(self, region: list[Operation]) -> list[Tensor]:
        """Returns what the region yields."""
        uses = count_uses(region)
        for operation in region:
            if operation.name in TERMINATORS:
                return self.operands(operation)
            self.write_operation(operation, uses)
        return []

    def write_operation(self, operation: Operation, uses: Counter[str]) -> None:
        try:
            if operation.name not in self.rules:
                raise Untranslatable("this operation has no translation")
            results = self.rules[operation.name](self, operation) or []
            for name, tensor in zip(operation.results, results, strict=True):
                c_type(tensor.dtype)  # fails here, where the message can name the operation
                stays_formula = uses[name] <= 1 and tensor.size > 1
                self.tensors[name] = tensor if stays_formula else self.evaluate(tensor)
        except Untranslatable as error:
            raise Untranslatable(f"{operation.name}: {error}") from None
