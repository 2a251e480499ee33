"""OpenTelemetry spans for runs. OpenTelemetry is used only if the process has imported it."""

import re
import sys
import time
from collections.abc import Awaitable, Callable, Sequence
from typing import TYPE_CHECKING, Any

from agentraft_ray._core.protocol.data.messages import RunStep, VerdictReturned, Verify
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    CallRecorded,
    Record,
    RolledBack,
    RunFinished,
    RunParked,
    StepCommitted,
)
from agentraft_ray._core.protocol.data.values import BLAME_OF_NODE
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.taxonomy import Cost, VerdictKind, VerificationResult, score_of
from agentraft_ray.telemetry import _semantics as names

if TYPE_CHECKING:
    from opentelemetry.context import Context
    from opentelemetry.trace import Link, Span, SpanContext, Tracer


_TRACEPARENT = re.compile(r"00-([0-9a-f]{32})-([0-9a-f]{16})-([0-9a-f]{2})(?:,(.*))?")
_MAX_TEXT_CHARS = 600  # A tracestate may have up to 512 characters.
_VERIFIER_FAULT = "verifier_fault"


def current_trace() -> str:
    """Return the caller's current span context as text, or "" if there is no span."""
    # Without OpenTelemetry imported, there is no span.
    trace = sys.modules.get("opentelemetry.trace")
    return "" if trace is None else trace_text(trace.get_current_span().get_span_context())


def trace_text(context: SpanContext) -> str:
    """Serialize a span context as a W3C traceparent and tracestate, or "" if it is invalid."""
    if not context.is_valid:
        return ""
    text = f"00-{context.trace_id:032x}-{context.span_id:016x}-{context.trace_flags:02x}"
    return (
        f"{text},{context.trace_state.to_header()}"[:_MAX_TEXT_CHARS]
        if context.trace_state
        else text
    )


def span_context_of(text: str) -> SpanContext | None:
    """Parse the output of `trace_text`, or return None if it is invalid."""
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
    """Return a context whose current span is the one in `text`, or an empty context."""
    from opentelemetry.context import Context  # noqa: PLC0415
    from opentelemetry.trace import NonRecordingSpan, set_span_in_context  # noqa: PLC0415

    found = span_context_of(text)
    return Context() if found is None else set_span_in_context(NonRecordingSpan(found), Context())


# The number of recent steps of a run whose spans are remembered for links.
_MAX_REMEMBERED_STEPS = 1_000


