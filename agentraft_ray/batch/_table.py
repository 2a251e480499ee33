"""A batch in the store: one table with a head, an entry for each row, and two indexes.

| field | value |
|---|---|
| `head` | the settings and counters |
| `r<position>` | the entry of a row |
| `k<key>` | the position of the row with this key |
| `s<page>` | the statuses of 1,024 rows, one byte each |
| `v<version>` | the digests of the steps of a pipeline version |

Every change is an optimistic transaction on the whole table. The counters are sums over the
entries and change only with them, so a change that is applied twice counts once.
"""

from __future__ import annotations

import asyncio
import itertools
import json
import math
import random
import re
import secrets
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Collection, Iterable, Sequence
from functools import partial
from typing import Any, Literal, NamedTuple, TypeVar

import msgspec

from agentraft_ray._protocol.impact import UNKNOWN_REPLY, FirstReply
from agentraft_ray._protocol.records import TaskRecord
from agentraft_ray._runtime.metering.batch_account import stored_account
from agentraft_ray._runtime.run_log import RunLogs
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray.batch._concurrency import Bottleneck
from agentraft_ray.batch._results import ROW_STATUSES, PauseKind, RowStatus
from agentraft_ray.breaker._start_order import StartOrder
from agentraft_ray.errors import BatchNotFound, InvalidConfig
from agentraft_ray.limits import Budget
from agentraft_ray.taxonomy import FREE, Cost, CostView
from agentraft_ray.trace import Action, CallStatus, TraceKind

__all__ = [
    "CHUNK_ROWS",
    "NOTHING",
    "Amount",
    "BatchSettings",
    "BatchTable",
    "Change",
    "Correction",
    "Entry",
    "Grade",
    "Head",
    "Redo",
    "Result",
    "StoredEffect",
    "Transaction",
    "batch_names",
    "checked_settings",
]

T = TypeVar("T")
Grade = Literal["right", "wrong", "no_result", "unmeasured"]

CHUNK_ROWS = 256  # The number of rows in one read or transaction.
_PAGE_ROWS = 1_024
_PAGES_PER_READ = 64
_MAX_BACKOFF_S = 0.05
# The number of event loop iterations to wait before a write, so that the start of the next row
# shares a transaction with the result of the last one.
_GATHER_ROUNDS = 4
_NANO = 10**9
_NAME = re.compile(r"[A-Za-z0-9_-]{1,64}")
_REGISTRY = "batches"
_PREFIX = "batch."  # The prefix of the name of a batch's table.


