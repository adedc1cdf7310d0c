"""The types of elements in C.

Integers are signed, and pointers are integers. A 16-bit float is a `float` that is rounded after
each operation.
"""

from tests.cuda_wheels.triton_to_c import Untranslatable

C_TYPES = {
    "i1": "int8_t",
    "i8": "int8_t",
    "i16": "int16_t",
    "i32": "int32_t",
    "i64": "int64_t",
    "f16": "float",
    "bf16": "float",
    "f32": "float",
    "f64": "double",
}
HALF_PRECISION = ("f16", "bf16")
POINTER = "!tt.ptr<"


def is_float(dtype: str) -> bool:
    return dtype.startswith(("f", "bf"))


def pointee(dtype: str) -> str:
    return dtype.removeprefix(POINTER).removesuffix(">").partition(",")[0]


def c_type(dtype: str) -> str:
    if dtype.startswith(POINTER):
        return "int64_t"
    if dtype not in C_TYPES:
        raise Untranslatable(f"the type {dtype} has no translation")
    return C_TYPES[dtype]


def size_of(dtype: str) -> int:
    """Returns the bytes of an element in memory."""
    if dtype.startswith("!"):
        return 8
    bits = int(dtype.lstrip("bfi").partition("E")[0])  # as in f8E5M2
    return max(1, bits // 8)


def bits_type(dtype: str) -> str:
    return f"uint{8 * size_of(dtype)}_t"


def convert(dtype: str, expression: str) -> str:
    """Rounds or wraps a number to the type."""
    if dtype in HALF_PRECISION:
        return f"round_{dtype}({expression})"
    if dtype == "i1":
        return f"((int8_t)(({expression}) & 1))"
    return f"(({c_type(dtype)})({expression}))"


def to_bits(dtype: str, expression: str) -> str:
    if is_float(dtype):
        return f"{dtype}_to_bits({expression})"
    return f"(({bits_type(dtype)}){expression})"


def from_bits(dtype: str, expression: str) -> str:
    if is_float(dtype):
        return f"{dtype}_from_bits({expression})"
    return convert(dtype, expression)


def read(dtype: str, address: str) -> str:
    if dtype in HALF_PRECISION:
        return from_bits(dtype, f"*(uint16_t*)({address})")
    return f"(*({c_type(dtype)}*)({address}))"


def write(dtype: str, address: str, expression: str) -> str:
    if dtype in HALF_PRECISION:
        return f"*(uint16_t*)({address}) = {to_bits(dtype, expression)};"
    return f"{read(dtype, address)} = {expression};"
