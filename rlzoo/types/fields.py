"""Declarations of the fields of `Rollouts`: a value of the step, of each response or of each token.

    entropies: Annotated[list[Tensor] | None, PerToken("float32")] = None

A declaration knows how its values are sliced, joined and saved, so no other code lists the fields.
A field that is None has no values; only `join` is called with that.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from dataclasses import KW_ONLY, dataclass, replace
from operator import itemgetter
from typing import TYPE_CHECKING, Any, Self, get_type_hints

if TYPE_CHECKING:
    import torch
    from torch import Tensor

OWN_NAME = "<name>"  # stands for the name of the field

Sizes = Sequence[int]  # [N] tokens of each response


@dataclass(frozen=True, kw_only=True)
class Declaration(ABC):
    """What the values of a field belong to, and where they are kept.

    Args:
        key: in the result of `Rollouts.store`; None: the value is not stored.
        column: in the rollout files; None: there is none.
        temporary: whether the value holds only for these responses together, as an advantage does.
            `Rollouts.at` drops it and nothing reads it back. By default it has no key or column.
    """

    key: str | None = OWN_NAME
    column: str | None = OWN_NAME
    temporary: bool = False

    def of_field(self, name: str) -> Self:
        """The declaration with the field's name as its default key and column."""
        default = None if self.temporary else name
        key = default if self.key == OWN_NAME else self.key
        column = default if self.column == OWN_NAME else self.column
        return replace(self, key=key, column=column)

    @abstractmethod
    def at(self, value: Any, indices: Sequence[int]) -> Any:
        """The value for the responses at some indices."""

    @abstractmethod
    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> Any:
        """One value from those of several parts, which have responses of these sizes."""

    @abstractmethod
    def item(self, value: Any, i: int) -> Any:
        """A copy of what belongs to response i, in types that a checkpoint may hold."""

    @abstractmethod
    def from_items(self, items: Sequence[Any], sizes: Sizes) -> Any:
        """The inverse of `item`. An item is None if its response has no value."""

    def pack(self, value: Any) -> Any:
        """The value in a pickle, as ranks exchange it."""
        return value

    def unpack(self, packed: Any, sizes: Sizes) -> Any:
        return packed

    def save(self, value: Any) -> Any:
        """The value in types that a checkpoint may hold."""
        return value

    def load(self, saved: Any) -> Any:
        return saved


# Values of the step


@dataclass(frozen=True, kw_only=True)
class PerStep(Declaration):
    """One value for all responses.

    Args:
        combine: the value of joined rollouts from those of their parts; by default the last.
    """

    key: str | None = None
    column: str | None = None
    combine: Callable[[Sequence[Any]], Any] = itemgetter(-1)

    def at(self, value: Any, indices: Sequence[int]) -> Any:
        return value

    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> Any:
        return self.combine(values)

    def item(self, value: Any, i: int) -> Any:
        return value

    def from_items(self, items: Sequence[Any], sizes: Sizes) -> Any:
        return items[0] if items else None


class StepTotal(PerStep):
    """A number, or counts by name, which add up when rollouts are joined."""

    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> Any:
        if isinstance(values[0], Mapping):
            return dict(sum(map(Counter, values), Counter[str]()))
        return sum(values)


class StepSet(PerStep):
    """A frozenset; joined rollouts have the union."""

    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> frozenset[Any]:
        return frozenset().union(*values)

    def save(self, value: frozenset[Any]) -> list[Any]:
        return sorted(value, key=str)

    def load(self, saved: Sequence[Any]) -> frozenset[Any]:
        return frozenset(saved)


# Values of each response and of each token


