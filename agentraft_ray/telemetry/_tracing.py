"""The spans of runs. Without OpenTelemetry in the process `tracing` is None, and nothing of it is
loaded.
"""

from __future__ import annotations

import re
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any, TypeVar

from agentraft_ray._protocol.messages import RunStep, VerdictReturned, Verify
from agentraft_ray._protocol.plan import Plan
from agentraft_ray._protocol.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    Record,
    RolledBack,
    RunFinished,
    RunParked,
    StepCommitted,
    SuspectCleared,
)
from agentraft_ray.taxonomy import Cost, VerdictKind
from agentraft_ray.telemetry import semantics as names

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanContext, Tracer

__all__ = ["RunTrace", "current_trace", "span_context_of", "trace_text", "traced", "tracing"]

_TRACEPARENT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:,(.*))?")
_TEXT_CHARS_MAX = 600  # a tracestate may have 512 characters


def current_trace() -> str:
    """The context of the span that the caller is in, as text; "" without one, or without
    OpenTelemetry.
    """
    trace = sys.modules.get("opentelemetry.trace")  # who has not imported it has no spans
    return "" if trace is None else trace_text(trace.get_current_span().get_span_context())


def trace_text(context: SpanContext) -> str:
    """A span's context as text; "" for that of no span."""
    if not context.is_valid:
        return ""
    text = f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
    return (
        f"{text},{context.trace_state.to_header()}"[:_TEXT_CHARS_MAX]
        if context.trace_state
        else text
    )


def span_context_of(text: str) -> SpanContext | None:
    """The context that a text says; None for one that says none. Needs OpenTelemetry."""
    found = _TRACEPARENT.fullmatch(text)
    if found is None:
        return None
    from opentelemetry.trace import SpanContext, TraceFlags, TraceState  # noqa: PLC0415 - only if tracing is on

    trace_id, span_id, flags, state = found.groups()
    context = SpanContext(
        int(trace_id, 16),
        int(span_id, 16),
        True,
        TraceFlags(int(flags, 16)),
        TraceState.from_header([state]) if state else None,
    )
    return context if context.is_valid else None


def context_of(text: str) -> Context:
    """A context whose current span is the one that a text says; an empty one where it says none.
    Needs OpenTelemetry.
    """
    from opentelemetry.context import Context  # noqa: PLC0415
    from opentelemetry.trace import NonRecordingSpan, set_span_in_context  # noqa: PLC0415

    found = span_context_of(text)
    return Context() if found is None else set_span_in_context(NonRecordingSpan(found), Context())


# Of a run: its last steps, whose spans the next ones of the same steps are linked to.
_REMEMBERED_STEPS_MAX = 1_000


