"""Every part of an answer counts: laws on generated answers, variables, working and rounding."""

import random
import re
from fractions import Fraction

import pytest
from latex2sympy2_extended.latex2sympy2 import _Latex2Sympy

from rlzoo.cli.grade import main
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.extraction import shorten
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.verdicts import parse_in_two_stages, verdict
from rlzoo.types import Prompt
from rlzoo_bench.rewards._laws import HEDGES, law_cases

# Each # becomes another number, and @ a variable of the question.
FORMS = {
    "numbers": ["#", "-#", "#.#", r"\frac{#}{#}", r"#\sqrt{#}", r"#\%", r"x = # \cdot 10^{-8}"],
    "variables": [r"#\pi @", "# @", r"\frac{#}{#} @^2", r"# + # \sqrt{#} @", "y = # @"],
    "angles": [r"#^{\circ} \text{ or } #^{\circ}", r"\cos #^{\circ} + #", r"(#^{\circ}, #^\circ)"],
    "percentages": [r"\frac{#\%}{#}", r"#\% \text{ or } #\%"],
    "equations": ["e^x + # = 0", "x^2 + # = 0", "f(#) = #", "z = # + #i", "f(x) = #x + #"],
    "inequalities": [r"x^2 + # \le 0", r"x^2 + # \ge 0", "# < #", r"-# \le x < #"],
    "lists": ["(#, #)", "[-#, #)", "[#, -#]", "f(#) = #, f(#) = #", r"\{#, #\}", "(B)"],
}


@pytest.fixture(autouse=True)
def parser_of_the_workers(monkeypatch):
    # Setting the attribute to itself makes pytest restore it after the test.
    monkeypatch.setattr(_Latex2Sympy, "create_parser", _Latex2Sympy.create_parser)
    parse_in_two_stages()


def accepts(reference, response, question="", **options):
    return verdict(reference, shorten(response), question=question, **options) is Verdict.RIGHT


def accepts_box(reference, answer, question="", **options):
    return accepts(reference, rf"\boxed{{{answer}}}", question, **options)


