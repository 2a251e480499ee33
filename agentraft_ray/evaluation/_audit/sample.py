"""The stored sample of a batch, which is encrypted, erased and deleted with it."""

import asyncio
from collections.abc import Awaitable, Callable, Collection, Sequence
from typing import Literal

import msgspec
from msgspec import field, msgpack

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.right_answers import LAST_STEP, RightAnswer
from agentraft_ray._batch_table.table import (
    AUDIT_SAMPLE,
    CHUNK_ROWS,
    BatchTable,
    Transaction,
    audit_field,
)
from agentraft_ray._util.identity import digest
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.evaluation._audit.policies import Candidates, Draw, Replayed

Judgment = Literal["right", "wrong", "unsure"]


class _Positions(msgspec.Struct):
    """A set of rows: the `listed` positions, and all positions below `end`."""

    listed: set[int] = set()
    end: int = 0

    def __contains__(self, position: object) -> bool:
        return position in range(self.end) or position in self.listed


class Ledger(msgspec.Struct):
    """The uses of a batch's labels, which outlive its samples.

    Attributes:
        subject: The digests of the pipeline that is being measured.
        seen: The rows whose labels the user may know.
        spent: The rows whose labels may have influenced the pipeline, so that they cannot certify.
        tries: The number of the current try.
        tested: The number and digest of the outcomes that this try has tested.
    """

    subject: dict[str, str] = {}
    seen: _Positions = field(default_factory=_Positions)
    spent: _Positions = field(default_factory=_Positions)
    tries: int = 1
    tested: tuple[int, str] | None = None

    def spend(self) -> None:
        """Exclude all labelled rows from certification."""
        self.spent = _Positions({*self.seen.listed}, self.seen.end)

    def measure(self, **subject: str) -> None:
        """Record the pipeline that later labels measure. A change spends the earlier labels."""
        if any(self.subject.get(name, value) != value for name, value in subject.items()):
            self.spend()
            self.subject = {}
        self.subject |= subject


class Sample(msgspec.Struct):
    """A random order of a batch's rows, of which the first `size` are sampled.

    Attributes:
        id: A random id, or "" before the first draw.
        version: The version of the batch's pipeline at the draw.
        progress: The numbers of the batch's rows, results, ended runs and decided rows at the draw.
        is_whole: Whether all rows had run at the draw.
        has_compare: Whether known answers require the user's function instead of the key.
        digests: See `ErrorBound.digests`. They are empty until the audit receives the pipeline.
        candidates: The policies to test, which never change as the sample grows.
        corrected: The number of automatic results that the sample's labels have corrected.
    """

    ledger: Ledger = field(default_factory=Ledger)
    id: str = ""
    step: str = ""
    order: list[int] = []
    size: int = 0
    version: str = ""
    progress: tuple[int, ...] = ()
    is_whole: bool = False
    has_labels: bool = False
    has_compare: bool = False
    digests: dict[str, str] = {}
    thresholds: list[float] = []
    candidates: Candidates | None = None
    corrected: int = 0

    @property
    def positions(self) -> list[int]:
        return self.order[: self.size]

    def see(self, positions: Collection[int], head: Head) -> None:
        """Record that rows have labels.

        Excluding a selection, such as the hard rows, would bias the remaining rows. A label
        therefore counts for the sample up to its row, or else for the whole batch.
        """
        ranks = {position: rank for rank, position in enumerate(self.positions, 1)}
        seen = self.ledger.seen
        last = max((ranks.get(at, 0) for at in positions), default=0)
        seen.listed.update(self.order[:last])
        self.has_labels |= last > 0
        if not all(position in seen for position in positions):
            seen.end = head.size
        if positions:
            self.ledger.subject.setdefault("code", head.code)


class Grades(msgspec.Struct, frozen=True):
    """The comparison of a row's outputs with its label.

    Attributes:
        wrong: The wrong fields of each wrong output. The field "" stands for the whole output.
        classes: The correct value of each field that may hold a class, as text.
        has_value: Whether the correct value is known.
        is_final: False if the pipeline's key and output type could change the grades. Only the
            shown output is then known to be wrong.
    """

    wrong: dict[bytes, list[str]]
    classes: dict[str, str] = {}
    has_value: bool = False
    is_final: bool = True


