"""The counters of a batch, and the increments by which concurrent writers change them."""

from collections.abc import Callable, Mapping
from functools import cached_property
from typing import Literal, Self, get_args

import msgspec
from msgspec.structs import astuple, replace

from agentraft_ray._batch_table.first_ends import FirstEnds
from agentraft_ray._batch_table.history import BatchHistory, Ending
from agentraft_ray._batch_table.statuses import (
    ROW_OUTCOMES,
    ROW_STATUSES,
    Bottleneck,
    RowOutcome,
    RowStatus,
)
from agentraft_ray._core.protocol.data.values import StageCounts, StageUse
from agentraft_ray._core.protocol.state.answers import watch_key
from agentraft_ray.breaker._start_order import Mark, StartOrder
from agentraft_ray.taxonomy import Cost

_Guarded = Literal["claims", "failures"]

RATE_ROWS = 100  # The number of consecutive rows to which `max_failure_rate` applies.
_WATCHED = "watched."  # The prefix of the keys of `watched_counts`.
_NANO = 10**9
_GUARDED = get_args(_Guarded)
_SUMS = (
    "changed",
    "outdated",
    "ended",
    "sampled",
    "blocked_actions",
    "blocked_rows",
    "gone_failed",
    *_GUARDED,
)
_RUNNING = ROW_STATUSES.index("running")


