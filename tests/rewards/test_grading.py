"""Which answer of a response counts, and `rlzoo grade`. Rows of the tables: reference answers,
responses that are correct for each of them, and responses that are wrong."""

import subprocess
import sys

import pytest

from rlzoo.cli.grade import main
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.grading import grade
from rlzoo.rewards.math.references import unusable_reference
from rlzoo.rewards.math.verdicts import verdict


def boxed(answer: str) -> str:
    return rf"Adding up, the answer is $\boxed{{{answer}}}$."


def tagged(answer: str) -> str:
    return f"<think>First I try 3, so \\boxed{{5}}.</think>\n<answer>{answer}</answer>"


def stated(answer: str) -> str:
    return f"We add 3 and 5. The answer is {answer}."


SECTIONS = [
    (
        ["7"],
        ["<think>First I try 3.</think><answer>7</answer>", "First I try 3.</think> 7"]
        + [
            r"<think>\boxed{3}</think><answer>7</answer>",
            r"<think>\boxed{3}</think>It is \boxed{7}.",
        ]
        + ["<answer>3</answer> No: <answer>\n7\n</answer> is in <answer> tags.", "<answer>7"]
        + [r"<answer>\boxed{7}</answer>", "<answer>The answer is 7 apples.</answer> Done."],
        [
            "<think>First I try 7.</think><answer>3</answer>",
            r"<think>\boxed{7}</think>I do not know.",
        ]
        + [r"<think>\boxed{7}</think><answer>3</answer>", "<answer>7</answer><answer>3</answer>"],
    ),
]
# Without a box and without "the answer is"
SENTENCES = [
    (
        ["9, 10", "10, 9"],
        ["There are 9 chickens and 10 rabbits.", "There are **9** chickens and **10** rabbits."]
        + ["There are $9$ red hens and $10$ white ducks.", "So 9 hens and 10 ducks are left."],
        ["There are 9 chickens and 11 rabbits.", "Of 9 chickens, 10 came.", "There are 10 hens."],
    ),
    (
        ["10"],
        ["There are 3 hens and 7 ducks, so 10 birds.", "There are 3 hens and 10 in total."]
        + ["Of 12 hens, 10 came.", "He earns 5 dollars a day, which makes 10 dollars."],
        ["There are 9 chickens and 10 rabbits.", "There are 10 hens, 9 ducks and 8 geese."],
    ),
    (["3, 4, 5"], ["He has 3 pens, 4 books, and 5 cups."], ["He has 3 pens and 4 books."]),
]
# Everything below is tried in a box, in <answer> and behind "The answer is".
ALGEBRA = [
    ([r"\pi r^2"], [r"\pi\cdot r^2"], [r"\pi r^2 h", r"\pi r^2 d"]),
    (["7"], [], ["3+4t", "7t"]),
    (["3"], [], ["3+4t", "3x", "3x+c", "3ab", "3xyz", "3 abc", "3nm"]),
    (["2"], [], ["2 abx", "2 axy", "2 abxy", "2 uvx", "2 abcd", "2 bac", "2 yxz", "2 cba"]),
    (["t^2-2"], [], ["t^2-2t"]),
    (["5t+60"], ["60+5t", "60 + 5 t"], ["60+5", "65"]),
    ([r"\frac34"], ["0.75"], [r"\frac34 t", r"\frac{3}{4}h"]),
    ([r"\cos 2t"], [r"\cos(2t)"], [r"\cos 2"]),
    (["a^2+b^2+2ab", "(a+b)^2"], ["(b+a)^2"], ["a^2+b^2+2"]),
    (["$6m$", "6m"], ["6 m", r"6\cdot m"], ["6", "6s"]),  # a product, since no space is in between
    (["3mg"], ["3 m g"], ["3"]),
    (["2l+2w"], ["2(w+l)"], ["2w+2", "2l"]),
]
UNITS = [
    (
        ["20", "20 kJ", r"20 \text{ km/h}"],
        [
            f"20 {unit}"
            for unit in "J N W V K Hz Pa L mL eV g/mol (cm) m/s^2 km/h kg·m °C µm".split()
        ]
        + ["20km", r"20 \text{ N}\cdot\text{m}", r"20\,\mathrm{m\,s}^{-1}", "20 square feet"],
        ["21 J", "20 x", "20 to 30", "20 feet 3 inches", "2 J"],
    ),
    ([r"25\pi"], [r"25\pi\text{ cm}^2", r"25\pi m^2"], [r"25\pi r^2"]),
    (
        ["9, 10", r"9 \text{ chickens and } 10 \text{ rabbits}"],
        ["10, 9", "9 chickens and 10 rabbits"],
        ["9", "10", "9, 11"],
    ),
    (["1200, 800"], [r"1,200 \text{ tickets and } 800 \text{ badges}"], ["800", "1200"]),
    (
        ["5"],
        ["5 ants", "5 amps", "5 kwh", "5 dollars an hour", "5 days a week", "5 day", "5 cab"],
        ["6 ants"],
    ),
]
WORDS = [
    (["5"], ["5 apples", "5 more", r"5 \text{ years old}"],
     [r"5 \text{ if } n \text{ is even}", "5 or more", "5 more than x", r"5 \text{ to } 7"]),
    (["84"], ["7 dozen", r"7 \text{ dozen eggs}"], ["7"]),
    (["7"], [], [r"7 \text{ dozen}"]),
    (["3"], [], [r"3 \text{ and } 3 \text{ more}"]),
    (["1/2", r"\frac{1}{2}"], ["P(X>3) = 1/2", r"P(A \cap B) = 1/2", "x = 0.5"],
     ["P(X>3) < 1/2", "P(X>3) = 1/3"]),
    (["f(x)=cx"], [r"f(x)=cx \text{ for any constant } c"], ["f(x)=c"]),
]  # fmt: skip
SPELLINGS = [
    (["-3"], ["−3", "–3"], ["3"]),
    (["2√3", r"2\sqrt{3}"], [r"2\sqrt3"], ["2", "3", "2√2"]),
    (["2"], [], ["2√3", "2π", "2x", "1/2"]),
    (["3"], [], ["3e8", "3½", "2√3"]),
    (["5"], [], ["5 + 3i", "5:30", "5^2", "3 + 5i"]),
    (["5+3i"], ["5 + 3i"], ["5"]),
    (["x^2+1", "x**2+1"], ["1+x²", "x**2 + 1"], ["x^2", "1"]),
    (["1024"], ["2**10", "2^{10}"], ["2*10"]),
    (["(1,2)"], ["(1, 2)"], ["(2,1)", "1"]),
    (["Tuesday"], ["tuesday", r"\text{Tuesday}"], ["Monday"]),
    (["Yes"], ["yes"], ["No"]),
    ([r"\frac{1}{2004!}"], [r"\frac{1}{2004!}"], [r"\frac{1}{2006!}", "0"]),
    ([r"\frac{1}{2^{50}}"], [r"2^{-50}"], [r"\frac{1}{2^{51}}", r"\frac{1}{2^{50}+1}"]),
]
CHOICES = [
    (["B", "(B)"], ["B", "(B)", "b", "B. a square", "(B) 12", "option B"],
     ["B and C", "B or C", "A/B/C", "A", "AB", "(B), (C)", "12"]),
    (["ABD", "A, B and D", "A,B,D"], ["A, B, D", "ABD", "(A), (B) and (D)", "[A, B, D]"],
     ["A", "A, B", "ABCD", "A, B, C"]),
]  # fmt: skip
TABLES = {
    "algebra": ALGEBRA,
    "units": UNITS,
    "words": WORDS,
    "spellings": SPELLINGS,
    "choices": CHOICES,
}