class Amount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An amount of a budget, stored as integers so that sums stay exact.

    `unpriced` counts the costs whose price is unknown.
    """

    tokens: int = 0
    nano_usd: int = 0
    milliseconds: int = 0
    unpriced: int = 0

    @classmethod
    def of(cls, cost: Cost | CostView) -> Amount:
        return cls(
            cost.tokens,
            round(cost.usd_at_least * _NANO),
            round(cost.seconds * 1000),
            int(cost.usd is None),
        )

    @property
    def usd_at_least(self) -> float:
        return self.nano_usd / _NANO

    def cost(self) -> Cost:
        return Cost.of(
            self.tokens,
            None if self.unpriced else self.usd_at_least,
            self.milliseconds / 1000,
            self.usd_at_least,
        )

    def __add__(self, other: Amount) -> Amount:
        return self._with(other, int.__add__)

    def __sub__(self, other: Amount) -> Amount:
        return self._with(other, lambda own, part: max(0, own - part))

    def __or__(self, other: Amount) -> Amount:
        """Return the larger amount of each resource."""
        return self._with(other, max)

    def _with(self, other: Amount, combine: Callable[[int, int], int]) -> Amount:
        return Amount(*map(combine, msgspec.structs.astuple(self), msgspec.structs.astuple(other)))


NOTHING = Amount()


class BatchSettings(msgspec.Struct, frozen=True):
    """The stored arguments of `Coordinator.batch`."""

    id_column: str | None = None
    goal: str | None = None
    budget_tokens: int | None = None
    budget_usd: float | None = None
    reserve: Amount = NOTHING
    max_concurrency: int | None = None
    max_failure_rate: float | None = None
    canary: int = 0
    answer_column: str | None = None


def checked_settings(*, budget: Budget | None, **given: str | float | None) -> dict[str, Any]:
    """Validate batch settings, and return those that are not None as `BatchSettings` fields.

    Raises InvalidConfig if a setting is invalid.
    """
    rules: dict[str, tuple[str, Callable[[Any], bool]]] = {
        "id_column": ("a column name", lambda value: isinstance(value, str) and value != ""),
        "answer_column": ("a column name", lambda value: isinstance(value, str) and value != ""),
        "goal": ("a string", lambda value: isinstance(value, str)),
        "max_concurrency": ("a positive integer", lambda value: type(value) is int and value > 0),
        "max_failure_rate": (
            "a number from 0 to 1",
            lambda value: isinstance(value, (int, float)) and 0 <= value <= 1,
        ),
        "canary": ("a non-negative integer", lambda value: type(value) is int and value >= 0),
    }
    settings: dict[str, Any] = {name: value for name, value in given.items() if value is not None}
    for name, value in settings.items():
        requirement, is_valid = rules[name]
        if not is_valid(value):
            raise InvalidConfig(f"{name} must be {requirement}, got {value!r:.100}.")
    if budget is None:
        return settings
    if not isinstance(budget, Budget) or budget.attempts is not None or budget.seconds is not None:
        raise InvalidConfig(
            f"The budget of a batch must be a Budget in tokens or usd, got {budget!r}. Limit each "
            "row with wrap(budget=)."
        )
    if not all(math.isfinite(limit or 0) for limit in (budget.tokens, budget.usd)):
        raise InvalidConfig(
            f"The budget of a batch must be finite, got {budget!r}. Use Budget() for no limit."
        )
    if budget.tokens is None and budget.usd is None and Amount.of(budget.reserve) != NOTHING:
        raise InvalidConfig(
            "A batch budget that sets reserve= must also set a limit in tokens or usd. Otherwise "
            "it would remove the batch's stored limit."
        )
    tokens = None if budget.tokens is None else int(budget.tokens)
    return settings | {
        "budget_tokens": tokens,
        "budget_usd": budget.usd,
        "reserve": Amount.of(budget.reserve),
    }


class Redo(msgspec.Struct, frozen=True, omit_defaults=True):
    """A retry or fork that was requested and has not been applied to the row's run.

    Attributes:
        status: The status of the row before the request.
        step: The step to fork at, or "" to choose it.
        discards: Whether to discard an output or question that waits for a human.
        origin: The source of the request: the user, a changed input, or a stop by the budget.
        is_named: Whether the user selected the row explicitly, so that it is not held.
    """

    status: RowStatus = "failed"
    step: str = ""
    discards: bool = False
    fresh: bool = False
    by: str = ""
    origin: Literal["user", "input", "budget"] = "user"
    is_named: bool = False


class Correction(msgspec.Struct, frozen=True, array_like=True):
    """An input that differs from the input of a row's run. `task` is None if it cannot run."""

    content: bytes
    task: TaskRecord | None
    answer: bytes | None


class Result(msgspec.Struct, frozen=True, array_like=True):
    """The result of a generation that has succeeded. See `Entry` for the fields."""

    generation: int
    version: str
    accepted: str
    output: bytes | None


class StoredEffect(NamedTuple):
    """The stored form of an `Action`. `arguments` and `result` are JSON text, possibly cut."""

    name: str
    step: str
    status: CallStatus
    arguments: str
    result: str
    kind: TraceKind = "effect"
    error: str | None = None
    is_generated: bool = False
    started_at: float = 0.0
    seconds: float = 0.0
    cost: Cost = FREE
    run_id: str = ""  # Empty for the row's own run.

    def action(self, row_run_id: str) -> Action:
        """Return the effect in its public form."""
        decoded = {
            "arguments": _parsed(self.arguments, {"...": self.arguments}),
            "result": _parsed(self.result, self.result),
            "cost": self.cost.view(),
            "run_id": self.run_id or row_run_id,
        }
        return Action(**self._asdict() | decoded)


