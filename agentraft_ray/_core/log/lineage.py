"""The effect ledger of a lineage: a run and the forks that share its idempotency keys.

The ledger consists of the effect records in the logs of these runs. A table in the store lists the
runs, and has a term that increases whenever another run gains the right to start effects.

- A run first takes a term, and then copies the effects of the other logs to its own.
- An effect first records its start, and then checks that the term has not changed.

In any order of these operations, either the effect does not run or the next run finds its start.
A parent stops the effects of a child run and its descendants in the same way. A run has no table
until it is forked or stopped, or its task is corrected or leaves its batch.
"""

import contextlib
from collections.abc import Iterable
from functools import partial
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.log.batch_fields import BatchFields
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue, retry_during_outage
from agentraft_ray._core.log.traces import CallReader
from agentraft_ray._core.protocol.data.calls import ORPHANED
from agentraft_ray._core.protocol.data.messages import LedgerView
from agentraft_ray._core.protocol.data.plan import Plan
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray._core.protocol.state.run_state import RunState, digest_of_task
from agentraft_ray._util.identity import is_batch_run
from agentraft_ray.checkpoint._holds import lineage_table, watch_lineage
from agentraft_ray.errors import RunExpired, RunNotFound, StoreError
from agentraft_ray.taxonomy import FREE

_MAX_CONFLICTS = 100

CORRECTED = "a corrected input"
"""The sentinel value of `LedgerView.replaced_by` for a run whose task is outdated."""

WITHDRAWN = "a deleted row"
"""The sentinel value of `LedgerView.replaced_by` for a run that `is_withdrawn`."""


class _Lineage(msgspec.Struct):
    """The content of a lineage's table.

    Attributes:
        admitted_at: When the first run was created, or 0 if that is unknown. A later run can have
            the same id once the first has expired.
        origins: The origin of each fork, oldest fork first.
        holder: The run that has taken the current term, or "".
        unread: For each run, the runs that may have effects that it was not created with.
        task: The digest of the task that a run must have to start effects, or None for any task.
        stopped: The child runs that must not start effects, each with the parent that has stopped
            it and the length of that parent's log.
        has_left: Whether the lineage's batch row has ever left its input. See `is_withdrawn`.
    """

    admitted_at: float = 0.0
    origins: dict[str, str] = {}
    term: int = 0
    holder: str = ""
    unread: dict[str, set[str]] = {}
    task: bytes | None = None
    stopped: dict[str, tuple[str, int]] = {}
    has_left: bool = False

    def add(self, origin: str, fork_id: str) -> None:
        self.unread[fork_id] = {*self.unread.setdefault(origin, set()), origin}
        self.origins[fork_id] = origin
        self.holder = ""
        self.term += 1

    def excludes(self, task: TaskRecord) -> bool:
        return self.task is not None and self.task != digest_of_task(task)


class _Table:
    """The table of a lineage, as of its latest read or write."""

    def __init__(self, logs: RunLogs, run_id: str, keys_of: str, admitted_at: float) -> None:
        self.root = keys_of or run_id
        self._value = StoredValue(logs, lineage_table(self.root), "lineage", _Lineage)
        self._admitted_at = 0.0 if keys_of else admitted_at

    @classmethod
    def of(cls, logs: RunLogs, state: RunState) -> _Table:
        return cls(logs, state.run_id, state.keys_of, state.admitted_at)

    async def read(self) -> _Lineage:
        lineage = await self._value.read()
        if lineage and (not self._admitted_at or lineage.admitted_at in (0.0, self._admitted_at)):
            return lineage
        return _Lineage(self._admitted_at)

    async def write(self, lineage: _Lineage) -> bool:
        """Replace the content, or return False if it has changed in the meantime."""
        return await self._value.write(lineage)

    def contention(self) -> StoreError:
        return StoreError(f"run {self.root!r} is being forked by too many processes. Try again.")


