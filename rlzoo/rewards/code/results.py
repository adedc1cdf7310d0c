"""Decides from a test script's exceptions whether the program failed or could not be tested."""

import traceback
import unittest

# These file names identify the program and the test script in tracebacks.
PROGRAM_FILE = "program.py"
SCRIPT_FILE = "test.py"


class UnrunnableTest(Exception):
    """A test cannot be run, for a reason that has nothing to do with the program."""


class Results:
    """The results of the tests of one script. A skipped test has neither passed nor failed."""

    def __init__(self) -> None:
        self.num_passed = 0
        self.failures: list[BaseException] = []
        self.problems: list[str] = []  # reasons why tests cannot be run
        self.skips: list[str] = []  # reasons why tests were skipped

    def add_exception(self, error: BaseException) -> None:
        """Records an exception as a failure, a skip, or a test that cannot be run.

        Every exception that comes from the program is a failure. Otherwise the program could skip
        the tests that it would fail.
        """
        description = f"{type(error).__name__}: {error}"
        if has_frame(error, PROGRAM_FILE):
            self.failures.append(error)
        elif is_skip(error):
            self.skips.append(description)
        elif isinstance(error, UnrunnableTest):
            self.problems.append(str(error))
        elif isinstance(error, ImportError) and error.path not in (PROGRAM_FILE, SCRIPT_FILE):
            # A name that the test cannot import from the program is the program's failure.
            self.problems.append(description)
        else:
            self.failures.append(error)

    def conclude(self) -> str | None:
        """Returns None if the program passed, or else the reason why it could not be tested.

        Raises:
            BaseException: the program failed; this is the exception of the first failure.
        """
        if self.failures:
            raise self.failures[0]
        if self.problems:
            return self.problems[0]
        if not self.num_passed:
            return "; ".join(["the script runs no test", *self.skips[:1]])
        return None


def is_skip(error: BaseException) -> bool:
    """Returns whether an exception skips a test.

    pytest's exceptions are recognized by name, because pytest is optional.
    """
    return isinstance(error, unittest.SkipTest) or type(error).__name__ in ("Skipped", "XFailed")


def has_frame(error: BaseException, file: str) -> bool:
    """Returns whether the traceback of an exception, or of its context, includes `file`."""
    frames = traceback.walk_tb(error.__traceback__)
    if any(frame.f_code.co_filename == file for frame, _ in frames):
        return True
    return error.__context__ is not None and has_frame(error.__context__, file)