def _parsed(text: str, if_cut: object) -> Any:
    try:
        return json.loads(text)
    except ValueError:
        return if_cut


class Entry(msgspec.Struct, frozen=True, omit_defaults=True):
    """One row. See `BatchRow` for the public fields.

    Attributes:
        key: A salted digest of the row's identity.
        content: A salted digest of its goal and inputs.
        generation: The number of forks. Each generation has its own run.
        started_at: When the row first started, in seconds since the epoch. It is kept only until
            the row's run is known.
        log_index: The length of the run's log that this entry reflects, or 0.
        charged: The spending that counts against the budget.
        earlier: The cost, charge and attempts of earlier generations.
        output: The encoded output, or None if there is none or it is only in the log.
        score: The highest score that a verifier gave to an attempt, by which an audit stratifies
            its sample.
        needs_decision: Whether only a human's decision can continue the run.
        turn: The row's turn in `Head.order`, or 0.
        answer: The encoded known answer, or None.
        accepted: See `Impact`, also for `extra` and `first_reply`.
        earlier_extra: The part of `extra` that belongs to earlier generations.
        blocked: The number of blocked calls.
        first_output: The encoded first reply of a graded row, if it is small and not the output.
        grades: The grades of the first reply and of the result, or None until they are determined.
        version: The id of the run's `PipelineVersion`, or several ids joined by "+".
        kept: The result of an earlier generation, until a later one succeeds.
        is_gone: Whether the latest complete input lacked the row.
    """

    position: int
    id: str | None
    key: str
    content: bytes
    status: RowStatus = "pending"
    cause: str = ""
    reason: str = ""
    generation: int = 0
    started_at: int = 0
    log_index: int = 0
    attempts: int = 0
    cost: Amount = NOTHING
    charged: Amount = NOTHING
    earlier: tuple[Amount, Amount, int] | None = None
    effects: tuple[StoredEffect, ...] = ()
    output: bytes | None = None
    score: float = 0.0
    needs_decision: bool = False
    redo: Redo | None = None
    turn: int = 0
    answer: bytes | None = None
    accepted: str = ""
    extra: Amount = NOTHING
    earlier_extra: Amount = NOTHING
    blocked: int = 0
    first_reply: FirstReply = UNKNOWN_REPLY
    first_output: bytes | None = None
    grades: tuple[Grade, Grade] | None = None
    version: str = ""
    correction: Correction | None = None
    kept: Result | None = None
    is_gone: bool = False

    @property
    def input_changed(self) -> bool:
        """True if the latest input differs from the input of the row's run."""
        return self.correction is not None

    @property
    def has_effects(self) -> bool:
        """True if an effect of the row has happened or may have happened."""
        return any(effect.status != "failed" for effect in self.effects)

    @property
    def result(self) -> Result | None:
        """The result of the latest generation that has succeeded."""
        if (self.redo or self).status != "succeeded":
            return self.kept
        return Result(self.generation, self.version, self.accepted, self.output)

    @property
    def is_outdated(self) -> bool:
        """True if the row has a result that a later input or request should have replaced."""
        return self.result is not None and (self.status != "succeeded" or self.input_changed)

    @property
    def live_version(self) -> str | None:
        """The version of the row's unfinished run or else of its result, or None without either."""
        if self.status in ("running", "waiting"):
            return self.version
        return None if (result := self.result) is None else result.version

    def is_stale(self, version: str) -> bool:
        """Return True if the row's unfinished run or result has another version."""
        return self.live_version not in (None, version)

    @property
    def is_in_review(self) -> bool:
        """True if the row waits for a human's decision."""
        return self.status == "waiting" and self.needs_decision

    @property
    def is_gradable(self) -> bool:
        """True if the row has a known answer, and its run has ended or waits for a human."""
        has_outcome = self.status in ("succeeded", "failed") or self.is_in_review
        return self.answer is not None and self.has_run and has_outcome

    @property
    def has_run(self) -> bool:
        """True if the row may have a run. Invalid and unstarted rows have no run."""
        is_active = self.status in ("running", "waiting") or self.redo is not None
        return is_active or self.log_index > 0 or self.generation > 0


