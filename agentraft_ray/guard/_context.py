"""The input of a guard's rules: the proposed call, the step's earlier calls, and fresh reads."""

import asyncio
import inspect
import re
from collections.abc import Awaitable, Callable, Coroutine, Iterator, Mapping, Sequence
from dataclasses import dataclass, field
from typing import TYPE_CHECKING, Any, NamedTuple, overload

from agentraft_ray._util.blocking import maybe_await, user_threads
from agentraft_ray._util.outages import outage_of
from agentraft_ray.guard._calls import CallQuery, IndexedCalls
from agentraft_ray.guard._tools import (
    bind_arguments,
    describe_tool,
    function_of,
    name_of,
    traced_name,
)
from agentraft_ray.guard._user_text import human_texts, task_texts
from agentraft_ray.pipeline import Task
from agentraft_ray.trace import TracedCall


class Read(NamedTuple):
    """A function call requested through `GuardTrace.read`.

    Attributes:
        name: The name of the function or tool.
        function: The sync or async function.
        args: Its positional arguments.
        kwargs: Its keyword arguments.
    """

    name: str
    function: Callable[..., Any]
    args: tuple[Any, ...]
    kwargs: Mapping[str, Any]

    @property
    def arguments(self) -> dict[str, Any]:
        """All arguments by parameter name, including defaults."""
        return bind_arguments(self.function, self.args, self.kwargs)

    def run(self) -> Any:
        """Call the function, and return its result or awaitable."""
        return self.function(*self.args, **self.kwargs)


@dataclass(slots=True)
class ReadLog:
    """A record of the pending and failed `GuardTrace.read` calls of one rule.

    Attributes:
        is_async: Whether the rule awaits its reads.
        unfinished: The number of reads that were requested and have not been awaited.
        outage: The exception of a read whose service was unavailable. It counts even if the rule
            catches it.
    """

    is_async: bool = True
    unfinished: int = 0
    outage: Exception | None = None

    def note_error(self, error: Exception) -> None:
        """Remember `error` if it reports an outage."""
        if outage_of(error) is not None:
            self.outage = error


@dataclass(slots=True)
class _BaseTrace:
    """The members that `GuardTrace` and `SyncGuardTrace` share."""

    call: TracedCall
    calls: Sequence[TracedCall] = ()
    task: Task = field(default_factory=lambda: Task("", id="guard"))
    reader: Callable[[Read], Any] = Read.run
    history: Sequence[tuple[str, Any]] = ()
    _reads: ReadLog = field(default_factory=ReadLog, repr=False, compare=False)
    root_task: Task | None = field(default=None, kw_only=True)

    @property
    def user_messages(self) -> list[str]:
        """The task's goal and input values, followed by the text that humans gave this step.

        Prompts, hints, earlier outputs, default answers and approvals of tool calls do not count.
        The task of a child run counts only where it repeats a text of `root_task`.
        """
        given = task_texts(self.task, self.root_task)
        calls = self.calls.with_human_text() if isinstance(self.calls, IndexedCalls) else self.calls
        said = [text for call in calls for text in human_texts(call)]
        # The goal of an imported conversation is also its first message.
        return said if said[:1] == given else given + said

    def user_said(self, pattern: str) -> bool:
        """Return whether any user message matches a regular expression, ignoring case."""
        return any(map(re.compile(pattern, re.IGNORECASE).search, self.user_messages))

    def results(self, tool: object, /, **arguments: object) -> list[Any]:
        """Return the results of the successful calls of a tool, oldest first.

        Repeated effects that were not run again are omitted.

        Args:
            tool: The tool, or its name.
            **arguments: Values that the validated arguments or defaults of the call must have.

        Raises:
            ValueError: An argument cannot be compared, so an earlier call may or may not match.
        """
        return [call.result for call in self._matching(tool, arguments)][::-1]

    def latest(self, tool: object, /, **arguments: object) -> Any:
        """Return the result of the most recent successful matching call of a tool, or None.

        This is the value that the agent saw. Use `read` for the current state.
        """
        return next((call.result for call in self._matching(tool, arguments)), None)

    def _matching(self, tool: object, arguments: Mapping[str, Any]) -> Iterator[TracedCall]:
        query = CallQuery(traced_name(tool), arguments, lambda: describe_tool(tool).defaults)
        if isinstance(self.calls, IndexedCalls):
            return self.calls.matching(query)
        return query.among(reversed(self.calls))


