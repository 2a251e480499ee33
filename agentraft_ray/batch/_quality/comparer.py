"""Compares two batches in one pass over their common rows.

The test counts the rows that ship a right output, so a version gains nothing by failing its hard
rows. More wrong outputs also count as a loss, because removing a verifier ships more right outputs
too. Unfinished rows prevent a verdict, because they may be the hard ones. So do missing labels,
because reading a verdict after every few labels multiplies its false alarms.

The test and the intervals use the first of these that exists, and are scaled by the share of rows
that differ:

1. all rows that differ, if a table answers each of them;
2. the draw of rows that differ, which belongs to the two present versions;
3. the sample of either batch's audit.
"""

import math
from collections import Counter
from collections.abc import Sequence
from dataclasses import dataclass, field
from typing import NamedTuple

import msgspec
from msgspec import msgpack

from agentraft_ray._batch_table.counters import NOTHING, Amount
from agentraft_ray._batch_table.entry import Grade
from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.intervals import Estimate, Proportion, paired_change, sign_test
from agentraft_ray._values.codec import decode_output
from agentraft_ray._values.shapes import UNKNOWN, Shape, kind_of
from agentraft_ray.batch._planning.cache_misses import has_missed_cache
from agentraft_ray.batch._quality.answers import differing_fields
from agentraft_ray.batch._quality.audit_ranks import AuditRanks
from agentraft_ray.batch._quality.comparison import (
    EFFECTS,
    RISK,
    Basis,
    BatchComparison,
    ComparedBatch,
    StoredDifference,
)
from agentraft_ray.batch._quality.disk_list import DiskList
from agentraft_ray.batch._quality.optimism import explain_optimism
from agentraft_ray.batch._quality.pairs import CANCELLED, CHANGED, Pair, PairReader, Side, is_graded
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.client import Client
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.taxonomy import CostView

__all__ = [
    "DifferenceDraw",
    "check_shapes",
    "compare_batches",
    "draw_field",
    "is_graded",
    "read_draw",
    "read_output_shape",
]

_UNFINISHED = "that had not finished when they were collected"
_UNAUDITED = "that differ, and have run after the audit was drawn"


class DifferenceDraw(msgspec.Struct):
    """A random order of the rows on which two versions differ, of which `size` are to be labelled.

    Attributes:
        seed: A random id, which determines the order.
        number: The number of draws that this pair of versions has had.
        rows: The old and new position of each drawn row, when they were last listed.
    """

    seed: str
    size: int
    number: int = 1
    rows: list[tuple[int, int]] = []

    def rank(self, key: str) -> bytes:
        """Return the place of the row that has this key in the new batch."""
        return digest_of_parts(self.seed.encode(), key.encode())


def draw_field(reader: PairReader) -> str:
    """Return the field of the new batch that holds the draw for the present pair of versions."""
    parts = reader.old.name, reader.old_head.uid, reader.old_head.version, reader.new_head.version
    return f"draw.{digest_of_parts(*map(str.encode, parts)).hex()[:16]}"


async def read_draw(reader: PairReader) -> DifferenceDraw | None:
    """Return the draw for the present pair of versions, or None."""
    name = draw_field(reader)
    data = (await reader.new.read([name]))[1].get(name)
    return msgpack.decode(data, type=DifferenceDraw) if data else None


async def read_output_shape(table: BatchTable) -> Shape:
    """Return the shape of the output of a batch's latest version."""
    version = await PipelineVersion.read(table, (await table.head()).version)
    return Shape.decode(version.plan.spec.block[-1].shape if version else b"")


def check_shapes(old: Shape, new: Shape) -> None:
    """Raise InvalidConfig if two output types are known to differ. Their classes may differ."""
    if old.type and new.type and _type_text(old) != _type_text(new):
        has_fields = all(shape.parts for shape in (old, new) if shape.kind == "record")
        if old.kind != new.kind or has_fields:
            raise _other_types(_type_text(old), _type_text(new))


def _type_text(shape: Shape) -> str:
    if shape.kind == "record" and shape.parts:
        return f"a record of {', '.join(sorted(map(str, shape.parts)))}"
    return shape.kind if shape.kind == "text" else f"a {shape.kind}"


def _other_types(old: str, new: str) -> InvalidConfig:
    return InvalidConfig(
        f"Compared versions must have the same output type, got {old} and {new}. Every row would "
        "differ. Audit each version on its own instead."
    )


