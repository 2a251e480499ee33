"""The writes of an erasure. Its scope is stored first, and every later write is idempotent."""

import contextlib
import hmac
from collections.abc import Awaitable, Callable
from functools import partial

from msgspec import msgpack

from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, Transaction, audit_field
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray._core.log.wait_index import parse_cursor
from agentraft_ray._util.identity import check_run_ids
from agentraft_ray.checkpoint._holds import lineage_table
from agentraft_ray.checkpoint._run_store import ERASED, RunMeta, RunStore
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX
from agentraft_ray.checkpoint.base import CheckpointStore
from agentraft_ray.client._erasure.report import EraseReport
from agentraft_ray.client._erasure.scope import ErasureScope, ErasureTarget, RunGraph, evaluation_of
from agentraft_ray.client._provider_jobs import copies_in_jobs, discard_jobs
from agentraft_ray.errors import (
    AgentRaftError,
    ArchiveFileMissing,
    BatchNotFound,
    InvalidConfig,
    KeyMismatch,
    LogCorrupted,
    RunNotFound,
    StoreError,
)

_Cancel = Callable[[str], Awaitable[object]]

_DONE_TTL_S = 24 * 3600  # How long a completed erasure can be repeated if its target is gone.
_JOBS_TTL_S = 30 * 24 * 3600  # How long it can be repeated if a provider still has a job.
_MAX_LISTED = 10
_ALWAYS_REMAINING = (
    "The ids of the runs and the names of the batches, which stay reserved.",
    "Exports, reports, case files, files that steps used, and evaluations in other stores.",
    "Backups, earlier versions of S3 objects, and the memory of running processes.",
    "Data sent to models, tools, logs, telemetry or your own checkpoint store.",
    "Models trained on the data, with their checkpoints and the digests of their training rows.",
    "The reasoning of a shadow verifier, which the cluster keeps until it shuts down.",
)


async def erase(
    logs: RunLogs, cancel: _Cancel, target: ErasureTarget, *, dry_run: bool
) -> EraseReport:
    """Erase a target. See `Client.erase`."""
    names = [name for name in (target.run_id, target.batch, target.evaluation) if name is not None]
    if len(check_run_ids(names)) != 1 or (target.row is not None and not target.batch):
        raise InvalidConfig(
            "The target must be exactly one run, batch, row of a batch, or evaluation."
        )
    graph = RunGraph(logs)
    secret = await logs.store.check_key(records=False)
    name = hmac.digest(secret, msgpack.encode(target), "sha256").hex()
    intent = StoredValue(logs, f"erasure-{name}", "scope", ErasureScope)
    try:
        stored = await intent.read()
    except LogCorrupted as error:
        raise KeyMismatch(
            "The record of an earlier erasure of this target needs another key. Pass the earlier "
            "keys too, separated by commas: NEW,OLD."
        ) from error
    scope = stored or ErasureScope()
    await graph.read()
    await graph.select(target, scope)
    if stored is None and scope == ErasureScope():
        # Data that has expired stays in the server's append-only file until that is rewritten.
        files = await logs.store.erase_files((), dry_run=dry_run)
        note = (
            "To remove expired data from the files of an embedded store, erase with --yes."
            if dry_run
            else "Any expired data was removed from the store's own files."
        )
        raise RunNotFound(
            f"The store has no {'such row in ' if target.row is not None else ''}{names[0]!r}, so "
            "nothing was erased. Check the name and the store. "
            + (f"Expired data may remain here: {' '.join(files)}" if files else note),
            run_id=names[0],
        )
    await graph.complete(scope)
    size = -1
    # Another process may have derived a run or an evaluation in the meantime.
    while size != (size := len(scope.runs) + len(scope.jobs)):
        await _check_batches(logs, graph, scope)
        unfinished = await _check_runs(logs.store, graph, scope)
        if not dry_run:
            await intent.change(lambda _: scope)
            await _erase_batches(logs, scope)
            await _erase_runs(logs, cancel, graph, scope, unfinished)
            await graph.read()
            await graph.complete(scope)
    files = await logs.store.erase_files(scope.runs, dry_run=dry_run)
    if not dry_run:
        await _finish(intent, scope)
    evaluations = [] if target.evaluation else graph.unlinked_evaluations(scope)
    unlinked = [
        f"Any copies in the evaluation {name}, whose tasks are not all known runs. To erase it, "
        f"run `agentraft erase --evaluation {name}`."
        for name in evaluations
    ]
    referenced = [f"The input file {location}" for location in sorted(scope.files)]
    return EraseReport(
        run_ids=tuple(sorted(scope.runs)),
        rows=len(set().union(*scope.rows().values())),  # An experiment has its batch's keys.
        batches=tuple(sorted(scope.batches)),
        evaluations=tuple(sorted(set(map(evaluation_of, scope.jobs)))),
        remaining=(*referenced, *files, *unlinked, *sorted(scope.remaining), *_ALWAYS_REMAINING),
        dry_run=dry_run,
    )


async def _finish(intent: StoredValue[ErasureScope], scope: ErasureScope) -> None:
    """Discard the providers' jobs, which can take minutes, and keep the rest for a repetition."""
    notes = await discard_jobs(scope.provider_jobs)
    scope.remaining.update(f"{note} A repeated erasure tries again." for note in notes.values())
    rest = ErasureScope(provider_jobs={token: scope.provider_jobs[token] for token in notes})
    await intent.change(lambda _: rest, ttl_s=_JOBS_TTL_S if notes else _DONE_TTL_S)


