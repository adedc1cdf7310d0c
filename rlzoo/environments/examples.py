"""Tools that ship with rlzoo."""

import ast
import operator
from collections.abc import Callable
from typing import Any

from rlzoo.utils.rng import derive_seed

OPERATORS: dict[type, Callable[..., Any]] = {
    ast.Add: operator.add,
    ast.Sub: operator.sub,
    ast.Mult: operator.mul,
    ast.Div: operator.truediv,
    ast.FloorDiv: operator.floordiv,
    ast.Mod: operator.mod,
    ast.USub: operator.neg,
    ast.UAdd: operator.pos,
}
# Numbers are limited to this many digits, so that a short expression cannot take long to compute.
MAX_DIGITS = 100


def calculator(expression: str) -> str:
    """
    Computes an arithmetic expression.

    Args:
        expression: Numbers, + - * / // % and parentheses, such as "(12 + 30) * 2".
    """
    value = evaluate(ast.parse(expression.strip(), mode="eval").body)
    # Beyond 2**53, a float does not know its last digits.
    return str(int(value) if value == int(value) and abs(value) < 2**53 else value)


def evaluate(node: ast.expr) -> float:
    """Computes the value of a parsed arithmetic expression.

    Raises:
        ValueError: the expression contains anything but numbers and operators, or a number is too
            large.
    """
    if isinstance(node, ast.Constant) and type(node.value) in (int, float):
        value: float = node.value  # type: ignore[assignment]
    elif isinstance(node, ast.BinOp) and type(node.op) in OPERATORS:
        value = OPERATORS[type(node.op)](evaluate(node.left), evaluate(node.right))
    elif isinstance(node, ast.UnaryOp) and type(node.op) in OPERATORS:
        value = OPERATORS[type(node.op)](evaluate(node.operand))
    else:
        raise ValueError("only numbers, + - * / // % and parentheses are allowed")
    if abs(value) >= 10**MAX_DIGITS:
        raise ValueError(f"a number has more than {MAX_DIGITS} digits")
    return value


class GuessNumber:
    """A game: the policy guesses a number from 1 to 100 and gets hints."""

    def reset(self, question: str, **row: Any) -> str:
        """Picks the secret number from the question's text.

        All responses to a prompt thus get the same number.
        """
        self.number = 1 + derive_seed(question) % 100
        self.guesses = 0
        self.won = False
        return " I think of a whole number from 1 to 100. Find it with few guesses."

    def guess(self, number: int) -> str:
        """
        Guesses the number.

        Args:
            number: A whole number from 1 to 100.
        """
        self.guesses += 1
        self.won = self.won or number == self.number
        return "correct" if number == self.number else "higher" if number < self.number else "lower"

    def get_reward(self) -> float:
        return float(self.won)