async def compare_batches(
    client: Client, old: str, new: str, compiled: CompiledPipeline | None
) -> BatchComparison:
    """Return the comparison of two batches. See `Batch.compare`."""
    if old == new:
        raise InvalidConfig(
            f"A comparison needs two batches, got {old!r} twice. To try another version on its "
            "rows, use experiment() (batch experiment)."
        )
    reader = await PairReader.open(client, old, new, compiled)
    check_shapes(await read_output_shape(reader.old), await read_output_shape(reader.new))
    tally = _Tally(reader, await AuditRanks.read(reader.old), await AuditRanks.read(reader.new))
    async for pairs in reader.chunks():
        await tally.add(pairs)
    return await tally.build_comparison()


class _Differing(NamedTuple):
    """The part of a differing row that the statistics need."""

    old_position: int
    new_position: int
    key: str
    old: Grade
    new: Grade
    is_from_table: bool

    @property
    def positions(self) -> tuple[int, int]:
        """The positions in the old and the new batch."""
        return self.old_position, self.new_position

    @property
    def is_graded(self) -> bool:
        return is_graded((self.old, self.new))


class _Evidence(NamedTuple):
    """The labelled prefix of a random order of the `differing` rows among `rows` rows.

    It says nothing about `outside` further compared rows, of which `unknown` differ. `lost` further
    rows of an audit's sample are unknown to the comparison.
    """

    basis: Basis | None
    counted: Sequence[_Differing]
    unlabelled: int
    differing: int
    rows: int
    outside: int = 0
    unknown: int = 0
    lost: int = 0

    def changes(self, grade: Grade) -> tuple[int, int]:
        """Return the numbers of rows in which only the new or only the old side has a grade."""
        gained = sum(row.new == grade != row.old for row in self.counted)
        lost = sum(row.old == grade != row.new for row in self.counted)
        return gained, lost


def _prefix(basis: Basis, order: Sequence[_Differing], differing: int, rows: int) -> _Evidence:
    """Return the rows before the first unlabelled row, because skipping hard rows is a bias."""
    end = next((at for at, row in enumerate(order) if not row.is_graded), len(order))
    unlabelled = sum(not row.is_graded for row in order)
    return _Evidence(basis, order[:end], unlabelled, differing, rows)


@dataclass
class _Totals:
    statuses: Counter[str] = field(default_factory=Counter)
    versions: Counter[str] = field(default_factory=Counter)
    cost: Amount = NOTHING

    def add(self, side: Side) -> None:
        own = side.final or side.own
        self.statuses["shipped" if own.has_passed else own.status] += 1
        self.versions[side.entry.version] += 1
        self.cost = self.cost + side.entry.run_cost

    def summary(self, name: str, head: Head) -> ComparedBatch:
        rows = self.statuses.total() or 1
        cost = self.cost.cost().view()
        per_row = CostView(
            round(cost.tokens / rows),
            None if cost.usd is None else cost.usd / rows,
            cost.seconds / rows,
            cost.usd_at_least / rows,
        )
        return ComparedBatch(
            name=name,
            versions=tuple(version_id for version_id, _ in self.versions.most_common())
            or (head.version,),
            shipped=self.statuses["shipped"],
            in_review=self.statuses["in_review"],
            failed=self.statuses["failed"],
            cost_per_row=per_row,
            uses_jobs=bool(head.settings.provider_jobs),
        )


