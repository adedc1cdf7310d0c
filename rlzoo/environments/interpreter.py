"""`environment=python`: a Python interpreter as a tool, in the same sandbox as reward=code."""

import json
from collections.abc import Sequence
from queue import LifoQueue
from typing import Annotated, Any, Literal

from annotated_types import Ge

from rlzoo.declarations import Effect
from rlzoo.environments.environment import Environment
from rlzoo.environments.tools import Tool
from rlzoo.rewards.code.isolation import Limits
from rlzoo.rewards.code.reward import SPARE_SECONDS, check_isolation, sandbox_pool
from rlzoo.rewards.pool import WorkerPool, workers_for
from rlzoo.rewards.worker import MAX_SLOWDOWN
from rlzoo.utils.introspection import checked
from rlzoo.utils.values import AtLeast1

# The resource limits of each program that the policy runs.
MAX_PROCESSES = 16
OUTPUT_KB = 1024
FILES_MB = 16
# This wrapper runs the policy's code and prints the value of its last expression, as notebooks do.
# The code is also parsed inside the sandbox, since parsing untrusted text can exhaust memory.
# The default arguments keep the built-in functions if the code redefines their names.
PROGRAM = """\
def run(code, eval=eval, globals=globals, print=print, repr=repr):
    import ast
    tree = ast.parse(code, "program.py")
    is_value = tree.body and isinstance(tree.body[-1], ast.Expr)
    last = ast.Expression(tree.body.pop().value if is_value else ast.Constant(None))
    last = compile(ast.fix_missing_locations(last), "program.py", "eval")
    exec(compile(tree, "program.py", "exec"), globals())
    if (value := eval(last, globals())) is not None:
        print(repr(value))
run({code!r})
"""


@checked
class PythonInterpreter(Environment):
    """An environment with a tool that runs the policy's Python programs in a sandbox.

    Args:
        tools: more functions that the policy may call, besides the interpreter.
        seconds: the limit on a program's CPU time. The wall time may be four times as long.
        threads: how many programs run at once; "auto" is `workers_for(processes)`.
        isolation, memory_mb, processes: see `rlzoo.rewards.code.CodeReward`.
        shared: the other arguments of `Environment`.

    Raises:
        UserError: the machine cannot isolate programs.
    """

    def __init__(
        self,
        *,
        tools: Sequence[str | Tool] = (),
        seconds: Annotated[float, Ge(1)] = 5.0,
        threads: AtLeast1 | Literal["auto"] = "auto",
        isolation: Literal["full", "limits"] = "full",
        memory_mb: Annotated[int, Ge(16)] = 512,
        processes: Annotated[AtLeast1, Effect.NOTHING] = 1,
        **shared: Any,
    ) -> None:
        threads = workers_for(processes) if threads == "auto" else threads
        self.limits = Limits(seconds, memory_mb, MAX_PROCESSES, OUTPUT_KB, FILES_MB, isolation)
        # Each thread gets its own pool with one worker.
        self.pools: LifoQueue[WorkerPool] = LifoQueue()
        for _ in range(threads):
            self.pools.put(sandbox_pool(1, seconds))
        # The timeout of a tool call is longer than that of the sandbox's worker pool, so that the
        # pool times out first.
        call_seconds = 2 * MAX_SLOWDOWN * (seconds + SPARE_SECONDS)
        super().__init__(
            tools=[*tools, self.python], seconds=call_seconds, threads=threads, **shared
        )
        first = self.pools.queue[0]
        check_isolation(first, self.limits, "environment=python", "environment.isolation")

    def python(self, code: str) -> str:
        """
        Runs a Python program. Returns what it prints and the value of its last line.

        Args:
            code: The program. It cannot use variables of earlier programs.
        """
        output, error = json.loads(self.run(PROGRAM.format(code=code)))
        return "\n".join(filter(None, [output.rstrip(), error])) or "The program printed nothing."

    def run(self, program: str) -> bytes:
        """Runs a program in the sandbox, and returns the sandbox's report of the result.

        See `rlzoo.rewards.code.sandbox.grade` for the report.
        """
        pool = self.pools.get()
        try:
            (report,) = pool.run([(program, None, self.limits)])
        finally:
            self.pools.put(pool)
        if report is None:
            raise ConnectionError("the sandbox did not answer")
        return report

    def close(self) -> None:
        super().close()
        for pool in [*self.pools.queue]:
            pool.close()
