"""Converts the numbers that a user's code returns or passes into tensors.

Numbers may be booleans, integers or floats of any width, in tensors, NumPy arrays, pandas columns,
or lists that mix them. Anything else raises a UserError. Its message begins with the argument
`source`, such as "Mine.shape_rewards returned".
"""

from collections.abc import Callable, Iterable, Mapping, Set
from decimal import Decimal
from functools import wraps
from numbers import Real
from typing import Annotated, Any, get_type_hints

import numpy as np
import torch
from torch import Tensor

from rlzoo.errors import UserError
from rlzoo.utils.signatures import call_signature

# These annotations tell `converts_tensors` that an argument does not hold floats.
Mask = Annotated[Tensor, "booleans"]
GroupIds = Annotated[Tensor, "labels"]

# Maps each kind of NumPy number to a type that all operations of PyTorch support.
NUMPY_TYPES = {"b": np.bool_, "i": np.int64, "u": np.int64, "f": np.float64}


def describe_result(result: object) -> str:
    """Describes the type and shape of a hook's result, for an error message."""
    if isinstance(result, Tensor):
        return f"a tensor {list(result.shape)} of {str(result.dtype).removeprefix('torch.')}"
    return "None" if result is None else f"a {type(result).__name__}"


def has_items(values: object) -> bool:
    """Returns whether `values` has items in an order, as a list or a tensor [N] does."""
    if isinstance(values, str | bytes | Mapping | Set):
        return False
    return isinstance(values, Iterable) and getattr(values, "ndim", 1) > 0


def as_numbers(values: Any, source: str) -> Tensor:
    """Returns a tensor of booleans, integers or floats. Tensors keep their device and gradient."""
    if isinstance(values, Tensor):
        if values.is_complex():
            raise UserError(f"{source} {describe_result(values)}. Use real numbers.")
        return values
    if np.ma.is_masked(values):
        raise UserError(f"{source} an array with masked values. Fill them with numbers.")
    is_plain_list = isinstance(values, list) and all(isinstance(x, int | float) for x in values)
    if is_plain_list or isinstance(values, int | float) or hasattr(values, "__array__"):
        array = np.asarray(values)
        if array.dtype.kind in NUMPY_TYPES:
            return torch.from_numpy(array.astype(NUMPY_TYPES[array.dtype.kind], order="C"))
    if isinstance(values, Real | Decimal):
        return torch.tensor(float(values), dtype=torch.float64)
    if not has_items(values):
        raise UserError(
            f"{source} {values!r:.60} instead of numbers. Use a tensor, an array or a list."
        )
    return stack_items([as_numbers(item, source) for item in values], source)


def stack_items(items: list[Tensor], source: str) -> Tensor:
    if not items:
        return torch.zeros(0)
    shapes = sorted({tuple(item.shape) for item in items})
    if len(shapes) > 1:
        if any(item.numel() != 1 for item in items):
            raise UserError(
                f"{source} items with different shapes, {list(shapes[0])} and {list(shapes[-1])}."
                " All items must have the same shape."
            )
        items = [item.reshape(()) for item in items]
    if any(item.is_floating_point() for item in items):
        # PyTorch would round the integers of a list to the type of its half-precision items.
        items = [item.double() for item in items]
    return torch.stack([item.to(items[0].device) for item in items])


def as_scalar(value: Any, source: str, what: str) -> Tensor:
    """Returns one number as a tensor []. `what` names the number in the error message."""
    number = as_numbers(value, f"{source}, as {what},")
    if number.numel() != 1:
        raise UserError(f"{source} {number.numel()} values as {what}. Return one number.")
    return number.reshape(()) if number.ndim else number


def as_vector(values: Any, source: str, count: int, unit: str = "responses") -> Tensor:
    """Returns one number for each of `count` responses or other units, [count] on the CPU."""
    numbers = as_numbers(values, source).cpu()
    if numbers.shape not in ((count,), (count, 1)):
        raise UserError(
            f"{source} values of shape {list(numbers.shape)} for {count} {unit}. Return one value"
            " for each."
        )
    return numbers if numbers.ndim == 1 else numbers[:, 0]