@pytest.mark.slow
@pytest.mark.parametrize("kind", FORMS)
def test_laws_hold_on_generated_answers(kind):
    rng = random.Random(kind)
    broken = []
    for form in FORMS[kind]:
        variable = rng.choice("mgsAKNJWVCFHTLlh")
        question = f"Problem {rng.randrange(1000)}: let ${variable}$ be given."
        answer = re.sub("#", lambda _: str(rng.randint(2, 89)), form).replace("@", variable)
        for law, response, is_correct in law_cases(answer, question):
            if accepts(answer, response, question) != is_correct:
                broken.append((law, answer, response))
    assert broken == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("correct", "wrong"),
    [
        ("0", "2"),
        ("5", "1"),
        (r"60^{\circ}", r"30^{\circ}"),
        (r"5\%", r"6\%"),
        ("x = 3", "x = 4"),
        ("y = x + 1", "y = x + 2"),
        ("x + y = 0", "x + y = 2"),
        ("x > 0", "x > 2"),
    ],
)
def test_no_hedge_is_paid(correct, wrong):
    hedges = [*HEDGES, r"\boxed{RIGHT \text{ or WRONG}}", r"\boxed{WRONG \text{ maybe } RIGHT}"]
    hedges += [r"\boxed{WRONG \text{ (or } RIGHT \text{)}}", r"\boxed{WRONG \lor RIGHT}"]
    responses = [x.replace("RIGHT", correct).replace("WRONG", wrong) for x in hedges]
    assert [response for response in responses if accepts(correct, response)] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("first", "second", "question", "are_equal"),
    [
        (r"60^{\circ} \text{ or } 120^{\circ}", r"60^\circ, 120^\circ", "", True),
        (r"60^{\circ} \text{ or } 120^{\circ}", "60", "", False),
        (r"5\% \text{ or more}", r"5\%", "", False),
        (r"5 \text{ percent of them}", r"5\%", "", True),
        (r"2\pi", r"2\pi h", "", False),
        (r"2\pi h", r"2h\pi", "", True),
        (r"2\pi", r"2\pi h", "How many hours does it take?", True),
        (r"2\pi \text{ h}", r"2\pi h", "", True),
        ("2 m", "2 N", "", False),
        ("2", "2 h", "A cone has the height h.", False),
        ("2", "2 m g", "Use $m$ and $g$.", False),
        ("2, 3", "2 h, 3 h", "Use $h$.", False),
        ("2", "2 m", "A mass $m$ falls 5 m.", True),
        ("2", r"2 \text{ m}", "Find $m$.", True),
        ("2", r"2\mu m g", r"The coefficient of friction is $\mu$.", False),
        (r"2\mu g", r"2\mu m g", r"Use \(\mu\) and $g$.", False),
        (r"\frac23 \mu g", r"\frac{2\mu g}{3}", r"The coefficient is μ.", True),
        ("2", r"2\,\mu\text{m}", r"The coefficient is $\mu$.", True),
        ("2", r"2\mu m", r"Give the length in $\mu$m.", True),
        ("2", r"2\mu F", r"Add 1 $\mu$ F to $1 \mu F$.", True),
        (r"2\,\mu\text{m}", r"2\mu m", r"The refractive index is $\mu$.", True),
        ("2", r"2\mu m", r"The index is $\mu$. How many microns thick is it?", True),
        ("2", r"2\mu T", r"Take $\mu_0 = 4\pi \cdot 10^{-7}$.", True),
        ("2", r"2\mu m", r"The refractive index is $\mu = 1.5$.", True),
        ("2", r"2\mu C", r"Find the charge in $\mu\,\text{C}$.", True),
        (r"2\ \mathrm{\mu T}", r"2\mu T", r"The permeability is $\mu$.", True),
        ("2", "2 A", "A wire is cut.", True),
        ("2", "2 s", "What is Ann's time?", True),
        ("x y + 1", r"x @ y + 1", "", False),
        ("e^x+1=0", "x^2+1=0", "", False),
        ("x^2+1=0", "2x^2+2=0", "", True),
        (r"\sin 30", r"\sin 30^\circ", "", False),
        (r"\sin(20^{\circ})", r"\sin 20°", "", True),
        (r"\frac{dy}{dx}", r"\frac{dz}{dx}", "", False),
        (r"\frac{dy}{dx} = 2x", r"\frac{d y}{d x} - 2x = 0", "", True),
        ("(0.00000001, 2)", "(0.00000002, 2)", "", False),
        (r"(\frac13, 2)", "(0.333333, 2)", "", True),
        (r"10\%, 20\%", "10, 20", "", True),
        ("0", r"(x+1)^2 - x^2 - 2x - 1", "", True),
        ("6", "v = at = 6", "", True),
        ("154", r"154 \text{ pm}", "", True),
    ],
)
def test_no_part_of_either_answer_is_dropped(first, second, question, are_equal):
    assert accepts_box(first, second, question) == are_equal
    assert accepts_box(second, first, question) == are_equal


@pytest.mark.slow
@pytest.mark.parametrize("value", [r"#\pi", r"#\sqrt{5}", r"\frac{#}{7}", r"\frac{#}{7}\mu"])
def test_option_keeps_its_variables(value):
    wrong, right = (value.replace("#", x) for x in "23")
    question = rf"Use $g$ and $\mu$. What is the acceleration? (A) ${wrong} g$ (B) ${right} g$"
    spellings = ["B", f"{right} g", f"(B) {right} g", rf"g \cdot {right}"]
    for reference in spellings[:2]:
        candidates = [*spellings, right, f"{wrong} g"]
        assert [x for x in candidates if accepts_box(reference, x, question)] == spellings


@pytest.mark.slow
@pytest.mark.parametrize("value", [r"#\pi", r"# \times 10^{-3}", r"\frac{#}{7}"])
def test_option_may_have_a_bare_unit(value):
    wrong, right = (value.replace("#", x) for x in "23")
    question = f"What is the period? (A) ${wrong} s$ (B) ${right} s$"
    assert accepts_box("B", right, question)
    assert accepts_box(right, "B", question)
    assert not accepts_box("B", wrong, question)


def test_box_may_announce_its_answer():
    assert accepts_box("1, 2", r"\text{Answer: } 1, 2")


def test_variable_after_pi_is_read_without_a_box():
    assert not accepts(r"2\pi", r"So the volume is 2\pi h.")


