"""Reading a response takes time in proportion to its length.

Many patterns are slow by themselves, but only get short or normalized texts. So the texts that slow
a pattern down are tried on the function that reads whole responses.
"""

from importlib import import_module
from itertools import pairwise

import pytest

from rlzoo.environments.calls.syntax import TOKEN
from rlzoo.environments.chat import USER, Call
from rlzoo.rewards.base import Verdict
from rlzoo.rewards.code.programs import last_program
from rlzoo.rewards.judges.judge import SCORE
from rlzoo.rewards.math.extraction import shorten
from rlzoo.rewards.math.grading import copies_question, correctness
from tests.environments.call_templates import TEMPLATES
from tests.environments.tool_chats import tool_format
from tests.rewards.slow_texts import patterns_of, repeated, seconds, slow_loops

MODULES = (
    "languages spelling text_commands units extraction options choices copies symbols variables"
    " working references reading multiple_choice values"
)
SIZE = 2000  # characters


def grade_text(reference, response, question):
    correctness(reference, shorten(response), lambda *_: Verdict.WRONG, question)


READERS = {
    "box": lambda text: grade_text("5", rf"\boxed{{1{text}}} \boxed{{{text}}}", "Find $h$."),
    "statement": lambda text: grade_text("5", f"The answer is 1{text}", ""),
    "choice": lambda text: grade_text("B", f"(B) {text} (A)", "Which?\nA. 1\nB. 2"),
    "copy": lambda text: copies_question("What is 2 + 3?", "5", rf"\boxed{{{text}}}"),
}


def is_superlinear(read, prefix, body):
    """Returns whether four times the text takes over ten times as long."""
    short = seconds(read, repeated(prefix, body, SIZE))
    if short < 0.03:
        return False
    return short > 1 or seconds(read, repeated(prefix, body, 4 * SIZE)) > max(0.5, 10 * short)


def loops_of(*modules):
    patterns = {x for name in modules for x in patterns_of(import_module(f"rlzoo.rewards.{name}"))}
    return sorted({loop for pattern in patterns for loop in slow_loops(pattern)})


@pytest.mark.slow
@pytest.mark.heavy
def test_no_pattern_slows_the_math_verifier():
    loops = loops_of(*(f"math.{name}" for name in MODULES.split()))
    assert loops
    slow = [
        (x, loop) for x, read in READERS.items() for loop in loops if is_superlinear(read, *loop)
    ]
    assert slow == []


@pytest.mark.slow
def test_no_pattern_slows_the_search_for_a_program():
    def read(text):
        last_program(f"```{text}\na\n```\n" + f"```python\n{text}\n```\n" * 2)

    assert [loop for loop in loops_of("code.programs") if is_superlinear(read, *loop)] == []


@pytest.mark.slow
def test_scores_are_found_in_linear_time():
    texts = [repeated(*loop, 30_000) for loop in slow_loops(SCORE)]
    assert [text[:30] for text in texts if seconds(SCORE.findall, text) > 0.2] == []


@pytest.mark.slow
@pytest.mark.parametrize("name", ["name, then json", "xml, json", "own quotes", "python"])
def test_tool_calls_are_found_in_linear_time(name):
    format_ = tool_format(TEMPLATES[name])
    call = Call("calculator", {"expression": "a", "more": [{"b": "c"}]})
    chat = format_._render([USER, format_.calls.style.message([call])], False)
    text = chat.rpartition("<|assistant|>")[2]
    ends = [token.end() for token in TOKEN.finditer(text)]
    loops = [("", text[:end]) for end in ends] + [(text[:end], " ") for end in ends]
    loops += [(text[:start], text[start:end]) for start, end in pairwise(ends)]
    assert [loop for loop in loops if is_superlinear(format_.parse, *loop)] == []


@pytest.mark.parametrize(
    ("name", "opening"),
    [("own quotes", "<|do>call:calculator{more:[{"), ("json alone", '{"name":')],
)
def test_unclosed_brackets_are_read_once(name, opening):
    """A policy may repeat the beginning of a call for all of its 16,000 tokens."""
    assert seconds(tool_format(TEMPLATES[name]).parse, repeated("", opening, 64_000)) < 1


@pytest.mark.parametrize(
    "response", ["It makes 1" + r"\a" * 22 + "1word", r"\boxed{1}" + ", or" * 17 + r"@\boxed{2}"]
)
def test_short_repetition_takes_no_exponential_time(response):
    assert seconds(lambda text: grade_text("5", text, ""), response) < 0.5
