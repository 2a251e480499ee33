"""The labelling of a random draw of the rows on which two versions differ."""

import heapq
import secrets
import time
from collections.abc import AsyncIterator
from dataclasses import dataclass, field
from typing import Any, Literal, get_args

from msgspec import msgpack

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP, OwnOutput, RightAnswer
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, Transaction
from agentraft_ray._core.log.commands import MAX_BY_CHARS
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._util.identity import is_experiment
from agentraft_ray._values.codec import decode_output
from agentraft_ray.batch._batch import AsyncBatch
from agentraft_ray.batch._quality.comparer import (
    DifferenceDraw,
    check_shapes,
    compare_batches,
    draw_field,
    is_graded,
    read_draw,
    read_output_shape,
)
from agentraft_ray.batch._quality.comparison import BatchComparison
from agentraft_ray.batch._quality.corrections import send_label
from agentraft_ray.batch._quality.grading import Grader
from agentraft_ray.batch._quality.label_values import find_value_problem, list_unchecked
from agentraft_ray.batch._quality.pairs import Pair, PairReader, Side
from agentraft_ray.batch._rows.right_answers import add_label
from agentraft_ray.client._client import Client
from agentraft_ray.client._review_inbox import claim_item
from agentraft_ray.coordinator._coordinator import Coordinator
from agentraft_ray.errors import InvalidConfig, WaitEnded
from agentraft_ray.evaluation._audit.drawing import MAX_SIZE, note_answers
from agentraft_ray.evaluation._audit.grading import RowGrader
from agentraft_ray.evaluation._audit.rows import AuditReader, entered_value
from agentraft_ray.evaluation._audit.sample import Sample, SampleStore

Choice = Literal["first", "second", "both", "neither"]


@dataclass(frozen=True, slots=True, kw_only=True)
class ComparisonItem:
    """A row to label. Its two outputs are in random order, and do not show their origin.

    Attributes:
        row_id: The id of the row.
        inputs: The inputs of the row, or an empty dict if its log has expired.
        given: The goal and the inputs as text.
        outputs: The two outputs as plain data. An output that has not shipped is None.
        shipped: Whether each output has shipped. At least one has.
        effects: The effects behind each output, as one line for each.
        step: The name of the earlier step that has returned the outputs, if a reviewer has changed
            it in either batch. It is None for the last step.
        encoded: The stored form of each output, which has the names of its classes.
        shape: The stored form of the types that the step declares.
    """

    row_id: str
    inputs: dict[str, Any]
    given: str
    outputs: tuple[Any, Any]
    shipped: tuple[bool, bool]
    effects: tuple[tuple[str, ...], tuple[str, ...]]
    step: str | None
    encoded: tuple[bytes | None, bytes | None] = field(repr=False)
    shape: bytes = field(repr=False)


