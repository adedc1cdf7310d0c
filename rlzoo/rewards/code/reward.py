"""The code reward: runs the program in a response against its tests (docs/code_rewards.md)."""

import json
import logging
import re
import sys
import threading
import zlib
from collections.abc import Callable, Sequence
from contextlib import suppress
from dataclasses import dataclass
from typing import Annotated, Literal

from annotated_types import Ge

from rlzoo.declarations import Effect
from rlzoo.errors import UserError, one_line
from rlzoo.logs.machine import IS_LINUX
from rlzoo.rewards.base import Scores, is_correct
from rlzoo.rewards.code.isolation import Limits
from rlzoo.rewards.code.programs import called_names, last_program, read_tests, setup_code
from rlzoo.rewards.code.sandbox import MAX_RUNS, Test
from rlzoo.rewards.concurrency import OfLastCall
from rlzoo.rewards.inputs import with_opening_tag
from rlzoo.rewards.pool import WorkerPool, workers_for
from rlzoo.types import Prompt, get_cell
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1, Text
from rlzoo.utils.warn_once import WarnOnce

log = logging.getLogger(__name__)

# Common data sets keep their tests in one of these columns.
COLUMNS = (
    "tests",
    "test_list",
    "test",
    "input_output",
    "verification_info",
    "private_test_cases",
    "public_test_cases",
    "test_cases",
    "unit_tests",
    "official_tests",
)
# The environment variables that programs inherit, besides PYTHONPATH.
VARIABLES = ("PATH", "LANG", "LC_ALL", "LD_LIBRARY_PATH")
# A worker process's timeout is this many seconds longer than the time limits of the programs that
# it runs.
SPARE_SECONDS = 5.0

# Only one thread parses tests at a time, because parsing lifts Python's process-wide limit on the
# number of digits in an integer.
_parsing = threading.Lock()


