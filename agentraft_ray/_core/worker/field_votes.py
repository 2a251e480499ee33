"""The counting of a vote by field, which merges the agreed fields of records that differ.

Runs and audits share `count_fields`. It may take seconds, so call it in a thread.

The owner counts when no sample is running, and logs the result, so the protocol reads no outputs.
Records of different classes never agree, because in a union the class is the answer.
"""

from collections import Counter, defaultdict
from collections.abc import Hashable, Mapping, Sequence
from dataclasses import dataclass
from itertools import chain
from typing import Any, NamedTuple

from agentraft_ray._core.compiler.compiled_pipeline import StepFunction
from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.protocol.data.messages import FieldCount
from agentraft_ray._core.protocol.data.plan import Stage
from agentraft_ray._core.protocol.data.values import FieldTally
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._core.protocol.state.votes import count_stage
from agentraft_ray._util.identity import digest
from agentraft_ray._values.agreement import BLANK, ComparedValue, Comparer
from agentraft_ray._values.alignment import align
from agentraft_ray._values.comparison import is_same_value
from agentraft_ray._values.content import fields_of
from agentraft_ray._values.disputes import Dispute, Draft, path_text
from agentraft_ray._values.instances import with_changes
from agentraft_ray._values.output_type import OutputType
from agentraft_ray.pipeline import Task

_MAX_TALLIES = 100  # Every verdict on the output repeats them.
_MAX_PROBLEM_CHARS = 500

_Votes = dict[int, ComparedValue]
"""The versions of one value, by the number of their sample in ascending order."""


class Ballots(NamedTuple):
    """A stage with the voter and encoded output of each sample. None is an unusable sample."""

    stage: Stage
    samples: Sequence[tuple[str, bytes | None]]


def count_fields(ballots: Ballots, step: StepFunction, task: Task, max_bytes: int) -> FieldCount:
    """Count the samples of one stage by field."""
    try:
        comparer = Comparer(task, similar_classes=step.output_type.similar_classes)
        return _count(ballots, step, comparer, max_bytes)
    except Exception as error:  # noqa: BLE001 - user-defined keys and types may raise anything
        return FieldCount(problem=_problem("the fields cannot be compared", error))


def _count(
    ballots: Ballots, step: StepFunction, comparison: Comparer, max_bytes: int
) -> FieldCount:
    samples = ballots.samples
    votes = {
        number: comparison.of_output(step.output_type.decode(data), step.key)
        for number, (_, data) in enumerate(samples)
        if data is not None
    }
    merger = _Merger(ballots)
    merged = merger.merge(votes, _Place())
    if merger.wanted:
        return FieldCount(merger.wanted)
    closest = merger.closest(list(votes))
    problem = ""
    if not merger.disputes:
        try:
            originals = [node.value for node in (votes[closest], *votes.values())]
            data = _encode_merged(
                merger.build(merged, keeps_classes=True), originals, step.output_type
            )
            output = step.output_type.decode(data, is_new=True)
            step.output_type.check_schema(output)
        except Exception as error:  # noqa: BLE001 - user-defined types may raise anything
            problem = _problem("the agreed fields do not form a valid output", error)
        else:
            if len(data) <= max_bytes:
                key = digest(comparison.of_output(output, step.key).key)
                return FieldCount(0, data, key, closest, merger.tallies())
            problem = f"the merged output must be at most {max_bytes:,} bytes, got {len(data):,}"
        # Any field on which the voters differ may be the cause, so require unanimity.
        merger = _Merger(Ballots(Stage(0, ("",) * len(samples), len(votes)), samples))
        merged = merger.merge(votes, _Place())
    if isinstance(merged, ComparedValue):  # The outputs have nothing in common.
        return FieldCount(problem=problem)
    draft = Draft(merger.build(merged, keeps_classes=False), tuple(merger.disputes))
    texts = [column for column, share in merger.texts.items() if 2 * share > 1]
    return FieldCount(
        data=draft.encode(),
        fields=merger.tallies(),
        disputes=len(draft.disputes),
        texts=tuple(texts[:_MAX_TALLIES]),
        problem=problem,
    )