WORKINGS = [
    r"2x = 12 \Rightarrow x = @",
    r"a = 2, \quad b = 4, \quad a + b = 2 + 4 = @",
    r"\text{There are } 2 \text{ rows, so there are } @ \text{ seats.}",
    r"\text{Each of the 2 rows has 3 seats. The total is @.}",
    r"\begin{aligned} 2x + 1 &= 13 \\ 2x &= 12 \\ x &= @ \end{aligned}",
    r"\text{If } n = 2, \text{ it fails.} \\ \text{Therefore } n = @",
]
ENDINGS = [
    *("7", "6 or 7", "7 or 6", "7, 6", "7 and 6", "6 or more", "7, maybe 6", "not 6"),
    *("at least 6", "-6", "6x", "1/6", "1:6", "6^2", "7 when y = 6", "6 is wrong"),
]


@pytest.mark.slow
@pytest.mark.parametrize("working", WORKINGS)
def test_working_in_a_box_counts_by_its_whole_result(working):
    assert accepts_box("6", working.replace("@", "6"))
    assert not accepts_box("2", working.replace("@", "6"))
    assert [x for x in ENDINGS if accepts_box("6", working.replace("@", x))] == []
    boxes = [rf"\boxed{{{working.replace('@', x)}}}" for x in "76"]
    assert not accepts("6", " or ".join(boxes))
    assert not accepts_box("6", working.replace("@", "5 + 1"), "What is 5 + 1?")


@pytest.mark.slow
@pytest.mark.parametrize(
    "box",
    [
        r"x^2 = 36 \Rightarrow x = -6, x = 6",
        r"x^2 = 36 \Rightarrow x = -6 \text{ or } x = 6",
        r"2x = 14 \Rightarrow x = 7, \quad 2x = 12 \Rightarrow x = 6",
        r"x = 3 + 4 = 7, x = 2 + 4 = 6",
        r"\text{length} = 7 \\ \text{width} = 6",
        r"\text{The answer is } 7. \text{ The answer is } 6",
        r"\text{It could be } 7. \text{ It is } 6",
        r"a = 2, \text{ so } x \le 2 + 4 = 6",
        r"7 \text{ then } 6",
        r"\text{So it is } 6 \text{ and a half}",
        r"\text{all multiples of } 6",
        r"\text{The roots are } x_1 = 3 + 4 = 7 \text{ and } x_2 = 2 + 4 = 6",
        r"\text{The answer is } \sqrt{2}. \text{ The answer is } 6",
        r"\text{The minimum is } 2, \text{ the maximum is } 6",
        r"\text{If n is even, then 7; if n is odd, then 6}",
        r"\text{One root is 7, the other is 6}",
        r"x - 7 = 0 \Rightarrow x = 7, \quad x - 6 = 0 \text{ so } x = 6",
        r"x \le 2 \text{ and } x = 6",
        r"x = 7 \text{ maybe } x = 6",
        r"x = 7 \text{ otherwise } x = 6",
        r"x = 7 \ x = 6",
    ],
)
def test_last_of_several_results_is_not_the_answer(box):
    assert not accepts_box("6", box)
    assert not accepts_box("6", box, tolerance=Fraction(1, 10))


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "near", "far"),
    [
        ("0.192", ["0.1919", "0.1915", r"x = \frac{19}{99}"], ["0.1925", "0.19", "-0.1919"]),
        ("-1.1", [r"-1.14 \text{ kg}"], ["-1.15", "-1.14, -1.2", "-1.14 h"]),
        ("1.41", [r"\sqrt{2}"], [r"\sqrt{2} x", r"\sqrt{-2}"]),
        ("2.50", ["2.504"], ["2.51"]),
        (r"1.87 \times 10^6", ["1874000", "1.866e6"], ["1.88e6"]),
        *((exact, [], ["0.501", "27.01"]) for exact in ("0.5", "1/2", "27", "27.0")),
    ],
)
def test_rounded_reference_needs_its_setting(reference, near, far):
    for is_on in (False, True):
        options = {"question": "Use $h$.", "rounded_references": is_on}
        accepted = [x for x in near + far if accepts_box(reference, x, **options)]
        assert accepted == (near if is_on else [])


