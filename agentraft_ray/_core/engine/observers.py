"""Observers of a run: live and replayed events, and mirroring to a user's checkpoint store."""

import asyncio
import inspect
import logging
import sys
import time
from collections import OrderedDict, deque
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence

import msgspec

from agentraft_ray._core.log.outputs import RunOutputs
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import Announce
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import (
    OwnerClaimed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
)
from agentraft_ray._core.protocol.state.announce import announcements
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.blocking import is_cancellation_or_exit
from agentraft_ray.checkpoint.base import Checkpoint, CheckpointStore
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    LogRewound,
)
from agentraft_ray.events import Event, event_of, verdict_of

_MIRROR_WAIT_S = 5.0  # the time limit for mirroring one append to a user's checkpoint store


_log = logging.getLogger("agentraft_ray")

EventHook = Callable[[Event], Awaitable[None] | None]


class EventSink:
    """A sink that calls a hook with every event.

    An async hook runs concurrently with the run, and `flush` waits for it.
    """

    def __init__(self, hook: EventHook) -> None:
        self._hook = hook
        self._tail: asyncio.Task[None] | None = None

    def put(self, event: Event) -> None:
        """Pass one event to the hook."""
        try:
            waiting = self._hook(event)
        except BaseException as error:  # noqa: BLE001 - user code may raise anything
            _report(error, event)
            return
        if inspect.isawaitable(waiting):
            self._tail = asyncio.ensure_future(_after(self._tail, waiting, event))

    async def flush(self) -> None:
        """Wait until the hook has handled every event."""
        if self._tail is not None:
            await self._tail


_BEFORE_ALL = (-1, -1)
_FIRST_CLAIM = 2  # The number of records in a log that ends with its first claim.


class EventSequencer:
    """A sequencer that sends a run's events to a hook once and in order, across owner changes.

    A manager sends live events from some log position on. Earlier events that the hook has not
    received are read from the log first.
    """

    def __init__(self, logs: RunLogs, run_id: str, plan: Plan, hook: EventHook) -> None:
        self._logs = logs
        self._run_id = run_id
        # This is replaced by the plan in the log, which may differ for a finished run.
        self._plan = plan
        self._sink = EventSink(hook)
        self._began_at = time.time()
        self._last = _BEFORE_ALL  # (position, n) of the last event that derives from the log
        # Live events, and log positions to catch up to.
        self._backlog: deque[Announce | int] = deque()
        self._reader: asyncio.Task[None] | None = None
        self._is_attached = False

    def on_attached(self, index: int, admitted: RunState | None = None) -> None:
        """Start accepting live events from log position `index`.

        `admitted` is the state of a new run, whose log need not be read.
        """
        self._is_attached = True
        if admitted is not None and self._last == _BEFORE_ALL and self._reader is None:
            self._put(Announce("run_start", -1, 0, 0, 0, at=admitted.admitted_at))
            return
        self._backlog.append(index)
        if self._reader is None:
            self._reader = asyncio.get_running_loop().create_task(self._drain_backlog())

    def event(self, announce: Announce) -> None:
        """Send a live event. Events before `on_attached` are later read from the log instead."""
        if self._reader is not None:
            self._backlog.append(announce)
        elif self._is_attached:
            self._put(announce)

    async def flush(self) -> None:
        """Wait until the hook has handled every event."""
        if self._reader is not None:
            await self._reader
        await self._sink.flush()

    def cancel(self) -> None:
        """Stop reading the log."""
        if self._reader is not None:
            self._reader.cancel()

    async def _drain_backlog(self) -> None:
        try:
            while self._backlog:
                entry = self._backlog.popleft()
                if isinstance(entry, int):
                    await self._catch_up(entry)
                else:
                    self._put(entry)
        finally:
            self._reader = None

    def _put(self, announce: Announce) -> None:
        if announce.position >= 0:
            if (announce.position, announce.n) <= self._last:
                return
            self._last = (announce.position, announce.n)
        self._sink.put(event_of(self._run_id, self._plan, announce))

    async def _catch_up(self, index: int) -> None:
        """Send the missed events before log position `index`.

        A new observer of an unfinished run starts where the run's latest owner took over.
        """
        missed: list[Announce] = []
        is_new = self._last == _BEFORE_ALL
        start = None
        try:
            async for state, record in self._logs.replay(self._run_id):
                if state.index > index:
                    break
                self._plan = state.plan
                if (
                    is_new
                    and type(record) is OwnerClaimed
                    and state.index > _FIRST_CLAIM
                    and state.admitted_at < self._began_at
                ):
                    start = (
                        state.index - 1,
                        Announce(
                            "run_start", -1, 0, detail=describe_resume(state), at=state.admitted_at
                        ),
                    )
                elif type(record) is RunFinished:
                    start = None
                if state.index > self._last[0]:
                    missed += announcements_of(state, record)
        except AgentRaftError as error:
            _log.warning(
                "run %s: its earlier events could not be read from its log: %s",
                self._run_id,
                error,
                extra={"run_id": self._run_id},
            )
        if start is not None:
            self._put(start[1])
            self._last = (start[0], -1)
        for announce in missed:
            self._put(announce)
        # The log is shorter than before if the store has lost records.
        self._last = min(self._last, (index - 1, sys.maxsize))