class RunTrace:
    """The spans of one epoch of one run. A span that the sampler drops creates none, but its
    context is passed on, so that no new trace begins.
    """

    def __init__(self, api: Any, tracer: Tracer, plan: Plan, run_id: str, root: str) -> None:
        self._api = api
        self._tracer = tracer
        self._plan = plan
        self._run_id = run_id
        self._root = context_of(root)
        self._stretch: Span | None = None
        self._text = ""
        self._within: Context = self._root
        self._steps: dict[int, Span] = {}
        self._attempts: dict[int, Span] = {}
        self._verdicts: dict[int, Span] = {}  # by the number of the call
        # Of steps whose span has ended: what the next one of the same step is linked to.
        self._before: dict[int, SpanContext] = {}
        self._last: SpanContext | None = None  # the stretch before
        self._epoch = 0

    # --- for the host ---

    @property
    def context(self) -> str:
        """The context of the current span, which the claim of this epoch stores."""
        self._begun()
        return self._text

    def follow(self, epoch: int, earlier: str) -> None:
        """The run was claimed: `epoch` is that of the claim, `earlier` the span of the epoch
        before, "" for none.
        """
        self._epoch = epoch
        span = self._begun()
        span.set_attribute(names.EPOCH, epoch)
        context = span_context_of(earlier)
        if context is not None:
            span.add_link(context, {names.LINK: names.CONTINUES})

    def dispatched(self, command: RunStep) -> str:
        """A step is about to run: the context of its attempt's span."""
        return (
            trace_text(self._attempt(command).get_span_context())
            if self._begun().is_recording()
            else self.context
        )

    def asked(self, command: Verify) -> str:
        """A verdict is about to be asked for: the context of its span."""
        return (
            trace_text(self._verdict(command).get_span_context())
            if self._begun().is_recording()
            else self.context
        )

    def judged(self, event: VerdictReturned) -> None:
        """A verdict has come."""
        span = self._verdicts.pop(event.call.number, None)
        result = event.result
        if span is None or result is None:
            if span is not None:
                span.end()
            return
        kind = result.kind.value if result.kind is not None else ""
        said: dict[str, Any] = {
            names.VERDICT_KIND: kind,
            names.EVALUATION: result.verifier,
            names.EVALUATION_LABEL: result.error_type.value
            if result.kind is VerdictKind.REJECT
            else kind,
            names.EVALUATION_SCORE: result.confidence,
        }
        known = names.provider_and_model(result.verifier)
        if known is not None:
            said[names.PROVIDER], said[names.MODEL] = known
        span.set_attributes(said | _bill(event.cost))
        if result.kind is VerdictKind.FAULT:
            fail(self._api, span, "verifier_fault")
        span.end()

    def lost(self, step: int) -> None:
        """The worker or verifier of this step was lost; another one gets it."""
        span = self._attempts.get(step) or self._stretch
        if span is not None:
            span.add_event(names.WORKER_LOST)

    async def within(self, command: RunStep | Verify, work: Awaitable[T]) -> T:
        """Do the work of a command here, with its span as the current one."""
        span = (
            self._verdicts.get(command.call.number)
            if isinstance(command, Verify)
            else self._attempts.get(command.step)
        )
        from opentelemetry import context  # noqa: PLC0415 - it is loaded: tracing is on

        token = context.attach(
            self._within if span is None else self._api.set_span_in_context(span, self._root)
        )
        try:
            return await work
        finally:
            context.detach(token)

    def appended(self, records: Sequence[Record]) -> None:
        """These records are in the log. A run that parks in the middle of them has not waited."""
        if not self._begun().is_recording():
            return
        for record in records:
            match record:
                case StepCommitted(certificate=certificate):
                    self._settle(certificate.step, "committed", record.cost)
                    # There is none of a step that a person approved after a wait.
                    self._step(certificate.step, certificate.lineage)
                    self._close_step(certificate.step, "committed")
                case AttemptRejected(certificate=certificate):
                    self._settle(certificate.step, "rejected", record.cost, certificate.error_type)
                case AttemptFailed():
                    self._settle(record.step, "failed", record.cost, record.cause)
                case CallRecorded() if record.stage not in ("began", "reused", "waived"):
                    self._called(record)
                case RolledBack():
                    self._rolled_back(record)
                case SuspectCleared():
                    self._begun().add_event(
                        names.CLEARED, self._about(record.suspect, record.accuser)
                    )
                case RunParked() if record is records[-1]:
                    self._begun().set_attribute(
                        names.WAITING_FOR, [wait.kind for wait in record.waits]
                    )
                    self._rest(names.WAITING)
                case RunFinished():
                    self._finished(record)
                case _:
                    pass

    def end(self) -> None:
        """This epoch is over: its run has ended, waits, or has another owner."""
        if self._stretch is not None:
            self._rest(names.ABANDONED)

    # --- spans ---

    def _begun(self) -> Span:
        """The current span of the run, which begins when there is something to report."""
        if self._stretch is None:
            plan = self._plan
            attributes: dict[str, Any] = {
                names.OPERATION: names.INVOKE_WORKFLOW,
                names.AGENT: plan.spec.name,
                names.RUN_ID: self._run_id,
            }
            if self._epoch:
                attributes[names.EPOCH] = self._epoch
            self._stretch = self._tracer.start_span(
                names.RUN.format(pipeline=plan.spec.name),
                self._root,
                attributes=attributes,
                links=links_to(self._api, self._last, names.CONTINUES),
            )
            self._text = trace_text(self._stretch.get_span_context())
            self._within = self._api.set_span_in_context(self._stretch, self._root)
        return self._stretch

    def _start(
        self,
        name: str,
        step: int,
        parent: Span | None,
        attributes: dict[str, Any],
        links: list[Link] | None = None,
        *,
        began_ns: int | None = None,
    ) -> Span:
        self._begun()
        context = (
            self._within if parent is None else self._api.set_span_in_context(parent, self._root)
        )
        kind = self._plan.step(step).name  # not `name`, which counts the repeats of a block
        attributes[names.STEP_NAME] = self._plan.name(step)
        return self._tracer.start_span(
            name.format(step=kind), context, attributes=attributes, links=links, start_time=began_ns
        )

    def _step(self, step: int, lineage: int | None = None) -> Span:
        span = self._steps.get(step)
        if span is None:
            attributes: dict[str, Any] = {
                names.STEP_INDEX: step,
                names.CRITICALITY: self._plan.step(step).criticality,
            }
            if lineage is not None:
                attributes[names.LINEAGE] = lineage
            links = links_to(self._api, self._before.pop(step, None), names.CONTINUES)
            span = self._steps[step] = self._start(names.STEP, step, None, attributes, links)
        return span

    def _attempt(self, command: RunStep) -> Span:
        span = self._attempts.get(command.step)
        if span is None:
            attributes = {
                names.OPERATION: names.INVOKE_AGENT,
                names.AGENT: self._plan.step(command.step).name,
                names.STEP_INDEX: command.step,
                names.ATTEMPT_NUMBER: command.attempt,
                names.HINTED: command.hint is not None,
            }
            span = self._start(
                names.ATTEMPT, command.step, self._step(command.step, command.lineage), attributes
            )
            self._attempts[command.step] = span
        return span

    def _verdict(self, command: Verify) -> Span:
        # One is there where a verifier was lost and another one is asked.
        span = self._verdicts.get(command.call.number)
        if span is None:
            step = command.step
            parent = None if command.output is None else self._attempts.get(step)
            attributes: dict[str, Any] = {
                names.STEP_INDEX: step,
                names.ATTEMPT_NUMBER: command.attempt,
            }
            if command.output is None:
                attributes[names.SUSPECT] = True
            span = self._verdicts[command.call.number] = self._start(
                names.VERDICT, step, parent, attributes
            )
        return span

    def _settle(self, step: int, result: str, cost: Cost, error: str = "") -> None:
        """End the attempt that is open for a step."""
        span = self._attempts.pop(step, None)
        if span is None:
            return
        span.set_attributes({names.RESULT: result, **_bill(cost)})
        if error:
            fail(self._api, span, error)
        span.end()

    def _called(self, record: CallRecorded) -> None:
        """A span for a call that is over: it took `seconds` until now."""
        attributes: dict[str, Any] = {names.CALL_KIND: record.kind, **_bill(record.cost)}
        if record.kind == "call":
            attributes[names.CALL_NAME] = record.name
        ended_ns = time.time_ns()
        parent, began_ns = self._attempts.get(record.step), ended_ns - int(record.seconds * 1e9)
        span = self._start(names.CALL, record.step, parent, attributes, began_ns=began_ns)
        if record.error is not None:
            fail(self._api, span, str(record.error.fields.get("kind", record.error.kind)))
        span.end(ended_ns)

    def _close_step(self, step: int, result: str) -> None:
        span = self._steps.pop(step)
        span.set_attribute(names.RESULT, result)
        span.end()
        self._before[step] = span.get_span_context()
        if len(self._before) > _REMEMBERED_STEPS_MAX:
            del self._before[next(iter(self._before))]

    def _rolled_back(self, record: RolledBack) -> None:
        removed = {step for step, _ in record.removed}
        named = [self._plan.name(step) for step in sorted(removed)]
        self._begun().add_event(
            names.ROLLED_BACK,
            self._about(record.suspect, record.accuser) | {names.STEPS_REMOVED: named},
        )
        for step in [
            step
            for step in self._steps
            if step in removed or removed.intersection(self._plan.parents(step))
        ]:
            self._drop_step(step, names.REMOVED)

    def _about(self, suspect: int, accuser: int) -> dict[str, Any]:
        return {names.STEP_NAME: self._plan.name(suspect), names.ACCUSER: self._plan.name(accuser)}

    def _drop_step(self, step: int, result: str) -> None:
        attempt = self._attempts.pop(step, None)
        if attempt is not None:
            attempt.set_attribute(names.RESULT, result)
            attempt.end()
        self._close_step(step, result)

    def _finished(self, record: RunFinished) -> None:
        span = self._begun()
        span.set_attribute(names.OUTCOME, record.outcome)
        if record.outcome != "succeeded":
            fail(self._api, span, record.error.kind if record.error is not None else record.outcome)
        self._rest("failed" if record.outcome == "failed" else names.ABANDONED)

    def _rest(self, result: str) -> None:
        """End all that is open, and the stretch."""
        for verdict in self._verdicts.values():
            verdict.end()
        self._verdicts.clear()
        for step in list(self._steps):
            self._drop_step(step, result)
        stretch = self._begun()
        stretch.end()
        self._last, self._stretch = stretch.get_span_context(), None