async def add_fork(logs: RunLogs, origin: RunState, fork_id: str) -> None:
    """Make a fork of `origin` the only run of its lineage that may start effects."""
    table = _Table.of(logs, origin)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        if fork_id in lineage.origins:
            return
        lineage.add(origin.run_id, fork_id)
        if await table.write(lineage):
            # If the origin has not advanced, the fork copies all its effects and can outlive it.
            if (await logs.meta(origin.run_id)).head == origin.head:
                lineage.unread[fork_id] = lineage.unread[origin.run_id]
                await table.write(lineage)
            return
    raise table.contention()


async def list_forks(logs: RunLogs, root: str, admitted_at: float) -> list[str]:
    """Return the forks in the lineage of a run. `admitted_at` is 0 if it is unknown."""
    return list((await _Table(logs, root, "", admitted_at).read()).origins)


async def add_successor(
    logs: RunLogs, root: str, origin: str, run_id: str, *, is_read: bool
) -> None:
    """Make a new run replace an expired run. `is_read` means that the latter had no effects."""
    table = _Table(logs, root, "", 0.0)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        if run_id in lineage.origins:
            return
        lineage.add(origin, run_id)
        if is_read:
            lineage.unread[run_id].discard(origin)
        if await table.write(lineage):
            return
    raise table.contention()


async def require_task(
    logs: RunLogs, root: str, task: TaskRecord | None, *, if_restricted: bool = False
) -> None:
    """Allow effects only to those runs of a lineage that have this task, or with None to no run.

    With `if_restricted`, a lineage that allows any task is left unchanged.
    """
    table = _Table(logs, root, "", 0.0)
    wanted = b"" if task is None else digest_of_task(task)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        if lineage.task == wanted or (if_restricted and lineage.task is None):
            return
        await watch_lineage(logs.store, root)
        lineage.task = wanted
        lineage.term = lineage.term + 1
        if await table.write(lineage):
            return
    raise table.contention()


async def note_leaving(logs: RunLogs, root: str) -> None:
    """Make the runs of a batch row read that row before they continue. See `is_withdrawn`."""
    table = _Table(logs, root, "", 0.0)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        if lineage.has_left:
            return
        await watch_lineage(logs.store, root)
        lineage.has_left = True
        if await table.write(lineage):
            return
    raise table.contention()


async def is_withdrawn(logs: RunLogs, run_id: str) -> bool:
    """Return True if a run belongs to a batch row that has left its input, and must not continue.

    The row alone decides, so one write withdraws or restores all its runs and their children.
    """
    if not is_batch_run(run_id):
        return False
    root = ".".join(run_id.split(".")[:2])
    return await _is_withdrawn(logs, root, await _Table(logs, root, "", 0.0).read())


async def _is_withdrawn(logs: RunLogs, root: str, lineage: _Lineage) -> bool:
    name, _, key = root.partition(".")
    return lineage.has_left and await BatchFields(logs, name).is_withdrawn(key)


async def _find_table(logs: RunLogs, run_id: str) -> _Table:
    """Return the table of a run's lineage. A run that does not exist yet starts its own."""
    with contextlib.suppress(RunNotFound, RunExpired):
        first = await logs.first_record(run_id)
        return _Table(logs, run_id, first.keys_of, first.at)
    return _Table(logs, run_id, "", 0.0)


async def list_lineage(logs: RunLogs, run_id: str) -> list[str]:
    """Return the runs that share their effects with a run, including that run, oldest first."""
    table = await _find_table(logs, run_id)
    return [*dict.fromkeys([table.root, *(await table.read()).origins, run_id])]


async def is_superseded(logs: RunLogs, run_id: str) -> bool:
    """Return True if a fork has replaced a run."""
    lineage = await (await _find_table(logs, run_id)).read()
    return bool(lineage.origins) and await _active_run(logs, lineage) != run_id


async def is_stopped(logs: RunLogs, child: str, keys_of: str | None = None) -> bool:
    """Return True if `forbid_effects` holds for a child run. Its `keys_of` saves one read."""
    table = await _find_table(logs, child) if keys_of is None else _Table(logs, child, keys_of, 0.0)
    return child in (await table.read()).stopped