def announcements_of(state: RunState, record: Record) -> list[Announce]:
    """Return the events for `record`, which was the last record applied to `state`.

    The events are the same whether the record is new or is read from the log.
    """
    announced = announcements(state, record, state.index - 1)
    if announced and isinstance(record, OwnerClaimed):
        return [msgspec.structs.replace(announced[0], detail=describe_resume(state))]
    return announced


def describe_resume(state: RunState) -> str:
    """Describe the checkpoint from which a run resumes."""
    return f"resumed from checkpoint {state.committed} of {state.plan.size}"


async def _after(
    earlier: asyncio.Task[None] | None, waiting: Awaitable[None], event: Event
) -> None:
    if earlier is not None:
        await earlier
    try:
        await waiting
    except BaseException as error:  # noqa: BLE001 - user code may raise anything
        _report(error, event)


def _report(error: BaseException, event: Event) -> None:
    if is_cancellation_or_exit(error):
        raise error
    about = {"run_id": event.run_id, "step": event.step_name or None}
    _log.error(
        "the on_event hook failed on %s of run %s",
        event.type.value,
        event.run_id,
        exc_info=error,
        extra=about,
    )


def parse_event_id(run_id: str, event_id: str | None) -> tuple[int, int]:
    """Parse an event id into (log position, ordinal), or return (-1, -1) for None.

    Raises:
        InvalidConfig: The id does not belong to an event of this run.
    """
    if event_id is None:
        return -1, -1
    run, _, location = event_id.partition(":")
    position, _, n = location.partition(":")
    if run != run_id or not _is_number(position) or not _is_number(n):
        raise InvalidConfig(
            f"the event id must belong to run {run_id!r}, got {event_id!r}. Pass Event.id "
            "unchanged."
        )
    return int(position), int(n)


def events_after(state: RunState, record: Record, location: tuple[int, int]) -> list[Event]:
    """Return the events for `record` that follow `location`, a (log position, ordinal) pair."""
    announced = [
        announce
        for announce in announcements_of(state, record)
        if (announce.position, announce.n) > location
    ]
    return [event_of(state.run_id, state.plan, announce) for announce in announced]


async def logged_events(logs: RunLogs, run_id: str, after: str | None) -> AsyncIterator[Event]:
    """Yield the run's events after the one with the id `after`, or all events if it is None.

    Raises:
        RunNotFound: The run does not exist.
        RunExpired: The run's log has expired.
        InvalidConfig: `after` is not an event id of this run.
        LogRewound: The log no longer contains that event.
    """
    location = parse_event_id(run_id, after)
    index = 0
    async for state, record in logs.replay(run_id):
        index = state.index
        for event in events_after(state, record, location):
            yield event
    if location[0] >= index:
        raise rewound_before(run_id, after, index)