def links_to(api: Any, context: SpanContext | None, why: str) -> list[Link]:
    """A link to that span, if there is one; `why` as in `semantics.LINK`."""
    return [] if context is None else [api.Link(context, {names.LINK: why})]


def fail(api: Any, span: Span, error: str) -> None:
    """Mark a span as failed, by the class of its error."""
    span.set_attribute(names.ERROR_TYPE, error)
    span.set_status(api.StatusCode.ERROR, error)


def _bill(cost: Cost) -> dict[str, float]:
    bill: dict[str, float] = {names.COST_SECONDS: cost.seconds}
    if cost.tokens:
        bill[names.COST_TOKENS] = cost.tokens
    if cost.usd:
        bill[names.COST_USD] = cost.usd
    return bill


T = TypeVar("T")

# An exception's text is the user's.
_QUIET: dict[str, Any] = {"record_exception": False, "set_status_on_exception": False}


def tracing() -> Tracing | None:
    """The tracer; None unless this process has a tracer provider, which it has once one was set."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return None
    provider = trace.get_tracer_provider()
    return (
        None
        if isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider))
        else Tracing(trace, provider)
    )


def traced(plan: Plan, run_id: str, root: str) -> RunTrace | None:
    """The spans of a run that was just claimed, if tracing is on; `root` = the trace that it was
    admitted with.
    """
    spans = tracing()
    return None if spans is None else spans.run(plan, run_id, root)


class Tracing:
    """Makes spans by one tracer provider. `api` = the module `opentelemetry.trace`."""

    def __init__(self, api: Any, provider: Any) -> None:
        self._api = api
        self._tracer: Tracer = provider.get_tracer(names.INSTRUMENTATION)

    def admission(
        self, plan: Plan, run_id: str, caller: str, *, forked_from: str | None = None
    ) -> AdmissionSpan:
        """Begin the span that admits a run: a child of the caller's span. `forked_from` = the trace
        of the run that it is forked from.
        """
        name = names.SUBMIT if forked_from is None else names.FORK
        attributes = {names.RUN_ID: run_id, names.AGENT: plan.spec.name}
        links = links_to(self._api, span_context_of(forked_from or ""), names.FORKED)
        span = self._tracer.start_span(
            name.format(pipeline=plan.spec.name),
            context_of(caller),
            attributes=attributes,
            links=links,
        )
        return AdmissionSpan(span)

    def run(self, plan: Plan, run_id: str, root: str) -> RunTrace:
        """Start the spans of one epoch of a run. `root` = the trace that it was admitted with."""
        return RunTrace(self._api, self._tracer, plan, run_id, root)

    async def within(
        self,
        name: str,
        parent: str,
        attributes: dict[str, Any],
        work: Awaitable[T],
        flaw: Callable[[T], str],
    ) -> T:
        """Run `work` in its own span, which is the current one there: spans that it creates become
        its children.

        `flaw` says what was wrong with the result, "" for nothing. Where the parent was not sampled
        its context is all there is.
        """
        context, kind, quiet = context_of(parent), self._api.SpanKind.CONSUMER, _QUIET
        current = self._api.get_current_span(context)
        if not current.get_span_context().trace_flags.sampled:
            with self._api.use_span(current, **quiet):
                return await work
        with self._tracer.start_as_current_span(
            name, context, kind=kind, attributes=attributes, **quiet
        ) as span:
            done = await work
            wrong = flaw(done)
            if wrong:
                fail(self._api, span, wrong)
            return done


class AdmissionSpan:
    """The span of an admission in progress."""

    def __init__(self, span: Span) -> None:
        self._span = span

    @property
    def context(self) -> str:
        """What the log keeps of it: the trace of all epochs of the run."""
        return trace_text(self._span.get_span_context())

    def end(self) -> None:
        """The run was stored by this call. One that was there before makes no span: it has a trace
        already.
        """
        self._span.end()
