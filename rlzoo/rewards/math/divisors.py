r"""Corrects how math-verify's parser reads the `\gcd` and `\lcm` of variables.

It takes the variables for polynomials. Then `\gcd(m, n)` equals 1, and `\lcm(m, n)` equals `mn`.
"""

from collections.abc import Iterator, Sequence
from contextlib import contextmanager

from latex2sympy2_extended.latex2sympy2 import _Latex2Sympy
from sympy import Expr, Function, ordered


@contextmanager
def symbolic_divisors() -> Iterator[None]:
    """Makes the parser evaluate these functions only for numbers."""
    evaluate = _Latex2Sympy.handle_gcd_lcm

    def handle(parser: _Latex2Sympy, name: str, arguments: Sequence[Expr]) -> Expr:
        if all(x.is_number for x in arguments):
            return evaluate(parser, name, arguments)
        return _unevaluated(name, [*ordered(x.expand() for x in arguments)])

    _Latex2Sympy.handle_gcd_lcm = handle
    try:
        yield
    finally:
        _Latex2Sympy.handle_gcd_lcm = evaluate


def _unevaluated(name: str, arguments: Sequence[Expr]) -> Expr:
    if name == "lcm" and len(arguments) == 2:
        # Both ways to write the least common multiple then parse alike.
        first, second = arguments
        return first * second / Function("gcd")(first, second)
    return Function(name)(*arguments)
