"""Keeps the runs of a batch's experiment from acting on the world.

Such a run is known by its id, so no process that starts or recovers it can perform an effect.

Guards still check an imitated effect. A rule that has passed the same call in the batch passes
again, because it may now see that call's own effect. So does a rule that has abstained, if a human
has approved the same call.
"""

import datetime as dt
import re
from collections.abc import Awaitable, Callable, Mapping
from typing import Any

from msgspec.structs import replace

from agentraft_ray._core.compiler.interceptor import current_interceptor
from agentraft_ray._core.protocol.data.calls import GuardCheck
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import ExperimentScope, Receipt, RecordedResult
from agentraft_ray._core.worker.journal.failures import decode_failure
from agentraft_ray._core.worker.journal.interception import (
    BUILT_IN_READS,
    InterceptedCall,
    Interceptor,
    Substitute,
    default_stub,
)
from agentraft_ray._core.worker.journal.recording import encode_arguments, payload_of
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.identity import digest_of_parts, is_experiment_run
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.comparison import equality_digest
from agentraft_ray._values.output_type import OutputType
from agentraft_ray._values.shapes import Shape
from agentraft_ray.errors import AgentRaftError, NonRetryableError
from agentraft_ray.guard import RuleVerdict
from agentraft_ray.limits import Limits
from agentraft_ray.pipeline import Pipeline, StepContext

# The reasons of stored rows are matched against these texts, so they must not change.
_UNCONFIRMED_TOOL = "an experiment cannot call the unconfirmed tool"
_UNKNOWN_RECEIPT = "an experiment cannot imitate the effect"
_STOP = re.compile(rf"(?P<kind>{_UNCONFIRMED_TOOL}|{_UNKNOWN_RECEIPT}) '(?P<name>.*?)'\.")
_EMPTY = {"boolean": True, "date": dt.date.min, "array": [], "string": ""}


def create_interceptor(run_id: str, scope: ExperimentScope | None) -> Interceptor | None:
    """Return the interceptor for a step of a run, or None for an ordinary run."""
    if is_experiment_run(run_id):
        return ExperimentInterceptor(scope or ExperimentScope())
    return current_interceptor.get()


def stop_in(error: str) -> str:
    """Return the sentence with which an experiment has stopped a run, or ""."""
    found = _STOP.search(error)
    return found[0] if found else ""


def unconfirmed_tool(error: str) -> str | None:
    """Return the name of the tool at which an experiment has stopped a run, or None."""
    found = _STOP.search(error)
    return found["name"] if found and found["kind"] == _UNCONFIRMED_TOOL else None


def reject_unconfirmed(scope: ExperimentScope | None, tool: str) -> NonRetryableError | None:
    """Return the error that stops an experiment at a tool, or None if the tool may run."""
    if scope is None or scope.read_only is None or tool in scope.read_only:
        return None
    return NonRetryableError(f"{_UNCONFIRMED_TOOL} '{tool}'.")


def call_key(name: str, arguments: bytes, shown: bytes | None) -> bytes:
    """Return the digest that equal calls of a tool share.

    Args:
        name: The name of the tool.
        arguments: The `CallRecorded.arguments`, which are empty for the tools of an agent.
        shown: The data of `CallDetails.arguments`, whose order a model chooses.
    """
    if not arguments and shown:
        arguments = equality_digest(decode_output(shown))
    return digest_of_parts(name.encode(), arguments)[:16]


def child_place(parent: bytes, step: str, arguments: bytes, ordinal: int) -> bytes:
    """Return an id of a child run that is the same in a batch and in its experiments."""
    return digest_of_parts(parent, step.encode(), arguments, b"%d" % ordinal)[:16]


