"""Runs the tools that the policy calls.

A tool is a function or, as in TRL, a method of an environment class.
"""

import inspect
import logging
import threading
from collections import Counter
from collections.abc import Callable, Mapping, Sequence
from functools import partial
from random import Random
from typing import Annotated, Any, NamedTuple, get_type_hints

from transformers.utils.chat_template_utils import get_json_schema

from rlzoo.data.environment_targets import check_environment_class, import_path, tool_name
from rlzoo.declarations import Effect
from rlzoo.environments.calls.syntax import Call
from rlzoo.environments.chat import ToolFormat, encodable
from rlzoo.environments.games import Game, create_instance
from rlzoo.environments.instances import Instances
from rlzoo.errors import EnvironmentFailure, UserError, one_line
from rlzoo.rewards.inputs import copy_containers, copy_prompt
from rlzoo.rewards.threads import wait_for
from rlzoo.rewards.time_limits import CallTimeout, call_in_thread
from rlzoo.types import Prompt
from rlzoo.utils.introspection import checked
from rlzoo.utils.outages import is_outage
from rlzoo.utils.ranks import world
from rlzoo.utils.rng import derive_seed
from rlzoo.utils.signatures import call_signature
from rlzoo.utils.targets import is_routine
from rlzoo.utils.values import AtLeast1, Positive, Share

log = logging.getLogger(__name__)

Tool = Callable[..., Any]
# These public methods of an environment class are not offered to the policy as tools.
NOT_TOOLS = ("reset", "get_reward", "close")
# A warning is logged if a tool raises this many errors before it has ever returned a result.
MIN_ERRORS = 10
# Guards the error counts, since tools run in threads.
COUNTING = threading.Lock()


class ToolResult(NamedTuple):
    name: str  # the name of the tool
    text: str  # the result as the policy reads it
    # The tool's result as TRL would put it in a chat message. It is set only if it differs from
    # `text`.
    returned: Any = None
    # A description of the exception, if the tool raised one. `text` then reports the error too.
    error: str | None = None

    @property
    def raised(self) -> bool:
        return self.error is not None

    def message(self) -> dict[str, Any]:
        """Returns the result as a chat message for reward functions.

        For a reward function in TRL's style, `call_trl` replaces the content with `returned`.
        """
        message = {"role": "tool", "name": self.name, "content": self.text}
        return message if self.returned is None else message | {"returned": self.returned}


