"""Translates TTIR, which Triton's real front end makes of a kernel, to C for the CPU.

`parsing` reads the text, and `translation` looks each operation up in the tables of
`elementwise`, `shapes`, `memory`, `reductions` and `control_flow`. They write C through
`writer`. A tensor is a formula of its index until it needs an array (`tensors`), so that a chain
of operations becomes one loop.

Not translated: 8-bit floats, tensor descriptors and inline PTX other than float32 arithmetic.
Only `hooks` imports more than the standard library.
"""


class Untranslatable(Exception):
    """The kernel uses something that has no translation."""