@checked
@dataclass(eq=False, kw_only=True)
class CodeReward:
    """Gives 1 to a program that passes all its tests, else 0 or the share of passed tests.

    The program is taken from the last code blocks of the response, and runs in `sandbox.py`. A
    response without a program gets 0. A response gets no reward if the tests of its question cannot
    be read or run.

    Attributes:
        unparsed_references: the prompt id of each response of the last call whose tests cannot be
            read or run.

    Raises:
        UserError: the machine cannot isolate programs.
    """

    by_response = True
    limits_itself = True
    unparsed_references = OfLastCall[str]()

    # The data column with the tests. "auto" takes the first of `COLUMNS` that has a value.
    column: Text = "auto"
    # Whether the reward is the share of passed tests, instead of 1 or 0.
    partial: bool = False
    # Runs only the first N tests of a program; None runs all.
    max_tests: AtLeast1 | None = None
    # "full" runs programs in Linux namespaces. With "limits", they can read files and use the
    # network.
    isolation: Literal["full", "limits"] = "full"
    # The CPU time that a program may use in one test. The wall time may be four times as long, and
    # all tests together may take ten times as long.
    seconds_per_program: Annotated[float, Ge(1), Effect.EXECUTION] = 5.0
    # The MiB of memory that each process may allocate beyond its initial size.
    memory_mb: Annotated[int, Ge(16), Effect.NOTHING] = 512
    # The maximum number of processes and threads of a program. With `isolation="limits"`, a program
    # may start none.
    max_processes: AtLeast1 = 16
    # The KiB that a program may print. This also limits the size of each file that it writes. A
    # test raises the limit to four times the size of its expected output, if that is larger.
    output_kb: AtLeast1 = 1024
    # The MiB that all files of a program may take together. It applies only with
    # `isolation="full"`.
    files_mb: AtLeast1 = 16
    # How many programs run at the same time. "auto" divides the machine's cores among its training
    # processes; see `workers_for`.
    num_workers: Annotated[AtLeast1 | Literal["auto"], Effect.NOTHING] = "auto"
    # The number of training processes on each machine, which share its cores.
    processes: Annotated[AtLeast1, Effect.NOTHING] = 1

    def __post_init__(self) -> None:
        self.columns = COLUMNS if self.column == "auto" else (self.column,)
        self.warn_once = WarnOnce(log)
        seconds = self.seconds_per_program
        workers = self.num_workers
        sizes = (self.memory_mb, self.max_processes, self.output_kb, self.files_mb)
        self.limits = Limits(seconds, *sizes, self.isolation)
        num_workers = workers_for(self.processes) if workers == "auto" else workers
        self.pool = sandbox_pool(num_workers, MAX_RUNS * seconds)
        check_isolation(self.pool, self.limits, "reward=code", "reward.parts.code.isolation")

    def __call__(
        self,
        prompts: Sequence[Prompt],
        texts: Sequence[str],
        truncated: Sequence[bool],
        on_progress: Callable[[int], None] = lambda done: None,
    ) -> Scores:
        """Runs each response's program against its tests; see `rlzoo.rewards.base.Reward`."""
        # Imported lazily, so that the data can be checked before torch is loaded.
        import torch

        tests = dict[str, tuple[Test, ...]]()
        self.unparsed_references = []
        with _parsing:
            for prompt in prompts:
                if prompt.id not in tests:
                    with suppress(UserError):
                        tests[prompt.id] = self.tests(prompt)
                if prompt.id not in tests:
                    self.unparsed_references.append(prompt.id)
            names = {prompt_id: called_names(each) for prompt_id, each in tests.items()}
            programs = [
                last_program(with_opening_tag(prompt, text), names[prompt.id])
                if tests.get(prompt.id)
                else None
                for prompt, text in zip(prompts, texts, strict=True)
            ]
        rewards = torch.zeros(len(prompts), dtype=torch.float32)
        # NaN means that the reward does not apply: the prompt has no usable tests.
        rewards[[not tests.get(prompt.id) for prompt in prompts]] = torch.nan
        indices = [i for i, program in enumerate(programs) if program is not None]
        tasks = [
            (f"{programs[i]}\n{setup_code(p.row)}", tests[p.id], self.limits, self.partial)
            for i, p in ((i, prompts[i]) for i in indices)
        ]
        num_others = len(prompts) - len(indices)
        results = list[str | None]([None] * len(prompts))
        reports = self.pool.run(tasks, lambda done: on_progress(num_others + done))
        for i, report in zip(indices, reports, strict=True):
            # The sandbox failed, which is not the program's fault.
            if report is None:
                rewards[i] = torch.nan
                continue
            passed, error = json.loads(report)
            if passed is None:
                rewards[i] = torch.nan
                results[i] = error
                self.report_unrunnable(prompts[i], error)
                continue
            count = len(tests[prompts[i].id])
            rewards[i] = passed / count if self.partial else float(passed == count)
            results[i] = f"{passed} of {count} tests" if passed == count else error
        return Scores(rewards, is_correct(rewards).char(), results)

    def report_unrunnable(self, prompt: Prompt, reason: str) -> None:
        """Records a response whose tests cannot be run, and warns the first time."""
        self.unparsed_references.append(prompt.id)
        self.warn_once(
            f"reward=code, prompt {prompt.id!r}: {reason}. The affected responses are excluded"
            " from training. The answer_read column of the rollout files gives the reason for"
            " each. Fix or remove these tests.",
            kind="unrunnable",
        )

    def tests(self, prompt: Prompt) -> tuple[Test, ...]:
        """Returns the tests of a prompt, or () if it has none.

        Raises:
            UserError: the tests have an unknown format.
        """
        row = dict(prompt.row)
        limit = sys.get_int_max_str_digits()
        # Lift Python's limit of 4,300 digits, because tests may contain longer integers.
        sys.set_int_max_str_digits(0)
        try:
            for column in self.columns:
                if tests := tuple(read_tests(get_cell(row, column) or None, row)):
                    return tests[: self.max_tests]
            return ()
        except (KeyError, TypeError, ValueError, SyntaxError, RecursionError, zlib.error) as error:
            raise UserError(
                f"Column {column!r} of prompt {prompt.id!r} has no tests in a known format"
                f" ({type(error).__name__}: {one_line(error):.200}). Use a list of assert"
                " statements, or a mapping with the lists `inputs` and `outputs`."
            ) from error
        finally:
            sys.set_int_max_str_digits(limit)

    def check_prompts(self, prompts: Sequence[Prompt]) -> tuple[()]:
        """Checks that the unit tests of the given prompts are usable, before training starts.

        Warns of tests that cannot be read, or that call a function which the question does not
        name. Raises a UserError if no prompt has readable tests.
        """
        errors = list[UserError]()
        unnamed = list[str]()
        num_tested = 0
        for prompt in prompts:
            try:
                tests = self.tests(prompt)
            except UserError as error:
                errors.append(error)
                continue
            num_tested += bool(tests)
            names = called_names(tests)
            if names and not names & {*re.findall(r"\w+", prompt.question)}:
                unnamed.append(f"{min(names)!r} of prompt {prompt.id!r}")
        if not num_tested and errors:
            raise errors[0]
        if not num_tested and prompts:
            raise UserError(
                f"reward=code: the dataset has no tests in column {' or '.join(self.columns)}."
                f" Columns: {', '.join(prompts[0].row) or 'none'}. Set reward.parts.code.column."
            )
        if errors:
            log.warning(
                f"The tests of {len(errors)} of {len(prompts)} checked prompts cannot be read, so"
                f" responses to those prompts are excluded from training. {errors[0]}"
            )
        if unnamed:
            log.warning(
                f"The tests of {len(unnamed)} of {len(prompts)} checked prompts call functions that"
                f" the question does not name, such as {unnamed[0]}. Add a column with the function"
                " names or the tests to the question: data.question_column=[QUESTION,TESTS]."
            )
        return ()

    def close(self) -> None:
        """Ends the worker processes."""
        self.pool.close()


