"""Without a box, the power of a unit and the index of a name are no numbers."""

import random
import time

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.reading import read_answers
from rlzoo.rewards.math.verdicts import verdict

UNITS = [
    *"cm^2 m^2 m^{3} cm² ft^3 in^2 in.^2 cm2 m3 cm**2 cm^(2) cm<sup>2</sup> units^2".split(),
    *"m/s^2 m/s² s^-1 s^{-1} kg/m^3 g/cm^3 N/m^2 kg·m^2 J/mol^2 μm^2 (cm^2)".split(),
    *r"\text{cm}^2 \mathrm{m}^{3} \mathrm{cm^{2}} \text{units}^2 \text{m/s}^2".split(),
    *r"$\text{cm}^2$ $m^2$ cm$^2$ \(cm^3\) $\text{cm}$ $\frac{m}{s^2}$".split(),
    *("kg m^2 s^-2", "m / s^2", "cm ^ 2", r"$kg \cdot m^2$", "dollars per m^2", "(in cm^2)"),
    *("square units", "cm squared", "meters cubed", "units squared"),
]
NAMES = [
    *("g of CO_2", "g CO2", "moles of H_2O", "mol H2SO4", "O_2 molecules", "g of CO₂"),
    *("g of $CO_2$", r"g of \text{CO}_2", r"g of $\text{C}_6\text{H}_{12}\text{O}_6$"),
    *("g of Ca(OH)_2", "g of CO$_2$", r"g of $\ce{CO2}$", "for x_1", "for $a_{10}$", "in Q3"),
]
SENTENCES = [
    "So the rectangle covers {}.",
    "We have 6 rows of 4.\nTogether that makes **{}**",
    "With 7 steps we get {} in total.",
    "The result is {} for this shape!",
    "The answer is {}.",
    "Das ergibt also {}.",
    "所以结果是{}。",
]


@pytest.mark.slow
@pytest.mark.parametrize("symbol", [*UNITS, *NAMES])
def test_digit_of_a_symbol_is_not_the_answer(symbol):
    rng = random.Random(symbol)
    for sentence in rng.sample(SENTENCES, 2):
        value, written = rng.choice([("24", "24"), ("9.8", "9.8"), ("120", "120"), ("5", "$5$")])
        response = sentence.format(f"{written} {symbol}")
        assert verdict(value, response) is Verdict.RIGHT, response


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "response", "result"),
    [
        ("24", "So it covers 24m^2.", "correct"),
        ("9.8", "So it falls with 9.8m/s^2.", "correct"),
        ("24", r"So it covers 24\,\text{cm}^2.", "correct"),
        (r"24\text{ cm}^2", "So it covers 24 cm^2.", "correct"),
        (r"25\pi", r"So it covers 25\pi cm^2.", "correct"),
        ("3000000", "So it covers 3 million km^2.", "correct"),
        ("44", "The answer: the mass of CO_2 is 44 g.", "correct"),
        ("3, 7", "So they cover 3 cm^2 and 7 cm^2.", "correct"),
        ("7", "So it covers 3 cm^2 or 7 cm^2.", "wrong"),
        ("24", "So it covers 24 cm^2 or more.", "wrong"),
        # These powers and names are the answer.
        ("1024", "After 10 steps we have 2^10.", "correct"),
        ("2", "After 10 steps we have 2^10.", "wrong"),
        ("5", "So we get 5 squared.", "wrong"),
        ("x^2", "After 3 steps we have x^2.", "correct"),
        ("3", "After 3 steps we have x^2.", "wrong"),
        ("3", "After 3 steps we have m^2.", "wrong"),
        ("3", "After 3 steps we have a_2.", "wrong"),
        ("3", "After 3 steps the gas is CO_2.", "wrong"),
        ("3m^2", "So we have $3 m^2$.", "correct"),
        ("3m", "So we have $3 m^2$.", "wrong"),
        ("CO_2", "Burning 2 moles yields CO_2.", "correct"),
    ],
)
def test_real_powers_and_other_rules_stay(reference, response, result):
    assert (verdict(reference, response) is Verdict.RIGHT) == (result == "correct")


def test_powers_in_a_formula_are_read_unchanged():
    assert read_answers("5", "So the side is $DF^2 - EF^2$.") == ("DF^2 - EF^2",)


def test_options_decide_whether_a_symbol_is_a_value():
    areas = "Which area?\nA. 12 cm^2\nB. 24 cm^2"
    gases = "Which gas?\nA. H_2O\nB. CO_2"
    assert verdict("B", "So the rectangle covers 24 cm^2.", question=areas) is Verdict.RIGHT
    assert verdict("B", "Burning 2 moles yields CO_2.", question=gases) is Verdict.RIGHT


@pytest.mark.slow
@pytest.mark.parametrize("piece", ["m^2 ", "1 m m m m m m m m x m^2 ", "CO_2", "$ m", "H2 O "])
def test_repeated_symbols_are_read_within_the_time_limit(piece):
    start = time.process_time()
    read_answers("1", "We see " + piece * (20_000 // len(piece)))
    assert time.process_time() - start < 2