async def _check_batches(logs: RunLogs, graph: RunGraph, scope: ErasureScope) -> None:
    """Reject running batches, whose drivers hold rows in memory, and note the input files."""
    for name in {*scope.batches, *(scope.jobs - graph.unreadable), *scope.rows()}:
        with contextlib.suppress(BatchNotFound):
            table = BatchTable(logs, name)
            if await table.is_driven(head := await table.head()):
                raise InvalidConfig(
                    f"Batch {name!r} must not be running during an erasure. Stop it with "
                    f"`agentraft batch pause {name}`, and erase again."
                )
            if name in scope.batches:
                scope.provider_jobs |= head.jobs
            else:
                scope.remaining.update(copies_in_jobs(name, head))
            scope.remaining |= {f"The input {url} of batch {name}." for url in head.inputs}


async def _check_runs(store: RunStore, graph: RunGraph, scope: ErasureScope) -> list[str]:
    """Reject runs that are in use, note the related runs, and return the unfinished runs."""
    parents = {graph.parents.get(run_id, run_id) for run_id in scope.runs} - scope.runs
    originals = {graph.originals.get(run_id, run_id) for run_id in scope.runs} - scope.runs
    run_ids = sorted(scope.runs | parents)
    unfinished = []
    lost = set()
    for run_id, meta in zip(run_ids, await store.metas(run_ids), strict=True):
        if isinstance(meta, ArchiveFileMissing):  # The run has finished, and its file is reported.
            continue
        if isinstance(meta, StoreError):
            raise meta
        if meta is not None and meta.status != "finished":
            if run_id in parents or await _is_executing(store, meta):
                raise InvalidConfig(
                    f"Run {run_id!r} is still using the data. Wait for it or stop it with "
                    f"`agentraft cancel {run_id}`, and erase again."
                )
            unfinished.append(run_id)
        elif run_id not in graph.task_ids and (meta is None or meta.outcome != ERASED):
            lost.add(run_id)
    for text, names in {
        "The parent runs, which hold the tasks and outputs of their children": parents,
        "The original runs of the collected rows": originals,
        "Any runs that were linked only by these missing logs": lost - graph.unstarted,
        "Any copies in these runs and batches, which have another format or key, or are damaged": (
            graph.unreadable - scope.runs - scope.jobs
        ),
    }.items():
        if names:
            more = f" and {len(names) - _MAX_LISTED:,} more" if len(names) > _MAX_LISTED else ""
            scope.remaining.add(f"{text}: {', '.join(sorted(names)[:_MAX_LISTED])}{more}.")
    return unfinished


async def _is_executing(store: RunStore, meta: RunMeta) -> bool:
    return meta.status == "open" and await store.lease_alive(meta.token.owner)


async def _erase_batches(logs: RunLogs, scope: ErasureScope) -> None:
    """Erase rows before their runs, because a batch can replace a missing run with a new run."""
    # A new batch of the same name would have another salt, and would run the erased rows again.
    for name in {*scope.batches, *scope.rows()}:
        await BatchTable(logs, name).retire_name()
    for name in scope.batches | scope.jobs:
        await BatchTable(logs, name).delete()
    for name, keys in scope.rows().items():
        table = BatchTable(logs, name)
        with contextlib.suppress(BatchNotFound):
            if await table.transact(partial(_erase_rows, logs.store, table, [*keys])):
                with contextlib.suppress(ArchiveFileMissing):  # The rows still read as erased.
                    await table.record_blank_rows()


async def _erase_rows(
    store: RunStore, table: BatchTable, keys: list[str], transaction: Transaction
) -> bool:
    """Erase rows, and return True if any of them `is_blank`."""
    entries = [*filter(None, await transaction.find(keys))]
    for entry in entries:
        transaction.erase(entry)
    own = {audit_field(entry.position) for entry in entries}
    for field in await store.table_fields(BATCH_TABLE_PREFIX + table.name, "audit."):
        if field in own:
            transaction.writes[field] = b""
    return any(entry.is_blank for entry in entries)


async def _erase_runs(
    logs: RunLogs, cancel: _Cancel, graph: RunGraph, scope: ErasureScope, unfinished: list[str]
) -> None:
    store = logs.store
    for run_id in unfinished:
        # Cancelling informs the run's followers. If it fails, the tombstone still fences the run.
        with contextlib.suppress(AgentRaftError):
            await cancel(run_id)
    if isinstance(store, CheckpointStore):
        others = {
            name for pair in graph.task_ids.items() if pair[0] not in scope.runs for name in pair
        }
        for task_id in scope.runs | (set(graph.task_ids.values()) - others):
            with contextlib.suppress(InvalidConfig):  # No checkpoint has an invalid id.
                await store.clear(task_id)
    await store.erase_runs(sorted(scope.runs))
    for run_id in scope.runs:
        await store.delete_table(lineage_table(run_id))
    after = ""
    while waits := (await store.list_waits("", after, CHUNK_ROWS))[0]:
        await store.unlist_waits([wait for wait in waits if parse_cursor(wait)[0] in scope.runs])
        after = waits[-1]