class Amount(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """An amount of a budget, stored as integers so that sums stay exact.

    `unpriced` counts the costs whose price is unknown. See `Cost` for the counts of input tokens.
    """

    tokens: int = 0
    nano_usd: int = 0
    milliseconds: int = 0
    unpriced: int = 0
    input_tokens: int = 0
    cached_tokens: int = 0

    @classmethod
    def of(cls, cost: Cost) -> Amount:
        return cls(
            tokens=cost.tokens,
            nano_usd=round(cost.usd_at_least * _NANO),
            milliseconds=round(cost.seconds * 1000),
            unpriced=int(cost.usd is None),
            input_tokens=cost.input_tokens,
            cached_tokens=cost.cached_tokens,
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
        return Amount(
            self.tokens + other.tokens,
            self.nano_usd + other.nano_usd,
            self.milliseconds + other.milliseconds,
            self.unpriced + other.unpriced,
            self.input_tokens + other.input_tokens,
            self.cached_tokens + other.cached_tokens,
        )

    def since(self, other: Amount) -> Amount:
        """Return the difference, which unlike that of `-` may be negative."""
        return self._with(other, int.__sub__)

    def __sub__(self, other: Amount) -> Amount:
        return self._with(other, lambda own, part: max(0, own - part))

    def __or__(self, other: Amount) -> Amount:
        """Return the larger amount of each resource."""
        return self._with(other, max)

    def _with(self, other: Amount, combine: Callable[[int, int], int]) -> Amount:
        if other == NOTHING:
            return self
        return Amount(*map(combine, astuple(self), astuple(other), strict=False))


NOTHING = Amount()


class _Start(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=0):
    position: int
    share: float


class _End(msgspec.Struct, frozen=True, array_like=True, gc=False, tag=1):
    position: int
    stored_turn: int
    mark: Mark


class _RowEnd(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The end of a row. `first_position` is its position, or None if it has ended before."""

    ending: Ending
    first_position: int | None


class Increment(msgspec.Struct, frozen=True, array_like=True, gc=False):
    """The change of `Counters` by one write. `statuses` has the status codes of its rows."""

    at: float
    statuses: dict[int, int]
    turns: list[_Start | _End]
    sums: dict[str, int]
    counts: dict[RowStatus, int]
    outcomes: dict[RowOutcome, int]
    versions: dict[str, int]
    spent: tuple[Amount, Amount] | None
    largest: Amount | None
    pace: tuple[int, Bottleneck, str] | None
    last_failure: str | None
    gone_versions: dict[str, int] = {}
    stage_rows: dict[str, int] = {}
    awaited: dict[str, int] = {}
    row_ends: list[_RowEnd] = []


class _Draft(msgspec.Struct):
    statuses: dict[int, int] = {}
    turns: list[_Start | _End] = []
    margins: dict[_Guarded, int] = {}
    row_ends: list[_RowEnd] = []


class Counters(msgspec.Struct, kw_only=True, dict=True):
    """The part of a batch's head that changes by increments.

    Attributes:
        ended: How often a row has stopped running.
        pace: The concurrency limit, the bottleneck and any cause of a stall of the latest driver.
        largest: The most that any one row has been charged.
        sampled: The number of rows that have succeeded or were charged.
        order: The outcomes of the latest rows, in their order of starting.
        versions: The number of rows by `Entry.live_version`.
        turns: The turn in `order` of each running row, by position.
        claims: How often a row has started, or was charged while it was not running.
        failures: How often a row was marked as failed or undecided.
        gone_failed: The number of failed or cancelled rows that the latest input lacks.
        gone_versions: The part of `versions` for such rows that have ended.
        stage_rows: The fields of `stage_counts` and `watched_counts`, by their key and name.
        awaited: The number of the input's rows that await a reply from each job, by its token.
        history: The outcomes and costs in the order of the writes. See `Head.extend_history`.
    """

    counts: dict[RowStatus, int] = {}
    outcomes: dict[RowOutcome, int] = {}
    blocked_actions: int = 0
    blocked_rows: int = 0
    changed: int = 0
    outdated: int = 0
    cost: Amount = NOTHING
    charged: Amount = NOTHING
    updated_at: float = 0.0
    ended: int = 0
    pace: tuple[int, Bottleneck, str] | None = None
    largest: Amount = NOTHING
    sampled: int = 0
    order: StartOrder = msgspec.field(default_factory=StartOrder)
    last_failure: str = ""
    versions: dict[str, int] = {}
    turns: dict[int, int] = {}
    claims: int = 0
    failures: int = 0
    gone_failed: int = 0
    gone_versions: dict[str, int] = {}
    stage_rows: dict[str, int] = {}
    awaited: dict[str, int] = {}
    history: BatchHistory = msgspec.field(default=BatchHistory(), name="course")
    first_ends: FirstEnds = msgspec.field(default_factory=FirstEnds)

    def __post_init__(self) -> None:
        self.counts = dict.fromkeys(ROW_STATUSES, 0) | self.counts
        self.outcomes = dict.fromkeys(ROW_OUTCOMES, 0) | self.outcomes

    @cached_property
    def draft(self) -> _Draft:
        """The changes to this copy that a comparison with its original does not show."""
        return _Draft()

    def copy(self) -> Self:
        """Return an independent copy with an empty draft."""
        return replace(
            self,
            counts=self.counts.copy(),
            outcomes=self.outcomes.copy(),
            versions=self.versions.copy(),
            gone_versions=self.gone_versions.copy(),
            stage_rows=self.stage_rows.copy(),
            awaited=self.awaited.copy(),
            turns=self.turns.copy(),
            order=StartOrder(self.order.first, self.order.marks.copy()),
            first_ends=self.first_ends.copy(),
        )

    def count_version(self, version: str, increment: int, *, is_gone: bool) -> None:
        """Add to the number of rows of a version."""
        _add(self.versions, {version: increment})
        if is_gone:
            _add(self.gone_versions, {version: increment})

    def count_stages(self, stages: Mapping[str, StageUse], increment: int) -> None:
        """Add a row's use of the stages that may abstain, or with -1 remove it."""
        for name, use in stages.items():
            if use.watch is not None:
                fields = _stage_fields(watch_key(name, use.watch))
                counts = (increment * count for count in astuple(use.counts))
                _add(self.stage_rows, dict(zip(fields, counts, strict=True)))

    def count_order(self, token: str, increment: int) -> None:
        """Add to the number of rows that await a job."""
        _add(self.awaited, {token: increment})

    def stage_counts(self, key: str) -> StageCounts:
        """Return the counts of the stage with this `watch_key`."""
        return StageCounts(*(self.stage_rows.get(field, 0) for field in _stage_fields(key)))

    def count_watched(self, key: str, counts: StageCounts) -> None:
        """Add to the `watched_counts` of the stage with this `watch_key`."""
        fields = _stage_fields(_WATCHED + key)
        _add(self.stage_rows, dict(zip(fields, astuple(counts), strict=True)))

    def watched_counts(self, key: str) -> StageCounts:
        """Return the counts of all inputs that a stage has seen, including replaced ones."""
        return self.stage_counts(_WATCHED + key)

    def select_watched_fields(self) -> dict[str, int]:
        """Return the part of `stage_rows` that only grows, and that no scan of the rows yields."""
        return {key: count for key, count in self.stage_rows.items() if key.startswith(_WATCHED)}

    def note_status(self, position: int, status: RowStatus) -> None:
        """Note the status of a row that is written."""
        self.draft.statuses[position] = ROW_STATUSES.index(status)
        if status != "running":
            self.turns.pop(position, None)

    def start_turn(self, position: int, share: float) -> None:
        """Give a row the next turn. See `StartOrder.start`."""
        self.draft.turns.append(start := _Start(position, share))
        self._apply(start)

    def end_turn(self, position: int, stored_turn: int, mark: Mark) -> int | None:
        """Set the outcome of a row, and return its turn, or None if it is too old to count."""
        self.failures += mark in (Mark.FAILED, Mark.UNDECIDED)
        self.draft.turns.append(end := _End(position, stored_turn, mark))
        return self._apply(end)

    def _apply(self, event: _Start | _End) -> int | None:
        if isinstance(event, _Start):
            self.turns[event.position] = self.order.start(self.counts["running"], event.share)
            return None
        turn = self.turns.get(event.position, event.stored_turn)
        return turn if self.order.end(turn, event.mark) else None

    def note_ending(self, position: int, ending: Ending, *, is_first: bool) -> None:
        """Note how a row has stopped running."""
        self.draft.row_ends.append(end := _RowEnd(ending, position if is_first else None))
        self._note_first_end(end)

    def _note_first_end(self, end: _RowEnd) -> None:
        if end.first_position is not None:
            self.first_ends.add(end.first_position, has_passed=end.ending == "passed")

    def tolerate(self, counter: _Guarded, margin: int) -> None:
        """Make the write conflict if other writers have added more than `margin` to a counter."""
        margins = self.draft.margins
        margins[counter] = max(0, min(margin, margins.get(counter, margin)))

    def conditions_since(self, old: Self) -> tuple[list[tuple[str, int]], list[tuple[str, int]]]:
        """Return the ceilings and the increments of the counters that the store compares."""
        return (
            [(name, getattr(old, name) + margin) for name, margin in self.draft.margins.items()],
            list(self._subtract_counters(old, _GUARDED).items()),
        )

    def _subtract_counters(self, old: Self, names: tuple[str, ...]) -> dict[str, int]:
        return {name: more for name in names if (more := getattr(self, name) - getattr(old, name))}

    def increment_since(self, old: Self) -> Increment:
        """Return the changes to this copy of `old`."""
        is_free = self.cost == old.cost and self.charged == old.charged
        return Increment(
            at=self.updated_at,
            statuses=self.draft.statuses,
            turns=self.draft.turns,
            sums=self._subtract_counters(old, _SUMS),
            counts=_difference(self.counts, old.counts),
            outcomes=_difference(self.outcomes, old.outcomes),
            versions=_difference(self.versions, old.versions),
            spent=None if is_free else (self.cost.since(old.cost), self.charged.since(old.charged)),
            largest=None if self.largest == old.largest else self.largest,
            pace=None if self.pace == old.pace else self.pace,
            last_failure=None if self.last_failure == old.last_failure else self.last_failure,
            gone_versions=_difference(self.gone_versions, old.gone_versions),
            stage_rows=_difference(self.stage_rows, old.stage_rows),
            awaited=_difference(self.awaited, old.awaited),
            row_ends=self.draft.row_ends,
        )

    def add(self, increment: Increment) -> None:
        """Apply the increment of any writer."""
        self.updated_at = max(self.updated_at, increment.at)
        for name, count in increment.sums.items():
            setattr(self, name, getattr(self, name) + count)
        for status, count in increment.counts.items():
            self.counts[status] += count
        for outcome, count in increment.outcomes.items():
            self.outcomes[outcome] += count
        _add(self.versions, increment.versions)
        _add(self.gone_versions, increment.gone_versions)
        _add(self.stage_rows, increment.stage_rows)
        _add(self.awaited, increment.awaited)
        for event in increment.turns:
            self._apply(event)
        for end in increment.row_ends:
            self._note_first_end(end)
        for position, code in increment.statuses.items():
            if code != _RUNNING:
                self.turns.pop(position, None)
        if increment.spent is not None:
            self.cost += increment.spent[0]
            self.charged += increment.spent[1]
        if increment.largest is not None:
            self.largest |= increment.largest
        self.pace = increment.pace or self.pace
        self.last_failure = increment.last_failure or self.last_failure


def _stage_fields(key: str) -> list[str]:
    return [f"{key}.{name}" for name in StageCounts.__struct_fields__]


def _add[K](counts: dict[K, int], increments: Mapping[K, int]) -> None:
    for key, increment in increments.items():
        if count := counts.pop(key, 0) + increment:
            counts[key] = count


def _difference[K](new: Mapping[K, int], old: Mapping[K, int]) -> dict[K, int]:
    return {key: more for key in {**new, **old} if (more := new.get(key, 0) - old.get(key, 0))}