@dataclass(slots=True)
class GuardTrace(_BaseTrace):
    """The calls that a step has made so far, which a guard's rule receives as `trace`.

    Use it to compare a proposed effect with the results of earlier tools or with the user's
    messages. In a `def` rule, annotate it as `SyncGuardTrace`.

    Examples:
        >>> from agentraft_ray import Guard, GuardTrace, Step, StepContext, Task, wrap
        >>> guard = Guard()
        >>> def total_of(order: str) -> int:
        ...     return {"A-17": 120}[order]
        >>> @guard.effect
        ... async def refund(order: str, amount: int) -> str:
        ...     return f"Refunded {amount} EUR."
        >>> @guard.before(refund)
        ... async def was_looked_up(order: str, amount: int, trace: GuardTrace) -> bool:
        ...     '''Look up the order first, and refund its total.'''
        ...     return amount in trace.results(total_of, order=order)
        >>> async def support(ctx: StepContext) -> str:
        ...     return await refund("A-17", await ctx.call(total_of, "A-17"))
        >>> wrap(Step("support", support)).run_sync(Task("Refund order A-17")).output
        'Refunded 120 EUR.'

    Attributes:
        call: The proposed call, with its name and arguments.
        calls: The earlier calls of the step, in order.
        task: The run's task.
        reader: Performs each `read`, and returns its result or an awaitable. The default calls the
            function.
        history: The name and output of each earlier step, as in `VerifyInput`.
        root_task: In a child run, the task of its outermost ancestor, unless that has expired.
    """

    @overload
    def read[**P, T](
        self, fn: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    @overload
    def read[**P, T](
        self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs
    ) -> Coroutine[Any, Any, T]: ...
    def read(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any:
        """Call a read-only function, and return its result.

        Await this in an async rule. In a `def` rule it blocks. In a run, the call is recorded but
        never replayed, so each check reads the current state. If the service is unavailable, the
        guarded call waits and is then checked again.

        Args:
            fn: A sync or async function, or a framework's tool that wraps one.
            *args: The positional arguments for `fn`.
            **kwargs: The keyword arguments for `fn`.

        Raises:
            TypeError: `fn` has no Python function. The exceptions of `fn` propagate too.
        """
        function = function_of(fn)
        if function is None:
            raise TypeError(f"trace.read expects a function, got {fn!r:.100}.")
        request = Read(name_of(fn) or "read", function, args, kwargs)
        if not self._reads.is_async:
            return self._read_blocking(request)
        self._reads.unfinished += 1
        return self._read(request)

    async def _read(self, request: Read) -> Any:
        try:
            return await maybe_await(self.reader(request))
        except Exception as error:
            self._reads.note_error(error)
            raise
        finally:
            self._reads.unfinished -= 1

    def _read_blocking(self, request: Read) -> Any:
        try:
            result = self.reader(request)
            if not inspect.isawaitable(result):
                return result
            # Use another thread, because this one may already be running an event loop.
            return user_threads.submit(asyncio.run, maybe_await(result)).result()
        except Exception as error:
            self._reads.note_error(error)
            raise


if TYPE_CHECKING:

    @dataclass(slots=True)
    class SyncGuardTrace(_BaseTrace):
        """The type of `trace` in a `def` rule, where `read` returns its value directly.

        At run time, this is an alias of `GuardTrace`.
        """

        @overload
        def read[**P, T](
            self, fn: Callable[P, Awaitable[T]], /, *args: P.args, **kwargs: P.kwargs
        ) -> T: ...
        @overload
        def read[**P, T](self, fn: Callable[P, T], /, *args: P.args, **kwargs: P.kwargs) -> T: ...
        def read(self, fn: Callable[..., Any], /, *args: Any, **kwargs: Any) -> Any: ...

else:
    SyncGuardTrace = GuardTrace