@pytest.mark.slow
@pytest.mark.parametrize("form", [boxed, tagged, stated])
@pytest.mark.parametrize("table", TABLES)
def test_answers_are_graded_alike_in_boxes_tags_and_sentences(table, form):
    graded = [
        (reference, answer, expected, verdict(reference, form(answer)))
        for references, correct, wrong in TABLES[table]
        for reference in references
        for answers, expected in (([*references, *correct], Verdict.RIGHT), (wrong, Verdict.WRONG))
        for answer in answers
    ]
    assert [row for row in graded if row[2] is not row[3]] == []


def test_all_numbers_of_a_list_in_a_sentence_are_the_answer():
    graded = [
        (reference, text, expected, verdict(reference, text))
        for references, correct, wrong in SENTENCES
        for reference in references
        for texts, expected in ((correct, Verdict.RIGHT), (wrong, Verdict.WRONG))
        for text in texts
    ]
    assert [row for row in graded if row[2] is not row[3]] == []


def test_thoughts_do_not_contain_the_answer():
    for (reference,), correct, wrong in SECTIONS:
        assert [text for text in correct if verdict(reference, text) is not Verdict.RIGHT] == []
        assert [text for text in wrong if verdict(reference, text) is not Verdict.WRONG] == []


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "text"),
    [
        ("12", "Answer:12"),
        ("12", "**Final Answer**\n\n12"),
        ("12", "答案是12"),
        ("12", "#### 12 apples"),
        ("18", "The answer is $18 every day, since 9 * $2 = $18."),
        ("6", r"$N = \textbf{6}$ layers"),
        (r"2\sqrt{3}", "so the side is 2√3."),
        ("0.28", "It is 28 percent of them."),
        ("B", "The correct option is B"),
        ("B", "Option B is correct, for A is not."),
        ("B", "B"),
        ("Yes", "Yes"),
        ("23", "3*5=15 15+8=23 23"),
        ("10000", "5000*2=10 000"),
    ],
)
def test_without_a_box_the_answer_stated_last_counts(reference, text):
    assert verdict(reference, text) is Verdict.RIGHT
    assert verdict("7", text) is Verdict.WRONG


