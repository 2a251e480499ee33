"""What a running step calls through its context: each call is judged and recorded once, an effect happens once.

A call is known by what is called and with what, never by its place in the program. Its result is in the log of the run before the step
sees it. So a step that restarts after a crash gets its recorded results, and continues from there.
"""

from __future__ import annotations

import asyncio
import concurrent.futures
import functools
import inspect
import json
import logging
import threading
import time
import zlib
from collections import Counter
from collections.abc import Awaitable, Callable, Coroutine, Sequence
from contextvars import ContextVar
from typing import Any, NoReturn, Protocol, TypeVar

import msgspec

from agentraft_ray.blocking import is_async
from agentraft_ray.checkpoint.codec import Codec, decode_output, encode_output
from agentraft_ray.errors import (
    AgentRaftError,
    CallFailed,
    CallRejected,
    EffectUnclear,
    InvalidPipeline,
    OutputMismatch,
    OutputNotEncodable,
    PayloadTooLarge,
)
from agentraft_ray.identity import digest, digest_of_parts, idempotency_key
from agentraft_ray.limits import Limits
from agentraft_ray.outages import outage_of
from agentraft_ray.pipeline import Pipeline, Step, StepContext, Task
from agentraft_ray.protocol.messages import CallAcknowledged, InnerCall
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.protocol.records import CallRecorded, ErrorInfo, Question
from agentraft_ray.result import RunResult
from agentraft_ray.runtime.child_runs import child_id
from agentraft_ray.runtime.outputs import OutputType, PastType, output_types
from agentraft_ray.runtime.sanitize import described, misfit_verdict, plain_text
from agentraft_ray.taxonomy import FREE, Cost, VerdictKind, VerificationResult
from agentraft_ray.verifier.base import Verifier, VerifyInput, ask

__all__ = ["AttemptOver", "Recorder", "StepCalls"]

T = TypeVar("T")

_log = logging.getLogger("agentraft_ray")

_LIMITS = Limits()
CALLS_MAX = _LIMITS.step_calls_max
_NAME_CHARS_MAX = 200
_ARGUMENTS = Codec(sort_keys=True)
_around: ContextVar[tuple[object, ...]] = ContextVar("agentraft_calls_around", default=())  # the calls inside of which this code runs
_NEXT_CALL_S = 0.02  # in which a step whose call has returned makes the next one
_HAPPENED = ("yes", "no")
_TEXT_CHARS_MAX = 2_000  # of a question and of an answer
_OPTIONS_MAX = 100
_DIGEST_BYTES = 32
_MARK_BYTES = 2  # behind the digest of a call's arguments, for each of them but the last
_MARKS_MAX = 16


class AttemptOver(BaseException):
    """The attempt was abandoned, so its code must stop. No `except Exception` stops this."""


class Recorder(Protocol):
    """The owner of a run, as the host of one of its steps reaches it. Used on the host's event loop."""

    async def record(self, made: tuple[InnerCall, ...], cost: Cost) -> CallAcknowledged | None:
        """Put calls into the log of the run; returns when they are there. None: the attempt was abandoned."""

    async def recorded(self, position: int) -> CallRecorded | None:
        """The call at a position of the log, with the bytes of its output. None: the attempt was abandoned."""

    async def run(self, pipeline: Pipeline, task: Task, run_id: str, budget: BudgetSpec | None) -> RunResult:
        """The result of another run, which is begun unless it is there; see `ChildRuns`."""


class Threads(Protocol):
    """Where functions run that block; see `steps.StepThreads`."""

    async def take_room(self) -> None: ...

    async def call(self, fn: Callable[[StepContext], Any], ctx: StepContext) -> Any: ...

    def beside(self, fn: Callable[[], T]) -> concurrent.futures.Future[T]: ...


