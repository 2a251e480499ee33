"""The validated arguments of a `run`, `retry` or `fork`."""

from collections.abc import Collection
from functools import partial
from typing import NamedTuple

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Redo
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.batch._context import BatchContext
from agentraft_ray.batch._planning.plan import Allow, Risk, parse_risks
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.selection import RowFilter
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.pipeline import Pipeline, Step


class BatchCommand(NamedTuple):
    """A `run`, or with `filters` a retry or fork. Without a `coordinator`, rows are only queued."""

    coordinator: CoordinatorPort | None
    allow: frozenset[Risk]
    filters: RowFilter | None = None
    redo: Redo = Redo()
    undone: Collection[str] = ()
    sample: int = 0


def build_run_command(context: BatchContext, allow: Allow, sample: int | None) -> BatchCommand:
    """Validate the arguments of a run."""
    command = BatchCommand(context.require_coordinator(), parse_risks(allow), sample=sample or 0)
    if sample is None:
        return command
    if type(sample) is not int or sample < 1:
        raise InvalidConfig(f"sample must be a positive number of rows, got {sample!r}.")
    if context.source is None or "partial_input" in command.allow:
        raise InvalidConfig(
            "A sample must be drawn from the whole input, got a partial input or none. Pass "
            "all rows, without allow='partial_input'."
        )
    return command


async def build_redo_command(
    context: BatchContext,
    redo: Redo,
    pipeline: Pipeline | Step | str | None,
    allow: Allow,
    filters: RowFilter,
    undone: Collection[str],
) -> BatchCommand:
    """Validate the arguments of a retry or fork."""
    step = redo.step
    given = {name for name, value in filters.items() if value is not None}
    if not step and given <= {"where"}:
        filters["status"] = "failed"
    coordinator = (
        context.coordinator if pipeline is None else await wrap_pipeline(context, pipeline)
    )
    if step and coordinator is not None and coordinator.compiled.plan.index_of(step) is None:
        raise InvalidConfig(
            f"step must be a step of pipeline {coordinator.compiled.plan.spec.name!r}, "
            f"got {step!r}."
        )
    is_named = bool(given & {"ids", "positions"} or filters.get("changed"))
    if (positions := filters.get("positions")) is not None and undone:
        filters["positions"] = list(positions)  # An iterator would select the row only once.
    redo = replace(redo, is_named=is_named, has_undone=bool(undone))
    return BatchCommand(coordinator, parse_risks(allow), filters, redo, undone)


async def wrap_pipeline(
    context: BatchContext, pipeline: Pipeline | Step | str, verifier: str = ""
) -> CoordinatorPort:
    """Return a coordinator for another pipeline, with the same settings. The caller closes it.

    `verifier` is the import path of another verifier for all steps, or "".
    """
    rewrap = context.require_coordinator().rewrap
    if rewrap is None:
        raise InvalidConfig(
            "pipeline= and diagnose require a coordinator from wrap. Use "
            f"wrap(pipeline).batch(name={context.name!r}) instead."
        )
    if verifier:
        rewrap = partial(rewrap, verifier=verifier)
    return await runtime_threads.run(rewrap, pipeline)