@pytest.mark.parametrize("reference", ["proof", "notfound", "Not found.", "", "n/a"])
def test_a_placeholder_as_reference_answer_is_unverifiable(reference):
    assert unusable_reference(reference) is not None
    assert verdict(reference, boxed(reference or "5")) is Verdict.UNVERIFIABLE


def test_a_sentence_as_reference_answer_is_read_or_unusable():
    assert verdict("The answer is: 5 apples.", boxed("5")) is Verdict.RIGHT
    sentence = "Janet sells the rest of her eggs every day and makes a profit"
    assert unusable_reference(sentence) == "is a text of 12 words"
    assert verdict(sentence, boxed("18")) is Verdict.UNVERIFIABLE
    usable = ["5", "No real solutions", r"\begin{pmatrix} 1 & x \\ 2 & y \end{pmatrix}", "Evelyn"]
    assert [unusable_reference(answer) for answer in usable] == [None] * 4


@pytest.mark.parametrize(
    ("arguments", "lines"),
    [
        (["7", "<think>3</think> 7 km"], ["correct", "reference answer: 7", "answer: 7 km"]),
        (["-1/2", "The answer is 2."], ["wrong", "reference answer: -1/2", "answer: 2"]),
        (["-5", "--", "-5"], ["correct", "reference answer: -5", "answer: -5"]),
        (["7", ""], ["wrong", "reference answer: 7", "answer: (none)"]),
        (
            ["proof", "proof"],
            ["unverifiable", "reference answer: proof (stands for no answer)", "answer: proof"],
        ),
    ],
)
def test_the_command_prints_the_result_and_both_answers(arguments, lines, capsys):
    main(arguments)
    assert capsys.readouterr().out.splitlines() == lines


def test_misspelled_flag_is_not_the_question():
    with pytest.raises(SystemExit, match="2"):
        main(["0.192", "0.1919", "--rounded_references"])


def test_expressions_are_graded_by_a_worker():
    assert grade("x^2+1", boxed("1+x^2")) == ("correct", "x^2+1", "1+x^2")


@pytest.mark.slow
def test_most_answers_are_graded_without_heavy_imports():
    program = (
        "import sys; from rlzoo.cli.grade import main; main(['0.5', '1/2']);"
        " sys.exit(bool({'torch', 'sympy', 'pydantic'} & {*sys.modules}))"
    )
    assert subprocess.run([sys.executable, "-c", program], check=False).returncode == 0


@pytest.mark.parametrize("unit", [r"m\,s^{-2}", "s^{-1}", r"J\,mol^{-1}\,K^{-1}", "~cm^{2}"])
def test_exponent_in_braces_is_a_part_of_the_unit(unit):
    answer = rf"\boxed{{9.8\,\mathrm{{{unit}}}}}"
    assert [grade(reference, answer).result for reference in ("9.8", "9.7")] == ["correct", "wrong"]
