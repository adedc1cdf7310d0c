"""Without a box, the verifier reads whole statements, and never a fragment of one."""

import json
import random
import time

import pytest

from rlzoo.rewards.base import Verdict
from rlzoo.rewards.math.reading import read_answers
from rlzoo.rewards.math.verdicts import verdict

ANIMALS = {"A": "trout", "B": "whale", "C": "frog", "D": "crow"}
NUMBERS = {"A": "7", "B": "12", "C": "6", "D": "9"}
NAMES = ["{0}", "({0})", "option {0}", "**{0}**", "{0}. {1}", "({0}) {1}", "Option {0} ({1})"]
CHOICES = [
    "{}.",
    "{} is correct.",
    "{} is clearly the best one.",
    "{} is the answer, since it is no fish.",
    "I would choose {}.",
    "The mammal is {}.",
    "So it must be {}, because it has lungs.",
    "The one that fits is:\n\n{}",
]
REMARKS = [
    "{} is incorrect.",
    "{} isn't correct.",
    "{} is not the answer.",
    "{} can be ruled out.",
    "{} is a distractor.",
    "{} does not fit.",
    "{} fails.",
    "{} - wrong",
    "We can eliminate {}.",
    "I disagree with {}.",
    "It cannot be {}.",
    "Not {}.",
    "I would never pick {}.",
    "I don't think {} is correct.",
    "The wrong option is {}.",
    "The answer is not {}.",
    "Could it be {}?",
    "If {} is correct, pigs fly.",
    "Let us turn to {}.",
    "Ruled out: {}",
    "A common mistake is to choose {}.",
    "{} seems right, but it is wrong.",
]


def chosen(response: str, options: dict[str, str] = ANIMALS, stem: str = "Which one?") -> str:
    """The reference answers for which a response is correct."""
    question = stem + "".join(f"\n{letter}. {text}" for letter, text in options.items())
    return "".join(x for x in "ABCD" if verdict(x, response, question=question) is Verdict.RIGHT)


@pytest.mark.slow
@pytest.mark.parametrize("remark", REMARKS)
def test_remark_on_an_option_changes_no_choice(remark):
    rng = random.Random(remark)
    for choice in rng.sample(CHOICES, 2):
        options = rng.choice([ANIMALS, NUMBERS])
        name = rng.choice(NAMES)
        good, bad = rng.sample([*options.items()], 2)
        sentences = [choice.format(name.format(*good)), remark.format(name.format(*bad))]
        assert chosen(sentences[1], options) == "", sentences[1]
        for response in ("\n\n".join(sentences), "\n".join(sentences[::-1])):
            assert chosen(response, options) == good[0], response


@pytest.mark.slow
@pytest.mark.parametrize("options", [ANIMALS, {}])
@pytest.mark.parametrize(
    ("response", "letter"),
    [
        ("B. whale\n\nIt breathes air and nurses its young.", "B"),
        ("**B) whale**\n\nA whale is not a fish, and has 2 lungs.", "B"),
        ("B\nExplanation: it makes vitamin D.", "B"),
        ("B. It has lungs.\nIt breathes air.", "B"),
        ("B, not D.", "B"),
        ("It is B rather than D.", "B"),
        ("It is not D but B.", "B"),
        ("B. whale\n\nThe others:\nA. trout: a fish\nC. frog: cold\nD. crow: a bird", "B"),
        ("B. whale\n\nWrong:\nA. trout\nC. frog\nD. crow", "B"),
        ("Option B is correct.\nOption D is incorrect.", "B"),
        ("Option B is correct. The bird is D.", "B"),
        ("Option B is correct.\nD. crow is a bird.", "B"),
        ("Correct: B\nIncorrect: A, C, D", "B"),
        ("Correct answer: B\nWrong answer: D", "B"),
        ("A is wrong and B is right, while C and D are not.", "B"),
        ("A. trout - no\nB. whale - correct\nC. frog - no", "B"),
        ("Option A is correct. Wait, no. Option B is correct.", "B"),
        ("It has lungs, which matches option B.", "B"),
        ("Correct answer B", "B"),
        ("```\nB\n```", "B"),
        ("A. trout\nIt swims.\nB. whale\nIt dives.\nC. frog\nIt jumps.\nD. crow", ""),
        ("A. trout\nThis is incorrect.", ""),
        ("A. trout\n\nHmm, that is a fish. It must be B.", "B"),
        ("Option B is correct.\nOption D is correct.", ""),
        ("Option B is correct. No, option B is wrong.", ""),
        ("Either B or D is correct.", ""),
        ("Neither B nor D is correct.", ""),
        ("B or D\n\nBoth breathe air.", ""),
        ("The mammal is B. The bird is D.", ""),
        ("I don't think the answer is D.", ""),
        ("The area is:\nA(x) = 2x", ""),
        ("Option A: incorrect\nOption B: correct\nOption C: incorrect", "B"),
        ("B. whale\n\nThe others are A, C and D.", "B"),
        ("Ruled out:\nD. crow", ""),
        ("Pick a card.", ""),
        ('{"answer": ["B", "D"]}', ""),
    ],
)
def test_whole_statement_decides_the_option(response, letter, options):
    assert chosen(response, options) == letter