class ComparisonAudit:
    """The labels that decide between two versions. Only rows that differ need one.

    Call `draw` with the number of rows that you will label, `label` for each row that `unlabelled`
    returns, and `comparison` for the verdict. It is "undecided" until all have a label. The
    labels become right answers in both batches, and change a row like the labels of an `Audit`.

    A row whose earlier step a reviewer has changed may be returned twice: with that step's outputs,
    and after their label with its results. So call `unlabelled` until it returns nothing.

    A draw belongs to the two batches' present versions. Methods raise `BatchNotFound` if a batch
    does not exist, and `InvalidConfig` if they need a draw that has not been made.

    Args:
        client: The client of the batches' store. Pass a coordinator instead to compare values by
            its output type and `Vote.key`, and to apply corrections immediately.
        old: The name of the batch that is the baseline.
        new: The name of the other batch, or of the experiment.
    """

    def __init__(self, client: Client | Coordinator, old: str, new: str) -> None:
        self._compiled = None if isinstance(client, Client) else client.compiled
        self._client = client if isinstance(client, Client) else client.client
        self._old = old
        self._new = new
        self._shown_steps: dict[str, str | None] = {}  # The latest `ComparisonItem.step` by row.

    async def comparison(self) -> BatchComparison:
        """Return the comparison with the labels so far. See `Batch.compare`."""
        for name in (self._old, self._new):
            await AsyncBatch(self._client, name).status()
        return await compare_batches(self._client, self._old, self._new, self._compiled)

    async def size(self) -> int:
        """Return the number of rows that were chosen for the draw, or 0 if there is no draw."""
        draw = await read_draw(await self._reader())
        return draw.size if draw else 0

    async def draw(self, size: int = 80, *, again: bool = False) -> None:
        """Draw random rows that differ. A drawn row that already has an answer needs no label.

        Args:
            size: The number of rows, at most 10,000. The test is valid only if it is chosen before
                the labels are known, so it cannot change.
            again: Whether to replace an existing draw by an independent draw.

        Raises:
            InvalidConfig: No row differs, or a draw of another size exists.
        """
        if type(size) is not int or not 1 <= size <= MAX_SIZE:
            raise InvalidConfig(f"size must be from 1 to {MAX_SIZE:,}, got {size!r}.")
        reader = await self._reader()
        check_shapes(await read_output_shape(reader.old), await read_output_shape(reader.new))
        known = await read_draw(reader)
        if known is None or again:
            draw = DifferenceDraw(secrets.token_hex(8), size, known.number + 1 if known else 1)
        elif known.size == size:
            draw = known
        else:
            raise InvalidConfig(
                f"size must stay {known.size:,} for this draw, got {size:,}. For a new draw, which "
                "reuses the labels, pass again=True (--redraw)."
            )
        await self._list(reader, draw, known)

    async def _list(
        self, reader: PairReader, draw: DifferenceDraw, known: DifferenceDraw | None
    ) -> DifferenceDraw:
        """Store the rows that a draw has among the present rows."""
        ranked = list[tuple[bytes, int, int]]()
        async for pairs in reader.chunks():
            ranked += [
                (draw.rank(it.new.entry.key), it.old.entry.position, it.new.entry.position)
                for it in pairs
                if it.differs
            ]
            if len(ranked) > 2 * draw.size:
                ranked = heapq.nsmallest(draw.size, ranked)
        if not ranked:
            raise InvalidConfig(
                f"A draw needs rows that differ, but {self._old!r} and {self._new!r} have none."
            )
        rows = [(old, new) for _, old, new in heapq.nsmallest(draw.size, ranked)]
        listed = DifferenceDraw(draw.seed, draw.size, draw.number, rows)

        async def write(transaction: Transaction) -> None:
            now = await read_draw(reader)
            if (now and now.seed) != (known and known.seed):
                raise InvalidConfig("Another process has drawn rows. Repeat the command.")
            transaction.writes[draw_field(reader)] = msgpack.encode(listed)

        if listed != known:
            await reader.new.transact(write)
        return listed

    async def unlabelled(self, count: int | None = 1) -> list[ComparisonItem]:
        """Return the next `count` drawn rows that need a label, or all of them for None."""
        reader, draw = await self._read()
        items = list[ComparisonItem]()
        async for pair in self._pending(reader, draw):
            items.append(await self._item(reader, draw, pair))
            if len(items) == count:
                break
        return items

    async def item(self, row_id: str) -> ComparisonItem:
        """Return a drawn row, for example to revise its label.

        Args:
            row_id: The `ComparisonItem.row_id` of the row.
        """
        reader, draw = await self._read()
        pair = await self._drawn_pair(reader, draw, row_id)
        answer = pair.answer
        has_label = answer is not None and answer.draw == draw_field(reader)
        # While the results wait for their label, the label to revise is that of the earlier step.
        if not has_label or is_graded(await reader.grade_pair(pair)):
            pair = await reader.find_deciding_outputs(pair)
        return await self._item(reader, draw, pair)

    async def claim_next(self, by: str, session: str = "") -> ComparisonItem | None:
        """Return the next row to label that no other auditor holds. See `Audit.claim_next`."""
        reader, draw = await self._read()
        async for pair in self._pending(reader, draw):
            item = f"{draw.seed}:{pair.new.entry.position}"
            if await claim_item(self._client.logs, item, f"{by} {session}"):
                return await self._item(reader, draw, pair)
        return None

    async def label(
        self, row_id: str, choice: Choice | None = None, *, value: Any = ..., by: str = ""
    ) -> None:
        """Durably record which outputs of a drawn row are right. A later label replaces it.

        The label is about the outputs that this object has last returned for the row.

        Args:
            row_id: The `ComparisonItem.row_id` of the row.
            choice: The right outputs, in the order of `ComparisonItem.outputs`.
            value: The correct output, instead of `choice`. A record or list may be JSON text.
            by: The auditor's name, for the log.

        Raises:
            InvalidConfig: The row is not in the draw, the chosen output has not shipped, or the
                value is invalid or is for a row with effects.
            WaitEnded: Another auditor is labelling the row, or the row is being run again.
        """
        if (choice is None) == (value is ...):
            raise InvalidConfig("Exactly one of choice and value must be given.")
        if choice not in (None, *get_args(Choice)):
            raise InvalidConfig(
                f"choice must be one of {', '.join(get_args(Choice))}, got {choice!r:.50}. Pass a "
                "correct output as value=."
            )
        reader, draw = await self._read()
        pair = await self._shown_pair(reader, await self._drawn_pair(reader, draw, row_id), row_id)
        if choice is None:
            right, marks = await _judged_by_value(reader, pair, value)
            shown = pair.old.own.data or pair.new.own.data
            if right and shown and self._compiled:
                problem = find_value_problem(right, shown, pair.old.step, self._compiled)
                if problem:
                    raise InvalidConfig(f"row {row_id!r} was not labelled: {problem}")
        else:
            right, marks = _judged_by_choice(_shuffle_sides(draw, pair), choice)
        # The effects of such a side may be right, but its output is no answer for a real run.
        lacks_receipt = reader.lacks_receipt(pair)
        if lacks_receipt:
            right = pair.old.own.data if marks.get(pair.old.mark or b"") else None
        logs = self._client.logs
        item = f"label {reader.old.run_id(pair.old.entry)}"
        holder = secrets.token_hex(8)
        if not await claim_item(logs, item, holder):
            raise WaitEnded(f"Another auditor is labelling row {row_id!r}.")
        try:
            label = RightAnswer(right, "comparison", marks, time.time(), draw_field(reader))
            author = plain_text(by, MAX_BY_CHARS)
            await self._store(reader.old, reader.old_head, pair.old, label, author)
            # `_store` would keep an output that is marked as right.
            new = pair.new._replace(own=OwnOutput("unknown")) if lacks_receipt else pair.new
            await self._store(reader.new, reader.new_head, new, label, author)
            if choice is None and self._compiled is None:
                await list_unchecked(reader.old, pair.old.entry.position)
        finally:
            await claim_item(logs, item, holder, release=True)

    def _note_shown(self, row_id: str, step: str | None) -> None:
        """Note the `ComparisonItem.step` that the auditor has seen, perhaps in another process."""
        self._shown_steps[row_id] = step

    async def _shown_pair(self, reader: PairReader, pair: Pair, row_id: str) -> Pair:
        """Return the outputs that a label is about: those of an earlier step, or the results."""
        if row_id not in self._shown_steps:
            self._note_shown(row_id, (await reader.find_deciding_outputs(pair)).old.step or None)
        return pair if self._shown_steps[row_id] else pair.results or pair

    async def _store(
        self, table: BatchTable, head: Head, side: Side, label: RightAnswer, by: str
    ) -> None:
        """Send a label's decision to the row of one batch, and then store the label."""
        compiled = self._compiled
        if compiled is not None and compiled.plan.spec.name != head.pipeline:
            compiled = None
        is_right = label.marks.get(side.mark or b"")
        value = side.own.data if is_right else label.value
        if side.own.data is not None and side.step == LAST_STEP and not is_experiment(table.name):
            reader = AuditReader(self._client, table)
            row = await reader.read_drawn_row(side.entry, Sample(), None)
            row.shown = row.add(side.own.data)  # A reviewer may have replaced it since.
            made = await reader.decision(row, by, is_right=is_right)
            correction = None if is_right or row.effects else value
            await send_label(self._client, table, side.entry, made, correction, compiled)
        known = side.entry.right_answer(side.step)
        entry = await table.update(
            side.entry.position,
            lambda _, now: add_label(
                now,
                value,
                label.marks,
                source=label.source,
                at=label.at,
                step=side.step,
                content=side.entry.content,
                draw=label.draw,
                is_revision=known is not None and known.draw == label.draw,
            ),
        )
        entry = await (await Grader.of(self._client, table, compiled)).grade_row(entry)
        if not is_experiment(table.name):
            grader = RowGrader(self._client, table, compiled)
            await note_answers(SampleStore(table), grader, [entry])

    async def _reader(self) -> PairReader:
        return await PairReader.open(self._client, self._old, self._new, self._compiled)

    async def _read(self) -> tuple[PairReader, DifferenceDraw]:
        reader = await self._reader()
        if (draw := await read_draw(reader)) is None:
            raise InvalidConfig(
                f"The present versions of {self._old!r} and {self._new!r} have no draw. Draw rows "
                f"first, with `agentraft batch compare {self._old} {self._new} --draw 80`."
            )
        return reader, draw

    async def _pending(self, reader: PairReader, draw: DifferenceDraw) -> AsyncIterator[Pair]:
        """Yield the drawn rows that need a label. If none does, look for rows that have changed."""
        is_complete = True
        async for pair in _unlabelled_pairs(reader, draw):
            is_complete = False
            yield pair
        if is_complete:
            async for pair in _unlabelled_pairs(reader, await self._list(reader, draw, draw)):
                yield pair

    async def _drawn_pair(self, reader: PairReader, draw: DifferenceDraw, row_id: str) -> Pair:
        position = await reader.find_position(row_id)
        async for pair in _pairs(reader, [it for it in draw.rows if it[0] == position]):
            return pair
        raise InvalidConfig(f"row_id must be a drawn row that differs, got {row_id!r:.150}.")

    async def _item(self, reader: PairReader, draw: DifferenceDraw, pair: Pair) -> ComparisonItem:
        first, second = _shuffle_sides(draw, pair)
        self._note_shown(pair.old.entry.id or "", first.step or None)
        inputs, given = await AuditReader(self._client, reader.old).read_task(pair.old.entry)
        return ComparisonItem(
            row_id=pair.old.entry.id or "",
            inputs=inputs,
            given=given,
            outputs=(_plain(first), _plain(second)),
            shipped=(first.own.has_passed, second.own.has_passed),
            effects=(tuple(first.effects), tuple(second.effects)),
            step=first.step or None,
            encoded=(first.own.data, second.own.data),
            shape=reader.get_grader(pair).shape.encode(),
        )