def as_mask(values: Any, source: str) -> Tensor:
    """Returns a boolean tensor. The only numbers that it accepts are 0 and 1."""
    numbers = as_numbers(values, source)
    mask = numbers.bool()
    if numbers.dtype != torch.bool and len(others := numbers[numbers != mask]):
        raise UserError(f"{source} {others[0].item():g} in a mask. Use booleans, or 0 and 1.")
    return mask


def as_integers(values: Any, source: str) -> list[int]:
    """Returns a list of Python integers. It accepts floats only if they are whole numbers."""
    numbers = as_numbers([*values] if isinstance(values, Set) else values, source)
    if numbers.ndim == 0 or numbers.numel() != len(numbers):
        raise UserError(
            f"{source} values of shape {list(numbers.shape)} instead of a list of integers."
        )
    items = numbers.flatten().tolist()
    for item in items:
        if not float(item).is_integer():
            raise UserError(f"{source} {item} instead of an integer. Round it.")
    return [int(item) for item in items]


def as_named(values: Any, source: str) -> Mapping[str, Any]:
    if not isinstance(values, Mapping):
        raise UserError(
            f"{source} {describe_result(values)} instead of a dict that maps names to values."
        )
    return values


def as_float32(numbers: Tensor, keeps_discrete: bool = False) -> Tensor:
    """Casts to float32. With `keeps_discrete`, booleans and integers keep their type."""
    return numbers if keeps_discrete and not numbers.is_floating_point() else numbers.float()


def as_response_values(
    values: Any, source: str, count: int, what: str, keeps_discrete: bool = False
) -> Tensor | list[Tensor]:
    """Returns the values of `count` responses, or of their tokens, as float32 on the CPU.

    Args:
        what: the name of the values in error messages, such as "the advantage".
        keeps_discrete: see `as_float32`.

    Returns:
        [N] if each response has one number, and otherwise N tensors, each [] or [L].
    """
    if isinstance(values, Tensor) and values.shape == (count,):
        return as_float32(as_numbers(values, source).cpu(), keeps_discrete)
    items = [*values] if has_items(values) else None
    if items is None or len(items) != count:
        whole = "one value" if isinstance(values, Tensor) else describe_result(values)
        raise UserError(
            f"{source} {whole if items is None else f'{len(items)} values'} for {count} responses."
            f" Use a tensor with {what} of each response, or a list with one tensor per response."
        )
    rows = [as_numbers(item, f"{source}, as {what},").cpu() for item in items]
    if rows and all(row.ndim == 0 for row in rows):
        return as_float32(stack_items(rows, source), keeps_discrete)
    return [as_float32(row.squeeze(0) if row.ndim == 2 else row, keeps_discrete) for row in rows]


def as_operand(values: Any, source: str) -> Tensor:
    """Returns float32 for a formula, but leaves a float64 tensor its precision."""
    if isinstance(values, Tensor) and values.dtype in (torch.float32, torch.float64):
        return values
    return as_numbers(values, source).float()


def converts_tensors[**Arguments, Result](
    function: Callable[Arguments, Result],
) -> Callable[Arguments, Result]:
    """Decorator: lets the tensor arguments of a formula take numbers in any form.

    An argument that is annotated as `Tensor` passes through `as_operand`, a `Mask` becomes
    booleans, and `GroupIds` keep their type. Arrays and lists go to the first tensor's device.
    """
    kinds: dict[Any, Callable[[Any, str], Tensor]]
    kinds = {Tensor: as_operand, Mask: as_mask, GroupIds: as_numbers}
    kinds |= {kind | None: convert for kind, convert in kinds.items()}
    hints = get_type_hints(function, include_extras=True)
    converters = {name: kinds[hint] for name, hint in hints.items() if hint in kinds}
    signature = call_signature(function)

    @wraps(function)
    def convert_and_call(*args: Arguments.args, **kwargs: Arguments.kwargs) -> Result:
        try:
            call = signature.bind(*args, **kwargs)
        except TypeError as error:
            raise TypeError(f"{function.__name__}(): {error}") from None
        tensors = (x for x in call.arguments.values() if isinstance(x, Tensor))
        device = next((tensor.device for tensor in tensors), None)
        for name, value in call.arguments.items():
            if name in converters and value is not signature.parameters[name].default:
                tensor = converters[name](value, f"{function.__name__} got, as `{name}`,")
                call.arguments[name] = tensor if isinstance(value, Tensor) else tensor.to(device)
        return function(*call.args, **call.kwargs)

    return convert_and_call
