"""An expression of the question is no answer."""

import random

import pytest

from rlzoo.cli.grade import main
from rlzoo.config.assembly.rewards import as_reward
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.grading import copies_question, grade
from rlzoo.rewards.math.majority_vote import MajorityVote
from rlzoo.rewards.math.verdicts import verdict
from rlzoo.types import Prompt
from tests.helpers.covering import covering_cases

# question, reference answer, an answer that equals it
COPIES = [
    ("What is 3 + 9?", "12", "9+3"),
    ("What is 3 + 9?", "12", r"(3 + 9) \cdot 1 + 0"),
    ("What's 3 plus 9?", "12", "x = 3+9"),
    ("What is (3 + 9) * 2?", "24", "2(9+3)"),
    ("What is 7 * 1?", "7", r"7 \times 1"),
    ("Q: 3+9 A:", "12", "3+9"),
    ("Compute 3 + 9!", "12", r"3 + 9 \text{ apples}"),
    ("¿Cuánto es 3 × 4?", "12", r"4 \cdot 3"),
    ("计算3+9的值", "12", "3+9"),
    ("What is $1,000 + $9?", "1009", "1000+9"),
    ("What is **144 / 12**?", "12", r"\frac{144}{12}"),
    ("What is 2**10?", "1024", "2^{10}"),
    (r"Compute $\dbinom{5}{2}$.", "10", r"\binom{5}{2}"),
    (r"Evaluate \(\left(\frac12\right)^{2}\).", r"\frac14", r"(\frac{1}{2})^2"),
    ("What is $5!$?", "120", "5!"),
    (r"Simplify $\sqrt{8}$.", r"2\sqrt{2}", r"\sqrt8"),
    (r"Reduce $\frac{6}{8}$ by 2.", r"\frac34", "6/8"),
    ("Write 3/4 as a decimal.", "0.75", r"\frac34"),
    ("Write 0.75 as a fraction.", r"\frac34", "0.75"),
    ("Expand $(x+1)^2$.", "x^2+2x+1", "(x+1)^2"),
    ("Factor $x^2 + 2x$.", "x(x+2)", "2x+x^2"),
    ("Solve $2x + y = 6$ for y.", "y=6-2x", "2x+y=6"),
    ("Compute 3+9 and 4+5.", "12, 9", "12, 4+5"),
    ("What is 3+9?\nA. 12\nB. 13", "12", "3+9"),
    (r"Evaluate $\log_{3}(243)$.", r"\log_{3}(243)=5", r"\log_{3}(243)"),
    ("What is 3 + 9?", "x = 3+9 = 12", "3+9"),
    ("What is 3 + 9?", "12", r"\mathbf{3+9}"),
    ("What is 3 + 9?", "12", "3+9 m^2"),
    (r"What is $3 + 9 \mathrm{~kg}$?", "12", "3+9"),
    (r"Write $0.\overline{1}$ as a fraction.", r"\frac19", r"0.\overline{1}"),
]
EVEN_MEMBERS = r"\{ x \mid x = 10n, n \in \mathbf{N} \}"
ANSWERS = [
    (r"Let $P=\{1,4,6\}$ and $Q=\{4,6,9\}$. Find $P \cap Q$.", r"\{4,6\}", r"P \cap Q = \{4,6\}"),
    (r"A tile is 4 cm by 6 cm. Give its area in $\text{cm}^2$.", "24", r"24 \text{ cm}^2"),
    (r"Double $E=\{ x \mid x = 5n, n \in \mathbf{N} \}$.", EVEN_MEMBERS, EVEN_MEMBERS),
    (r"Evaluate $\log_{3}(243)$.", r"\log_{3}(243)=5", "5"),
    ("Find the tangent plane of $f = x+2y$.", "x+2y=z", "z=x+2y"),
    ("How many subsets have 10 elements?", "1024", "2^{10}"),
    ("What is 3 + 9?", "12", "3 + 9 = 12"),
    ("What is 3 + 9?", "12", "12.0"),
    ("What is $d(16-m)$?", "1", "d(16, m) = d(16-m) = 1"),
    ("Which is larger, $2^{10}$ or $10^3$?", "1024", "2^{10}"),
    ("Find the largest of 10^3, 2^10, 3^6.", "1024", "2^{10}"),
    (r"How many? $\textbf{(A)}\ 10^3 \qquad \textbf{(B)}\ 2^{10}$", "1024", "2^{10}"),
    ("How many?\nA. 10^3\nB. 2^10", "1024", "2^{10}"),
    ("What is $2^{10} + 2^{10} - 1024$?", "1024", "2^{10}"),
    ("What is one more than $2^3$?", "9", "3^2"),
    ("Ann eats 1/2 of 1 cake. How much is left?", "0.5", "1/2"),
    ("A pen costs $2.50. What do 3 cost, less $5?", "2.5", "2.50"),
    (r"A side is $\sqrt{2}$. How long is the next?", r"\sqrt2", r"\sqrt{2}"),
    ("If $f(x) = 2x+1$, find $f(f^{-1}(2x+1))$.", "2x+1", "1+2x"),
    ("For $x > 0$, where is $x$ defined?", r"(0, \infty)", "x > 0"),
]


