"""The words after a number are a unit, unless they hold a variable or change the number."""

import pytest

from rlzoo.rewards.math import grade
from rlzoo.rewards.math.units import without_units

PHRASES = [
    "loaves of bread",
    "slices of the pie",
    "slices of a pie",
    "cups of tea",
    "kg of rice",
    "m of rope",
    "min of rest",
    "tsp of salt",
    "sq ft of carpet",
    "birds in the sky",
    "people at home",
    "push-ups",
    "T-shirts",
    "children's books",
    "TVs",
    "DVDs",
    "CDs",
    "TV sets",
    "boxes of CDs",
    "bags of M&Ms",
    "cans of root beer",
    "m long",
]


@pytest.mark.parametrize("unit", [*PHRASES, *(f"({x})" for x in [*PHRASES, "TV", "DVD", "ox"])])
def test_phrase_is_a_unit(unit):
    assert without_units(f"14 {unit}") == "14"


@pytest.mark.slow
@pytest.mark.parametrize("unit", PHRASES)
def test_only_the_number_before_a_phrase_counts(unit):
    for number, result in (("14", "correct"), ("15", "wrong")):
        assert grade(f"14 ({unit})", rf"\boxed{{{number}}}").result == result
        assert grade("14", rf"\boxed{{{number} {unit}}}").result == result
        assert grade("14", f"The answer is {number} {unit}.").result == result


@pytest.mark.parametrize(
    "rest",
    [
        "of x",
        "parts of x",
        "parts of a",
        "parts of xy",
        "kx metres",
        "AB units",
        "pi radians",
        "sin of theta",
        "m g",
        "(xy)",
        "(AB)",
        "(a b)",
        "jars of jam or more",
        "(jars of jam at most)",
        "at least",
        "out of twenty",
        "divided by two",
        "thousands of dollars",
        "of twenty",
        "by twelve",
        "at minimum",
        "at maximum",
        "miles at best",
        "quarters of a mile",
        "in base two",
        "square root of eleven",
        "x long",
    ],
)
def test_variables_and_qualifiers_stay(rest):
    assert without_units(f"14 {rest}") == f"14 {rest}"