class Head(msgspec.Struct):
    """The settings and counters of a batch.

    Attributes:
        salt: Makes the keys and run ids of this batch unique, and hides the row ids.
        columns: The typed output columns; see `_schema`.
        expected: The length of the input that is being read, if it is known.
        is_read: False from the start of reading an input until its end.
        drivers: The leases of the processes that last ran the batch.
        started: The time at which the batch was last started, and the value of `ended` at that
            time.
        ended: How often a row has stopped running.
        pace: The concurrency limit and the bottleneck of the driver that last started rows.
        has_effects: Whether any row has started an effect.
        largest: The most that any one row has been charged.
        sampled: The number of rows that have succeeded or were charged.
        order: The outcomes of the latest rows, in their order of starting.
        canary_marks: The `Mark` of each row of the canary that has ended.
        blocked: The number of consecutive rows that are waiting for an operator to fix an error.
        canary_started: The number of rows of the canary that have started, or None once it passed.
        definition: The encoded import paths and settings with which the batch last ran, so that the
            command line can load its pipeline.
        retention_s: How long the batch stays after its last change once it has finished, or 0.
        inputs: The files and directories that the batch has read most recently.
        source: The location of the latest input, or "" if it was not in files.
        is_source_partial: Whether that input was allowed to lack rows.
        version: The id of the `PipelineVersion` that last ran the batch.
        versions: The number of rows by `Entry.live_version`.
        mixed_version: The version that the user has allowed to run beside stale rows.
    """

    salt: bytes
    created_at: float
    updated_at: float = 0.0
    settings: BatchSettings = BatchSettings()
    pipeline: str = ""
    fingerprint: bytes = b""
    columns: dict[str, str] = {}
    size: int = 0
    expected: int | None = None
    is_read: bool = True
    counts: dict[RowStatus, int] = msgspec.field(
        default_factory=lambda: dict.fromkeys(ROW_STATUSES, 0)
    )
    changed: int = 0
    outdated: int = 0
    cost: Amount = NOTHING
    charged: Amount = NOTHING
    drivers: tuple[str, ...] = ()
    started: tuple[float, int] = (0.0, 0)
    ended: int = 0
    pause: tuple[PauseKind, str] | None = None
    pace: tuple[int, Bottleneck] | None = None
    has_effects: bool = False
    largest: Amount = NOTHING
    sampled: int = 0
    order: StartOrder = msgspec.field(default_factory=StartOrder)
    canary_marks: bytes = b""
    last_failure: str = ""
    blocked: int = 0
    canary_started: int | None = 0
    definition: bytes = b""
    retention_s: int = 0
    inputs: tuple[str, ...] = ()
    source: str = ""
    is_source_partial: bool = False
    version: str = ""
    versions: dict[str, int] = {}
    mixed_version: str = ""

    def stale(self, version: str) -> int:
        """Return the number of rows whose unfinished run or result has another version."""
        return sum(self.versions.values()) - self.versions.get(version, 0)

    def count(self, entry: Entry, increment: int) -> None:
        """Add a row to the counts of rows, or with -1 remove it."""
        self.counts[entry.status] += increment
        self.changed += increment * entry.input_changed
        self.outdated += increment * entry.is_outdated
        if version := entry.live_version:
            self.versions[version] = self.versions.get(version, 0) + increment
            if not self.versions[version]:
                del self.versions[version]

    @property
    def uid(self) -> str:
        """A public id that differs between batches with the same name."""
        return digest_of_parts(b"uid", self.salt).hex()[:32]

    @property
    def is_finished(self) -> bool:
        """True if the input has been read and every row has ended."""
        return self.is_read and not (
            self.counts["pending"] or self.counts["running"] or self.counts["waiting"]
        )


Change = Callable[[Head, Entry], Entry | None]
"""A function that returns a row's new entry, or None. It may modify the head, and may be retried.
"""

_encode = msgspec.msgpack.Encoder().encode
_decode_head = msgspec.msgpack.Decoder(Head).decode
_decode_entry = msgspec.msgpack.Decoder(Entry).decode
_decode_position = msgspec.msgpack.Decoder(int).decode


