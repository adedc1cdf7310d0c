"""Operations whose elements depend only on the operands' elements at the same index."""

import re

from tests.cuda_wheels.triton_to_c import Untranslatable, dtypes
from tests.cuda_wheels.triton_to_c.parsing import Operation, Shape
from tests.cuda_wheels.triton_to_c.tensors import Tensor
from tests.cuda_wheels.triton_to_c.writer import Writer

# {0}, {1} and {2} are the operands, each named once. {u} casts to the unsigned type, and {f} is
# the ending of libm's functions for the type. Capitals are macros of prelude.h.
FORMULAS = {
    "arith.addf": "{0} + {1}",
    "arith.addi": "{0} + {1}",
    "arith.subf": "{0} - {1}",
    "arith.subi": "{0} - {1}",
    "arith.mulf": "{0} * {1}",
    "arith.muli": "{0} * {1}",
    "arith.negf": "-{0}",
    "arith.divf": "{0} / {1}",
    "arith.divsi": "DIVIDE({0}, /, {1})",
    "arith.divui": "DIVIDE({u}{0}, /, {u}{1})",
    "arith.remf": "fmod{f}({0}, {1})",
    "arith.remsi": "DIVIDE({0}, %, {1})",
    "arith.remui": "DIVIDE({u}{0}, %, {u}{1})",
    "arith.andi": "{0} & {1}",
    "arith.ori": "{0} | {1}",
    "arith.xori": "{0} ^ {1}",
    "arith.shli": "{u}{0} << {1}",
    "arith.shrsi": "{0} >> {1}",
    "arith.shrui": "{u}{0} >> {1}",
    "arith.maxsi": "PICK({0}, >, {1})",
    "arith.minsi": "PICK({0}, <, {1})",
    "arith.maxui": "PICK({u}{0}, >, {u}{1})",
    "arith.minui": "PICK({u}{0}, <, {u}{1})",
    "arith.maxnumf": "PICK_NUMBER({0}, >, {1})",
    "arith.minnumf": "PICK_NUMBER({0}, <, {1})",
    "arith.maximumf": "PICK_NAN({0}, >, {1})",
    "arith.minimumf": "PICK_NAN({0}, <, {1})",
    "arith.select": "{0} ? {1} : {2}",
    "arith.extf": "{0}",
    "arith.extui": "{u}{0}",
    "arith.truncf": "{0}",
    "arith.trunci": "{0}",
    "arith.uitofp": "{u}{0}",
    "arith.fptosi": "{0}",
    "arith.fptoui": "(uint64_t){0}",
    "math.absf": "fabs{f}({0})",
    "math.absi": "labs({0})",
    "math.fma": "fma{f}({0}, {1}, {2})",
    "math.rsqrt": "1 / sqrt{f}({0})",
    "tt.int_to_ptr": "{0}",
    "tt.ptr_to_int": "{0}",
    "tt.precise_divf": "{0} / {1}",
    "tt.precise_sqrt": "sqrt{f}({0})",
    "ub.poison": "0",
}
LIBM = ["ceil", "cos", "erf", "exp", "exp2", "floor", "log", "log2", "sin", "sqrt", "tanh"]
FORMULAS |= {f"math.{name}": name + "{f}({0})" for name in LIBM}

# Functions of NVIDIA's libdevice that libm lacks under the same name.
LIBDEVICE = {
    "rsqrtf?": FORMULAS["math.rsqrt"],
    "[fd]sqrt_rn": "sqrt{f}({0})",
    "[fd]add_rn": "{0} + {1}",
    "[fd]sub_rn": "{0} - {1}",
    "[fd]mul_rn": "{0} * {1}",
    "[fd]div_rn|fdividef": "{0} / {1}",
    "[fd]rcp_rn": "1 / {0}",
    "fmaf?_rn": FORMULAS["math.fma"],
    "powif?": "pow{f}({0}, {1})",
    "isnan[fd]": "isnan({0}) != 0",
    "isinf[fd]": "isinf({0}) != 0",
    "finitef|isfinited": "isfinite({0}) != 0",
    "signbit[fd]": "signbit({0}) != 0",
    "popc|popcll": "__builtin_popcountll({u}{0})",
    "float_as_u?int": "f32_to_bits({0})",
    "u?int_as_float": "f32_from_bits({0})",
}

RELATIONS = {"eq": "==", "ne": "!=", "lt": "<", "le": "<=", "gt": ">", "ge": ">="}
# With a NaN, predicates that begin with "o" are false, and those with "u" are true.
FLOAT_PREDICATES = {
    "oeq": "{0} == {1}",
    "olt": "{0} < {1}",
    "ole": "{0} <= {1}",
    "ogt": "{0} > {1}",
    "oge": "{0} >= {1}",
    "one": "islessgreater({0}, {1})",
    "ord": "!isunordered({0}, {1})",
    "ueq": "!islessgreater({0}, {1})",
    "ult": "!({0} >= {1})",
    "ule": "!({0} > {1})",
    "ugt": "!({0} <= {1})",
    "uge": "!({0} < {1})",
    "une": "{0} != {1}",
    "uno": "isunordered({0}, {1})",
}