class ExperimentInterceptor:
    """The `Interceptor` for one execution of a step in an experiment.

    It replaces effects and recorded tools, and stops at other tools that may not be read-only.
    """

    verifies = True
    supplies_samples = False

    def __init__(self, scope: ExperimentScope) -> None:
        self._scope = scope
        self._ordinals: dict[bytes, dict[bytes, int]] = {}  # By the key and the path of a call.

    async def result(self, call: InterceptedCall) -> Substitute | None:
        trace = call.spec.trace
        if call.is_effect:
            return Substitute(await self._receipt(call, trace.name if trace else ""))
        if (recorded := self._find_result(call)) is not None:
            if recorded.is_error:
                raise decode_failure(recorded.data)[0]
            return Substitute(recorded.data, payload_of(recorded.view) if recorded.view else None)
        if trace is None or trace.kind != "tool" or trace.name in BUILT_IN_READS:
            return None
        if error := reject_unconfirmed(self._scope, trace.name):
            await call.abort(error)
        return None

    def _count(self, key: bytes, call: InterceptedCall) -> int:
        """Return the number of the step's earlier calls with this key."""
        paths = self._ordinals.setdefault(key, {})
        return paths.setdefault(call.scope.path, len(paths))

    def _find_result(self, call: InterceptedCall) -> RecordedResult | None:
        """Count a tool's call, and return the batch's nth result for the nth equal call."""
        trace = call.spec.trace
        scope = self._scope
        if not scope.results or trace is None or trace.kind != "tool":
            return None
        if call.uses_files:  # Its result depends on the files, and it may have to change them.
            return None
        shown = None if call.spec.arguments else encode_arguments(trace.arguments(), Limits())
        key = call_key(trace.name, call.spec.arguments, shown.data if shown else None)
        equal = [result for result in scope.results if result.key == key]
        own = [
            receipt
            for receipt in equal
            if (receipt.place, receipt.step) == (scope.place, call.ctx.step_name)
        ]
        # If the call has moved to another step, it continues where the earlier steps have ended.
        later = [
            receipt
            for receipt in equal
            if receipt.place != scope.place or receipt.step not in call.ctx.outputs
        ]
        results = own or later
        ordinal = self._count(key, call)
        return results[ordinal] if ordinal < len(results) else None

    def enter_child(self, call: InterceptedCall) -> ExperimentScope:
        """Count a call of a child run, and return the scope of that run."""
        arguments = call.spec.arguments
        ordinal = self._count(arguments, call)
        place = child_place(self._scope.place, call.ctx.step_name, arguments, ordinal)
        return replace(self._scope, place=place) if self._scope.results else self._scope

    def _find_receipt(self, call: InterceptedCall) -> Receipt | None:
        wanted = (call.spec.trace.name if call.spec.trace else "", call.spec.arguments)
        return next(
            (
                receipt
                for receipt in self._scope.receipts
                if (receipt.name, receipt.arguments) == wanted
            ),
            None,
        )

    async def _receipt(self, call: InterceptedCall, name: str) -> bytes:
        """Return the batch's result of an equal effect, or else an empty value."""
        if (receipt := self._find_receipt(call)) is not None:
            return receipt.data
        try:
            return call.encode(_placeholder(call.spec.output_type))
        except AgentRaftError, TypeError, ValueError:
            message = f"{_UNKNOWN_RECEIPT} '{name}'."
            await call.abort(NonRetryableError(message))

    def output(self, ctx: StepContext) -> None:
        return None

    def intercept_output(self, ctx: StepContext, data: bytes, output_type: OutputType) -> bytes:
        return data

    async def note_replay(self, call: InterceptedCall, record: CallRecorded) -> None:
        # A replayed call counts like any other.
        if record.kind == "run":
            self.enter_child(call)
        else:
            self._find_result(call)

    def arguments(self, ctx: StepContext, scope: Scope, checked: Mapping[str, Any]) -> None:
        return None

    async def check(
        self,
        call: InterceptedCall,
        guard: GuardCheck,
        run_rules: Callable[[], Awaitable[list[RuleVerdict]]],
    ) -> list[RuleVerdict]:
        # A rule such as "not paid yet" now sees the batch's own effect.
        passed = receipt.rules if (receipt := self._find_receipt(call)) else ()
        return [
            RuleVerdict(verdict.rule, "pass") if verdict.rule in passed else verdict
            for verdict in await run_rules()
        ]

    def child(self, pipeline: Pipeline) -> Pipeline:
        return pipeline


def _placeholder(output_type: OutputType | None) -> Any:
    stub = default_stub(output_type)
    if stub is not None or output_type is None or output_type.shape.empty:
        return stub
    return output_type.validate(_empty(output_type.shape), "The placeholder")


def _empty(shape: Shape) -> Any:
    if shape.empty:
        return None
    if shape.options:
        return shape.options[0]
    if shape.kind == "record":
        return {name: _empty(part) for name, part in shape.parts.items() if part.empty != "omitted"}
    return 0 if shape.kind == "number" else _EMPTY.get(shape.type)