@checked
class ToolRunner:
    """Runs the tools that a policy calls, possibly several times in one response.

    conf/environment/tools.yaml describes the arguments that are not listed here.

    Args:
        target: an environment class as in TRL. Each response gets its own instance (`Instances`).
            `reset(**row)` starts an episode, and may return text to append to the question.
            `get_reward()` and `close()` are optional. All other public methods are tools.
            A class with Gymnasium's `reset` and `step` is played as a `Game` instead.
        tools: functions with type annotations and a docstring with `Args:`. A `partial` of such a
            function and a callable object work too.
    """

    def __init__(
        self,
        target: str | Callable[[], Any] | None = None,
        tools: Sequence[str | Tool] = (),
        max_turns: AtLeast1 = 8,
        describe: bool = True,
        max_result_chars: AtLeast1 = 2000,
        seconds: Annotated[Positive, Effect.NOTHING] = 60.0,
        threads: Annotated[AtLeast1, Effect.NOTHING] = 64,
        max_failures: Annotated[Share, Effect.NOTHING] = 0.1,
    ) -> None:
        self.target = import_path(target) if isinstance(target, str) else target
        if self.target is not None:
            check_environment_class(self.target)
        callables = [import_path(tool) if isinstance(tool, str) else tool for tool in tools]
        self.functions = [as_function(tool) for tool in callables]
        self.max_turns = max_turns
        self.describe = describe
        self.max_result_chars = max_result_chars
        self.seconds = min(seconds, threading.TIMEOUT_MAX)
        self.threads = threads
        self.max_failures = max_failures
        # The names of the tools that have returned a result that was too long.
        self.long_results = set[str]()
        self.working = set[str]()  # the names of the tools that have returned at least once
        self.num_errors = Counter[str]()  # the number of exceptions of each tool
        self.format: ToolFormat | None = None  # set by `Environment.prepare`
        self.source_formats: dict[str | None, ToolFormat] = {}  # for each data set of a mixture
        self.instances: Instances | None = None
        if self.target is not None:
            self.instances = Instances(partial(create_instance, self.target), self.name)
        instance = self.create()
        self.is_game = isinstance(instance, Game)
        if self.is_game and self.functions:
            raise UserError(
                f"environment={self.name} has a Gymnasium interface, so each response is an action"
                " and cannot call environment.tools. Remove the tools, or run the game inside an"
                " agent."
            )
        self.tools = self.tools_of(instance)
        if self.is_game:
            self.release(instance)
        elif self.instances:
            # The first episode takes this instance, since its `close` may need a `reset` first.
            self.instances.idle.append(instance)
        self.schemas = [make_schema(tool) for tool in self.tools.values()]
        if not self.schemas and not self.is_game:
            raise UserError(
                "environment: there are no tools. Set environment.target to a class with public"
                " methods, or environment.tools to a list of functions."
            )

    @property
    def name(self) -> str:
        return "tools" if self.target is None else tool_name(self.target)

    def create(self) -> Any:
        """Returns a new or reused environment instance, or None if no class is configured."""
        return self.instances.take() if self.instances else None

    def release(self, instance: Any, failed: bool = False) -> None:
        """Closes an environment object or keeps it for reuse, once its episode is scored.

        See `Instances`.
        """
        if self.instances and instance is not None:
            self.instances.give_back(instance, failed)

    def tools_of(self, instance: Any) -> dict[str, Tool]:
        """Returns all tools by name: the plain functions, and the instance's public methods."""
        if isinstance(instance, Game):
            return {}
        methods = inspect.getmembers(type(instance), is_method)
        names = [name for name, _ in methods if name[0] != "_" and name not in NOT_TOOLS]
        tools = [*self.functions, *(getattr(instance, name) for name in names)]
        for name, count in Counter(tool.__name__ for tool in tools).items():
            if count > 1:
                raise UserError(
                    f"environment: two tools are named {name}, so the policy could call only one."
                    ' Rename one, for example with tool.__name__ = "other_name".'
                )
        return {tool.__name__: tool for tool in tools}

    def start(self, prompt: Prompt) -> tuple[Any, str | None]:
        """Starts an episode: gets an environment object and calls its `reset`.

        Returns the instance, and the text that `reset` appends to the question, if any.

        Raises:
            EnvironmentFailure: the constructor or `reset` raised an error, or `reset` did not
                return in time.
        """
        if self.target is None:
            return None, None
        prompt = copy_prompt(prompt)
        # The data set's columns are passed unchanged, because environment classes written for TRL
        # parse them. This includes a column named `answer`. Only `prompt` is replaced, by the
        # prompt's chat messages.
        row = {"question": prompt.question, "answer": prompt.answer, **prompt.row}
        row["prompt"] = [*(prompt.turns or ({"role": "user", "content": prompt.question},))]
        instance = None
        try:
            instance = self.create()
            observation = self.call(instance.reset, row, derive_seed(prompt.id))
        except Exception as error:
            self.release(instance, failed=True)
            if self.is_game and isinstance(error, UserError):
                raise
            message = f"{self.name}.reset raised {type(error).__name__}: {one_line(error)}"
            raise EnvironmentFailure(message) from error
        return instance, None if observation is None else str(observation)

    def run_tool(self, tools: Mapping[str, Tool], call: Call, seed: int = 0) -> ToolResult:
        """Calls a tool. An exception or an invalid call becomes an error text for the policy.

        Args:
            seed: the seed of the tool's random numbers.

        Raises:
            EnvironmentFailure: the tool had an outage (`is_outage`), or did not return in time.
        """
        name = call.name
        problem = call.error
        returned = None
        reason = None
        try:
            if problem is None:
                returned = self.call(tools[name], copy_containers(call.arguments), seed)
                text = str(returned)
                self.working.add(name)
        except (Exception, SystemExit) as error:
            if self.is_game and isinstance(error, UserError):
                raise
            reason = encodable(f"{type(error).__name__}: {one_line(error)}")
            if is_outage(error):
                raise EnvironmentFailure(f"The tool {name} raised {reason}") from error
            self.count_error(name, reason)
            problem = one_line(error) or type(error).__name__
        content: Any = copy_containers(returned) if isinstance(returned, list) else None
        if problem is not None:
            text = f"Error: {problem}"
            content = str({"error": problem})
        if (omitted := len(text) - self.max_result_chars) > 0:
            self.warn_of_length(name, len(text))
            text = f"{text[: self.max_result_chars]}... ({omitted} characters omitted)"
        return ToolResult(name, encodable(text), content, error=reason)

    def count_error(self, name: str, reason: str) -> None:
        """Counts a tool's exception, and warns if the tool seems to be broken.

        The warning comes once, when the tool has raised `MIN_ERRORS` times without ever returning.
        """
        with COUNTING:
            self.num_errors[name] += 1
            is_broken = self.num_errors[name] == MIN_ERRORS and name not in self.working
        if is_broken and world()[0] == 0:
            log.warning(
                f"The tool {name} raised an error in each of its first {MIN_ERRORS} calls, most"
                f" recently {reason}. These errors are shown to the policy, and the episodes are"
                " used for training. Check the tool and the arguments that the policy passes to it."
            )

    def shorten(self, result: ToolResult) -> ToolResult:
        """Replaces a tool's result with the error message that the result is too long.

        A result that is shorter than this error text is kept.
        """
        text = "Error: the result is too long to read here."
        if len(result.text) <= len(text):
            return result
        self.warn_of_length(result.name, len(result.text))
        return result._replace(text=text, returned=None)

    def warn_of_length(self, name: str, length: int) -> None:
        """Warns, once per tool, that a result is too long for the policy to read in full."""
        # An invalid call has no tool name, and causes no warning.
        is_new = name and name not in self.long_results
        # Record the tool's name before logging the warning, so that other threads do not repeat it.
        self.long_results.add(name)
        if is_new and world()[0] == 0:
            log.warning(
                f"The tool {name} returned {length:,} characters. The policy sees at most"
                f" environment.max_result_chars={self.max_result_chars} of them, and none if the"
                " result does not fit within datamodule.max_response_tokens."
            )

    def call(self, function: Tool, arguments: Mapping[str, Any], seed: int) -> Any:
        """Calls a plain or async function, and raises a TimeoutError after `self.seconds`."""

        def run() -> Any:
            return wait_for(function(**arguments))

        name = f"The tool {tool_name(function)}"
        try:
            return call_in_thread(run, name, self.seconds, Random(seed))
        except CallTimeout:
            message = f"no result within environment.seconds={self.seconds:g}"
            raise TimeoutError(message) from None