async def forbid_effects(logs: RunLogs, child: str, parent: str, position: int) -> None:
    """Keep a child run and its descendants from starting effects. See `stop_children`."""
    table = await _find_table(logs, child)
    await watch_lineage(logs.store, table.root)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        by, since = lineage.stopped.get(child, ("", 0))
        lineage.stopped[child] = parent, max(position, since if by == parent else 0)
        if await table.write(lineage):
            return
    raise table.contention()


async def allow_effects(logs: RunLogs, child: str, parent: str, position: int) -> None:
    """End `forbid_effects`, unless the parent's request at `position` has preceded it."""
    table = await _find_table(logs, child)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        stop = lineage.stopped.pop(child, None)
        is_outdated = stop is not None and stop[0] == parent and position < stop[1]
        if stop is None or is_outdated or await table.write(lineage):
            return
    raise table.contention()


async def view_ledger(logs: RunLogs, state: RunState, *, reads_logs: bool) -> LedgerView:
    """Return whether a run may start effects and, if `reads_logs` is set, the effects it lacks."""
    return await retry_during_outage(partial(_view, logs, state, reads_logs=reads_logs))


async def _view(logs: RunLogs, state: RunState, *, reads_logs: bool) -> LedgerView:
    table = _Table.of(logs, state)
    run_id = state.run_id
    replaced_by, stopped = await _check_ancestors(logs, {table.root, run_id}, state.task.parent)
    ancestors = await logs.ancestors(state.task.parent) if reads_logs else []
    root_task = next((first.task for first in ancestors if not first.task.parent), None)
    for _ in range(_MAX_CONFLICTS):
        lineage = await table.read()
        if stopped or run_id in lineage.stopped:
            return LedgerView(stopped=stopped or run_id)
        if lineage.excludes(state.task):
            replaced_by = CORRECTED
        if await _is_withdrawn(logs, table.root, lineage):
            replaced_by = WITHDRAWN
        if not lineage.origins or not reads_logs:
            lacks = bool(lineage.unread.get(run_id))
            return LedgerView(
                lineage.term,
                replaced_by,
                root_task=root_task,
                may_lack_effects=lacks,
            )
        active = await _active_run(logs, lineage)
        if active == run_id and lineage.holder != run_id:
            if run_id == table.root:  # Its forks will need the effects that it starts now.
                await logs.store.hold_run(run_id)
            lineage.term = lineage.term + 1
            lineage.holder = run_id
            for other in lineage.unread.keys() - {run_id}:
                lineage.unread[other].add(run_id)
            if not await table.write(lineage):
                continue
        others = {
            other: await _read_log(logs, other) for other in lineage.unread if other != run_id
        }
        expired = [other for other in sorted(lineage.unread.get(run_id, ())) if not others[other]]
        return LedgerView(
            lineage.term,
            replaced_by if active == run_id else active,
            await _missing_effects(logs, run_id, filter(None, others.values())),
            tuple(expired),
            root_task,
            undone=tuple(
                decision
                for log in filter(None, others.values())
                for decision in log.state.decisions.on_effects
                if decision.effect and decision.effect.kind == "undone"
            ),
            spent_keys=_most_spent_keys(filter(None, others.values())),
        )
    raise table.contention()


async def _active_run(logs: RunLogs, lineage: _Lineage) -> str:
    """Return the newest fork, or else the closest of its origins that is not cancelled."""
    run_id = next(reversed(lineage.origins))
    while run_id in lineage.origins:
        meta = await logs.store.meta(run_id)
        if meta is not None and meta.outcome != "cancelled":
            break
        run_id = lineage.origins[run_id]
    return run_id


async def fold_ancestors(logs: RunLogs, parent: str) -> list[RunState]:
    """Return the state of `parent` and of its ancestors, or of the forks that have replaced them.

    The list ends early if a log is missing.
    """
    found = []
    with contextlib.suppress(RunNotFound, RunExpired):
        for first in await logs.ancestors(parent):
            lineage = await _Table(logs, first.run, first.keys_of, first.at).read()
            active = await _active_run(logs, lineage) if lineage.origins else first.run
            found.append(await logs.fold(active))
    return found


