"""The tools of MCP servers, and the true causes of their failures, which frameworks hide.

A stdio server that exits at its start counts as unavailable. If a tool becomes an effect after an
open run has called it as a read, a human is asked before it runs again.
"""

from collections.abc import Awaitable, Callable, Collection, Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass
from typing import Any

from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._patches.mcp_requests import (
    McpRequest,
    before_mcp_call,
    broken_failure,
    on_mcp_failure,
    unsent_failure,
)
from agentraft_ray._util.outages import KnownOutage, Outage, outage_of
from agentraft_ray._util.running_step import assigned, running_step
from agentraft_ray._values.json_schema import Schema
from agentraft_ray.taxonomy import FaultKind

_MAX_PROBLEM_CHARS = 1_000


@dataclass(frozen=True, slots=True)
class McpTool:
    """A tool that does nothing but call an MCP server.

    Attributes:
        annotations: The server's hints about the tool, as a mapping or as the SDK's model.
        client: An object that the tools of one session share, or None if calls share no state.
        always_calls: Whether the framework reports a failure without a call only if the session
            has ended.
    """

    annotations: Any = None
    client: object = None
    always_calls: bool = False

    @property
    def is_writing(self) -> bool | None:
        """Whether the annotations say that the tool changes something, or None if they do not."""
        given = dict(self.annotations or {})
        hints = {name.replace("_", "").lower(): value for name, value in given.items()}
        if hints.get("readonlyhint") is not None:
            return not hints["readonlyhint"]
        return True if hints.get("destructivehint") else None


def find_invalid_argument(arguments: Mapping[str, Any], schema: Schema) -> str | None:
    """Return the reason why a tool's schema rejects arguments, or None."""
    # The MCP SDK depends on these packages, which are slow to import.
    from jsonschema import Draft202012Validator, exceptions, validators  # noqa: PLC0415
    from referencing import Registry  # noqa: PLC0415

    try:
        kind = validators.validator_for(schema, default=Draft202012Validator)
        validator = kind(schema, registry=Registry())  # An empty registry fetches no references.
        error = exceptions.best_match(validator.iter_errors(arguments))
    except Exception:  # noqa: BLE001 - a faulty schema may raise anything, and the server then decides
        return None
    return None if error is None else f"{error.json_path}: {error.message}"[:_MAX_PROBLEM_CHARS]


def declaration_error(problem: str) -> KnownOutage:
    """Return the error that stops a run until it is resumed with other declarations.

    A failure would end the runs that were open before a release or a server changed.
    """
    return KnownOutage(problem, outage=Outage(FaultKind.BAD_REQUEST, is_harmless=True))


@contextmanager
def checking_mcp_requests(journal: StepJournal, read_only: Collection[str]) -> Iterator[None]:
    """End the attempt before an agent's undeclared MCP call, or after its request's outage.

    This covers handshakes, lists of tools, and the tools of agents that no adapter reaches. A
    recorded call without a model is a read by declaration, and handles its own errors.
    """
    root = journal.scope

    def is_agent() -> bool:
        scope = journal.scope
        is_own = running_step.get() is journal.host.ctx  # A child run inherits these callbacks.
        return is_own and (scope is root or (scope.is_generated and not scope.is_in_effect))

    def end_attempt(failure: Exception) -> None:
        if is_agent() and outage_of(failure) is not None:
            journal.execution.abort_soon(failure)

    def check_declared(request: McpRequest) -> None:
        is_read = request.tool in read_only or McpTool(request.annotations).is_writing is False
        if is_agent() and not is_read and not journal.scope.is_in_guard:
            problem = (
                f"the MCP tool {request.tool!r} must be declared, because a replay would run it "
                "again. Call it from a function with @guard.effect, and resume the run. If it "
                f"changes nothing, pass read_only={[*sorted(read_only), request.tool]} to "
                "recorded() or the adapter."
            )
            journal.execution.reject(declaration_error(problem))

    with assigned(on_mcp_failure, end_attempt), assigned(before_mcp_call, check_declared):
        yield


class ToolRequests:
    """The MCP requests of one execution of the tool in the current scope.

    Args:
        journal: The journal of the step.
        tool: The tool, or None for a Python tool, which may use an MCP client.
        session: The `ClientSession` whose state the tool needs, or None if any will do.

    Attributes:
        last_call: The latest call of a server's tool, or None.
    """

    def __init__(self, journal: StepJournal, tool: McpTool | None, session: object = None) -> None:
        self.last_call: McpRequest | None = None
        self._journal = journal
        self._tool = tool
        self._session = session
        self._scope = journal.scope
        self._notify_step = on_mcp_failure.get()
        self._check_in_step = before_mcp_call.get()
        self._failures: list[Exception] = []

    @property
    def has_own_error(self) -> bool:
        """Whether the server has answered the latest call with an error of its own."""
        return self.last_call is not None and self.last_call.has_own_error

    async def run(self, work: Callable[[], Awaitable[Any]], report: type[Exception]) -> Any:
        """Run a tool. If it fails after an MCP request has failed, raise `report` with that cause.

        A tool that handles the failure and returns a result is not affected.
        """
        try:
            with (
                assigned(on_mcp_failure, self._note_failure),
                assigned(before_mcp_call, self._note_call),
            ):
                return await work()
        except Exception as error:
            if isinstance(error, self._journal.pauses):
                raise
            is_report = isinstance(error, report)
            failure = self._find_cause(is_report=is_report)
            if failure is None:
                answer = self.last_call and self.last_call.misread_answer
                if self._tool and is_report and answer and answer not in str(error):
                    error.args = (answer,)  # The framework has described an outage instead.
                raise
            outage = outage_of(failure)
            if outage is None and not self._scope.is_effect:
                raise
            # The server's own refusal keeps the framework's text.
            text = str(error if outage is None else failure)
        raise report(text) from failure

    def _note_failure(self, failure: Exception) -> None:
        """Note a failed request, unless a recorded call inside the tool has made it."""
        if self._journal.scope is self._scope:
            self._failures.append(failure)
        if self._notify_step is not None:
            self._notify_step(failure)

    def _note_call(self, request: McpRequest) -> None:
        """Note a call of a server's tool, or raise to prevent a framework's retry."""
        if self._tool is None and self._check_in_step is not None:
            self._check_in_step(request)  # A Python tool may run an agent with its own servers.
        last = self.last_call
        if last is not None and last.is_write and self._scope.is_effect:
            # A Python tool may handle the error of one server's tool, and then call another.
            has_failed = bool(self._tool) if last.has_own_error else last.error is not None
            if has_failed:
                message = "the call has failed, and is not repeated because it may have acted"
                raise last.error if isinstance(last.error, Exception) else RuntimeError(message)
        if self._session is not None and request.session is not self._session:
            # The framework has connected again. Only a new execution restores the session's state.
            self._failures.append(failure := unsent_failure())
            raise failure
        self.last_call = request

    def _find_cause(self, *, is_report: bool) -> Exception | None:
        """Return the failure of a request that explains the tool's error, or None."""
        if self._tool and self.has_own_error:
            return None
        if not self._failures:
            if not (is_report and self._tool and self._tool.always_calls):
                return None
            return broken_failure() if self.last_call else unsent_failure()
        failure = next(filter(_may_have_arrived, self._failures), self._failures[-1])
        outage = outage_of(failure)
        if self._scope.is_effect and not self.last_call and outage and not outage.needs_operator:
            return unsent_failure()  # Only the handshake has failed.
        return failure


def _may_have_arrived(failure: Exception) -> bool:
    outage = outage_of(failure)
    return outage is not None and not outage.is_harmless