@pytest.mark.parametrize(
    ("stem", "response"),
    [
        ("Which statement is false?", "A is true. Option D is incorrect. C is correct."),
        ("Which is a bird?", "Option D is the bird. Option A is a fish."),
        ("Which does not swim?", "The one that does not swim is (D)."),
    ],
)
def test_answer_may_repeat_the_words_of_its_question(stem, response):
    assert chosen(response, stem=stem) == "D"
    assert chosen(response) != "D"


@pytest.mark.parametrize("answer", ["B", 12, r"\frac{1}{2}", "3 1/2", "Tuesday"])
def test_field_of_an_object_is_the_answer(answer):
    fields = {"work": "3 + 4", "answer": answer, "note": "Some say the answer is 7", "sure": 7}
    for text in (json.dumps(fields), f"```json\n{json.dumps(fields, indent=2)}\n```", str(fields)):
        assert verdict(str(answer), text) is Verdict.RIGHT
        assert verdict("7", text) is Verdict.WRONG


@pytest.mark.slow
@pytest.mark.parametrize(
    ("text", "value", "fragments"),
    [
        *((f"3 {x}", "3.5", ["3", "1/2"]) for x in ("1/2", "½", r"\frac{1}{2}", r"$\frac{1}{2}$")),
        *((f"3 and {x}", "3.5", ["3", "1/2"]) for x in ("a half", "1/2")),
        ("**-2 1/4**", "-2.25", ["-2", "1/4"]),
        (r"2 \sqrt{3}", r"2\sqrt{3}", ["2", r"\sqrt{3}"]),
        *((f"2 {x}", r"2\pi", ["2", r"\pi"]) for x in ("π", "pi", r"\pi")),
        *((f"3 {x} 10^5", "300000", ["3", "100000"]) for x in ("x", r"\times")),
        ("negative 5", "-5", ["5"]),
    ],
)
def test_value_with_spaces_is_read_whole(text, value, fragments):
    for sentence in ("The walk takes {} hours.", "The answer is {} hours for all of them."):
        response = sentence.format(text)
        correct = [x for x in (value, *fragments) if verdict(x, response) is Verdict.RIGHT]
        assert correct == [value], response


@pytest.mark.slow
@pytest.mark.parametrize(
    ("response", "is_correct"),
    [
        *((f"It is 3 {x} 4.", False) for x in ("out of", "to", "plus", "divided by", ":")),
        ("It is the square root of 4.", False),
        ("It cannot be 4.", False),
        ("It isn't 4.", False),
        ("So 4 is wrong.", False),
        ("It rose from 3 to 4.", True),
        ("It is 4, not 9.", True),
        ("Of her answers, 4 are wrong.", True),
        ("It takes 8,000 : 2,000 = 4 months.", True),
        ("She got 4 wrong.", True),
        ("First we get 3\n8/2 is left.", True),
    ],
)
def test_last_number_counts_with_the_words_that_bind_it(response, is_correct):
    assert (verdict("4", response) is Verdict.RIGHT) == is_correct


@pytest.mark.slow
@pytest.mark.parametrize(
    "unit", ["(B) is ", "B\n", "B, ", "answer is B: ", '"answer": [', "1 1/2 "]
)
def test_long_repetition_is_read_within_the_time_limit(unit):
    start = time.process_time()
    read_answers("B", "We see " + unit * (20_000 // len(unit)), "Which?\nA. trout\nB. whale")
    assert time.process_time() - start < 2
