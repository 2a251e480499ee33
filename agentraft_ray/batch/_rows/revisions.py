"""The rules by which an input or a request changes one row. They read no other row."""

from msgspec.structs import replace

from agentraft_ray._batch_table.counters import NOTHING
from agentraft_ray._batch_table.entry import Correction, Entry, Redo
from agentraft_ray._batch_table.right_answers import Supplied
from agentraft_ray._core.protocol.data.values import TaskRecord
from agentraft_ray.batch._reading.input import InputRow
from agentraft_ray.batch._rows.outcomes import GONE, as_withdrawn

_MAX_DUPLICATES = 256


def register_row(old: Entry | None, row: InputRow, position: int) -> Entry:
    """Return the entry for a row that a driver is about to run. A new row gets `position`."""
    if old is None or not (old.has_run or old.status == "cancelled"):
        entry = Entry(
            position=position if old is None else old.position,
            id=row.id,
            key=row.key,
            content=row.content,
            status="failed" if row.task is None else "pending",
            cause=row.cause,
            reason=row.reason,
            answer=row.answer,
            claim=None if old is None else old.claim,
            duplicates=() if old is None else old.duplicates,
            locations=() if row.task is None else row.task.locations,
            rejected_task=row.rejected_task,
            label=row.label if old is None else old.label,
            rank=None if old is None else old.rank,
            supplied={} if old is None else old.supplied,
        )
        if old is not None:  # Another driver may have started the row, and still create its run.
            entry = replace(entry, version=old.version, code=old.code)
        if old is not None and (old.replies or old.prepaid != NOTHING):
            paid = old.prepaid
            entry = replace(entry, replies=old.replies, prepaid=paid, cost=paid, charged=paid)
        return record_place(entry, row)
    if old.correction is not None and old.correction.task is not None:
        return old
    # Corrections were applied before, so other content is a duplicate id.
    return record_input_change(old, replace(row, task=None))


def record_place(entry: Entry, row: InputRow) -> Entry:
    """Return an entry with the row's place in a complete input. Other inputs move no row."""
    if row.rank is None:
        return entry
    return replace(entry, rank=None if row.rank == entry.position else row.rank, label=row.label)


def record_input_change(entry: Entry, row: InputRow) -> Entry:
    """Return an entry that records how the latest input differs from the input of its run."""
    entry = _mark_returned(entry)
    known = entry.correction
    redo = entry.redo
    if row.narrowing is not None and row.narrowing.content == entry.content:
        dropped = tuple(name for name in entry.dropped if name not in row.narrowing.restored)
        entry = replace(
            entry,
            content=row.content,
            dropped=dropped + row.narrowing.columns,
            supplied=_for_content(entry, row.content),
        )
    if entry.status == "pending" and not entry.has_run and entry.content != row.content:
        # A driver that holds the earlier input can then no longer start the row.
        entry = replace(entry, content=row.content)
    if not entry.has_run or entry.content == row.content:
        if entry.has_run and row.task is not None:
            entry = replace(entry, moved=row.task if _needs_task(entry, row.task) else None)
        grades = entry.grades if row.answer == entry.answer else None
        entry = replace(entry, correction=None, answer=row.answer, grades=grades)
        return _dequeue(entry) if redo and redo.origin == "input" else entry
    if redo and (known is None or known.content != row.content):
        redo = replace(redo, is_named=False)  # The user selected the row with another input.
    return replace(entry, correction=Correction(row.content, row.task, row.answer), redo=redo)


def _for_content(entry: Entry, content: bytes) -> dict[str, Supplied]:
    """Return the answers of a row whose input has a new digest, because it has lost columns."""
    return {
        step: replace(known, content=content)
        for step, known in entry.supplied.items()
        if known.content == entry.content
    }


def mark_gone(entry: Entry) -> Entry:
    """Return the entry of a row that a complete input lacks. Its unfinished run is withdrawn."""
    if entry.is_gone:  # The user may have retried it by id since.
        return entry
    is_stopped = entry.status == "pending" and entry.redo and entry.redo.origin == "budget"
    entry = _dequeue(replace(entry, is_gone=True))
    if entry.status in ("succeeded", "cancelled") or entry.is_invalid:
        return entry
    return as_withdrawn(replace(entry, left_as="pending" if is_stopped else entry.status))