async def _check_ancestors(logs: RunLogs, child: set[str], parent: str) -> tuple[str, str]:
    """Return the `replaced_by` and `stopped` of a child's `LedgerView` that its ancestors cause.

    A run that has replaced an ancestor counts unless it waits for the child too. `child` has the
    ids of that run and of the first run in its lineage.
    """
    seen = {""}
    while parent not in seen:
        seen.add(parent)
        try:
            first = await logs.first_record(parent)
            table = _Table(logs, parent, first.keys_of, first.at)
            task = first.task
        except RunNotFound, RunExpired:
            table = _Table(logs, parent, "", 0.0)
            task = None
        lineage = await table.read()
        grandparent = task.parent if task else ""
        if lineage.origins and (active := await _active_run(logs, lineage)) != parent:
            log = await _read_log(logs, active)
            if log is None or child.isdisjoint(log.state.awaited_children()):
                return active, ""
            task = log.state.task
            parent = active
        if parent in lineage.stopped:
            return "", parent
        if await _is_withdrawn(logs, table.root, lineage):
            return WITHDRAWN, ""
        if task is not None and lineage.excludes(task):
            return CORRECTED, ""
        child = {table.root, *lineage.origins}
        parent = grandparent
    return "", ""


class _Log(NamedTuple):
    """A run's state, and its records of effects and child runs by position."""

    state: RunState
    records: dict[int, CallRecorded]


async def _read_log(logs: RunLogs, run_id: str) -> _Log | None:
    records: dict[int, CallRecorded] = {}
    state = None
    try:
        async for state, record in logs.replay(run_id):
            if isinstance(record, CallRecorded) and record.is_in_ledger:
                records[state.index - 1] = record
    except RunNotFound, RunExpired:
        return None
    return None if state is None else _Log(state, records)


def _event(record: CallRecorded) -> tuple[bytes, str, float]:
    """Return the properties that a record shares with its copies in other logs."""
    return record.id, record.stage, record.at


def _most_spent_keys(others: Iterable[_Log]) -> dict[bytes, int]:
    counts = (count for log in others for count in log.state.spent_keys.items())
    return dict(sorted(counts))  # The highest count of an effect comes last.


async def _missing_effects(
    logs: RunLogs, run_id: str, others: Iterable[_Log]
) -> tuple[CallRecorded, ...]:
    """Return the latest records of other runs' effects that are new to a run."""
    own = await _read_log(logs, run_id)
    if own is None:
        raise RunNotFound(f"run {run_id!r} has no log in this store.", run_id=run_id)
    latest = [(log, set(log.state.effect_positions)) for log in others]
    seen = set(map(_event, own.records.values()))
    # A record is also outdated if any run has recorded a later event of its effect.
    for log, positions in latest:
        current = {_event(log.records[position]) for position in positions}
        seen |= set(map(_event, log.records.values())) - current
    missing: list[CallRecorded] = []
    for log, positions in latest:
        new = [
            position for position in sorted(positions) if _event(log.records[position]) not in seen
        ]
        for record in await CallReader(logs.store, logs.cipher, log.state.run_id).records(new):
            seen.add(_event(record))
            missing.append(inherit_record(record, log.state, own.state.plan, 0))
    return tuple(missing)


def inherit_record(record: CallRecorded, source: RunState, plan: Plan, at: int) -> CallRecorded:
    """Return a copy of the record of an effect or child run for a run that has another plan.

    If `plan` lacks the record's step, the copy is stored under step `at`.
    """
    step = None if record.lineage == ORPHANED else plan.index_of(source.plan.name(record.step))
    # Without a path, the effect counts as performed but is not part of any journal.
    record = replace(record, cost=FREE, path=b"", is_delivered=False, disproves=False)
    if record.kind == "effect" and not record.is_performed and record.id in source.effects:
        record = replace(record, first_at=source.effects[record.id].first_at)
    if step is None:
        return replace(record, step=at, lineage=ORPHANED)
    return replace(record, step=step)