class StepCalls:
    """The inner calls of one attempt at a step.

    `recorded` = the calls that need not be made again: their ids and positions in the log. `bill` tells what the attempt has used since it
    was last asked. `suspend` has its host stop the attempt, which waits for people. `no_effects` = why the step may do nothing once, ""
    where it may. `waits_in_thread`: the step has a thread, which only waits during a call. Without a `recorder` (a speculative step)
    calls are made, and nothing is recorded.
    """

    def __init__(
        self,
        ctx: StepContext,
        recorder: Recorder | None,
        recorded: Sequence[tuple[bytes, int]],
        threads: Threads,
        bytes_max: int,
        bill: Callable[[], Cost],
        loop: asyncio.AbstractEventLoop,
        suspend: Callable[[], None] | None,
        no_effects: str = "",
        *,
        waits_in_thread: bool = False,
    ) -> None:
        self.given = b""  # id of the call whose result the step got last
        self.is_asking = False  # it waits for people, and for nothing else
        self._ctx = ctx
        self._recorder = recorder
        self._recorded = dict(recorded)
        self._left_over = {} if no_effects else dict(recorded)  # not asked for in this attempt; samples of a vote leave each other's
        self._threads = threads
        self._bytes_max = bytes_max
        self._bill = bill
        self._loop = loop
        self._suspend = suspend
        self._busy: set[object] = set()  # calls and effects under way
        self._held: set[object] = set()  # those inside of which people are asked
        self._asked = 0  # questions that have no answer yet
        self._no_effects = no_effects
        self._waits_in_thread = waits_in_thread
        self._made = 0
        self._is_over = False
        self._turn = threading.Lock()  # a step may call from several threads
        self._counts: Counter[bytes] = Counter()
        self._failures: list[InnerCall] = []  # what was raised to the step; it may yet end with it
        self._outlived: tuple[InnerCall, ...] = ()  # and failures that the step has caught: they are recorded with the next call
        self._effects: dict[bytes, concurrent.futures.Future[None]] = {}  # under way in this attempt
        self._used: dict[str, Cost] = {}  # what other runs had cost when they ended
        self._waiting: set[concurrent.futures.Future[Any]] = set()  # what threads of the step wait for

    # --- what the step's context offers --------------------------------------------------------------------------------------

    def call(
        self, fn: Callable[..., Any], args: tuple[Any, ...], verify: Any, timeout_s: float | None, name: str | None, key: str | None
    ) -> Any:
        """See `StepContext.call`."""
        if verify is not None and not isinstance(verify, Verifier):
            raise TypeError(f"verify= takes a Verifier, not {type(verify).__name__}; CallableVerifier makes one of a function")
        name = _checked_name(name or _name_of(fn))
        arguments = _digest_of(args, name)
        with self._turn:
            self._outlived, self._failures = (*self._outlived, *self._failures), []
            place = digest_of_parts(b"call", name.encode(), arguments, (key or "").encode(), b"%d" % self._ctx.sample)
            count = self._counts[place]
            self._counts[place] += 1
        made = InnerCall(digest_of_parts(place, b"%d" % count)[:16], "call", "ended", name, arguments + _marks_of(args))
        self._left_over.pop(made.id, None)
        return self._done(lambda way: self._at_work(self._call(way, made, fn, args, verify, timeout_s)))

    def once(self, name: str, fn: Callable[..., Any], args: tuple[Any, ...], keyed: bool) -> Any:
        """See `StepContext.once`."""
        self._refuse_without_effects(f"do {name!r} once")
        name = _checked_name(name)
        made = InnerCall(digest_of_parts(b"effect", name.encode())[:16], "effect", "began", name, _digest_of(args, name))
        return self._done(lambda way: self._at_work(self._once(way, made, fn, args, keyed=keyed)))

    def run(self, pipeline: Pipeline, task: Task) -> Any:
        """See `StepContext.run`."""
        if not isinstance(pipeline, Pipeline) or not isinstance(task, Task):
            raise TypeError(f"ctx.run takes a Pipeline and a Task, not {type(pipeline).__name__} and {type(task).__name__}")
        self._refuse_without_effects(f"run pipeline {pipeline.name!r}")
        ctx, arguments = self._ctx, _digest_of((task.goal, task.inputs), pipeline.name)
        with self._turn:
            place = digest_of_parts(b"run", ctx.step_name.encode(), pipeline.name.encode(), arguments)
            count = self._counts[place]
            self._counts[place] += 1
        run_id = child_id(ctx.keys_of or ctx.run_id, place, b"%d" % count)

        async def child(acknowledged: CallAcknowledged) -> Any:
            assert self._recorder is not None
            result = await self._recorder.run(pipeline, task, run_id, acknowledged.budget)
            new, self._used[run_id] = result.cost.less(acknowledged.used), result.cost
            ctx.cost = ctx.cost + Cost(new.tokens, new.usd, 0.0, new.known_usd)
            result.raise_for_error()
            return result.output

        child.__annotations__["return"] = output_types(pipeline)[-1].annotation
        made = InnerCall(digest_of_parts(b"effect", run_id.encode())[:16], "run", "began", run_id, arguments)
        return self._done(lambda way: self._at_work(self._once(way, made, child, (), keyed=True)))

    def ask(self, question: str, options: Sequence[str], schema: Any, default: str | None, within_s: float | None, key: str | None) -> Any:
        """See `StepContext.ask`."""
        self._refuse_without_effects("ask people")
        form = None if schema is None else AnswerForm(schema)
        asked = _checked_question(question, options, form, default, within_s)
        with self._turn:
            parts = (b"question", self._ctx.step_name.encode(), asked.text.encode(), (key or "").encode(), *map(str.encode, asked.options))
            place = digest_of_parts(*parts)
            count = self._counts[place]
            self._counts[place] += 1
        name = digest_of_parts(place, b"%d" % count)[:16]
        return self._done(lambda way: self._ask(way, name, asked) if form is None else self._ask_for(form, way, name, asked))

    def close(self) -> None:
        """The attempt is over: whatever of its code still runs is stopped at its next call."""
        self._is_over = True
        for waiting in list(self._waiting):
            waiting.cancel()

    def _refuse_without_effects(self, what: str) -> None:
        if self._no_effects:
            raise InvalidPipeline(f"step {self._ctx.step_name!r} {self._no_effects}, so it cannot {what}: do that in another step")

    # --- questions -----------------------------------------------------------------------------------------------------------

    async def _ask(self, way: _Way, name: bytes, question: Question) -> str:
        """The answer, if there is one. Else the attempt is stopped from outside: no framework can take that for an error of its own."""
        made = InnerCall(name, "question", "began", question.text[:_NAME_CHARS_MAX], b"", question=question)
        acknowledged = await self._record(way, made)
        if acknowledged.answer is not None:
            return acknowledged.answer
        with self._turn:
            self._asked += 1
            self._held.update(_around.get())
        self._look_soon()
        return await way.stop()

    async def _ask_for(self, form: AnswerForm, way: _Way, name: bytes, question: Question) -> Any:
        """The first answer that has the form. After another one people are asked again, and told why."""
        asked = question
        while True:
            answer = await self._ask(way, name, asked)
            try:
                return form.read(answer)
            except ValueError as error:
                name = digest_of_parts(name, answer.encode())[:16]
                why = plain_text(f" ({answer:.100} is no answer to this: {error})", _TEXT_CHARS_MAX // 2)
                asked = msgspec.structs.replace(question, text=question.text[: _TEXT_CHARS_MAX - len(why)] + why)

    async def _at_work(self, work: Coroutine[Any, Any, T]) -> T:
        this, around = object(), _around.get()
        with self._turn:
            self._busy.add(this)
        _around.set((*around, this))
        try:
            return await work
        finally:
            _around.set(around)
            with self._turn:
                self._busy.discard(this)
            if self._asked:
                self._look_soon()

    def _look_soon(self) -> None:
        self._loop.call_soon_threadsafe(self._loop.call_later, _NEXT_CALL_S, self._look)

    def _look(self) -> None:
        """Stop the attempt when it does nothing but wait for answers: then people see all its questions together."""
        if self._busy <= self._held and not self._is_over and not self.is_asking and self._suspend is not None:
            self.is_asking = True
            self._suspend()

    # --- one call ------------------------------------------------------------------------------------------------------------

    async def _call(
        self, way: _Way, made: InnerCall, fn: Callable[..., Any], args: tuple[Any, ...], verify: Verifier | None, timeout_s: float | None
    ) -> Any:
        position, wanted = self._recorded.get(made.id), _type_of(fn)
        if position is not None:
            return self._given(made, await self._read(way, position), wanted)
        began = time.perf_counter()
        try:
            output = await way.run(fn, args, timeout_s)
            data = self._encoded(output, wanted, made.name)
            if verify is not None:
                await way.host(self._judge(verify, made.name, fn, wanted, data))
        except Exception as error:  # noqa: BLE001 - the boundary to the user's function
            failure = _failure(made.name, error)
            ended = _ended(made, began, error=failure)
            with self._turn:
                self.given = b""
                self._failures.append(ended)
            raise failure from (None if failure is error else error)
        with self._turn:
            outlived, self._outlived = self._outlived, ()
        await self._record(way, *outlived, _ended(made, began, data=data, verifier="" if verify is None else verify.name))
        self.given = made.id
        if self._left_over:
            await self._say_what_differs(way, made)
        return decode_output(data, PastType(wanted))

    async def _say_what_differs(self, way: _Way, made: InnerCall) -> None:
        """A call was made where the next recorded one has its name. Once for an attempt: all later calls follow from it."""
        with self._turn:
            left_over, self._left_over = self._left_over.copy(), {}
        record = await self._read(way, min(left_over.values())) if left_over else None
        if record is not None and record.name == made.name and record.arguments != made.arguments:
            ctx = self._ctx
            _log.warning(
                "run %s: in step %r, call %r runs again, because argument %d differs from the recorded call; if it is a time or a random "
                "value, take it from ctx.now() or ctx.random()",
                ctx.run_id,
                ctx.step_name,
                made.name,
                _first_difference(record.arguments, made.arguments),
                extra={"run_id": ctx.run_id},
            )

    async def _once(self, way: _Way, made: InnerCall, fn: Callable[..., Any], args: tuple[Any, ...], *, keyed: bool) -> Any:
        while made.id in self._effects:  # another task of this step is at it
            await way.future(self._effects[made.id])
        over = self._effects[made.id] = concurrent.futures.Future()
        try:
            return await self._effect(way, made, fn, args, keyed=keyed)
        finally:
            del self._effects[made.id]
            over.set_result(None)

    async def _effect(self, way: _Way, made: InnerCall, fn: Callable[..., Any], args: tuple[Any, ...], *, keyed: bool) -> Any:
        acknowledged, wanted = await self._record(way, made), _type_of(fn)
        if acknowledged.position >= 0:
            record = await self._read(way, acknowledged.position)
            if record.arguments != made.arguments:
                raise CallFailed(
                    f"{made.name!r} has happened with other arguments in this run; give another effect another name",
                    call=made.name,
                    kind="EffectExists",
                )
            if acknowledged.is_over:
                return self._given(made, record, wanted)
            if acknowledged.is_busy:
                raise EffectUnclear(f"another step is running {made.name!r}; run this step after it", call=made.name, kind="EffectUnclear")
            if not keyed:
                return await self._settled_by_people(way, made, fn, args, acknowledged.position)
        began, named = time.perf_counter(), dict[str, Any]()
        if made.kind == "run":
            named["acknowledged"] = acknowledged
        elif keyed:
            named["idempotency_key"] = idempotency_key(self._ctx.keys_of or self._ctx.run_id, f"effect {made.name}", 0)
        try:
            data = self._encoded(await way.run(functools.partial(fn, **named) if named else fn, args, None), wanted, made.name)
        except Exception as error:
            failure, away = _failure(made.name, error), outage_of(error)
            has_not_happened = away is not None and away.is_harmless
            used = self._used.get(made.name, acknowledged.used)
            await self._record(way, _ended(made, began, error=failure, stage="void" if keyed or has_not_happened else "ended", used=used))
            raise failure from error
        await self._record(way, _ended(made, began, data=data))
        return decode_output(data, PastType(wanted))

    async def _settled_by_people(self, way: _Way, made: InnerCall, fn: Callable[..., Any], args: tuple[Any, ...], position: int) -> Any:
        """Its begin is in the log and its end is not: only a person can find out whether it happened."""
        name = digest_of_parts(made.id, b"%d" % position)[:16]
        answer = await self._ask(way, name, Question(f"The process died while it did {made.name!r}. Has it happened?", _HAPPENED))
        if answer == _HAPPENED[0]:  # what it returned is lost
            await self._record(way, msgspec.structs.replace(made, stage="ended", data=encode_output(None)))
            return None
        await self._record(way, msgspec.structs.replace(made, stage="void"))
        return await self._effect(way, made, fn, args, keyed=False)

    def _given(self, made: InnerCall, record: CallRecorded, wanted: OutputType) -> Any:
        """The recorded result, as the step got it then."""
        if record.error is not None:
            kind = CallRejected if record.error.kind == CallRejected.__name__ else CallFailed
            self.given = made.id
            raise kind(record.error.message, **record.error.fields)
        assert record.output is not None
        assert record.output.data is not None
        self.given = made.id
        return decode_output(record.output.data, PastType(wanted))

    def _encoded(self, output: Any, wanted: OutputType, name: str) -> bytes:
        data = wanted.encode(output)
        if len(data) > self._bytes_max:
            raise PayloadTooLarge(
                f"{name!r} returned {len(data):,} bytes, over {self._bytes_max:,}: store it elsewhere and return a reference",
                step=self._ctx.step_name,
                size_bytes=len(data),
                limit_bytes=self._bytes_max,
            )
        return data

    async def _judge(self, verify: Verifier, name: str, fn: Callable[..., Any], wanted: OutputType, data: bytes) -> None:
        """Raises CallRejected unless the output passes. A verifier that does not answer is asked a few times; that is never a pass."""
        ctx = self._ctx
        try:
            output = wanted.decode(data, is_new=True)
        except OutputMismatch as error:
            raise _rejected(name, misfit_verdict(error)) from None
        step = Step(name, fn)
        for attempt in range(_LIMITS.verifier_faults_max):
            if attempt:
                await asyncio.sleep(_LIMITS.verifier_retry_delay_s * 2.0 ** (attempt - 1))
            verdict = await ask(verify, VerifyInput(ctx.task, step, output, None, ctx.attempt, _LIMITS.verifier_timeout_s))
            ctx.cost = ctx.cost + Cost(verdict.cost.tokens, verdict.cost.usd, 0.0, verdict.cost.known_usd)
            if verdict.kind is not VerdictKind.FAULT:
                break
        if not verdict.passed:
            raise _rejected(name, verdict)

    async def _read(self, way: _Way, position: int) -> CallRecorded:
        assert self._recorder is not None
        record = await way.host(self._recorder.recorded(position))
        if record is None:
            await way.stop()
        return record

    async def _record(self, way: _Way, *made: InnerCall) -> CallAcknowledged:
        """Returns when these calls are in the log."""
        if self._recorder is None:
            return CallAcknowledged(0)
        acknowledged = await way.host(self._recorder.record(made, self._bill()))
        if acknowledged is None:
            await way.stop()
        return acknowledged

    # --- on which thread, and which event loop -------------------------------------------------------------------------------

    def _done(self, work: Callable[[_Way], Coroutine[Any, Any, Any]]) -> Any:
        """Something to await where an event loop runs, and else the result itself."""
        if self._is_over:
            raise AttemptOver
        self._made += 1
        if self._made > CALLS_MAX:
            raise AgentRaftError(
                f"step {self._ctx.step_name!r} makes more than {CALLS_MAX:,} calls: end its loop, or make several steps of it"
            )
        try:
            running = asyncio.get_running_loop()
        except RuntimeError:
            return _at_once(work(_Blocking(self)))
        return work(_OnHostLoop(self) if running is self._loop else _OnOtherLoop(self))


class _Way:
    """How the code of a call waits: on the host's event loop, on a loop of the step's own, or by blocking its thread."""

    def __init__(self, calls: StepCalls) -> None:
        self.calls = calls

    async def host(self, work: Coroutine[Any, Any, T]) -> T:
        """The result of what must run on the host's event loop."""
        raise NotImplementedError

    async def run(self, fn: Callable[..., Any], args: tuple[Any, ...], timeout_s: float | None) -> Any:
        """The result of a function of the user's. Raises TimeoutError after `timeout_s`."""
        raise NotImplementedError

    async def future(self, done: concurrent.futures.Future[T]) -> T:
        """The result of a future."""
        raise NotImplementedError

    async def stop(self) -> NoReturn:
        """Go no further: the host of the attempt is about to stop it."""
        await self.host(_forever())
        raise AttemptOver

    def sent(self, work: Coroutine[Any, Any, T]) -> concurrent.futures.Future[T]:
        """Schedule work on the host's event loop, from another thread."""
        calls = self.calls
        if calls._is_over:  # and its event loop may have ended
            work.close()
            raise AttemptOver
        done = asyncio.run_coroutine_threadsafe(work, calls._loop)
        calls._waiting.add(done)
        done.add_done_callback(calls._waiting.discard)
        if calls._is_over:
            done.cancel()
        return done


class _OnHostLoop(_Way):
    async def host(self, work: Coroutine[Any, Any, T]) -> T:
        return await work

    async def run(self, fn: Callable[..., Any], args: tuple[Any, ...], timeout_s: float | None) -> Any:
        async with asyncio.timeout(timeout_s):
            if is_async(fn):
                return await fn(*args)
            threads = self.calls._threads
            if self.calls._waits_in_thread:  # the room of the step is for both
                output = await asyncio.wrap_future(threads.beside(functools.partial(fn, *args)))
            else:
                await threads.take_room()
                output = await threads.call(lambda _: fn(*args), self.calls._ctx)
            return await output if inspect.isawaitable(output) else output

    async def future(self, done: concurrent.futures.Future[T]) -> T:
        return await asyncio.wrap_future(done)


class _OnOtherLoop(_Way):
    async def host(self, work: Coroutine[Any, Any, T]) -> T:
        return await asyncio.wrap_future(self.sent(work))

    async def run(self, fn: Callable[..., Any], args: tuple[Any, ...], timeout_s: float | None) -> Any:
        async with asyncio.timeout(timeout_s):
            output = fn(*args) if is_async(fn) else await asyncio.wrap_future(self.calls._threads.beside(functools.partial(fn, *args)))
            return await output if inspect.isawaitable(output) else output

    async def future(self, done: concurrent.futures.Future[T]) -> T:
        return await asyncio.wrap_future(done)


class _Blocking(_Way):
    """Every `await` is over at once, because it blocks."""

    async def host(self, work: Coroutine[Any, Any, T]) -> T:
        return await self.future(self.sent(work))

    async def run(self, fn: Callable[..., Any], args: tuple[Any, ...], timeout_s: float | None) -> Any:
        until = None if timeout_s is None else time.monotonic() + timeout_s
        output = (
            fn(*args) if until is None or is_async(fn) else self._in_time(self.calls._threads.beside(functools.partial(fn, *args)), until)
        )
        return self._in_time(self.sent(_awaited(output)), until) if inspect.isawaitable(output) else output

    async def future(self, done: concurrent.futures.Future[T]) -> T:
        return self._in_time(done, None)

    def _in_time(self, done: concurrent.futures.Future[T], until: float | None) -> T:
        try:
            return done.result(None if until is None else max(0.0, until - time.monotonic()))
        except concurrent.futures.CancelledError:
            raise AttemptOver from None
        except TimeoutError:
            done.cancel()
            raise


async def _awaited(work: Awaitable[T]) -> T:
    return await work


async def _forever() -> None:
    await asyncio.get_running_loop().create_future()


def _at_once(work: Coroutine[Any, Any, T]) -> T:
    """The result of a coroutine that never waits."""
    try:
        work.send(None)
    except StopIteration as done:
        found: T = done.value
        return found
    work.close()
    raise RuntimeError("a call of a plain step has waited on an event loop")


# --- what a call is known by -------------------------------------------------------------------------------------------------


def _name_of(fn: Callable[..., Any]) -> str:
    plain = inspect.unwrap(fn)
    name = str(getattr(plain, "__qualname__", ""))
    if not inspect.isroutine(plain) or inspect.ismethod(plain) or getattr(plain, "__closure__", None) or "<lambda>" in name:
        raise TypeError(
            f"ctx.call cannot tell {fn!r:.100} from others of its kind after a restart: pass name=, and all that it depends on as arguments"
        )
    return f"{plain.__module__}.{name}"


def _checked_question(text: str, options: Sequence[str], form: AnswerForm | None, default: str | None, within_s: float | None) -> Question:
    options = (options,) if isinstance(options, str) else tuple(options)
    if not all(isinstance(one, str) and 0 < len(one) <= _TEXT_CHARS_MAX for one in (text, *options)) or len(options) > _OPTIONS_MAX:
        raise TypeError(f"ctx.ask takes a question and up to {_OPTIONS_MAX} options, each a text of 1 to {_TEXT_CHARS_MAX} characters")
    if (default is None) is not (within_s is None) or (options and default is not None and default not in options):
        raise TypeError("ctx.ask takes default= together with within_s=, the time after which it counts; it must be one of the options")
    if form is not None and options:
        raise TypeError("ctx.ask takes options= or schema=, not both")
    if form is not None and default is not None:
        try:
            form.read(default)
        except ValueError as error:
            raise TypeError(f"ctx.ask: default={default!r:.100} does not have the form of schema=: {error}") from None
    until = 0.0 if within_s is None else time.time() + within_s
    shape = "" if form is None else form.schema
    return Question(plain_text(text), tuple(map(plain_text, options)), plain_text(default or ""), until, shape)


def _checked_name(name: str) -> str:
    if not isinstance(name, str) or not name or len(name) > _NAME_CHARS_MAX or not name.isprintable():
        raise TypeError(f"the name of a call is 1 to {_NAME_CHARS_MAX} printable characters, not {name!r:.300}")
    return plain_text(name)


def _digest_of(args: tuple[Any, ...], name: str) -> bytes:
    try:
        return digest(_ARGUMENTS.encode(args))
    except OutputNotEncodable as error:
        place = str(error).replace("output", "args", 1)
        raise OutputNotEncodable(
            f"call {name!r}: {place}. Pass only arguments that identify the call; bind the rest in a function, with name=",
            field=error.field,
        ) from None


def _marks_of(args: tuple[Any, ...]) -> bytes:
    """Enough of the arguments to find the first one that differs from those of another call. If none of these does, the last one does."""
    return b"".join(zlib.crc32(_ARGUMENTS.encode(one)).to_bytes(4)[:_MARK_BYTES] for one in args[:-1][:_MARKS_MAX])


def _first_difference(one: bytes, other: bytes) -> int:
    """Which argument it is, from 1."""
    marks = zip(one[_DIGEST_BYTES:], other[_DIGEST_BYTES:], strict=False)
    same = next((place for place, (a, b) in enumerate(marks) if a != b), min(len(one), len(other)) - _DIGEST_BYTES)
    return same // _MARK_BYTES + 1


@functools.lru_cache(maxsize=1_024)
def _known_type(fn: Callable[..., Any]) -> OutputType:
    return OutputType(fn)


def _type_of(fn: Callable[..., Any]) -> OutputType:
    """What a function declares that it returns. Closures are not remembered: they may hold a lot, and there may be many."""
    is_plain = inspect.isfunction(fn) and fn.__closure__ is None
    return _known_type(fn) if is_plain else OutputType(fn)


# --- how it ended ------------------------------------------------------------------------------------------------------------


def _ended(
    made: InnerCall,
    began: float,
    *,
    data: bytes | None = None,
    error: AgentRaftError | None = None,
    stage: Any = "ended",
    verifier: str = "",
    used: Cost = FREE,
) -> InnerCall:
    info = None if error is None else ErrorInfo(type(error).__name__, str(error), error.fields)
    return InnerCall(made.id, made.kind, stage, made.name, made.arguments, data, info, verifier, time.perf_counter() - began, used=used)


def _failure(name: str, error: Exception) -> CallFailed:
    if isinstance(error, CallRejected):
        return error
    return CallFailed(f"{name!r} failed: {described(error)}", call=name, kind=type(error).__name__)


def _rejected(name: str, verdict: VerificationResult) -> CallRejected:
    why = verdict.reasoning or verdict.hint or str(verdict.error_type)
    said = {VerdictKind.REJECT: "rejects", VerdictKind.ABSTAIN: "cannot judge"}.get(
        verdict.kind or VerdictKind.REJECT, "did not answer about"
    )
    return CallRejected(
        f"{verdict.verifier} {said} what {name!r} returned: {why}",
        call=name,
        kind=CallRejected.__name__,
        error_type=verdict.error_type.value,
        hint=verdict.hint or "",
    )


_SCHEMA_CHARS_MAX = 4_000


class AnswerForm:
    """The form of an answer: ``int``, a date, an Enum, a dataclass, a pydantic model ... Raises TypeError for what is no type of data."""

    def __init__(self, kind: Any) -> None:
        from pydantic import PydanticUserError, TypeAdapter  # noqa: PLC0415 - every actor would start a tenth of a second later

        try:
            self._adapter = TypeAdapter(kind)
            schema = json.dumps(self._adapter.json_schema())
        except PydanticUserError as error:
            raise TypeError(f"people cannot answer with {kind!r:.100}, which is no type of data: {error.message}") from None
        self.schema = schema if len(schema) <= _SCHEMA_CHARS_MAX else "{}"  # for clients that show the question

    def read(self, answer: str) -> Any:
        """The value of a text: JSON, or as one writes a number, a date or one of several words.

        Raises ValueError with what is wrong with it.
        """
        from pydantic import ValidationError  # noqa: PLC0415

        try:
            return self._adapter.validate_strings(answer)
        except ValidationError as error:
            as_text = error
        try:
            return self._adapter.validate_json(answer)
        except ValidationError as as_json:
            first = (as_json if answer.lstrip()[:1] in ("{", "[") else as_text).errors(include_url=False)[0]
        raise ValueError(": ".join([*filter(None, [".".join(map(str, first["loc"]))]), first["msg"]]))