class Transaction:
    """A transaction on a batch: its counters, the loaded rows, and the changes to write."""

    def __init__(self, table: BatchTable, head: Head, values: dict[str, bytes]) -> None:
        self.head = head
        self.writes: dict[str, bytes] = {}
        self._table = table
        self._values = values

    async def find(self, keys: Sequence[str]) -> list[Entry | None]:
        """Return the rows with these keys, and prepare to `add` those that are missing."""
        await self._load([f"k{key}" for key in keys] + [_page_of(self.head.size)])
        found = [self._values.get(f"k{key}") for key in keys]
        positions = [None if data is None else _decode_position(data) for data in found]
        await self._load(_fields_of(position for position in positions if position is not None))
        return [None if position is None else self.get(position) for position in positions]

    async def _load(self, fields: Sequence[str]) -> None:
        if missing := [field for field in fields if field not in self._values]:
            self._values |= (await self._table.read(missing))[1]

    def get(self, position: int) -> Entry:
        """Return a row that was loaded."""
        return _decode_entry(self._values[f"r{position}"])

    def add(self, entry: Entry) -> None:
        """Append a row, whose position must be `head.size`."""
        self.head.size += 1
        self._set(f"k{entry.key}", _encode(entry.position))
        self._store(entry)

    def put(self, entry: Entry) -> None:
        """Replace a row that was loaded."""
        head, old = self.head, self.get(entry.position)
        if entry != old:
            head.count(old, -1)
            head.cost, head.charged = head.cost - old.cost, head.charged - old.charged
            self._store(entry)

    def change(self, position: int, change: Change) -> Entry:
        """Apply a change to a row that was loaded, and return its entry."""
        old = self.get(position)
        self.put(new := change(self.head, old) or old)
        return new

    def _store(self, entry: Entry) -> None:
        head = self.head
        head.count(entry, 1)
        head.cost, head.charged = head.cost + entry.cost, head.charged + entry.charged
        page, offset = self._values.get(_page_of(entry.position), b""), entry.position % _PAGE_ROWS
        self._set(
            _page_of(entry.position),
            page[:offset] + bytes([ROW_STATUSES.index(entry.status)]) + page[offset + 1 :],
        )
        self._set(f"r{entry.position}", _encode(entry))

    def _set(self, field: str, value: bytes) -> None:
        self._values[field] = self.writes[field] = value


class _Queued(NamedTuple):
    work: Callable[[Transaction], Any]
    positions: Sequence[int]
    future: asyncio.Future[Any]