def sandbox_pool(num_workers: int, seconds: float) -> WorkerPool:
    """Returns a pool of workers that run programs in the sandbox.

    `seconds` is the CPU time that a program may use in all its tests. It only sets the pool's
    timeout. The limits of a program come from the `Limits` in its task.
    """
    return WorkerPool(
        "rlzoo.rewards.code.sandbox",
        num_workers=num_workers,
        seconds=seconds + SPARE_SECONDS,
        memory_mb=1024,
        recycle_after=20_000,
        batch=1,
        variables=VARIABLES,
    )


def check_isolation(pool: WorkerPool, limits: Limits, name: str, setting: str) -> None:
    """Raises a UserError if programs cannot be isolated.

    Args:
        name: the feature that runs programs, such as "reward=code", for error messages.
        setting: the name of the setting that chooses the isolation, for error messages.
    """
    if not IS_LINUX:
        raise UserError(
            f"{name} needs Linux to sandbox model-generated code. Run it on Linux, for example in a"
            " virtual machine."
        )
    (report,) = pool.run([(None, (), limits)])
    if report == b"":
        return
    pool.close()
    problem = (report or b"no answer").decode()
    if limits.isolation == "limits":
        raise UserError(
            f"{setting}=limits: when rlzoo runs as root, generated code runs as another user, but"
            f" that user cannot run Python ({problem}). Install Python where all users can read it,"
            " or start the run as a non-root user."
        )
    raise UserError(
        f"{name} runs model-generated code, but cannot isolate it on this machine ({problem}). The"
        f" kernel or the container must allow unprivileged user namespaces. With {setting}=limits,"
        " the code runs without isolation and can read your files and use the network."
    )