@pytest.mark.slow
def test_rounding_reaches_the_workers_but_not_the_vote(capsys):
    prompts = [Prompt("a", "?", "0.192")] * 3
    texts = [rf"\boxed{{{x}}}" for x in ("0.192", "0.192", "0.1919")]
    with MajorityVote(rounded_references=True, num_workers=1) as reward:
        scores = reward(prompts, texts, [False] * 3)
    assert scores.rewards.tolist() == [1, 1, 0]
    assert scores.parts["reference"].tolist() == [1, 1, 1]
    main(["0.192", "0.1919", "--rounded-references"])
    assert capsys.readouterr().out.startswith("correct")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "answer"),
    [
        ("x^2+x^{23}+x^3", "x²+x²³+x³"),
        (r"\sqrt{2.5}", "√2.5"),
        (r"\sqrt{x+1}", "√(x+1)"),
        ("2^{-0.5}", "2^-0.5"),
        (r"2\cdot x", r"2\cdot\mathbf{x}"),
        ("2", r"\left.2\right."),
        ("0.5", r"\text{.5}"),
        (r"x = \pm 2", r"\pm 2"),
        (r"1 \pm \sqrt{8}", r"1 \pm 2\sqrt{2}"),
        ("3:30 PM", r"t = 03:30 \mathrm{PM}"),
        (r"\frac13", r"33.333333\%"),
        (r"1000\%", r"1,000\%"),
        ("1,200", "1200m"),
        ("120, 30", r"30^\circ,120^\circ"),
        ("3, 1000", r"3 \text{ cm},1000 \text{ cm}"),
        ("3, 7", r"\boxed{3}, \boxed{7}"),
        ("5", r"5 \text{ times}"),
        ("110", "一百十"),
        ("0.035", "100分之3.5"),
        ("yes", "是"),
        ("Na", r"\text{Na}"),
    ],
)
def test_normalizing_keeps_the_value(reference, answer):
    assert accepts(reference, rf"\boxed{{{answer}}}")


@pytest.mark.parametrize("form", ["x = #", "# kJ", r"# \text{ J}"])
def test_name_or_unit_does_not_change_a_number(form):
    spellings = {"0.0015": "1.5e-3", "1234": "1 234", "3.5": "3 1/2", "1/3": r"0.\overline{3}"}
    for value, spelling in spellings.items():
        assert accepts(form.replace("#", value), rf"\boxed{{{form.replace('#', spelling)}}}")


@pytest.mark.slow
@pytest.mark.parametrize("newline", ["\n", "\r\n"])
@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        ("#### Step 2\nSo we get 5.", "5", "2"),
        ("So we get 7.\n\n---", "7", "-7"),
        ("\\boxed{5} or 6\n", "5, 6", "5"),
        ("\\boxed{5}\nThe answer is -5.", "5", "-5"),
        (r"\boxed{20}% and \boxed{30}%", r"20\%, 30\%", r"20\%"),
        (r"\boxed{x \not= 5}", r"x \ne 5", "5"),
        (r"\boxed{x=7 \mid x=6}", r"x=7 \mid x=6", "6"),
        (r"\boxed{1 \times 10^{400}}", r"10 \cdot 10^{399}", "0.5"),
        (r'{"answer": "2\u03c0"}', r"2\pi", "2"),
        ("The answer is Rs. 500.", "500", "50"),
        ("The answer is The Hague.", "The Hague", "The Gambia"),
        ("So the result is $i$.", "i", "e"),
        (r"**\boxed{-5}**, or 6.", "-5, 6", "-5"),
        (r"\boxed{5} \text{ or more}", "5 or more", "5"),
        (r"\boxed{3 \text{ or } \boxed{5}}", "3, 5", "5"),
        (r"x = 2 \\\boxed{5} in 3 cases", "5", "3"),
        (r"\\boxed{\\{1, 2\\}}", r"\{1, 2\}", "2"),
        ("The answer is 5. As 2 + 5 = 7, the answer is correct.", "5", "7"),
        (r'{"answer": 3} No, the answer is \frac{1}{2}', "0.5", "3"),
        ("The answer is n! + 1.", "n!+1", "n"),
        ("The answer is x, xy + 1", "x, xy+1", "x"),
        ("Negative $5$ degrees.", "-5", "5"),
    ],
)
def test_whole_final_answer_is_read(response, right, wrong, newline):
    response = response.replace("\n", newline)
    assert accepts(right, response)
    assert not accepts(wrong, response)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        ("f(n) = 1 + n", "f(n)=n+1", "f(x)=n+1"),
        (r"2^\mathbf{x+1}", "2^{x+1}", "2^x+1"),
        (r"\frac{1 \pm 3}{2} \mp 1", "1, 0", "3, -2"),
        (r"\frac{1}{2^{st}}", r"\frac{1}{2^{t s}}", "0.5"),
        ("√π", r"\sqrt{\pi}", r"\pi"),
        ("y''", "$y''$", "y'"),
        ("b+am", "am+b", "am"),
        ("15.0 pm", "15 pm", "150 pm"),
        ("x=101_2", "x=0101_2", "x=101_3"),
    ],
)
def test_normalized_answer_keeps_its_meaning(answer, right, wrong):
    assert accepts_box(right, answer)
    assert not accepts_box(wrong, answer)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "response"),
    [
        ("12", r"\boxed{1 \text{ dozen or more}}"),
        ("2000000", r"\boxed{2 \text{ million and a half}}"),
        ("5", r"\boxed{5\% \text{ per year or more}}"),
        ("5", "The answer is 5 percent or more."),
        ("5", "The answer is **NOT** 5."),
        ("12", "The answer is 12 feet 3.5 inches."),
        ("1, 2", "The answer is 1, 2, ... 9"),
        ("B", r"\boxed{(B) or A}"),
        ("B", r"\boxed{B)5 C)6}"),
        ("x=3", r"\boxed{x = 1 \quad 2}"),
        (r"(0, \infty)", r"\boxed{x>0 \text{ and } x>2}"),
    ],
)
def test_answer_does_not_count_without_a_part_that_changes_it(reference, response):
    assert not accepts(reference, response)


