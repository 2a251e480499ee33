"""The waits and batch states of a store, and the message about their changes.

Messages use only counts, fixed words, and the names of batches and pipelines.
"""

import asyncio
import itertools
from collections import Counter
from collections.abc import AsyncIterator, Iterable, Mapping
from contextlib import suppress
from typing import NamedTuple, get_args

import msgspec

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.registry import list_batch_names
from agentraft_ray._batch_table.statuses import ROW_STATUSES
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.log.wait_index import batch_of, list_names, parse_cursor
from agentraft_ray._core.protocol.data.calls import WaitCause
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._core.worker.child_runs import family_of
from agentraft_ray._util.display import format_count
from agentraft_ray._util.identity import digest, is_experiment, is_experiment_run
from agentraft_ray._util.in_evaluation import JOBS_PIPELINE
from agentraft_ray.batch import AsyncBatch
from agentraft_ray.client import Client
from agentraft_ray.client._summaries import live_metas
from agentraft_ray.errors import BatchNotFound, LogCorrupted, RunExpired, RunNotFound

_CHUNK_RUNS = 500
_MAX_LINES = 20
_REVIEW = "review"
_REPAIR = "a service or an operator"
_FAULTS = {"breaker", "outage", "verifier", "poisoned", "rewound"}
_SETTLED = ("succeeded", "cancelled")  # With on_undecided="fail", a failed run may need a review.
_STATES = {
    "paused": "is paused",
    "interrupted": "is interrupted",
    "waiting": "has only waiting rows left",
    "finished": "has ended",
}


class SeenRun(NamedTuple):
    """A waiting run at one length of its log.

    `waits` identifies its waits across owners. `need` is "" if nobody has to act. `root` is the
    same for a run and its children, which count as one.
    """

    records: int
    waits: tuple[bytes, ...]
    need: str
    group: str
    root: bytes


class SeenBatch(NamedTuple):
    """A batch that has stopped, or its warning. `stop` changes when it stops again."""

    stop: bytes
    text: str
    updated_at: float


class Snapshot(msgspec.Struct):
    """The waiting runs by a digest of their id, and the stopped batches by name.

    `batches` also has the warnings of all batches, whose keys are no valid names.
    """

    runs: dict[bytes, SeenRun] = {}
    batches: dict[str, SeenBatch] = {}

    def after(self, old: Snapshot) -> Snapshot:
        """Return the snapshot that a destination has once it has received `message(old)`."""
        # A run may return to a reported wait, for example under a new owner.
        kept = {
            key: old.runs[key] for key, run in self.runs.items() if not run.need and key in old.runs
        }
        return Snapshot(self.runs | kept, self.batches)

    def message(self, old: Snapshot, since: float, monitor_url: str) -> str:
        """Describe the changes from `old`, or return "". Omit batches older than `since`."""
        lines = [
            batch.text
            for name, batch in self.batches.items()
            if batch.updated_at >= since
            and (name not in old.batches or old.batches[name].stop != batch.stop)
        ]
        changed = {
            run.root
            for key, run in self.runs.items()
            if run.need and (key not in old.runs or {*run.waits} - {*old.runs[key].waits})
        }
        # Runs are listed newest first, so a parent replaces its children.
        roots = {run.root: (run.group, run.need) for run in self.runs.values() if run.need}
        totals = Counter(roots.values())
        lines += [
            f"{group}: {totals[group, need]:,} waiting for {need} ({new:,} new)."
            for (group, need), new in sorted(Counter(roots[root] for root in changed).items())
        ]
        if len(lines) > _MAX_LINES:
            lines[_MAX_LINES:] = [f"{format_count(len(lines) - _MAX_LINES, 'more change')}."]
        if not lines:
            return ""
        if any(need == _REVIEW for _, need in totals):
            page = "review"
            command = "agentraft review"
        else:
            page, command = (
                ("", "agentraft show") if changed else ("batches", "agentraft batch status")
            )
        link = f"{monitor_url.rstrip('/')}/#/{page}" if monitor_url else f"Run: {command}"
        return "\n".join([*lines, link])


