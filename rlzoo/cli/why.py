"""`rlzoo why RUN [PATTERN]`: shows the behaviours that each reward function favours."""

import argparse
import pkgutil
import sys
from collections.abc import Sequence
from typing import TYPE_CHECKING

from rlzoo.errors import UserError, describe_raised

if TYPE_CHECKING:
    from rlzoo.rewards.incentives.behaviours import Pattern


def load_function(name: str) -> "Pattern":
    try:
        function: Pattern = pkgutil.resolve_name(name)
    except Exception as error:
        # Importing the user's module may raise any exception.
        raise UserError(
            f"--function {name} cannot be imported: {describe_raised(error)}. Give MODULE.FUNCTION."
        ) from error
    if not callable(function):
        raise UserError(f"--function {name} is no function. Give MODULE.FUNCTION.")
    return function


def main(argv: Sequence[str]) -> None:
    parser = argparse.ArgumentParser(
        prog="rlzoo why",
        description="Says which behaviours each part of a run's reward favours within groups, and"
        " whether they are less often correct.",
    )
    parser.add_argument("run", metavar="RUN", help="a run directory")
    behaviour = parser.add_mutually_exclusive_group()
    behaviour.add_argument(
        "pattern",
        metavar="PATTERN",
        nargs="?",
        help="a regular expression or a text: tests this behaviour alone",
    )
    behaviour.add_argument(
        "--function",
        metavar="MODULE.FUNCTION",
        help="the same for a function from the text of a response to a number",
    )
    options = parser.parse_args(argv)
    # Imported after the arguments are checked, since it loads NumPy and Arrow.
    from rlzoo.rewards.incentives.runs import why

    try:
        pattern = load_function(options.function) if options.function else options.pattern
        print(why(options.run, pattern))
    except UserError as error:
        parser.exit(2, f"rlzoo why: {error}\n")


if __name__ == "__main__":
    main(sys.argv[1:])