def _undo_withdrawal(entry: Entry) -> Entry:
    """Return an entry whose run may continue again."""
    if entry.left_as is not None and entry.cause == GONE:
        # A driver resumes such a row, and records its wait.
        status = "waiting" if entry.log_index and not entry.redo else entry.left_as
        entry = replace(entry, status=status, cause="", cause_kind="", reason="")
    return replace(entry, left_as=None)


def _mark_returned(entry: Entry) -> Entry:
    """Return the entry of a row that the input has. A run that has failed meanwhile is retried."""
    if not entry.is_gone:
        return entry
    is_interrupted = entry.status == "failed" and entry.left_as not in (None, "failed")
    entry = _undo_withdrawal(replace(entry, is_gone=False))
    return replace(entry, status="pending", redo=Redo(origin="return")) if is_interrupted else entry


def may_store_same_task(entry: Entry) -> bool:
    """Return False if a row needs no task from an input with the same content and no files."""
    return bool(entry.locations or entry.dropped or entry.moved or entry.correction)


def _needs_task(entry: Entry, task: TaskRecord) -> bool:
    """Return True if the next run of an unchanged row must receive its latest task."""
    if not entry.dropped:
        return task.locations != entry.locations
    # A task with fewer columns repeats every step, but a dropped column may have caused a failure.
    has_failed = (entry.redo or entry).status == "failed"
    may_restart = has_failed and not (entry.has_effects or entry.decided or entry.is_undecided)
    return may_restart or not {*task.locations} <= {*entry.locations}


def claim_for_job(entry: Entry, row: InputRow, job: str) -> Entry:
    """Return an entry that records the first content from a job, except for a known duplicate."""
    is_duplicate = row.content != entry.content and row.content in entry.duplicates
    is_claimed = entry.claim is not None and entry.claim[0] == job
    return entry if is_duplicate or is_claimed else replace(entry, claim=(job, row.content))


def with_duplicate(entry: Entry, row: InputRow) -> Entry:
    """Return an entry that records a duplicate, so that no later job takes it for a correction."""
    contents = dict.fromkeys([*entry.duplicates, row.content])
    return replace(entry, duplicates=tuple(contents)[:_MAX_DUPLICATES])


def queue_rerun(entry: Entry, request: Redo | None, version: str) -> Entry:
    """Return an entry that is queued if it must run again. `request` is set if it is selected."""
    redo = request or entry.redo
    if is_held(entry, redo):
        return _dequeue(entry)
    if entry.left_as is not None:
        if request is None or not entry.has_run:
            return entry
        entry = _undo_withdrawal(entry)
    if not entry.has_run:
        is_revived = request is not None and entry.status == "cancelled"
        return replace(entry, status="pending", cause="", reason="") if is_revived else entry
    if entry.redo is not None:
        return entry
    if request is None and entry.has_missed_move:
        request = Redo(origin="move")
    is_current = entry.status == "succeeded" and not entry.is_stale(version)
    is_needed = request is not None and (request.step or request.has_undone or not is_current)
    if entry.correction is None and not is_needed:
        return entry
    discards = entry.status == "waiting" and entry.cause_kind in ("approval", "answer")
    redo = replace(request or Redo(origin="input"), status=entry.status, discards=discards)
    return replace(entry, status="pending", redo=redo)


def is_held(entry: Entry, redo: Redo | None) -> bool:
    """Return True if a row may not run again for this request, or without any request."""
    if entry.correction is not None and entry.correction.task is None:
        return True
    if redo is not None and redo.is_named:
        return False
    is_cancelled = entry.status == "cancelled" and redo is None
    return entry.is_gone or (entry.input_changed and (entry.has_effects or is_cancelled))


def _dequeue(entry: Entry) -> Entry:
    if entry.redo is None or entry.status != "pending":
        return entry
    return replace(entry, status=entry.redo.status, redo=None)


def cancel_entry(entry: Entry) -> Entry:
    """Return the entry after cancellation. Cancelling a retry restores the previous status."""
    if entry.left_as == "pending" and not entry.has_run:
        entry = _undo_withdrawal(entry)
    redo = entry.redo
    if entry.status != "pending" or (redo is not None and redo.origin != "budget"):
        return _dequeue(entry)
    when = "before it started" if redo is None else "after the batch's budget stopped it"
    reason = f"The row was cancelled {when}."
    return replace(entry, status="cancelled", cause="RunCancelled", reason=reason, redo=None)