class RunTrace:
    """The OpenTelemetry spans of a run for the period in which one process owns it.

    If the sampler drops the run's span, no child spans are created. Its context is still
    propagated, so that workers do not start a new trace.
    """

    def __init__(self, api: Any, tracer: Tracer, plan: Plan, run_id: str, root: str) -> None:
        self._api = api
        self._tracer = tracer
        self._plan = plan
        self._run_id = run_id
        self._root = context_of(root)
        self._run_span: Span | None = None
        self._text = ""
        self._within: Context = self._root
        self._steps: dict[int, Span] = {}
        self._attempts: dict[int, Span] = {}
        self._verdicts: dict[int, Span] = {}  # By call number.
        self._verified_steps: dict[int, int] = {}  # The step of each of these calls.
        # The last finished span of each step, to which the step's next span is linked.
        self._before: dict[int, SpanContext] = {}
        self._last: SpanContext | None = None  # The run's previous span.
        self._epoch = 0

    # Methods that the run's host calls.

    @property
    def context(self) -> str:
        """The serialized context of the run's span, which each new owner stores in the log."""
        self._current_span()
        return self._text

    def follow(self, epoch: int, earlier: str) -> None:
        """Set the span's `epoch` (ownership number), and link it to the previous owner's span."""
        self._epoch = epoch
        span = self._current_span()
        span.set_attribute(names.EPOCH, epoch)
        context = span_context_of(earlier)
        if context is not None:
            span.add_link(context, {names.LINK: names.CONTINUES})

    def start_attempt_span(self, command: RunStep) -> str:
        """Start the span of an attempt, and return its serialized context."""
        return (
            trace_text(self._attempt(command).get_span_context())
            if self._current_span().is_recording()
            else self.context
        )

    def start_verdict_span(self, command: Verify) -> str:
        """Start the span of a verification, and return its serialized context."""
        return (
            trace_text(self._verdict(command).get_span_context())
            if self._current_span().is_recording()
            else self.context
        )

    def end_verdict_span(self, event: VerdictReturned) -> None:
        """End the span of a verification, with the verdict as its attributes."""
        span = self._verdicts.pop(event.call.number, None)
        step = self._verified_steps.pop(event.call.number, -1)
        result = event.result
        if span is None or result is None:
            if span is not None:
                span.end()
            return
        assert result.kind is not None
        evaluation = _evaluation_attributes(result)
        # An output that is verified again after a wait has no open attempt.
        self._attempts.get(step, span).add_event(names.EVALUATION_RESULT, evaluation)
        verdict_attributes = {names.VERDICT_KIND: result.kind.value, **evaluation}
        known = names.provider_and_model(result.verifier)
        if known is not None:
            verdict_attributes[names.PROVIDER], verdict_attributes[names.MODEL] = known
        span.set_attributes(verdict_attributes | _cost_attributes(event.cost))
        if result.kind is VerdictKind.FAULT:
            fail(self._api, span, _VERIFIER_FAULT)
        span.end()

    def note_worker_lost(self, step: int) -> None:
        """Add a span event for the loss of a step's worker or verifier."""
        span = self._attempts.get(step) or self._run_span
        if span is not None:
            span.add_event(names.WORKER_LOST)

    async def within[T](self, command: RunStep | Verify, work: Awaitable[T]) -> T:
        """Await the work for a command, with the command's span as the current span."""
        span = (
            self._verdicts.get(command.call.number)
            if isinstance(command, Verify)
            else self._attempts.get(command.step)
        )
        from opentelemetry import context  # noqa: PLC0415 - optional dependency

        token = context.attach(
            self._within if span is None else self._api.set_span_in_context(span, self._root)
        )
        try:
            return await work
        finally:
            context.detach(token)

    def on_appended(self, records: Sequence[Record]) -> None:
        """Update the spans for records that were appended to the log.

        A `RunParked` record (the run starts to wait) ends the run's span only if it is the last of
        `records`.
        """
        if not self._current_span().is_recording():
            return
        for record in records:
            match record:
                case StepCommitted(certificate=certificate):
                    self._end_attempt(certificate.step, "committed", record.cost)
                    # A step that was approved after a wait has no open span, so create one.
                    self._step(certificate.step, certificate.lineage)
                    self._close_step(certificate.step, "committed")
                case AttemptRejected(certificate=certificate):
                    self._end_attempt(
                        certificate.step, "rejected", record.cost, certificate.error_type
                    )
                case AttemptFailed() if record.is_abstention:
                    self._end_attempt(record.step, record.cause, record.cost)
                case AttemptFailed():
                    self._end_attempt(record.step, "failed", record.cost, record.cause)
                case CallRecorded() if record.stage in (
                    "cancelled",
                    "ended",
                    "interrupted",
                    "void",
                ):
                    self._add_call_span(record)
                case RolledBack():
                    self._note_rollback(record)
                case RunParked() if record is records[-1]:
                    self._current_span().set_attribute(
                        names.WAITING_FOR, [wait.kind for wait in record.waits]
                    )
                    self._end_all(names.WAITING)
                case RunFinished():
                    self._end_run_span(record)
                case _:
                    pass

    def end(self) -> None:
        """End any open spans, because the run has finished, is waiting or has a new owner."""
        if self._run_span is not None:
            self._end_all(names.ABANDONED)

    def _current_span(self) -> Span:
        """Return the run's current span, and start one if there is none."""
        if self._run_span is None:
            plan = self._plan
            attributes: dict[str, Any] = {
                names.OPERATION: names.INVOKE_WORKFLOW,
                names.AGENT: plan.spec.name,
                names.RUN_ID: self._run_id,
            }
            if self._epoch:
                attributes[names.EPOCH] = self._epoch
            self._run_span = self._tracer.start_span(
                names.RUN.format(pipeline=plan.spec.name),
                self._root,
                attributes=attributes,
                links=links_to(self._api, self._last, names.CONTINUES),
            )
            self._text = trace_text(self._run_span.get_span_context())
            self._within = self._api.set_span_in_context(self._run_span, self._root)
        return self._run_span

    def _start(
        self,
        name: str,
        step: int,
        parent: Span | None,
        attributes: dict[str, Any],
        links: list[Link] | None = None,
        *,
        started_ns: int | None = None,
    ) -> Span:
        self._current_span()
        context = (
            self._within if parent is None else self._api.set_span_in_context(parent, self._root)
        )
        kind = self._plan.step(step).name  # The name without the repetition index.
        attributes[names.STEP_NAME] = self._plan.name(step)
        return self._tracer.start_span(
            name.format(step=kind),
            context,
            attributes=attributes,
            links=links,
            start_time=started_ns,
        )

    def _step(self, step: int, rollback_count: int | None = None) -> Span:
        span = self._steps.get(step)
        if span is None:
            attributes: dict[str, Any] = {
                names.STEP_INDEX: step,
                names.CRITICALITY: self._plan.step(step).criticality,
            }
            if rollback_count is not None:
                attributes[names.LINEAGE] = rollback_count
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
        # The span already exists if a verifier was lost and the request is being repeated.
        span = self._verdicts.get(command.call.number)
        if span is None:
            step = command.step
            self._verified_steps[command.call.number] = step
            parent = self._attempts.get(step)
            attributes: dict[str, Any] = {
                names.STEP_INDEX: step,
                names.ATTEMPT_NUMBER: command.attempt,
            }
            span = self._verdicts[command.call.number] = self._start(
                names.VERDICT, step, parent, attributes
            )
        return span

    def _end_attempt(self, step: int, result: str, cost: Cost, error: str = "") -> None:
        """End the span of a step's current attempt."""
        span = self._attempts.pop(step, None)
        if span is None:
            return
        span.set_attributes({names.RESULT: result, **_cost_attributes(cost)})
        if error:
            fail(self._api, span, error)
        span.end()

    def _add_call_span(self, record: CallRecorded) -> None:
        """Create a span for a finished call, backdated by the call's duration."""
        attributes: dict[str, Any] = {names.CALL_KIND: record.kind, **_cost_attributes(record.cost)}
        if record.kind == "call":
            attributes[names.CALL_NAME] = record.name
        ended_ns = time.time_ns()
        parent = self._attempts.get(record.step)
        started_ns = ended_ns - int(record.seconds * 1e9)
        span = self._start(names.CALL, record.step, parent, attributes, started_ns=started_ns)
        if record.error is not None and record.error.fields.get("kind") != BLAME_OF_NODE:
            fail(self._api, span, str(record.error.fields.get("kind", record.error.kind)))
        span.end(ended_ns)

    def _close_step(self, step: int, result: str) -> None:
        span = self._steps.pop(step)
        span.set_attribute(names.RESULT, result)
        span.end()
        self._before[step] = span.get_span_context()
        if len(self._before) > _MAX_REMEMBERED_STEPS:
            del self._before[next(iter(self._before))]

    def _note_rollback(self, record: RolledBack) -> None:
        removed = {step for step, _ in record.removed}
        named = [self._plan.name(step) for step in sorted(removed)]
        self._current_span().add_event(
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

    def _end_run_span(self, record: RunFinished) -> None:
        span = self._current_span()
        if record.error is not None and record.error.kind == BLAME_OF_NODE:
            span.set_attribute(names.OUTCOME, names.REMOVED)
            self._end_all(names.REMOVED)
            return
        span.set_attribute(names.OUTCOME, record.outcome)
        if record.outcome != "succeeded":
            fail(self._api, span, record.error.kind if record.error is not None else record.outcome)
        self._end_all("failed" if record.outcome == "failed" else names.ABANDONED)

    def _end_all(self, result: str) -> None:
        """End all open spans, including the run's span."""
        for verdict in self._verdicts.values():
            verdict.end()
        self._verdicts.clear()
        self._verified_steps.clear()
        for step in list(self._steps):
            self._drop_step(step, result)
        run_span = self._current_span()
        run_span.end()
        self._last = run_span.get_span_context()
        self._run_span = None


def links_to(api: Any, context: SpanContext | None, why: str) -> list[Link]:
    """Return a list with one link to the span `context`, or [] if `context` is None.

    `why` is the reason for the link, stored in its `semantics.LINK` attribute.
    """
    return [] if context is None else [api.Link(context, {names.LINK: why})]


def fail(api: Any, span: Span, error: str) -> None:
    """Mark a span as failed, with `error` as its error type."""
    span.set_attribute(names.ERROR_TYPE, error)
    span.set_status(api.StatusCode.ERROR, error)


def _evaluation_attributes(verdict: VerificationResult) -> dict[str, Any]:
    assert verdict.kind is not None
    is_rejection = verdict.kind is VerdictKind.REJECT
    attributes: dict[str, Any] = {
        names.EVALUATION: plain_name(verdict.verifier),
        names.EVALUATION_LABEL: verdict.error_type.value if is_rejection else verdict.kind.value,
    }
    if verdict.kind is VerdictKind.FAULT:  # The output was not evaluated, so it has no score.
        return attributes | {names.ERROR_TYPE: _VERIFIER_FAULT}
    return attributes | {names.EVALUATION_SCORE: score_of(verdict)}


def _cost_attributes(cost: Cost) -> dict[str, float]:
    usage: dict[str, float] = {names.COST_SECONDS: cost.seconds}
    if cost.tokens:
        usage[names.COST_TOKENS] = cost.tokens
    if cost.input_tokens:  # Otherwise only the total is known.
        usage[names.INPUT_TOKENS] = cost.input_tokens
        usage[names.OUTPUT_TOKENS] = cost.tokens - cost.input_tokens
        usage[names.CACHED_TOKENS] = cost.cached_tokens
    if cost.usd:
        usage[names.COST_USD] = cost.usd
    if cost.usd_at_least:
        usage[names.COST_USD_AT_LEAST] = cost.usd_at_least
    return usage


# Exception messages may contain user data, so they are not recorded.
_QUIET: dict[str, Any] = {"record_exception": False, "set_status_on_exception": False}


def tracing() -> Tracing | None:
    """Return a `Tracing`, or None if this process has not set a tracer provider."""
    trace = sys.modules.get("opentelemetry.trace")
    if trace is None:
        return None
    provider = trace.get_tracer_provider()
    return (
        None
        if isinstance(provider, (trace.ProxyTracerProvider, trace.NoOpTracerProvider))
        else Tracing(trace, provider)
    )


def start_run_trace(plan: Plan, run_id: str, root: str) -> RunTrace | None:
    """Return the `RunTrace` for a run that this process now owns, or None if tracing is off.

    `root` is the span context that was stored when the run was submitted.
    """
    spans = tracing()
    return None if spans is None else spans.run(plan, run_id, root)


class Tracing:
    """A factory for the spans of one tracer provider. `api` is `opentelemetry.trace`."""

    def __init__(self, api: Any, provider: Any) -> None:
        self._api = api
        self._tracer: Tracer = provider.get_tracer(names.INSTRUMENTATION)

    def admission(
        self, plan: Plan, run_id: str, caller: str, *, forked_from: str | None = None
    ) -> Span:
        """Start the span for submitting a run, as a child of the caller's span.

        For a fork, `forked_from` is the span context of the original run. End the span only for a
        new run, since an existing run already has a trace.
        """
        name = names.SUBMIT if forked_from is None else names.FORK
        attributes = {names.RUN_ID: run_id, names.AGENT: plan.spec.name}
        links = links_to(self._api, span_context_of(forked_from or ""), names.FORKED)
        return self._tracer.start_span(
            name.format(pipeline=plan.spec.name),
            context_of(caller),
            attributes=attributes,
            links=links,
        )

    def run(self, plan: Plan, run_id: str, root: str) -> RunTrace:
        """Return the `RunTrace` for one ownership period of a run, under the span `root`."""
        return RunTrace(self._api, self._tracer, plan, run_id, root)

    async def within[T](
        self,
        name: str,
        parent: str,
        attributes: dict[str, Any],
        work: Awaitable[T],
        flaw: Callable[[T], str],
    ) -> T:
        """Await `work` in a new span, which becomes the parent of any spans that it creates.

        `flaw` returns the error type of a result, or "" for success. If the parent was not sampled,
        only its context is propagated.
        """
        context = context_of(parent)
        kind = self._api.SpanKind.CONSUMER
        quiet = _QUIET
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