@pytest.mark.slow
@pytest.mark.parametrize(("question", "reference", "answer"), COPIES + ANSWERS)
def test_only_a_copy_becomes_wrong(question, reference, answer):
    response = rf"So it is \boxed{{{answer}}}."
    assert verdict(reference, response) is Verdict.RIGHT
    is_correct = verdict(reference, response, question=question) is Verdict.RIGHT
    assert is_correct == ((question, reference, answer) in ANSWERS)


@pytest.mark.slow
def test_generated_expressions_must_be_worked_out():
    rng = random.Random(0)
    prompts = []
    texts = []
    for i in range(12):
        terms = [str(rng.randint(2, 99)) for _ in range(rng.randint(2, 4))]
        expression = terms[0] + "".join(f" {rng.choice('+-*')} {term}" for term in terms[1:])
        question = rng.choice(["What is {}?", "Compute ${}$.", "{} ="]).format(expression)
        value = str(eval(expression))
        in_latex = expression.replace("*", r"\times").replace(" + ", "+")
        texts += [f"I cannot compute {expression}.", rf"\boxed{{{in_latex}}}"]
        texts.append(f"{expression} = {value}")
        # Every other question comes from an environment
        asked, observation = ("Play. ", question) if i % 2 else (question, None)
        prompts += [Prompt(f"p{i}", asked, value, observation=observation)] * 3
    reward = as_reward("math")
    assert reward(prompts, texts, [False] * 36).rewards.tolist() == [0, 0, 1] * 12
    reward.close()


NAMES = ["x", r"P \cap Q", "f(n+1, 2)", r"\|\mathbf{u}\|", "(a_1, a_2)", r"\sum_{k=1}^n a_k"]
UNITS = [r"\text{ cm}^2", r"\,\mathrm{m}/\mathrm{s}^{2}", " km/h", " m²", r"\mbox{ ft}^3", " cups"]
UNITS += [r" \mathrm{gal} / \mathrm{min}"]


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_names_and_units_do_not_decide_what_is_a_copy(seed):
    rng = random.Random(seed)
    for _ in range(25):
        a, b = rng.sample(range(2, 50), 2)
        work, value = rng.choice(
            [
                (f"{a} + {b}", f"{a + b}"),
                (rf"\sqrt{{{2 * a * a}}}", rf"{a}\sqrt{{2}}"),
                (rf"({a} \cdot {b}, 1)", f"({a * b}, 1)"),
            ]
        )
        name = rng.choice(NAMES)
        unit = rng.choice(UNITS)
        affixes = [(before, after) for before in ("", f"{name} = ") for after in ("", unit)]
        question = f"Let ${work.join(rng.choice(affixes))}$. Give ${name}$ in ${unit}$."
        reference = value.join(rng.choice([*affixes, (f"{work} = ", "")]))
        for affix in affixes:
            assert not copies_question(question, reference, rf"\boxed{{{value.join(affix)}}}")
            assert copies_question(question, reference, rf"\boxed{{{work.join(affix)}}}")


def test_copies_do_not_vote():
    texts = [r"\boxed{3 + 9}"] * 2 + [r"\boxed{11}"]
    with MajorityVote(num_workers=1) as vote:
        scores = vote([Prompt("p", "What is 3 + 9?", "")] * 3, texts, [False] * 3)
    assert scores.rewards.tolist() == [0, 0, 1]


@pytest.mark.parametrize("question", [["{}"], ["--question", "{}"], ["--question={}"]])
def test_grade_takes_the_question(question, capsys):
    main(["-3", "It is -6/2.", *(text.format("What is -6/2?") for text in question)])
    output = capsys.readouterr().out
    assert output.startswith("wrong") and "copied" in output


OPTIONS = [("cat", "dog", "hen"), ("3", "4", "5"), ("Vitamin A", "Vitamin B", "Vitamin C")]
LABELS = ["{}. {}", "({}) {}", "{}) {}", "{}: {}", "- {}. {}", "**{}.** {}", "{}. {}\n", "{}"]


@pytest.mark.slow
@pytest.mark.parametrize("label, texts, letter", covering_cases(LABELS, OPTIONS, "ABC"))
def test_list_of_options_chooses_none(label, texts, letter):
    options = "\n".join(map(label.format, "ABC", texts, strict=False))
    text = texts["ABC".index(letter)]
    for start in ("", "Which is it?\n\n", "Choose the correct answer:\n"):
        assert grade(letter, start + options).result == "wrong"
    for choice in (letter, f"{letter}. {text}", f"The answer is {letter}."):
        assert grade(letter, f"{options}\n{choice}", options).result == "correct"
    assert grade(letter, f"The answer is {letter}.\n{options}", options).result == "correct"


@pytest.mark.parametrize("ending", ["fits, so the answer is B.", "- this is correct.", "✓"])
def test_choice_within_a_list_counts(ending):
    assert grade("B", f"A. 3 is odd.\nB. 4 {ending}").result == "correct"


@pytest.mark.slow
@pytest.mark.parametrize(
    ("reference", "question"),
    [
        ("A", "Choose the answer: (A) cat (B) dog"),
        ("B", "Which?\nA. The first\nof all\nB. The second"),
        ("4", "Which is even?\nA. 3\nB. 4"),
    ],
)
def test_copied_options_choose_none(reference, question):
    assert grade(reference, question, question).result == "wrong"