async def take_snapshot(client: Client, known: Mapping[bytes, SeenRun]) -> Snapshot:
    """Read the store. A log is read only if the index of waits and `known` do not suffice."""
    found = Snapshot()
    active = set[str]()
    reviews = await _review_waits(client)
    async for run_ids in _unfinished_runs_and(client, reviews):
        for run_id, meta in await live_metas(client.store, run_ids):
            if meta.outcome in _SETTLED or is_experiment_run(run_id):
                continue
            if meta.status != "finished":
                active.add(batch_of(run_id))
            seen = known.get(key := _mark(run_id))
            with suppress(RunNotFound, RunExpired, LogCorrupted):
                if waits := reviews.get(run_id):
                    group = seen.group if seen else await _read_group_name(client, run_id)
                    seen = SeenRun(0, waits, _REVIEW, group, _mark(family_of(run_id)))
                elif meta.status != "parked":
                    seen = seen and seen._replace(need="", waits=())
                elif seen is None or seen.records != meta.index:
                    seen = await _parked_run(client, await client.logs.fold(run_id))
            if seen is not None:
                found.runs[key] = seen
        await asyncio.sleep(0)
    for name in itertools.filterfalse(is_experiment, reversed(await list_batch_names(client.logs))):
        with suppress(BatchNotFound, LogCorrupted):
            head = await BatchTable(client.logs, name).head()
            for warning in head.warnings:
                mark = _mark(head.uid, warning)
                text = f"Batch {name}: {warning}"
                found.batches[f"{name} {mark.hex()}"] = SeenBatch(mark, text, head.updated_at)
            if batch := await _seen_batch(client, name, head, has_runs=name in active):
                found.batches[name] = batch
    return found


async def _unfinished_runs_and(client: Client, others: Iterable[str]) -> AsyncIterator[list[str]]:
    """Yield chunks of the ids of unfinished runs, and then of the remaining `others`."""
    before = None
    remaining = set(others)
    while places := await client.store.list_runs("unfinished", _CHUNK_RUNS, before):
        before = places[-1]
        run_ids = [place.run_id for place in places]
        remaining.difference_update(run_ids)
        yield run_ids
    run_ids = sorted(remaining, reverse=True)
    for start in range(0, len(run_ids), _CHUNK_RUNS):
        yield run_ids[start : start + _CHUNK_RUNS]


async def _review_waits(client: Client) -> dict[str, tuple[bytes, ...]]:
    """Return the digests of the review inbox's entries, by run id."""
    waits: dict[str, tuple[bytes, ...]] = {}
    for cause in get_args(WaitCause):
        for name in list_names(client.logs.cipher, cause):
            cursor = ""
            while entries := (await client.store.list_waits(name, cursor, _CHUNK_RUNS))[0]:
                for entry in entries:
                    run_id, _ = parse_cursor(cursor := entry.removeprefix(name))
                    waits[run_id] = (*waits.get(run_id, ()), _mark(cursor))
                await asyncio.sleep(0)
    return waits


async def _read_group_name(client: Client, run_id: str, state: RunState | None = None) -> str:
    if batch := batch_of(run_id):
        return f"Batch {batch}"
    return f"Pipeline {(state or await client.logs.fold(run_id)).plan.spec.name}"


async def _parked_run(client: Client, state: RunState) -> SeenRun:
    faults = {wait.kind for wait in state.parked or ()} & _FAULTS
    return SeenRun(
        state.index,
        (_mark(state.committed, sorted(faults)),),
        _REPAIR if faults else "",
        await _read_group_name(client, state.run_id, state),
        _mark(family_of(state.run_id)),
    )


async def _seen_batch(client: Client, name: str, head: Head, *, has_runs: bool) -> SeenBatch | None:
    batch = AsyncBatch(client, name)
    if name.startswith("eval-") and head.pipeline.startswith(JOBS_PIPELINE):
        return None
    if head.collected is not None:  # Its rows do not run, so nobody waits for them.
        return None
    # The last rows may have been decided and finished without a driver.
    status = await batch.status(refresh=head.counts["waiting"] > 0 and not has_runs)
    if status.state not in _STATES or not head.size:
        return None
    text = f"Batch {name} {_STATES[status.state]}"
    text += f" ({status.pause_kind}): " if status.pause_kind else ": "
    text += (
        ", ".join(f"{n:,} {kind}" for kind in ROW_STATUSES if (n := getattr(status, kind))) + "."
    )
    if after_effect := status.outcomes["failed_after_effect"]:
        text += f" {after_effect:,} failed after an effect."
    details = {"waiting": (head.size, status.failed), "finished": (head.claims, text)}
    stop = _mark(head.uid, status.state, details.get(status.state, head.started))
    return SeenBatch(stop, text, status.updated_at)


def _mark(*parts: object) -> bytes:
    return digest(msgspec.msgpack.encode(parts))[:8]