def is_method(member: Any) -> bool:
    """Returns whether a class's member is a function, also under a decorator such as `cache`."""
    is_wrapper = inspect.ismethoddescriptor(member) and hasattr(member, "__wrapped__")
    return inspect.isfunction(member) or (is_wrapper and callable(member))


def as_function(tool: Tool) -> Tool:
    """Wraps a `partial` or a callable object in a plain function that can serve as a tool.

    The function has the tool's name, docstring and unbound parameters.

    Raises:
        UserError: the tool is a class or a lambda.
    """
    if inspect.isclass(tool):
        raise UserError(
            f"environment.tools: {tool.__name__} is a class. Pass it as environment= to use its"
            " methods as tools. Alternatively, list bound methods or a callable instance."
        )
    if tool_name(tool) == "<lambda>":
        raise UserError(
            "environment.tools: a lambda has no name, type annotations or docstring to show to the"
            " policy. Write the tool with def. To bind arguments, use functools.partial."
        )
    if is_routine(tool) or not callable(tool):
        return tool
    inner = tool.func if isinstance(tool, partial) else tool
    source = inner if is_routine(inner) else type(inner).__call__
    bound = tool.keywords if isinstance(tool, partial) else {}
    signature = call_signature(partial(inner, *tool.args) if isinstance(tool, partial) else tool)
    parameters = {name: x for name, x in signature.parameters.items() if name not in bound}

    def function(**arguments: Any) -> Any:
        if fixed := sorted(bound.keys() & arguments.keys()):
            raise TypeError(f"{function.__name__} has no parameter {fixed[0]}")
        return tool(**arguments)

    hints = get_type_hints(source)
    function.__name__ = tool_name(tool)
    function.__doc__ = (
        getattr(tool, "__dict__", {}).get("__doc__") or source.__doc__ or inner.__doc__
    )
    function.__annotations__ = {k: x for k, x in hints.items() if k in {*parameters, "return"}}
    function.__signature__ = signature.replace(parameters=[*parameters.values()])  # type: ignore[attr-defined]
    return function


def make_schema(tool: Tool) -> dict[str, Any]:
    """Builds the JSON schema of a tool from its type annotations and docstring."""
    try:
        schema: dict[str, Any] = get_json_schema(tool)
    except Exception as error:
        raise UserError(
            f"environment: the tool {getattr(tool, '__name__', tool)!r} cannot be described to the"
            f" policy: {one_line(error)}. Give each parameter a type annotation and a line under"
            " `Args:` in the docstring. Prefix methods that are not tools with an underscore."
        ) from error
    return schema