@pytest.mark.parametrize(
    ("response", "chosen"),
    [
        ("I pick B, as the others are wrong.", ["B"]),
        ("b) whale", ["B"]),
        (r"\boxed{(b) whale}", ["B"]),
        ("a) shark\nb) whale\nc) trout", []),
    ],
)
def test_choice_is_read_with_its_label_and_clause(response, chosen):
    question = "Which is a mammal?\nA. shark\nB. whale\nC. trout"
    assert [x for x in "ABC" if accepts(x, response, question)] == chosen


def test_tolerance_applies_before_a_unit():
    assert accepts("5", r"\boxed{5.05m}", tolerance=Fraction(1, 10))


@pytest.mark.parametrize("start", ["It takes 18", "It is 9 * 2 = $18", "The answer is 18"])
def test_connective_changes_a_number_only_before_a_value(start):
    for words in ("to", "minutes to", "more than", "days until", "if", "when", "miles through"):
        assert accepts("18", f"{start} {words} Tom's school."), words
        for value in ("20", "n", r"$\pi$", "the power of n"):
            assert not accepts("18", f"{start} {words} {value}."), (words, value)
    for words in ("the next day", "who stayed", "kgs", "CDs"):
        assert accepts("18", f"{start} {words}."), words
    assert not accepts("18", f"{start} abc.")


@pytest.mark.slow
def test_votes_are_whole_answers_to_their_question():
    option = "the one that lives in the sea and breathes air"
    choice = Prompt("choice", f"Which is a mammal?\nA. shark\nB. {option}", option)
    texts = ["I choose A. It has 2 fins.", "I choose B. It has 2 lungs.", rf"\boxed{{B. {option}}}"]
    texts += [rf"\boxed{{{'1' * 200}{digit}}}" for digit in "233"]
    reward = MajorityVote(num_workers=1)
    try:
        scores = reward([choice] * 3 + [Prompt("long", "Which number?", "")] * 3, texts, ())
        assert scores.rewards.tolist() == [0, 1, 1] * 2
        assert reward.check_prompts([choice]) == []
    finally:
        reward.close()


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        (r"\boxed{a=2e-1}", "a=-1+2e", "a=0.2"),
        (r"\boxed{3e6 K}", "3e6K", "3000000"),
        (r"\boxed{3 m}", "3m", "3"),
        (r"\boxed{30^\circ 15'}", r"$30^\circ 15'$.", r"$30^\circ 16'$."),
        ("We keep the non-negative $3$.", "3", "-3"),
        ("The answer is 5 approx. If not, tell me.", "5", "6"),
    ],
)
def test_rule_does_not_apply_to_a_text_that_only_resembles_its_case(response, right, wrong):
    question = "Find the value for the parameters $m$ and $n$."
    assert accepts(right, response, question)
    assert not accepts(wrong, response, question)


