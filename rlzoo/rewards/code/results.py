"""What the exceptions of a test script say about a program: it failed, or it was not tested."""

import traceback
import unittest

PROGRAM_FILE = "program.py"  # the names in tracebacks
SCRIPT_FILE = "test.py"


class UnrunnableTest(Exception):
    """A test cannot be run, whatever the program is."""


class Results:
    """Of the tests of one script. A skipped test has neither passed nor failed."""

    def __init__(self) -> None:
        self.num_passed = 0
        self.failures: list[BaseException] = []
        self.problems: list[str] = []  # why tests cannot be run
        self.skips: list[str] = []  # why tests are left out

    def add_exception(self, error: BaseException) -> None:
        """Sorts an exception of the script. Any that comes from the program is a failure, or the
        program could skip the tests that it would fail."""
        description = f"{type(error).__name__}: {error}"
        if has_frame(error, PROGRAM_FILE):
            self.failures.append(error)
        elif is_skip(error):
            self.skips.append(description)
        elif isinstance(error, UnrunnableTest):
            self.problems.append(str(error))
        elif isinstance(error, ModuleNotFoundError):
            self.problems.append(description)
        else:
            self.failures.append(error)

    def conclude(self) -> str | None:
        """Why the script says nothing about the program; None if the program has passed.

        Raises:
            BaseException: the first failure.
        """
        if self.failures:
            raise self.failures[0]
        if self.problems:
            return self.problems[0]
        if not self.num_passed:
            return "; ".join(["the script runs no test", *self.skips[:1]])
        return None


def is_skip(error: BaseException) -> bool:
    """Whether an exception leaves a test out. pytest's are known by name, since it is optional."""
    return isinstance(error, unittest.SkipTest) or type(error).__name__ in ("Skipped", "XFailed")


def has_frame(error: BaseException, file: str) -> bool:
    """Whether an exception, or one during whose handling it was raised, has passed through code of
    a file."""
    frames = traceback.walk_tb(error.__traceback__)
    if any(frame.f_code.co_filename == file for frame, _ in frames):
        return True
    return error.__context__ is not None and has_frame(error.__context__, file)