class _Tally:
    """The running counts of a comparison. The contents of the rows that differ go to a file."""

    def __init__(self, reader: PairReader, old_audit: AuditRanks, new_audit: AuditRanks):
        self._reader = reader
        self._audits = old_audit, new_audit
        self._audited = [0, 0]  # The number of common rows in each batch's audit.
        self._outside = [0, 0]  # The number of those that it does not cover.
        self._old = _Totals()
        self._new = _Totals()
        self._rows = 0
        self._edited = 0
        self._without_receipts = 0
        self._differing: list[_Differing] = []
        self._stored = DiskList(StoredDifference, reader.client.logs.cipher)
        self._fields = Counter[str]()
        self._ids: dict[str, list[str]] = {"repaired": [], "broken": []}
        self._types: tuple[str, str] | None = None  # Of a row whose outputs have other types.
        self._has_same_type = False

    async def add(self, pairs: Sequence[Pair]) -> None:
        reader = self._reader
        differing = []
        for pair in pairs:
            self._rows += 1
            self._edited += pair.old.step != LAST_STEP
            self._without_receipts += reader.lacks_receipt(pair)
            self._old.add(pair.old)
            self._new.add(pair.new)
            for side, audit in enumerate(self._audits):
                position = pair[side].entry.position
                self._audited[side] += position in audit.ranks
                self._outside[side] += not audit.covers(position)
            if pair.differs:
                differing.append(pair)
            else:
                self._has_same_type |= pair.old.own.has_passed
        tasks = await reader.client.logs.tasks(
            [reader.new.run_id(pair.new.entry) for pair in differing]
        )
        for pair in differing:
            task = tasks.get(reader.new.run_id(pair.new.entry))
            await self._add_difference(
                pair, pair.new.entry.relocate_files(task).inputs if task else None
            )

    async def _add_difference(self, pair: Pair, inputs: bytes | None) -> None:
        old, new = await self._reader.grade_pair(pair)
        if (results := pair.results) is not None and results.differs:
            is_equal = pair.old.mark == pair.new.mark
            if is_equal or (old, new) != await self._reader.grade_outputs(pair):
                pair = results  # The earlier step's outputs would not explain the grades.
        answer = pair.answer
        entry = pair.new.entry
        is_from_table = any(side.entry.has_table_answer for side in pair)
        self._differing.append(
            _Differing(
                old_position=pair.old.entry.position,
                new_position=entry.position,
                key=entry.key,
                old=old,
                new=new,
                is_from_table=is_from_table,
            )
        )
        stored = StoredDifference(
            id=pair.old.entry.id or "",
            inputs=inputs,
            old=pair.old.own.data,
            new=pair.new.own.data,
            grades=(old, new),
            answer=answer.value if answer else None,
            fields=self._find_differing_fields(pair),
            effects=(pair.old.effects, pair.new.effects),
            step=pair.old.step,
        )
        self._stored.extend([stored])
        self._fields.update(filter(None, stored.fields))
        if stored.change in self._ids:
            self._ids[stored.change].append(stored.id)

    def _find_differing_fields(self, pair: Pair) -> list[str]:
        if pair.old.own.data is None or pair.new.own.data is None:
            return []
        if pair.old.step != LAST_STEP:
            return [f"step {pair.old.step}"]
        old = decode_output(pair.old.own.data)
        new = decode_output(pair.new.own.data)
        if old is None or new is None or kind_of(old) == kind_of(new):
            self._has_same_type = True
        else:
            self._types = _type_text(UNKNOWN.of_all([old])), _type_text(UNKNOWN.of_all([new]))
        fields = differing_fields(old, new, None, Task(""), self._reader.grader.shape)
        return [*fields, EFFECTS] if pair.has_other_effects else fields

    def _evidence(self, draw: DifferenceDraw | None) -> _Evidence:
        """Return the best random draw. Rows that merely have an answer are not one."""
        rows = self._differing
        if all(row.is_from_table and row.is_graded for row in rows):
            return _Evidence("all", rows, 0, len(rows), self._rows)
        if draw is not None:
            order = sorted(rows, key=lambda row: draw.rank(row.key))[: draw.size]
            return _prefix("draw", order, len(rows), self._rows)
        found = [_Evidence(None, [], 0, len(rows), self._rows)]
        for side, audit in enumerate(self._audits):
            ranks = audit.ranks
            ranked = {ranks[at]: row for row in rows if (at := row.positions[side]) in ranks}
            order = [ranked[rank] for rank in sorted(ranked)]
            evidence = _prefix("audit", order, len(order), self._audited[side])
            unknown = sum(not audit.covers(row.positions[side]) for row in rows)
            lost = sum(positions[side] in ranks for positions in self._reader.unknown)
            found.append(evidence._replace(outside=self._outside[side], unknown=unknown, lost=lost))
        return max(found, key=lambda evidence: len(evidence.counted))

    def _change(self, evidence: _Evidence, grade: Grade) -> Estimate:
        """Return the change of a grade's share, which each unknown row may move either way."""
        sizes = len(evidence.counted), evidence.differing, evidence.rows
        change = paired_change(*evidence.changes(grade), *sizes)
        if not self._rows:
            return Estimate(None, -1.0, 1.0)
        share, error = self._estimate_unknown_share(evidence)
        known = (1 - share) * (self._rows - evidence.outside) / self._rows
        margin = self._margin(evidence)
        value = (change.value or 0.0) * known
        low = value - margin - math.hypot(value - change.low * known, error)
        high = value + margin + math.hypot(change.high * known - value, error)
        return Estimate(None if change.value is None else value, max(-1.0, low), min(1.0, high))

    def _margin(self, evidence: _Evidence) -> float:
        """Return the `BatchComparison.unknown_share`."""
        share, _ = self._estimate_unknown_share(evidence)
        return share + (1 - share) * evidence.unknown / (self._rows or 1)

    def _estimate_unknown_share(self, evidence: _Evidence) -> tuple[float, float]:
        """Return the share of the unknown rows that are not compared, and its sampling error."""
        count = len(self._reader.unknown)
        # A user who retries the wrong rows of an audit leaves only its right rows. The audit then
        # stands for the batch only together with the retried rows.
        unknown = max(
            Proportion(count, self._rows + count),
            Proportion(evidence.lost, evidence.rows + evidence.lost),
            key=lambda proportion: proportion.rate or 0.0,
        )
        share = unknown.rate or 0.0
        error = unknown.high - share if share else 0.0  # It is a sample's share, like the change.
        for omitted in self._list_omitted():
            share += (1 - share) * (omitted.rate or 0.0)
        return share, error

    def _count_unknown(self, evidence: _Evidence) -> Counter[str]:
        """Count the unknown rows by reason, without those that have run again."""
        reader = self._reader
        reasons = Counter({_UNAUDITED: evidence.unknown})
        if (collected := reader.old_head.collected) is not None:
            reasons[_UNFINISHED] = collected.unfinished
        if (origin := reader.new_head.origin) is not None:
            reasons.update(
                {reason: origin.skipped.get(reason, 0) for reason in (CANCELLED, CHANGED)}
            )
        return reader.unknown_reasons + reasons

    def _list_omitted(self) -> list[Proportion]:
        """Return the shares of rows that the samples could not include, perhaps for their errors.

        A reviewer may cancel a wrong row, leave it waiting, or correct its input.
        """
        head = self._reader.old_head
        omitted = []
        if (collected := head.collected) is not None:
            runs = collected.finished + collected.unfinished
            omitted.append(Proportion(collected.unfinished, runs))
        if (origin := self._reader.new_head.origin) is not None:
            cancelled = origin.skipped.get(CANCELLED, 0)
            count = cancelled + origin.skipped.get(CHANGED, 0)
            ended = sum(head.counts.get(status, 0) for status in ("succeeded", "failed", "waiting"))
            omitted.append(Proportion(count, max(count, ended + cancelled)))
        return omitted

    def _check(self) -> None:
        reader = self._reader
        if not self._rows and not reader.unfinished:
            reasons = reader.skipped + Counter({"that have run again selectively": reader.rerun})
            skipped = ", ".join(f"{count:,} {why}" for why, count in reasons.items())
            advice = "Run both with the same id column."
            if reader.old_head.collected and reader.new_head.collected:
                advice = "Audit each collection instead, or try a version with experiment()."
            raise InvalidConfig(
                f"Batches {reader.old.name!r} and {reader.new.name!r} must have comparable rows "
                "in common, got none. " + (f"Skipped: {skipped}." if skipped else advice)
            )
        if self._types is not None and not self._has_same_type:
            raise _other_types(*self._types)

    async def build_comparison(self) -> BatchComparison:
        self._check()
        reader = self._reader
        draw = await read_draw(reader)
        evidence = self._evidence(draw)
        draw = draw if evidence.basis == "draw" else None
        gained = sum(row.old == "no_result" for row in self._differing)
        lost = sum(row.new == "no_result" for row in self._differing)
        origin = reader.new_head.origin
        heads = reader.old_head, reader.new_head
        collections = (head.describe_collection(with_versions=False) for head in heads)
        positions = [(row.old_position, row.new_position) for row in evidence.counted]
        unknown = self._count_unknown(evidence)
        return BatchComparison(
            old=self._old.summary(reader.old.name, reader.old_head),
            new=self._new.summary(reader.new.name, reader.new_head),
            rows=self._rows,
            differing=len(self._differing),
            fields=dict(self._fields.most_common()),
            repaired=tuple(self._ids["repaired"]),
            broken=tuple(self._ids["broken"]),
            skipped=dict(Counter(origin.skipped if origin else {}) | reader.skipped),
            unknown=unknown.total() + reader.rerun,
            unknown_share=self._margin(evidence),
            rerun=reader.rerun,
            edited=self._edited,
            reused_tools=origin.reused_tools if origin else (),
            without_receipts=self._without_receipts,
            live_rows=origin.live_rows if origin else 0,
            untried_effects=origin.untried_effects if origin else (),
            has_missed_cache=origin is not None and has_missed_cache(self._new.cost, self._rows),
            collections=tuple(filter(None, collections)),
            unfinished=reader.unfinished,
            pause=reader.new_head.pause_reason() if reader.unfinished else "",
            basis=evidence.basis,
            labels=len(evidence.counted),
            unlabelled=evidence.unlabelled,
            draws=draw.number if draw else 0,
            right_change=self._change(evidence, "right"),
            wrong_change=self._change(evidence, "wrong"),
            p_value=sign_test(*evidence.changes("right")),
            ships_fewer=lost > gained and sign_test(gained, lost) < RISK,
            optimism=await explain_optimism(reader, positions, draw_field(reader)),
            _differences=self._stored,
            _unknown_reasons=dict(unknown.most_common()),
        )