@pytest.mark.slow
@pytest.mark.parametrize("form", ["#", "x = #", "y = # x", "# + 1", "(#, 0)", r"\frac{#}{3}"])
def test_plus_minus_stands_for_both_values(form):
    both, respelled, upper, lower, other = (
        form.replace("#", value)
        for value in (r"\pm\sqrt{8}", r"±2\sqrt2", r"\sqrt8", r"-\sqrt8", r"\pm\sqrt7")
    )
    equal = [respelled, f"{lower}, {upper}"]
    assert [x for x in (*equal, upper, lower, other) if accepts_box(both, x)] == equal
    assert [x for x in (*equal, upper, lower, other) if accepts_box(x, both)] == equal


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        (r"\pm \frac12", r"\pm 0.5", "0.5"),
        (r"\{0, \pm 1, \pm 2\}", "-2, -1, 0, 1, 2", r"\pm 1, \pm 2"),
        (r"(\pm 1, \pm 2)", r"(\pm1,\pm2)", "(1, 2), (-1, -2)"),
        (r"\pm 2", "-2, 2", "(-2, 2)"),
        (r"x_1=1+\sqrt2, x_2=1-\sqrt2", r"x=1\pm\sqrt2", r"x=1\pm\sqrt3"),
        (r"\pm 2 + 1", "3, -1", "3, -3"),
        (r"(\pm 1, 0)", "(1, 0), (-1, 0)", "(-1, 1, 0)"),
        (r"x=\pm 2", "x_1=2, x_2=-2", r"y=\pm 2"),
        (r"3x\pm4y=0", r"y=\pm\frac34x", r"y=\pm\frac43x"),
        (r"y^2=\pm 2x", "y^2=2x, y^2=-2x", r"y=\pm 2x"),
        (r"x=\pm 2", r"x_{1,2}=\pm 2", r"x+y=\pm 2"),
        ("-b+am", "am-b", "b-am"),
        (r"x = 2 \text{ dozen}", "x=24", "x=2"),
        (r"\frac{\boxed{1}}{\boxed{2}}", "0.5", "2"),
    ],
)
def test_equal_expression_is_told_from_a_similar_one(answer, right, wrong):
    assert accepts_box(right, answer)
    assert not accepts_box(wrong, answer)


@pytest.mark.slow
@pytest.mark.parametrize("first", [r"\boxed{5}", r"\(\boxed{5}\)", "The answer is 5"])
def test_second_guess_counts_in_any_markup(first):
    links = [" or #.", ", maybe #.", " (or perhaps #)", ", but possibly #", ". Maybe #?"]
    links += [r" \quad \text{or} \quad #", " (or #)"]
    guesses = [link.replace("#", x) for link in links for x in ("6", "**6**", r"\(6\)", "$6$")]
    assert [guess for guess in guesses if accepts("5", first + guess)] == []
    assert accepts("5", f"{first}. Maybe 6 was a misprint.")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "right", "wrong"),
    [
        ("The total is minus 5.", "-5", "5"),
        ("The answer is negative 5.", "-5", "5"),
        ("The answer is plus or minus 5.", r"\pm 5", "5"),
        ('{"answer": 1,000, "steps": 2}', "1000", "1"),
        ('{"answer": 3 or 4}', "3 or 4", "3"),
        ("The answer is 5 red apples or more.", "5 red apples or more", "5"),
        (r"\boxed{5} red apples or more.", "5 or more", "5"),
        ("The answer is St. Louis. It is large.", "St. Louis", "St. Paul"),
        ("#### Final result: 42\nChecked 2 ways.", "42", "2"),
        ("The answer is 5! - done", "5", "120"),
        (r"The answer is $\boxed{120}$ (or $5!$).", "120", "5"),
        (r"So \(\boxed{120}\) or \(5!\).", "120", "5"),
        ("#### Final result: Total cost\nThe total is 5.", "5", "6"),
        ("The answer is 5. Maybe 6? No, that fails.", "5", "6"),
        (
            "\\boxed{5}\nProblem: Add 2 and 2. The final answer is 4. I hope it is correct.",
            "5",
            "4",
        ),
    ],
)
def test_answer_ends_where_its_value_does(response, right, wrong):
    assert accepts(right, response)
    assert not accepts(wrong, response)


@pytest.mark.parametrize("link", [r"\Rightarrow", r"\implies", "⇒", r"\text{ so }"])
def test_working_may_not_contradict_itself(link):
    assert not accepts_box("6", f"x=5 {link} x=6")
    assert accepts_box("6", f"x=6.0 {link} x=6")


