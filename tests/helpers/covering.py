"""A few cases in place of a whole product of values."""

import itertools


def covering_cases(*axes, strength=2, first=()):
    """Cases with one value of each axis, in which any values of `strength` axes occur together.

    Args:
        first: cases to begin with.
    """
    cells = [*itertools.product(*axes)]
    missing = {cell: {*itertools.combinations(enumerate(cell), strength)} for cell in cells}
    cases = []
    while any(missing.values()):
        is_given = len(cases) < len(first)
        case = first[len(cases)] if is_given else max(cells, key=lambda cell: len(missing[cell]))
        cases.append(case)
        covered = missing[case]
        missing = {cell: combinations - covered for cell, combinations in missing.items()}
    return cases