def rewound_before(run_id: str, after: str | None, index: int) -> LogRewound:
    """Return the error for an event whose record is no longer in the log."""
    position = parse_event_id(run_id, after)[0]
    return LogRewound(
        f"run {run_id}: event {after} derives from record {position}, but the log has only "
        f"{index} records. The store has lost records.",
        run_id=run_id,
        acknowledged=position + 1,
        found=index,
    )


def _is_number(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 18


# The number of runs that a mirror tracks; an evicted run is copied again.
_MAX_FOLLOWED_RUNS = 10_000
_NEW_RECORDS = 2  # A run without progress has only its submission and its first claim.


class Mirror:
    """A write-only copy of a run's commits in a user's checkpoint store.

    Errors and five-second timeouts of that store are logged and do not affect the run. The
    checkpoint store may outlive the log, so any data that it holds for a new run is from an earlier
    run with the same id, and is deleted.
    """

    def __init__(self, store: CheckpointStore) -> None:
        self._store = store
        self._followed: OrderedDict[str, None] = OrderedDict()

    async def follow(
        self, state: RunState, outputs: RunOutputs, first: int, records: Sequence[Record]
    ) -> None:
        """Mirror the commits and rollbacks that are now in the log, from position `first` on."""
        try:
            async with asyncio.timeout(_MIRROR_WAIT_S):
                if state.run_id not in self._followed:
                    await self._initialize(state, outputs, first)
                await self._repeat(state, outputs, first, records)
        except Exception:  # noqa: BLE001 - user code may raise anything
            self._followed.pop(state.run_id, None)  # The next append copies all missed commits.
            subject = type(self._store).__name__
            run_id = state.run_id
            _log.exception(
                "the checkpoint store %s failed to mirror run %s",
                subject,
                run_id,
                extra={"run_id": run_id},
            )

    async def _initialize(self, state: RunState, outputs: RunOutputs, first: int) -> None:
        """Replace the run's data in the checkpoint store with its commits before `first`.

        `first` is a log position. Earlier commits exist only if the run is a fork or this mirror is
        no longer tracking it.
        """
        await self._store.clear(state.run_id)
        if first > _NEW_RECORDS:
            for step in range(state.plan.size):
                if state.is_committed(step) and state.position(step) < first:
                    record = await outputs.fetch_record(state.position(step))
                    await self._save(state, outputs, record)
        self._followed[state.run_id] = None
        if len(self._followed) > _MAX_FOLLOWED_RUNS:
            self._followed.popitem(last=False)

    async def _repeat(
        self, state: RunState, outputs: RunOutputs, first: int, records: Sequence[Record]
    ) -> None:
        for position, record in enumerate(records, first):
            if isinstance(record, StepCommitted):
                await self._save(state, outputs, record)
            elif isinstance(record, RolledBack):
                # This call removes all later steps, so the commits of parallel branches that
                # survive the rollback are saved again.
                await self._store.rollback_to(state.run_id, record.suspect - 1)
                for step in range(record.suspect, state.plan.size):
                    if state.is_committed(step) and state.position(step) < position:
                        await self._save(
                            state, outputs, await outputs.fetch_record(state.position(step))
                        )

    async def _save(self, state: RunState, outputs: RunOutputs, record: StepCommitted) -> None:
        certificate = record.certificate
        step = certificate.step
        output = outputs.decode(step, await outputs.fetch_payload(record.output))
        verdict = verdict_of(certificate).to_dict()
        name = state.plan.name(step)
        await self._store.save(
            Checkpoint(state.run_id, step, name, output, certificate.attempt, verdict, record.at)
        )