def fill_in(formula: str, dtype: str, *operands: str) -> str:
    """`dtype` is the type of the first operand."""
    unsigned = f"({dtypes.bits_type(dtype)})"
    return formula.format(*operands, u=unsigned, f="" if dtype == "f64" else "f")


def apply(formula: str, operands: list[Tensor], shape: Shape, dtype: str) -> list[Tensor]:
    operand_dtype = operands[0].dtype if operands else dtype

    def at(index):
        elements = [x.at(index) for x in operands]
        return dtypes.convert(dtype, fill_in(formula, operand_dtype, *elements))

    return [Tensor(shape, dtype, at)]


def by_formula(writer: Writer, operation: Operation) -> list[Tensor]:
    return apply(FORMULAS[operation.name], writer.operands(operation), *operation.last_type)


def constant(_writer: Writer, operation: Operation) -> list[Tensor]:
    literal = operation.keyword.removeprefix("dense<").removesuffix(">")
    if literal.startswith(("[", '"')):
        raise Untranslatable("the elements differ")
    if literal in ("true", "false"):
        shape = operation.last_type[0] if "dense" in operation.keyword else ()
        return [Tensor.full(shape, "i1", str(int(literal == "true")))]
    shape, dtype = operation.last_type
    if not dtypes.is_float(dtype):
        expression = dtypes.convert(dtype, f"{literal}ULL")
    elif literal.startswith("0x"):
        expression = dtypes.from_bits(dtype, literal)
    else:
        expression = dtypes.convert(dtype, literal)
    return [Tensor.full(shape, dtype, expression)]


def compare_integers(writer: Writer, operation: Operation) -> list[Tensor]:
    cast = "{u}" if operation.keyword.startswith("u") else ""
    formula = f"{cast}{{0}} {RELATIONS[operation.keyword[-2:]]} {cast}{{1}}"
    return apply(formula, writer.operands(operation), operation.last_type[0], "i1")


def compare_floats(writer: Writer, operation: Operation) -> list[Tensor]:
    formula = FLOAT_PREDICATES[operation.keyword]
    return apply(formula, writer.operands(operation), operation.last_type[0], "i1")


def convert_signed(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    return apply("-{0}" if x.dtype == "i1" else "{0}", [x], *operation.last_type)


def convert_float(writer: Writer, operation: Operation) -> list[Tensor]:
    if "rounding = rtz" in operation.text:
        raise Untranslatable("it rounds towards zero")
    return apply("{0}", writer.operands(operation), *operation.last_type)


def bitcast(writer: Writer, operation: Operation) -> list[Tensor]:
    (x,) = writer.operands(operation)
    shape, dtype = operation.last_type
    return [
        Tensor(shape, dtype, lambda i: dtypes.from_bits(dtype, dtypes.to_bits(x.dtype, x.at(i))))
    ]


def clamp(writer: Writer, operation: Operation) -> list[Tensor]:
    pick = "PICK_NAN" if "propagateNan = all" in operation.text else "PICK_NUMBER"
    formula = f"{pick}({pick}({{0}}, >, {{1}}), <, {{2}})"
    return apply(formula, writer.operands(operation), *operation.last_type)


def multiply_high(writer: Writer, operation: Operation) -> list[Tensor]:
    shape, dtype = operation.last_type
    wide = "unsigned __int128" if dtype == "i64" else "uint64_t"
    formula = f"({wide}){{u}}{{0}} * {{u}}{{1}} >> {8 * dtypes.size_of(dtype)}"
    return apply(formula, writer.operands(operation), shape, dtype)


def call_libdevice(writer: Writer, operation: Operation) -> list[Tensor]:
    """gcc names a function that libm lacks too."""
    operands = writer.operands(operation)
    symbol = next(x for x in operation.strings if x.startswith("__nv_"))
    name = symbol.removeprefix("__nv_").removeprefix("fast_")
    call = f"{name}({', '.join(f'{{{n}}}' for n in range(len(operands)))})"
    formula = next((x for pattern, x in LIBDEVICE.items() if re.fullmatch(pattern, name)), call)
    return apply(formula, operands, *operation.last_type)


RULES = dict.fromkeys(FORMULAS, by_formula) | {
    "arith.bitcast": bitcast,
    "arith.cmpf": compare_floats,
    "arith.cmpi": compare_integers,
    "arith.constant": constant,
    "arith.extsi": convert_signed,
    "arith.sitofp": convert_signed,
    "tt.bitcast": bitcast,
    "tt.clampf": clamp,
    "tt.extern_elementwise": call_libdevice,
    "tt.fp_to_fp": convert_float,
    "tt.mulhiui": multiply_high,
}