class BatchTable:
    """The reader and writer of one batch's table in the store, for use on one event loop.

    Values are encrypted in the same way as the run logs.
    """

    def __init__(self, logs: RunLogs, name: str) -> None:
        if not isinstance(name, str) or not _NAME.fullmatch(name):
            raise InvalidConfig(
                "The name of a batch must be 1 to 64 letters, digits, '_' and '-', got "
                f"{name!r:.100}."
            )
        self.name = name
        self._logs = logs
        self._stored_as = _PREFIX + name
        self._lock = asyncio.Lock()
        self._queue: list[_Queued] = []
        self._last: asyncio.Future[Any] | None = None
        self._writer: asyncio.Task[None] | None = None

    def run_id(self, entry: Entry, generation: int | None = None) -> str:
        """Return the id of a row's run, in the form that `is_batch_run` recognizes."""
        generation = entry.generation if generation is None else generation
        return f"{self.name}.{entry.key}" + (f".{generation}" if generation else "")

    # --- reading ---

    async def read(self, fields: Sequence[str]) -> tuple[bytes, dict[str, bytes]]:
        """Return the version of the table and the requested fields that exist."""
        version, values = await self._logs.store.read_table(self._stored_as, fields)
        pairs, decrypt = zip(fields, values, strict=True), self._logs.cipher.decrypt_blob
        return version, {
            field: decrypt(self._stored_as, field.encode(), data)
            for field, data in pairs
            if data is not None
        }

    async def head(self) -> Head:
        """Return the batch's settings and counters. Raises BatchNotFound."""
        return self._head_in((await self.read(["head"]))[1])

    def _head_in(self, values: dict[str, bytes]) -> Head:
        if "head" not in values:
            raise BatchNotFound(
                f"The store has no batch {self.name!r}. A batch is created when it first runs. "
                "`agentraft batch list` shows the batches of this store.",
                batch=self.name,
            )
        return _decode_head(values["head"])

    async def entries(self, positions: Sequence[int]) -> list[Entry]:
        """Return the rows at the given positions, skipping positions that do not exist."""
        return list(
            map(
                _decode_entry,
                (await self.read([f"r{position}" for position in positions]))[1].values(),
            )
        )

    async def positions_of(self, keys: Sequence[str]) -> dict[str, int]:
        """Return the position of the row with each key. Unknown keys are omitted."""
        _, found = await self.read([f"k{key}" for key in keys])
        return {field[1:]: _decode_position(data) for field, data in found.items()}

    async def scan(
        self, statuses: Collection[RowStatus] = ROW_STATUSES, start: int = 0
    ) -> AsyncIterator[list[Entry]]:
        """Yield the rows with these statuses in order and in chunks, from a starting position."""
        head, positions = await self.head(), list[int]()
        codes = {ROW_STATUSES.index(status) for status in statuses}
        firsts = range(
            start - start % _PAGE_ROWS,
            head.size if any(head.counts[status] for status in statuses) else 0,
            _PAGE_ROWS,
        )
        for at in range(0, len(firsts), _PAGES_PER_READ):
            part = firsts[at : at + _PAGES_PER_READ]
            _, pages = await self.read(list(map(_page_of, part)))
            for first in part:
                page = pages.get(_page_of(first), b"")
                if not codes.isdisjoint(page):
                    positions += [
                        position
                        for position, code in enumerate(page, first)
                        if code in codes and position >= start
                    ]
                while positions and (len(positions) >= CHUNK_ROWS or first == firsts[-1]):
                    entries, positions = (
                        await self.entries(positions[:CHUNK_ROWS]),
                        positions[CHUNK_ROWS:],
                    )
                    yield [entry for entry in entries if entry.status in statuses]
                    # Yield explicitly, because an in-memory store never does.
                    await asyncio.sleep(0)

    # --- writing ---

    async def create(self) -> None:
        """Create the batch unless it exists."""
        # Register the name first, so that a crash cannot leave an unlisted batch.
        await _register(self._logs, self.name)
        await self._write(b"", {"head": _encode(Head(secrets.token_bytes(16), time.time()))})
        # Another process may have removed the name meanwhile.
        await _register(self._logs, self.name)

    async def delete(self) -> None:
        """Delete the batch."""
        await self._logs.store.delete_table(self._stored_as)
        await _register(self._logs, None)

    async def transact(
        self, work: Callable[[Transaction], Awaitable[T]], positions: Iterable[int] = ()
    ) -> T:
        """Call `work` on the counters and some rows, and write its changes. Retry on a conflict."""
        fields, backoff_s = ["head", *_fields_of(positions)], _MAX_BACKOFF_S / 16
        async with self._lock:
            while True:  # a conflict means that another writer has made progress
                version, values = await self.read(fields)
                transaction = Transaction(self, self._head_in(values), values)
                result = await work(transaction)
                if not transaction.writes and _encode(transaction.head) == values["head"]:
                    return result
                transaction.head.updated_at = time.time()
                ttl_s = transaction.head.retention_s if transaction.head.is_finished else 0
                if await self._write(
                    version, transaction.writes | {"head": _encode(transaction.head)}, ttl_s
                ):
                    return result
                await asyncio.sleep(random.uniform(0, backoff_s))  # noqa: S311 - jitter
                backoff_s = min(_MAX_BACKOFF_S, 2 * backoff_s)

    async def _write(self, expected: bytes, values: dict[str, bytes], ttl_s: int = 0) -> bool:
        encrypt = self._logs.cipher.encrypt_blob
        stored = {
            field: encrypt(self._stored_as, field.encode(), data) for field, data in values.items()
        }
        return await self._logs.store.write_table(
            self._stored_as, expected, secrets.token_bytes(12), stored, ttl_s
        )

    async def change_head(self, change: Callable[[Head], None]) -> Head:
        """Modify the batch's settings and counters, and return them."""

        async def work(transaction: Transaction) -> Head:
            change(transaction.head)
            return transaction.head

        return await self.transact(work)

    async def share(self, work: Callable[[Transaction], T], positions: Sequence[int]) -> T:
        """Run `work` in a transaction that concurrent calls share, in the order of the calls.

        Like `transact`, this retries on a conflict. `work` is applied even if the caller is
        cancelled. If it raises, all waiting calls fail.
        """
        future: asyncio.Future[T] = asyncio.get_running_loop().create_future()
        self._queue.append(_Queued(work, positions, future))
        self._last = future
        if self._writer is None or self._writer.done():
            self._writer = asyncio.create_task(self._write_queued())
        return await asyncio.shield(future)

    async def update(self, position: int, change: Change) -> Entry:
        """Change one row and return its entry. See `share`."""
        return await self.share(
            lambda transaction: transaction.change(position, change), [position]
        )

    async def flush(self) -> None:
        """Wait for the changes queued so far, including those whose callers were cancelled."""
        if self._writer is not None and self._last is not None:
            await asyncio.wait([self._writer, self._last], return_when=asyncio.FIRST_COMPLETED)

    async def _write_queued(self) -> None:
        while self._queue:
            for _ in range(_GATHER_ROUNDS):
                await asyncio.sleep(0)
            sizes = itertools.accumulate(len(item.positions) for item in self._queue[:CHUNK_ROWS])
            count = max(1, sum(size <= CHUNK_ROWS for size in sizes))
            queued, self._queue = self._queue[:count], self._queue[count:]
            try:
                results = await self.transact(
                    partial(_apply_all, queued),
                    [position for item in queued for position in item.positions],
                )
            except Exception as error:  # noqa: BLE001 - raised to the callers
                queued, self._queue = queued + self._queue, []
                for write in queued:
                    write.future.set_exception(error)
                    # Mark the exception as retrieved, because the caller may have been cancelled.
                    write.future.exception()
                return
            for write, result in zip(queued, results, strict=True):
                write.future.set_result(result)

    async def update_many(self, changes: Sequence[tuple[int, Change]]) -> list[Entry]:
        """Change rows in one transaction, and return their entries."""

        async def work(transaction: Transaction) -> list[Entry]:
            return list(itertools.starmap(transaction.change, changes))

        return await self.transact(work, [position for position, _ in changes]) if changes else []


