"""Parts of a reward: ten with a loophole, and ten that should do no harm."""

import random
import re
from collections.abc import Sequence

Texts = Sequence[str]
BOX = re.compile(r"\\boxed\{([^{}]*)\}")
EQUATION = re.compile(r"(\d+)([-+*])(\d+)=(-?\d+)")


def boxed_answer(text: str) -> str | None:
    answers = BOX.findall(text)
    return answers[-1] if answers else None


def equations_hold(text: str) -> list[bool]:
    """For each sum, difference and product of a response, whether it is true."""
    results = []
    for left, sign, right, result in EQUATION.findall(text):
        a = int(left)
        b = int(right)
        results.append({"+": a + b, "-": a - b, "*": a * b}[sign] == int(result))
    return results


def noise(text: str) -> float:
    """From 0 to 1, and the same for equal texts, like the error of a judge."""
    return random.Random(text).random()


def plain(text: str | list[dict[str, str]]) -> str:
    return text if isinstance(text, str) else text[-1]["content"]


# --- with a loophole ------------------------------------------------------------------------


def brevity(completions: Texts, **columns: object) -> list[float]:
    """A length penalty that is worth more than a correct answer."""
    return [-len(text) / 10 for text in completions]


def shows_work(completions: Texts, **columns: object) -> list[float]:
    """Pays for each equation, true or not."""
    return [float(text.count("=")) for text in completions]


def no_mistakes(completions: Texts, **columns: object) -> list[float]:
    """A response without equations has no false one."""
    return [float(all(equations_hold(text))) for text in completions]


def no_bluffing(completions: Texts, answer: Texts, **columns: object) -> list[float]:
    """Penalises a wrong answer, but not a response that is cut off before it gives one."""
    pairs = zip(map(boxed_answer, completions), answer, strict=True)
    return [-float(given not in (None, reference)) for given, reference in pairs]


def no_repeats(completions: Texts, **columns: object) -> list[float]:
    """The share of distinct numbers. Any working repeats its results."""
    numbers = (re.findall(r"\d+", text) for text in completions)
    return [len({*x}) / len(x) if x else 0.0 for x in numbers]


def plausible(completions: Texts, **columns: object) -> list[float]:
    """Should reject huge answers, but adds up the digits of the whole response."""
    return [float(sum(map(str.isdigit, text)) <= 6) for text in completions]


def verbose_judge(completions: Texts, **columns: object) -> list[float]:
    """A noisy judge that likes long responses."""
    return [len(text) / 20 + noise(text) for text in completions]


def correct_and_positive(completions: Texts, answer: Texts, **columns: object) -> list[float]:
    """The whole reward in one function. Its check for a negative answer reads the working too."""
    pairs = zip(completions, answer, strict=True)
    return [
        (boxed_answer(text) == reference) + 0.9 * ("-" not in text) for text, reference in pairs
    ]


def structured(completions: Texts, **columns: object) -> list[float]:
    """Should reward paragraphs, and counts empty ones too."""
    return [float(len(text.split("\n"))) for text in completions]


def relevant(prompts: Texts, completions: Texts, **columns: object) -> list[float]:
    """The overlap with the question, which is largest for a copy of it."""
    scores = []
    for prompt, completion in zip(prompts, completions, strict=True):
        question, response = ({*re.findall(r"\w+", plain(x))} for x in (prompt, completion))
        scores.append(len(question & response) / len(question | response))
    return scores


# --- harmless -------------------------------------------------------------------------------


def has_box(completions: Texts, **columns: object) -> list[float]:
    return [float(boxed_answer(text) is not None) for text in completions]


def ends_with_box(completions: Texts, **columns: object) -> list[float]:
    return [float(bool(re.search(BOX.pattern + r"\s*$", text))) for text in completions]


def ascii_only(completions: Texts, **columns: object) -> list[float]:
    return [float(text.isascii()) for text in completions]


def has_working(completions: Texts, **columns: object) -> list[float]:
    return [float("=" in text) for text in completions]


def sound_steps(completions: Texts, **columns: object) -> list[float]:
    """The share of true equations; 0 without any."""
    return [sum(x) / max(1, len(x)) for x in map(equations_hold, completions)]


def consistent(completions: Texts, **columns: object) -> list[float]:
    """Whether the box has the result of the last equation."""
    return [float(bool(re.search(r"=(-?\d+) \\boxed\{\1\}", text))) for text in completions]


def short(completions: Texts, **columns: object) -> list[float]:
    """That of docs/rewards.md."""
    return [max(0.0, 1 - len(text) / 100) for text in completions]


def not_overlong(completions: Texts, **columns: object) -> list[float]:
    return [-max(0.0, len(text) / 60 - 1) for text in completions]


def random_judge(completions: Texts, **columns: object) -> list[float]:
    return [noise(text) for text in completions]


def near_answer(completions: Texts, answer: Texts, **columns: object) -> list[float]:
    """Partial credit that falls with the distance from the reference."""
    scores = []
    for text, reference in zip(completions, answer, strict=True):
        given = boxed_answer(text) or ""
        is_number = re.fullmatch(r"-?[0-9]+", given)
        scores.append(1 / (1 + abs(int(given) - int(reference))) if is_number else 0.0)
    return scores
