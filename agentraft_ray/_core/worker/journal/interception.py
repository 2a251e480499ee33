"""The hook through which an evaluation or an experiment controls a run.

Every function that the journal would call passes through `Interceptor.result` first, so an
interceptor can keep effects from running and can inject faults. Recording, replay, verification and
retries are unchanged. Ordinary runs have no interceptor.
"""

from collections.abc import Awaitable, Callable, Mapping
from typing import Any, Literal, NamedTuple, NoReturn, Protocol

from agentraft_ray._core.protocol.data.calls import CallDetails, GuardCheck
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import Payload
from agentraft_ray._core.worker.journal.bridges import Bridge
from agentraft_ray._core.worker.journal.recording import TraceSpec
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.guard import RuleVerdict
from agentraft_ray.pipeline import Pipeline, StepContext
from agentraft_ray.taxonomy import Cost

BUILT_IN_READS = frozenset({"now", "random"})
"""The names under which `StepContext.now` and `StepContext.random` are recorded."""

_STUB_TEXT = "The action was carried out."


def default_stub(output_type: OutputType | None) -> Any:
    """Return the result of an effect that does not run, or None if its type has no such value."""
    annotation = str if output_type is None else output_type.annotation
    kind = getattr(annotation, "__origin__", annotation)
    if kind is str:
        return _STUB_TEXT
    if kind is bool:
        return True
    if kind in (int, float, dict, list):
        return kind()
    return None


class InjectedError(Exception):
    """The base class of the errors that an interceptor raises instead of running a tool."""


class Substitute(NamedTuple):
    """The result of a call whose function does not run.

    Attributes:
        data: The encoded result.
        view: The result as the trace shows it; see `CallDetails.view`.
        source: The recorded call whose files the working copy receives, or None.
    """

    data: bytes
    view: Payload | None = None
    source: CallRecorded | None = None


class ChangedArguments(NamedTuple):
    """Replacement arguments for an effect.

    Attributes:
        given: The arguments as the caller passes them.
        received: The same arguments as the effect's guard receives them.
        action: "add" requests the changed effect after the original. "omit" requests no effect, and
            leaves no trace of the call.
    """

    given: Mapping[str, Any]
    received: Mapping[str, Any]
    action: Literal["replace", "add", "omit"] = "replace"


class _InterceptedSpec(Protocol):
    @property
    def arguments(self) -> bytes: ...

    @property
    def output_type(self) -> OutputType | None: ...

    @property
    def trace(self) -> TraceSpec | None: ...

    @property
    def change_update(self) -> Callable[[Any, Callable[[Any], Any]], Any] | None: ...


class InterceptedCall(Protocol):
    """The members of `StepCall` that an interceptor may use."""

    id: bytes
    bridge: Bridge
    scope: Scope
    details: CallDetails | None
    is_effect: bool

    @property
    def spec(self) -> _InterceptedSpec: ...

    @property
    def ctx(self) -> StepContext: ...

    @property
    def uses_files(self) -> bool: ...

    def encode(self, output: Any) -> bytes: ...

    def charge(self, cost: Cost, scope: Scope | None) -> None: ...

    async def abort(self, error: Exception) -> NoReturn: ...


class Interceptor(Protocol):
    """A hook that can replace the outputs and calls of one run and its child runs.

    Any thread of a step may call it.
    """

    @property
    def verifies(self) -> bool:
        """True if verifiers attached to individual calls are run."""

    supplies_samples: bool
    """Whether the results of `output` vote by their keys, instead of by their bytes."""

    def output(self, ctx: StepContext) -> bytes | None:
        """Return an encoded output to use for this attempt, or None to run the step.

        This may also raise an exception, which counts as an error of the step.
        """

    def intercept_output(self, ctx: StepContext, data: bytes, output_type: OutputType) -> bytes:
        """Return the encoded output of a step that has run, or a replacement."""

    async def note_replay(self, call: InterceptedCall, record: CallRecorded) -> None:
        """Note that a call receives a recorded outcome, so that `result` was not called for it."""

    def arguments(
        self, ctx: StepContext, scope: Scope, checked: Mapping[str, Any]
    ) -> ChangedArguments | None:
        """Return replacement arguments for a requested effect, or None.

        `checked` has the arguments that the effect's guard, or else its function, would receive.
        """

    async def check(
        self,
        call: InterceptedCall,
        guard: GuardCheck,
        run_rules: Callable[[], Awaitable[list[RuleVerdict]]],
    ) -> list[RuleVerdict]:
        """Return the verdicts of a guard's rules."""

    async def result(self, call: InterceptedCall) -> Substitute | None:
        """Return a substitute for a call's result, or None to run its function.

        This may also raise an exception, which counts as an error of the function.
        """

    def child(self, pipeline: Pipeline) -> Pipeline:
        """Return the pipeline to run instead of a child run's own pipeline."""