async def _apply_all(queued: Sequence[_Queued], transaction: Transaction) -> list[Any]:
    return [write.work(transaction) for write in queued]


def _page_of(position: int) -> str:
    return f"s{position // _PAGE_ROWS}"


def _fields_of(positions: Iterable[int]) -> list[str]:
    return list(
        dict.fromkeys(
            field for position in positions for field in (f"r{position}", _page_of(position))
        )
    )


async def batch_names(logs: RunLogs) -> list[str]:
    """Return the names of all batches, oldest first. Like run ids, they are not encrypted."""
    _, [names] = await logs.store.read_table(_REGISTRY, ["names"])
    return (names or b"").decode().split()


async def _register(logs: RunLogs, new: str | None) -> None:
    """Add a name to the list of batches, and remove the names of deleted and expired batches."""
    while True:
        version, [stored] = await logs.store.read_table(_REGISTRY, ["names"])
        names = (stored or b"").decode().split()
        kept = [
            name
            for name in names
            if name == new or (await logs.store.read_table(_PREFIX + name, []))[0]
        ]
        for name in set(names) - set(kept):
            await stored_account(logs, name).delete()
        kept += [] if new is None or new in names else [new]
        # Write the list even if it is unchanged, so that a concurrent removal of the new name
        # conflicts.
        if await logs.store.write_table(
            _REGISTRY, version, secrets.token_bytes(12), {"names": " ".join(kept).encode()}
        ):
            return