@dataclass(frozen=True)
class Tensors(Declaration):
    """Values in tensors.

    Args:
        dtype: its name in torch.
        saved_as: the dtype in files, and of tokens also in pickles and stored responses.
        fill: the value of responses that have none, among others that have.
    """

    dtype: str
    _: KW_ONLY
    saved_as: str | None = None
    fill: float | None = 0

    @property
    def torch_dtype(self) -> torch.dtype:
        return dtype_of(self.dtype)

    @property
    def saved_dtype(self) -> torch.dtype:
        return dtype_of(self.saved_as or self.dtype)

    @abstractmethod
    def filled(self, sizes: Sizes) -> Any:
        """The value of responses that have none."""

    @abstractmethod
    def concatenate(self, values: Sequence[Any]) -> Any:
        """The values of several parts, one after the other."""

    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> Any:
        if all(value is None for value in values):
            return None
        pairs = zip(values, sizes, strict=True)
        return self.concatenate([self.filled(n) if value is None else value for value, n in pairs])


class PerResponse(Tensors):
    """A number for each response: a tensor [N]. A hook may also assign a list or an array."""

    def at(self, value: Tensor, indices: Sequence[int]) -> Tensor:
        import torch

        return torch.as_tensor(value)[torch.tensor(indices, dtype=torch.long)]

    def filled(self, sizes: Sizes) -> Tensor:
        import torch

        return torch.tensor([self.fill] * len(sizes), dtype=self.torch_dtype)

    def concatenate(self, values: Sequence[Tensor]) -> Tensor:
        import torch

        return torch.cat([torch.as_tensor(value) for value in values])

    def item(self, value: Tensor, i: int) -> float:
        return value[i].to(self.torch_dtype).item()

    def from_items(self, items: Sequence[float | None], sizes: Sizes) -> Tensor | None:
        import torch

        if items and all(item is None for item in items):
            return None
        numbers = [self.fill if item is None else item for item in items]
        return torch.tensor(numbers, dtype=self.torch_dtype)


@dataclass(frozen=True)
class PerToken(Tensors):
    """A number for each token: a list of N tensors [L]. With `fill=None`, responses without values
    have an empty tensor.

    Args:
        in_batch: whether a microbatch has it under the name of the field, as [B, T] float32.
    """

    _: KW_ONLY
    in_batch: bool = True

    def at(self, value: Sequence[Tensor], indices: Sequence[int]) -> list[Tensor]:
        return [value[i] for i in indices]

    def filled(self, sizes: Sizes) -> list[Tensor]:
        import torch

        if self.fill is None:
            return [torch.zeros(0, dtype=self.torch_dtype)] * len(sizes)
        return [torch.full((size,), self.fill, dtype=self.torch_dtype) for size in sizes]

    def concatenate(self, values: Sequence[Sequence[Tensor]]) -> list[Tensor]:
        return [tokens for value in values for tokens in value]

    def item(self, value: Sequence[Tensor], i: int) -> Tensor:
        return value[i].to(self.saved_dtype, copy=True)

    def from_items(self, items: Sequence[Tensor | None], sizes: Sizes) -> list[Tensor] | None:
        if items and all(item is None for item in items):
            return None
        return [
            self.filled([size])[0] if item is None else item.to(self.torch_dtype)
            for item, size in zip(items, sizes, strict=True)
        ]

    def pack(self, value: Sequence[Tensor]) -> Tensor:
        """One tensor for all responses, since ranks need 130 us to exchange a tensor."""
        import torch

        return torch.cat([torch.zeros(0, dtype=self.torch_dtype), *value]).to(self.saved_dtype)

    def unpack(self, packed: Tensor, sizes: Sizes) -> list[Tensor]:
        return [*packed.to(self.torch_dtype).split([*sizes])]


class PerTokenOrResponse(PerToken):
    """A list of N tensors [L], or one tensor [N], in which responses without a value have 0."""

    def at(self, value: Any, indices: Sequence[int]) -> Any:
        if isinstance(value, Sequence):
            return super().at(value, indices)
        return PerResponse(self.dtype).at(value, indices)

    def join(self, values: Sequence[Any], sizes: Sequence[Sizes]) -> Any:
        import torch

        if all(value is None or torch.is_tensor(value) for value in values):
            return PerResponse(self.dtype).join(values, sizes)
        return super().join(values, sizes)


