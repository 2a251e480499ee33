"""The warning for a batch whose review share differs from that of an error bound's sample."""

import logging
import random
from contextlib import suppress

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import (
    AttemptFailed,
    AttemptRejected,
    OutputProposed,
    RunAdmitted,
    StepCommitted,
)
from agentraft_ray._util.intervals import Proportion
from agentraft_ray.errors import RunExpired, RunNotFound
from agentraft_ray.taxonomy import APPROVAL_NOT_NEEDED

_log = logging.getLogger("agentraft_ray")

_MAX_ROWS = 500


async def warn_about_drift(logs: RunLogs, table: BatchTable, compiled: CompiledPipeline) -> None:
    """Log a warning for each certified step if the 95 % intervals of both shares are disjoint."""
    steps = enumerate(compiled.pipeline.block)
    bounds = {at: step._bound for at, step in steps if step._bound}
    if not bounds:
        return
    size = (await table.head()).size
    rows = []
    positions = random.Random(0).sample(range(size), min(size, _MAX_ROWS))  # noqa: S311
    for entry in await table.read_available(sorted(positions)):
        with suppress(RunExpired, RunNotFound):
            rows.append(
                await _read_shipped_steps(logs, table.run_id(entry), compiled.plan.definition_id)
            )
    for step, bound in bounds.items():
        covered = step, *compiled.plan.ancestors(step)
        ends = ([row.get(at) for at in covered] for row in rows)
        shipped = [all(end) for end in ends if all(end) or False in end]
        share = Proportion(shipped.count(False), len(shipped))
        if shipped and (share.low > bound.review.high or share.high < bound.review.low):
            _log.warning(
                "The error bound of step %r may not hold for batch %s: its review share is %s, but "
                "was %s in the certified sample. Audit this batch, and calibrate again.",
                compiled.plan.name(step),
                table.name,
                share,
                bound.review,
            )


async def _read_shipped_steps(logs: RunLogs, run_id: str, definition_id: bytes) -> dict[int, bool]:
    """Return whether each step that has ended shipped a result before any human decision."""
    found: dict[int, bool] = {}
    is_current = True
    async for state, record in logs.replay(run_id):
        if isinstance(record, RunAdmitted):
            is_current = state.plan.definition_id == definition_id
        elif isinstance(record, OutputProposed | StepCommitted) and record.certificate:
            needs_approval = record.certificate.approval not in ("", APPROVAL_NOT_NEEDED)
            found.setdefault(
                record.certificate.step, record.certificate.passed and not needs_approval
            )
        elif isinstance(record, AttemptFailed) and state.is_exhausted(record.step):
            found.setdefault(record.step, False)
        elif isinstance(record, AttemptRejected) and (
            record.goes_back or state.is_exhausted(record.certificate.step)
        ):
            found.setdefault(record.certificate.step, False)
    return found if is_current else {}