async def _pairs(reader: PairReader, rows: list[tuple[int, int]]) -> AsyncIterator[Pair]:
    for start in range(0, len(rows), CHUNK_ROWS):
        chunk = rows[start : start + CHUNK_ROWS]
        old = await reader.old.entries([at for at, _ in chunk])
        new = await reader.new.entries([at for _, at in chunk])
        for pair in await reader.read_pairs(list(zip(old, new, strict=True))):
            if pair.differs:
                yield pair


async def _unlabelled_pairs(reader: PairReader, draw: DifferenceDraw) -> AsyncIterator[Pair]:
    async for pair in _pairs(reader, draw.rows):
        if not is_graded(await reader.grade_pair(pair)):
            yield await reader.find_deciding_outputs(pair)


def _shuffle_sides(draw: DifferenceDraw, pair: Pair) -> tuple[Side, Side]:
    """Return the sides in their shown order. The end of the rank is independent of its start."""
    return (pair.new, pair.old) if draw.rank(pair.new.entry.key)[-1] % 2 else (pair.old, pair.new)


def _plain(side: Side) -> Any:
    return None if side.own.data is None else decode_output(side.own.data)


def _judged_by_choice(
    sides: tuple[Side, Side], choice: Choice
) -> tuple[bytes | None, dict[bytes, bool]]:
    """Return the encoded right output or None, and the mark of each shipped output."""
    chosen = choice in ("first", "both"), choice in ("second", "both")
    right = None
    marks = {}
    for side, is_right in zip(sides, chosen, strict=True):
        if side.mark is not None:
            marks[side.mark] = is_right
            right = right or (side.own.data if is_right else None)
        elif is_right:
            raise InvalidConfig(
                f"choice must name outputs that have shipped, got {choice!r}. Choose the other "
                "output or 'neither'."
            )
    return right, marks


async def _judged_by_value(
    reader: PairReader, pair: Pair, value: Any
) -> tuple[bytes | None, dict[bytes, bool]]:
    """Return an entered value in its encoded form, and the mark of each shipped output."""
    if any(side.effects for side in pair):
        raise InvalidConfig("A row with effects must be labelled with a choice.")
    shown = _plain(pair.old if pair.old.own.has_passed else pair.new)
    answer = RightAnswer(entered_value(value, shown), is_exact=True)
    grader = reader.get_grader(pair)
    task = await grader.read_task(pair.new.entry)
    marks = {
        side.mark: await grader.grade(side.own.data, [], answer, task) == "right"
        for side in pair
        if side.mark is not None
    }
    return answer.value, marks
