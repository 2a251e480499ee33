"""The permits and charges of the SDK calls in one execution of a step."""

import asyncio
import contextvars
import threading
from collections import Counter, deque
from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from dataclasses import replace

from agentraft_ray._core.protocol.data.messages import Quote
from agentraft_ray._core.worker.journal.bridges import AttemptOver
from agentraft_ray._core.worker.meter.reports import Unreported
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._providers.callers import (
    is_incomplete_allowed,
)
from agentraft_ray._providers.estimates import estimate_tokens
from agentraft_ray._providers.hooks.errors import is_hidden
from agentraft_ray._providers.hooks.exchange import Exchange, ModelRequest, current_meter
from agentraft_ray._providers.limited_calls import (
    LimitedCall,
    count_exempt_tokens,
    count_tokens,
    model_names,
)
from agentraft_ray._providers.prices import load_catalogue
from agentraft_ray._providers.request_costs import RequestCosts
from agentraft_ray._providers.responses import ModelResponse, ModelUsage, StopReason
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.running_step import blocked_submitter, has_event_loop, thread_origin
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import NonRetryableError
from agentraft_ray.pipeline import StepContext
from agentraft_ray.taxonomy import FREE, Cost

# A step may open more streams than its limits allow before it reads any of them.
_MAX_UNREAD_S = 60.0
_MAX_RAISED = 100


class StepMeter:
    """The meter of one execution of a step. Any of the step's threads may use it.

    Args:
        ctx: The context to charge.
        loop: The host's event loop.
        budgeted: The step's journal, or None unless tokens or dollars are limited.
        outcomes: Returns the number of recorded calls that have ended.

    Attributes:
        open: The calls in flight.
        rejection: The error for an incomplete response that could not be raised in the step.
        paused: The errors for the paused turns that the step has not continued.
        usage: The usage of the latest response, which names the model that has answered.
    """

    def __init__(
        self,
        ctx: StepContext,
        loop: asyncio.AbstractEventLoop,
        budgeted: StepJournal | None,
        outcomes: Callable[[], int],
    ) -> None:
        self._outcomes = outcomes
        self._reply: tuple[str | None, int] = (None, 0)
        self.ctx = ctx
        self.loop = loop
        self.budgeted = budgeted
        self.open: set[_Permit] = set()
        self.rejection: Exception | None = None
        self.paused: list[Exception] = []
        self.usage: ModelUsage | None = None
        self._raised = deque[tuple[object, Exception]](maxlen=_MAX_RAISED)
        self._unreported = Unreported()
        self._unmetered = Counter[str]()  # The estimated tokens by model.
        self._running_commands = 0
        self._has_unreported_command = False
        self._lock = threading.RLock()  # The garbage collector may close a stream.

    async def admit(self, exchange: Exchange) -> _Permit:
        """Wait until the rate limits and budgets allow a call, and return its permit."""
        if exchange.request.is_async:
            await load_catalogue()
        del self.paused[-1:]
        permit = _Permit(self, exchange)
        try:
            await permit.acquire()
        except BaseException:
            permit.release()
            raise
        self.open.add(permit)
        return permit

    def note_replay(self, request: ModelRequest, response: ModelResponse) -> None:
        """Note a free response, which step code may report again or fail to continue."""
        del self.paused[-1:]
        _Permit(self, Exchange(request)).replay(response)

    def note_unmetered(self, body: Json) -> None:
        """Note a call through an unknown API, whose cost is unknown unless step code reports it."""
        with self._lock:
            self._unmetered[body["model"]] += estimate_tokens(body)

    @contextmanager
    def unobserved_command(self) -> Iterator[None]:
        """Enclose a command that may call a model, whose cost only step code can report."""
        with self._lock:
            self._running_commands += 1
        try:
            yield
        finally:
            with self._lock:
                self._running_commands -= 1
                self._has_unreported_command = True

    def charge_commands(self, *, is_closing: bool = False) -> None:
        """Make the step's cost unknown if a command has ended without a report."""
        with self._lock:
            is_unknown = self._has_unreported_command or (is_closing and self._running_commands)
            self._has_unreported_command = False
        if is_unknown:
            warn_once(
                "A command of step %r can reach the network, so the run's cost is unknown. Report "
                "it after the command with ctx.spend(tokens=, usd=), or ctx.spend(usd=0).",
                self.ctx.step_name,
            )
            self.ctx.add_cost(Cost(0, None), is_extra=True)

    def note_raised(self, error: Exception) -> None:
        """Remember an error that the hook raises in the calling task or thread."""
        self._raised.append((_caller(), error))

    def find_hidden_error(self, *, is_own: bool = False) -> Exception | None:
        """Return the first such error that a library has caught, in any caller unless `is_own`."""
        for caller, error in list(self._raised):
            if is_hidden(error) and (not is_own or caller is _caller()):
                return error
        return None

    def note_direct(self, cost: Cost, usage: ModelUsage) -> None:
        """Remember a charge that step code may report again."""
        with self._lock:
            self._unreported.add(cost, usage)

    def note_reply(self, response: ModelResponse, requested_model: str) -> None:
        """Remember the response to a direct call, which step code may fail to parse."""
        self._reply = (None if response.tool_calls else response.text, self._outcomes())
        self.usage = response.usage and replace(response.usage, requested_model=requested_model)

    def latest_reply(self) -> str | None:
        """Return the answer to the latest direct call, unless a recorded call has ended since."""
        text, outcomes = self._reply
        return text if outcomes == self._outcomes() else None

    def claim(self, report: Cost) -> list[Cost]:
        """Return the metered costs that a report of step code repeats."""
        for permit in list(self.open):  # The step may be handling the last event of a stream.
            stream = permit.exchange.stream
            if (
                stream
                and permit.caller == _caller()
                and (seen := stream.response()).usage
                and seen.reason
            ):
                permit.exchange.abandon()
        with self._lock:
            metered = self._unreported.claim(report)
            if not metered:
                self._unmetered.clear()
                self._has_unreported_command = False
            return metered

    def in_flight(self) -> Cost:
        """Return the cost to charge for the calls in flight if a crash loses them."""
        return sum((permit.costs.if_lost for permit in list(self.open)), FREE)

    def close(self) -> Exception | None:
        """Charge the calls in flight, and return the error that rejects the output, if any."""
        for permit in list(self.open):
            permit.exchange.give_up()
        self._charge_unmetered()
        self.charge_commands(is_closing=True)
        return self.find_hidden_error() or self.rejection or next(iter(self.paused), None)

    def _charge_unmetered(self) -> None:
        with self._lock:
            unmetered = self._unmetered
            self._unmetered = Counter()
        for model, tokens in unmetered.items():
            warn_once(
                "AgentRaft cannot read the API through which a step calls the model %r, so the "
                "run's cost is unknown. Report the usage with ctx.spend(tokens=, usd=).",
                model,
            )
            self.ctx.add_cost(Cost(tokens, None).as_estimate(), is_extra=True)