def _encode_merged(merged: Any, samples: Sequence[Any], declared: OutputType) -> bytes:
    output = declared.assign(merged, "the output", samples, is_json=False)
    if not is_same_value(output, merged):
        raise ValueError("a computed field contradicts the voters")
    return declared.encode(output, "stored")


def _problem(summary: str, error: Exception) -> str:
    return abbreviate(f"{summary}: {describe_for_log(error)}", _MAX_PROBLEM_CHARS)


class _Place(NamedTuple):
    """A field's path, the same path without indexes, and the field's share of that column."""

    path: tuple[Any, ...] = ()
    column: tuple[Any, ...] = ()
    share: float = 1.0

    def field(self, name: object) -> _Place:
        return _Place((*self.path, name), (*self.column, name), self.share)

    def row(self, index: int, rows: int) -> _Place:
        return _Place((*self.path, index), self.column, self.share / rows)


@dataclass(slots=True)
class _Merged:
    """A record or list whose parts come from several versions."""

    votes: _Votes
    parts: dict[Any, ComparedValue | _Merged]


class _Merger:
    """One count of the fields.

    Attributes:
        wanted: The number of further samples that could decide a field.
        texts: The disputed share of each column of text.
    """

    def __init__(self, ballots: Ballots) -> None:
        self.wanted = 0
        self.disputes: list[Dispute] = []
        self.texts: dict[str, float] = defaultdict(float)
        self._stage = ballots.stage
        self._names = [name for name, _ in ballots.samples]
        self._tallies: list[FieldTally] = []
        self._wins: Counter[int] = Counter()

    def tallies(self) -> tuple[FieldTally, ...]:
        """Return the tallies of the fields on which voters differ, the disputed fields first."""
        return tuple(sorted(self._tallies, key=lambda tally: tally.is_agreed)[:_MAX_TALLIES])

    def closest(self, numbers: Sequence[int]) -> int:
        """Return the first of these samples that has the most agreed values."""
        return max(numbers, key=self._wins.__getitem__)

    def _winner(self, keys: Mapping[int, Hashable]) -> int | None:
        """Return the first sample with the winning key, or None."""
        cast = [keys.get(number) for number in range(len(self._names))]
        winner, wanted = count_stage(cast, len(self._stage.voters), self._stage.margin)
        self.wanted = max(self.wanted, wanted)
        return winner

    def _agreed_shape(self, votes: _Votes) -> ComparedValue | None:
        winner = self._winner({number: node.shape for number, node in votes.items()})
        return None if winner is None else votes[winner]

    def merge(self, votes: _Votes, place: _Place) -> ComparedValue | _Merged:
        """Return the agreed value, with one voter's value in the place of each dispute."""
        return self._merge_as(self._agreed_shape(votes), votes, place)

    def _merge_as(
        self, agreed: ComparedValue | None, votes: _Votes, place: _Place
    ) -> ComparedValue | _Merged:
        if agreed is None:
            return self._dispute(votes, place)
        # A voter that lacks a record has no vote on the record's fields.
        shape = agreed.shape
        alike = {number: node for number, node in votes.items() if node.shape == shape}
        if len(alike) < len(votes):
            self._wins.update(alike.keys())
            others = _groups({number: votes[number] for number in votes if number not in alike})
            self._tally(place, [list(alike), *others], is_agreed=True)
        if agreed.overrides is None and all(node.key == agreed.key for node in alike.values()):
            return agreed
        if agreed.rows is not None:
            return self._merge_rows(alike, place)
        records = {number: node.fields or {} for number, node in alike.items()}
        parts = {}
        for name in dict.fromkeys(chain(*records.values())):
            versions = {number: fields.get(name, BLANK) for number, fields in records.items()}
            parts[name] = self.merge(versions, place.field(name))
        return _Merged(alike, parts)

    def _align_in_agreed_order(self, votes: _Votes) -> list[_Votes] | None:
        """Return the versions of each row, or None if the voters dispute the order of the rows."""
        first = next(iter(votes))
        rows = _align(votes, first)
        if not votes[first].is_ordered:
            return rows
        orders = _find_other_orders(votes, rows)
        if (winner := self._winner(orders)) is not None and orders[winner]:
            rows = _align(votes, winner)
            orders = _find_other_orders(votes, rows)
            winner = self._winner(orders)
        return None if winner is None or orders[winner] else rows

    def _merge_rows(self, votes: _Votes, place: _Place) -> ComparedValue | _Merged:
        if (rows := self._align_in_agreed_order(votes)) is None:
            return self._dispute(votes, place)
        lists = {number: node.rows or [] for number, node in votes.items()}
        shapes = [self._agreed_shape(row) for row in rows]
        # A row that the voters read too differently to align would lose once for each version. So
        # rows are dropped only if the voters agree that the remaining number is enough.
        kept = sum(shape is not BLANK for shape in shapes)
        is_enough = {number: len(items) <= kept for number, items in lists.items()}
        if (winner := self._winner(is_enough)) is None or not is_enough[winner]:
            shapes = [None if shape is BLANK else shape for shape in shapes]
        parts: dict[int, ComparedValue | _Merged] = {}
        for shape, row in zip(shapes, rows, strict=True):
            part = self._merge_as(shape, row, place.row(len(parts), len(rows)))
            if part is not BLANK:
                parts[len(parts)] = part
        return _Merged(votes, parts)

    def _dispute(self, votes: _Votes, place: _Place) -> ComparedValue:
        groups = _groups(votes)
        nodes = [votes[group[0]] for group in groups]
        voters = self._tally(place, groups, is_agreed=False)
        is_optional = any(node is BLANK for node in votes.values())
        values = tuple(node.value for node in nodes)
        self.disputes.append(Dispute(place.path, values, voters, is_optional))
        if any(type(value) is str for value in values):
            self.texts[abbreviate(path_text(place.column))] += place.share
        return next(node for node in (*nodes, *votes.values()) if node is not BLANK)

    def _tally(
        self, place: _Place, groups: list[list[int]], *, is_agreed: bool
    ) -> tuple[tuple[str, ...], ...]:
        voters = tuple(tuple(self._names[number] for number in group) for group in groups)
        self._tallies.append(FieldTally(abbreviate(path_text(place.path)), voters, is_agreed))
        return voters

    def build(self, merged: ComparedValue | _Merged, *, keeps_classes: bool) -> Any:
        """Return an unvalidated merged value. Without `keeps_classes`, merged records are dicts."""
        if isinstance(merged, ComparedValue):
            return merged.value
        parts = {
            name: self.build(part, keeps_classes=keeps_classes)
            for name, part in merged.parts.items()
            if part is not BLANK
        }
        closest = merged.votes[self.closest(list(merged.votes))]
        if closest.rows is not None:
            return list(parts.values())
        own = fields_of(closest.value) or {}
        fields = {name: own[name] for name in own if name in parts or name not in merged.parts}
        fields |= parts
        if not keeps_classes or isinstance(closest.value, Mapping):
            return fields
        return with_changes(closest.value, fields, removed=own.keys() - fields.keys())


def _align(votes: _Votes, first: int) -> list[_Votes]:
    """Return the versions of each row of several lists, in the order of the list `first`."""
    numbers = [first, *(number for number in votes if number != first)]
    indexes = {number: index for index, number in enumerate(numbers)}
    return [
        {number: row.get(indexes[number], BLANK) for number in votes}
        for row in align([votes[number].rows or [] for number in numbers])
    ]


def _find_other_orders(votes: _Votes, rows: Sequence[_Votes]) -> dict[int, tuple[int, ...]]:
    """Return the order in which each list has the aligned rows, or () if it is their own order."""
    orders = {}
    for number, node in votes.items():
        # A row that no other voter has says nothing about the order.
        places = {
            id(row[number]): at
            for at, row in enumerate(rows)
            if sum(version is not BLANK for version in row.values()) > 1
        }
        order = [places[id(row)] for row in node.rows or [] if id(row) in places]
        orders[number] = () if order == sorted(order) else tuple(order)
    return orders


def _groups(votes: _Votes) -> list[list[int]]:
    """Return the samples that agree with each other, the largest group first."""
    groups = defaultdict(list)
    for number, node in votes.items():
        groups[node.key].append(number)
    return sorted(groups.values(), key=len, reverse=True)
