"""The audit of a Towers of Hanoi run, which checks every move in its log."""

from typing import Any

import msgspec

from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    OwnerClaimed,
    Record,
    RolledBack,
    RunFinished,
    StepCommitted,
    decode_record,
)
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import digest
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.checkpoint._run_store import RunStore
from agentraft_ray.errors import LogCorrupted
from benchmarks.faults.million.work import moves_of, right_output, solution_move, start

_PAGE = 5_000
_TENTHS = 10
_REMEMBERED = 100
_MAX_LISTED = 5


class Audit(msgspec.Struct):
    """The totals from auditing a run's log.

    Attributes:
        wrong_moves: The committed moves that differ from the solution.
        errors_shipped: The committed outputs that are wrong for their input position. One such
            error makes all later moves wrong.
        samples: All billed samples, including rejected ones.
        verdicts: All billed verdicts.
        bytes_at: The size of the log after each tenth of the commits.
    """

    outcome: str = "not finished"
    error: str = ""
    records: int = 0
    bytes: int = 0
    commits: int = 0
    committed_again: int = 0
    rolled_back: int = 0
    wrong_moves: int = 0
    errors_shipped: int = 0
    first_wrong: list[int] = []
    rejected_wrong: int = 0
    rejected_right: int = 0
    failed_attempts: int = 0
    claims: int = 0
    samples: int = 0
    verdicts: int = 0
    bytes_at: list[int] = []

    @property
    def is_sound(self) -> bool:
        """Whether the run succeeded without a wrong or repeated move."""
        return self.outcome == "succeeded" and not (
            self.wrong_moves or self.errors_shipped or self.committed_again
        )

    @property
    def bytes_per_step(self) -> float:
        return self.bytes / max(1, self.commits)


async def audit(store: RunStore, run: str, discs: int) -> Audit:
    """Read a run's log page by page and check every move.

    Raises:
        LogCorrupted: The hash chain is broken, or a commit lacks a matching, passing certificate.
    """
    auditor, state = _Auditor(discs), RunState(run)
    while True:
        page = await store.read(run, state.index, _PAGE)
        for stored in page:
            record = decode_record(stored)
            apply_record(state, record, stored)
            auditor.take(record, len(stored))
        if len(page) < _PAGE:
            break
    found, meta = auditor.found, await store.meta(run)
    if meta is None or (meta.index, meta.head) != (state.index, state.head):
        raise LogCorrupted(
            f"the log of run {run} does not end at the stored head",
            run_id=run,
            index=state.index,
        )
    if state.index:
        found.samples, found.verdicts = state.cost.tokens, round(state.cost.usd or 0.0)
    return found


class _Auditor:
    """An incremental checker of a run's records."""

    def __init__(self, discs: int) -> None:
        self.found = Audit()
        self._discs = discs
        self._steps = moves_of(discs)
        # The positions after the latest steps, as far back as a rollback can reach.
        self._pegs: dict[int, str] = {}
        self._committed_steps = 0

    def take(self, record: Record, size: int) -> None:
        """Check the next record, which takes `size` bytes in the store."""
        found = self.found
        found.records += 1
        found.bytes += size
        match record:
            case StepCommitted():
                self._take_commit(record)
            case AttemptRejected(certificate=certificate):
                is_right = certificate.output == digest(
                    encode_output(self._right(certificate.step))
                )
                found.rejected_right += is_right
                found.rejected_wrong += not is_right
            case AttemptFailed():
                found.failed_attempts += 1
            case OwnerClaimed():
                found.claims += 1
            case RolledBack(removed=removed):
                found.rolled_back += len(removed)
                self._committed_steps -= len(removed)
            case RunFinished(outcome=outcome, error=error):
                found.outcome, found.error = outcome, error.message if error is not None else ""
            case _:
                pass

    def _take_commit(self, record: StepCommitted) -> None:
        found, step = self.found, record.certificate.step
        output: Any = decode_output(record.output.data or b"")
        found.commits += 1
        found.committed_again += step < self._committed_steps
        self._committed_steps = step + 1
        if output["move"] != list(solution_move(step + 1, self._discs)):
            found.wrong_moves += 1
        if output != self._right(step):
            found.errors_shipped += 1
            if len(found.first_wrong) < _MAX_LISTED:
                found.first_wrong.append(step + 1)
        self._pegs[step] = output["pegs"]
        self._pegs.pop(step - _REMEMBERED, None)
        if self._committed_steps * _TENTHS // self._steps > len(found.bytes_at):
            found.bytes_at.append(found.bytes)

    def _right(self, step: int) -> dict[str, Any]:
        """Return the correct output of a step, given the logged position before it."""
        return right_output(self._pegs[step - 1] if step else start(self._discs), step + 1)