def _caller() -> object:
    return asyncio.current_task() if has_event_loop() else threading.current_thread()


class _Permit:
    """The share of one SDK call in the rate limits and budgets; see `CallPermit`."""

    def __init__(self, meter: StepMeter, exchange: Exchange) -> None:
        self.exchange = exchange
        self.caller = _caller()
        self.costs = RequestCosts(exchange.request, meter.ctx.prices)
        self._meter = meter
        self._request = exchange.request
        self._body = exchange.request.body
        request = exchange.request
        submitter = blocked_submitter()
        origin = thread_origin.get() if submitter is None and current_meter.get() is None else None
        self._is_in_bare_thread = origin is not None
        is_blocking = submitter is not None or (origin is not None and origin.may_block_loop)
        self._can_wait = not is_blocking and (request.is_async or not has_event_loop())
        # A stream may end in another context.
        self._context = origin.context.copy() if origin else submitter or contextvars.copy_context()
        self._is_checked = not (
            is_incomplete_allowed.get() or self._context.get(is_incomplete_allowed)
        )
        names = model_names(request.provider, request.model, request.base_url)
        self._limited: LimitedCall = self._context.run(LimitedCall, names)
        self._quote: Quote | None = None
        self._timer: asyncio.TimerHandle | None = None

    async def acquire(self) -> None:
        # Waiting for a stream that the same caller has yet to read would deadlock.
        own = [other._limited for other in list(self._meter.open) if other.caller is self.caller]
        if not self._can_wait and not self._limited.is_enclosed:
            raise NonRetryableError(
                f"A call of the rate-limited model {self._request.model!r} must not block the "
                "event loop. Use an async client or asyncio.to_thread(), or define the step with "
                "`def`."
            )
        if self._limited.limits:
            await self._report_releases()
            await self._limited.acquire(prompt=self._body, beside=own, can_wait=self._can_wait)
        if self._meter.budgeted is not None:
            await self._reserve(self._meter.budgeted, may_queue=not own)

    async def _report_releases(self) -> None:
        """End the step's earlier quotes, because a holder of the rate limit may wait for them."""
        journal = self._meter.budgeted
        if (
            not journal
            or not self._can_wait
            or self._context.run(lambda: journal.scope).is_in_effect
        ):
            return
        execution = journal.execution
        if execution.is_closed:
            raise AttemptOver
        await execution.host.run(execution.budget.report_releases())

    async def _reserve(self, journal: StepJournal, *, may_queue: bool) -> None:
        execution = journal.execution
        if self._context.run(lambda: journal.scope).is_in_effect:
            return  # Stopping an effect would leave its outcome unknown.
        if execution.is_closed:
            raise AttemptOver
        least = self.costs.least
        if not self._can_wait:
            execution.budget.check_now(least)
            return
        quote = self._quote = execution.budget.quote(
            least, self.costs.most, self.costs.if_lost, may_queue=may_queue
        )
        await execution.host.run(execution.budget.reserve(quote))
        self._meter.open.add(self)
        await execution.host.run(execution.budget.report_start(quote))

    def sending(self) -> AbstractContextManager[None]:
        return self._limited.active()

    def note_streaming(self) -> None:
        if self._limited.limits or self._quote:
            self._on_host(self._watch)

    def _on_host(self, callback: Callable[[], None]) -> None:
        if not self._meter.loop.is_closed():
            self._meter.loop.call_soon_threadsafe(callback)

    def _watch(self) -> None:
        def release_if_unread() -> None:
            if not self.exchange.events:
                self._free()

        if self.exchange.stream is not None:
            self._timer = self._meter.loop.call_later(_MAX_UNREAD_S, release_if_unread)

    def charge(self, response: ModelResponse | None) -> None:
        if (charge := self.costs.charge(response)) is None:
            return
        cost, usage = charge
        self._meter.note_direct(cost, usage)
        exempt = count_exempt_tokens(self._request.provider, cost.cached_tokens)
        self._limited.tokens += cost.tokens - exempt
        context = self._context.copy()
        context.run(self._meter.ctx.add_cost, cost, is_extra=True)
        context.run(count_tokens, -exempt)  # `add_cost` has counted all tokens for enclosing calls.

    def replay(self, response: ModelResponse) -> None:
        if response.usage is not None:
            self._meter.note_direct(self.costs.pricing.price(response.usage), response.usage)
        self.check(response, is_abandoned=False)

    def release(self) -> None:
        self._meter.open.discard(self)
        self._free()
        if self._timer is not None:
            self._on_host(self._timer.cancel)

    def _free(self) -> None:
        self._limited.release()
        if self._quote is not None and self._meter.budgeted is not None:
            self._meter.budgeted.execution.budget.release(self._quote)

    def check(self, response: ModelResponse, *, is_abandoned: bool) -> None:
        if not self._is_answer(response):
            return
        self._meter.note_reply(response, self._request.model)
        if response.is_complete or not self._is_checked:
            return
        error = response.failure(
            self._request.model,
            "If the step handles this itself, make the call inside `with allow_incomplete():`.",
        )
        if response.stop is StopReason.PAUSED:
            self._meter.paused.append(error)
        elif not is_abandoned:
            if self._is_in_bare_thread:  # Its exceptions do not reach the step.
                self._meter.rejection = error
            raise error
        elif response.reason and response.error is None:
            self._meter.rejection = error

    def _is_answer(self, response: ModelResponse) -> bool:
        request = self._request
        if request.wire == "invoke_model":  # The operation also serves embeddings and images.
            return bool(request.is_streamed or response.reason or response.text)
        if request.wire == "ollama":  # Another service may answer at the same path.
            has_output = response.text or response.tool_calls or response.has_thinking
            return bool(has_output or response.reason or response.error)
        return request.is_conversation and response.reason not in ("queued", "in_progress")