@dataclass(frozen=True)
class ObjectPerResponse(Declaration):
    """An object or None for each response: a list of N.

    Args:
        type_: str, or a NamedTuple of what JSON can hold.
    """

    type_: type[Any]

    def at(self, value: Sequence[Any], indices: Sequence[int]) -> list[Any]:
        return [value[i] for i in indices]

    def join(self, values: Sequence[Sequence[Any]], sizes: Sequence[Sizes]) -> list[Any]:
        return [x for value in values for x in value]

    def item(self, value: Sequence[Any], i: int) -> Any:
        return value[i]._asdict() if isinstance(value[i], tuple) else value[i]

    def from_items(self, items: Sequence[Any], sizes: Sizes) -> list[Any]:
        return [self.type_(**x) if isinstance(x, Mapping) else x for x in items]

    def save(self, value: Sequence[Any]) -> list[Any]:
        return [tuple(x) if isinstance(x, tuple) else x for x in value]

    def load(self, saved: Sequence[Any]) -> list[Any]:
        return [self.type_(*x) if isinstance(x, tuple | list) else x for x in saved]


class TuplePerResponse(ObjectPerResponse):
    """A tuple of NamedTuples, or None, for each response: a list of N. The files have its column
    only if a response has a tuple."""

    def item(self, value: Sequence[Any], i: int) -> list[dict[str, Any]] | None:
        return None if value[i] is None else [x._asdict() for x in value[i]]

    def from_items(self, items: Sequence[Any], sizes: Sizes) -> list[Any]:
        return self.load(items)

    def save(self, value: Sequence[Any]) -> list[Any]:
        return [self.item(value, i) for i in range(len(value))]

    def load(self, saved: Sequence[Any]) -> list[Any]:
        return [None if item is None else tuple(self.type_(**x) for x in item) for item in saved]


@dataclass(frozen=True)
class Named(Declaration):
    """Several values of one kind: a dict by name. The files have them as `COLUMN/NAME`."""

    each: Tensors

    def at(self, value: Mapping[str, Any], indices: Sequence[int]) -> dict[str, Any]:
        return {name: self.each.at(x, indices) for name, x in value.items()}

    def join(self, values: Sequence[Mapping[str, Any]], sizes: Sequence[Sizes]) -> dict[str, Any]:
        names = dict.fromkeys(name for value in values for name in value)
        return {name: self.each.join([x.get(name) for x in values], sizes) for name in names}

    def item(self, value: Mapping[str, Any], i: int) -> dict[str, Any]:
        return {name: self.each.item(x, i) for name, x in value.items()}

    def from_items(self, items: Sequence[Mapping[str, Any] | None], sizes: Sizes) -> dict[str, Any]:
        rows = [item or {} for item in items]
        names = dict.fromkeys(name for row in rows for name in row if row[name] is not None)
        return {name: self.each.from_items([x.get(name) for x in rows], sizes) for name in names}


def dtype_of(name: str) -> torch.dtype:
    import torch

    dtype: torch.dtype = getattr(torch, name)
    return dtype


def read_declarations(cls: type) -> dict[str, Declaration]:
    """The declaration of each field of a dataclass, by its name.

    Raises:
        TypeError: a field has none.
    """
    declarations = {}
    hints = get_type_hints(cls, localns={"Tensor": object}, include_extras=True)  # without torch
    for name, hint in hints.items():
        declared, *_ = getattr(hint, "__metadata__", [None])
        if not isinstance(declared, Declaration):
            raise TypeError(
                f"{cls.__name__}.{name} is not declared as a value of the step, of each response or"
                " of each token. Annotate it as in rlzoo/types/fields.py."
            )
        declarations[name] = declared.of_field(name)
    return declarations