class AuditRow(msgspec.Struct, omit_defaults=True):
    """A row as it was when it was drawn, with its grades.

    Attributes:
        content: The digest of the row's input.
        sample: The id of the latest sample that has drawn the row.
        shape: See `StepSpec.shape`.
        shown: The digest of the output to label, or b"" if there is none.
        is_result: Whether that output has shipped.
        outputs: The encoded outputs, by digest.
        mark: The `digest_output` the shown output.
        answer: The `Entry.right_answer` behind `grades`. It stays if the row's input changes.
        is_unsure: Whether an auditor could not judge the shown output.
        grades: None if the row has neither a label nor a usable answer.
        graded: A digest of everything that `grades` were computed from.
        digests: The digests of the step that gave the `draws`.
        results: The result of each policy. The list is empty if the row cannot certify, and None
            until the policies have been replayed.
        fleet: The versions of the deployed verifiers that passed the output.
        labeller: The author and the session of the label, or None if they are unknown.
        is_corrected: Whether an audit has corrected the row's result.
        is_rechecked: Whether new verifiers have run on the stored outputs of the row.
        is_older: Whether the row first ran with another version of the pipeline.
    """

    position: int
    content: bytes
    sample: str = ""
    run_id: str = ""
    step: str = ""
    is_last_step: bool = True
    shape: bytes = b""
    shown: bytes = b""
    is_result: bool = False
    effects: tuple[str, ...] = ()
    outputs: dict[bytes, bytes] = {}
    mark: bytes = b""
    answer: RightAnswer | None = None
    is_unsure: bool = False
    grades: Grades | None = None
    graded: str = ""
    digests: dict[str, str] = {}
    draws: list[Draw] = []
    results: list[Replayed] | None = None
    fleet: tuple[str, ...] = ()
    labeller: tuple[str, str] | None = None
    is_corrected: bool = False
    is_rechecked: bool = False
    is_older: bool = False

    @property
    def answered_step(self) -> str:
        """The key of the row's step in `Entry.supplied`."""
        return LAST_STEP if self.is_last_step else self.step

    @property
    def is_marked_right(self) -> bool | None:
        """A human's judgment of the shown output, or None."""
        return self.answer.marks.get(self.mark) if self.answer else None

    @property
    def value(self) -> bytes | None:
        """The encoded correct value that a human has supplied. It does not judge effects."""
        is_usable = self.answer is not None and self.answer.is_exact and not self.effects
        return self.answer.value if self.answer and is_usable else None

    @property
    def judgment(self) -> Judgment | None:
        """The label of the shown output, unless a correct value replaces it."""
        if self.is_unsure:
            return "unsure"
        if self.is_marked_right:
            return "right"
        return "wrong" if self.is_marked_right is False and self.value is None else None

    @property
    def is_labelled_wrong(self) -> bool:
        is_changed = self.value and self.grades and self.shown in self.grades.wrong
        return self.judgment == "wrong" or bool(is_changed)

    @property
    def needs_label(self) -> bool:
        return bool(self.shown) and self.grades is None

    @property
    def known_answer(self) -> bytes | None:
        return self.answer.value if self.answer and not self.answer.is_exact else None

    @property
    def correct(self) -> bytes | None:
        """The encoded output that an auditor has confirmed or entered, or else the known answer."""
        if self.judgment is not None:
            return self.outputs[self.shown] if self.judgment == "right" else None
        return self.value or self.known_answer

    def verdicts(self) -> dict[bytes, bool]:
        """Return whether each encoded output is right, if that is known."""
        return {
            data: at not in self.grades.wrong
            for at, data in self.outputs.items()
            if self.grades
            and (self.grades.is_final or at == self.shown or at not in self.grades.wrong)
        }

    def add(self, output: bytes) -> bytes:
        """Add an encoded output, and return its digest. The first output is shown."""
        self.outputs[found := digest(output)] = output
        self.shown = self.shown or found
        return found


class SampleStore:
    """The audit's fields in the table of a batch."""

    def __init__(self, table: BatchTable) -> None:
        self._table = table

    async def sample(self) -> Sample:
        """Return the sample, which is empty before the first draw. Raises BatchNotFound."""
        await self._table.head()
        data = (await self._table.read([AUDIT_SAMPLE]))[1].get(AUDIT_SAMPLE)
        return msgpack.decode(data, type=Sample) if data else Sample()

    async def rows(self, positions: Sequence[int]) -> dict[int, AuditRow]:
        """Return the stored rows among these positions, in the same order."""
        rows = []
        for start in range(0, len(positions), CHUNK_ROWS):
            fields = list(map(audit_field, positions[start : start + CHUNK_ROWS]))
            _, found = await self._table.read(fields)
            rows += [
                msgpack.decode(found[name], type=AuditRow) for name in fields if found.get(name)
            ]
            await asyncio.sleep(0)
        return {row.position: row for row in rows}

    async def uncounted_positions(self) -> set[int]:
        """Return the positions of the drawn rows from the first that has no label or answer."""
        rows = await self.rows((await self.sample()).positions)
        uncounted = set(rows)
        for position, row in rows.items():
            if row.needs_label:
                entries = await self._table.entries([position])
                if not any(entry.right_answer(row.answered_step) for entry in entries):
                    break
            uncounted.remove(position)
        return uncounted

    async def training_rows(
        self, positions: Sequence[int], uncounted: Collection[int]
    ) -> dict[int, AuditRow]:
        """Return the `rows`, of which the `uncounted` ones appear as not drawn.

        Beyond a gap in the labels, a review or a comparison has selected the rows that it answers.
        """
        rows = await self.rows(positions)
        for position, row in rows.items():
            if position in uncounted:
                row.sample = ""
        return rows

    async def change[T](
        self,
        known: Sample,
        work: Callable[[Sample, dict[int, AuditRow]], Awaitable[T]],
        positions: Sequence[int] = (),
    ) -> T:
        """Let `work` change the sample and some rows atomically. It is repeated on a conflict.

        Raises:
            InvalidConfig: The `known` sample has been replaced.
        """

        async def write(transaction: Transaction) -> T:
            sample = await self.sample()
            rows = await self.rows(positions)
            if sample.id != known.id:
                raise InvalidConfig("Another process has drawn a sample. Repeat the command.")
            before = _encode_fields(sample, rows)
            result = await work(sample, rows)
            for entry in await self._table.entries(positions):
                if entry.is_erased:
                    rows.pop(entry.position, None)
            transaction.writes.update(_encode_fields(sample, rows).items() - before.items())
            return result

        return await self._table.transact(write)


def _encode_fields(sample: Sample, rows: dict[int, AuditRow]) -> dict[str, bytes]:
    fields = {audit_field(position): msgpack.encode(row) for position, row in rows.items()}
    return fields | {AUDIT_SAMPLE: msgpack.encode(sample)}