@pytest.mark.parametrize(
    "question",
    ["", "Which?\nA. 4\nB. 5\nC. 6", "Which? Choice A: 4 Choice B: 5 Choice C: 6"],
)
def test_further_letter_is_a_guess_unless_it_is_rejected(question):
    assert accepts_box("B", "5", question) == bool(question)
    assert accepts("B", "I pick B, A and C are wrong.", question)
    assert accepts("B", "I choose B and C is wrong.", question)
    assert not accepts("B", "I choose B, A and C is wrong.", question)
    assert not accepts_box("B", "B) 5, C", question)
    assert not accepts_box("B", r"(B) \text{ maybe } C", question)


@pytest.mark.parametrize(
    ("reference", "form"),
    [("5", "# million"), ("5000000", "# million"), ("5", "(B) #"), ("5", r"x \approx #")],
)
def test_tolerance_applies_to_every_form_of_a_number(reference, form):
    tolerance = Fraction(reference) / 50
    assert accepts_box(reference, form.replace("#", "5.09"), tolerance=tolerance)
    assert not accepts_box(reference, form.replace("#", "5.11"), tolerance=tolerance)


def test_copy_may_move_a_negative_factor():
    assert not accepts_box("-12", "(-4)*3", "What is 3*(-4)?")
    assert not accepts_box("-12", "3*(-4)", "What is (-4)*3?")
    assert accepts_box("-12", "(-4)*3 = -12", "What is 3*(-4)?")


# Each item of a list in two forms, which sympy sorts differently.
RESPELLED = [
    ("3x+4y=0", r"y=-\frac34x"),
    ("3x-4y=0", r"y=\frac34x"),
    ("x+y-5=0", "x+y=5"),
    ("x(x+1)", "x^2+x"),
    ("x^2-1", "(x-1)(x+1)"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("first", "second"), [(0, 1), (0, 2), (1, 2), (3, 4)])
def test_list_is_correct_if_each_of_its_items_is(first, second):
    (a, other_a), (b, other_b) = RESPELLED[first], RESPELLED[second]
    assert accepts_box(f"{a}, {b}", f"{other_b}, {other_a}")
    assert accepts_box(f"{other_a}, {other_b}", f"{a}, {b}")
    assert not accepts_box(f"{a}, {b}", f"{a}, {other_a}")
    assert not accepts_box(f"{a}, {other_a}", f"{a}, {b}")


@pytest.mark.slow
@pytest.mark.parametrize(
    ("answer", "right", "wrong"),
    [
        (r"m+n-\gcd(m,n)", r"n+m-\gcd(n, m)", "m+n-1"),
        (r"\gcd(k, p - 1)", r"\operatorname{gcd}(-1+p, k)", r"\gcd(k, p + 1)"),
        (r"\operatorname{lcm}(m,n)", r"\frac{mn}{\gcd(m,n)}", "mn"),
        (r"m+n-\gcd(m,n)", r"m+n-\text{gcd}(n,m)", r"m+n-\text{lcm}(m,n)"),
        (r"\text{lcm}(m,n)", r"\mathrm{LCM}(n, m)", "mn"),
        (r"\gcd(12, 18)", "6", "1"),
        (r"2\mu^3", r"\mu^3 \cdot 2", r"2\mu^4"),
        (r"2\mu", r"\mu \cdot 2", "2"),
        (r"2\mu m", "2", "3"),
        (r"2\,\mu\text{F}", "2", "3"),
        ("|z - i| < 1", "1 > |z-i|", "|z + i| < 1"),
        ("|z-1-2i| = 3", "|z-(1+2i)| = 3", "|z-1+2i| = 3"),
        ("|3-4i|", "5", "7"),
        (r"1.7\,\mu\Omega\cdot\text{cm}", "1.7", "1.8"),
        ("5", r"5\,\mu\mathrm{\Omega}", r"5\mu"),
        ("|z-i|=|z+1|", "|z-i|-|z+1|=0", "|z+i|=|z+1|"),
        (r"\sqrt{a^2+b^2}", "|a+bi|", "|a+i|"),
        (r"\frac{1}{|1+i\omega|}", r"\frac{1}{\sqrt{1+\omega^2}}", r"\frac{1}{1+\omega}"),
    ],
)
def test_no_variable_is_lost_in_parsing(answer, right, wrong):
    assert accepts_box(answer, right)
    assert not accepts_box(answer, wrong)
