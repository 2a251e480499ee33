"""The checks and the lease with which a process starts to run a batch."""

import asyncio
import contextlib
import logging
import time
from collections.abc import AsyncIterator, Callable, Sequence

from msgspec import msgpack

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.engine.definitions import importable_part
from agentraft_ray._core.log.lease import Owner
from agentraft_ray._core.worker.lending import waits_for_run
from agentraft_ray._util.in_evaluation import in_evaluation, mark_of_new_work
from agentraft_ray._util.running_step import assigned
from agentraft_ray.batch._context import BatchContext, read_head
from agentraft_ray.batch._exporting.export import input_urls
from agentraft_ray.batch._planning.plan import Risk, describe_unchecked_rows, reject
from agentraft_ray.batch._planning.planner import find_version_risks
from agentraft_ray.batch._quality.collecting import check_may_run
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.limits import publish_budget
from agentraft_ray.batch._rows.versions import PipelineVersion, count_mixed_rows
from agentraft_ray.batch._running.commands import BatchCommand
from agentraft_ray.errors import InvalidConfig, MissingExtra, StoreError

_log = logging.getLogger("agentraft_ray")

_MAX_INPUTS = 32  # The number of input locations that a batch remembers.
_MAX_LISTED = 5
_ARCHIVE_SEARCH_S = 10.0
# The number of driver leases that are checked to find out whether a batch is running.
_MAX_DRIVERS = 128


@contextlib.asynccontextmanager
async def driving(
    context: BatchContext,
    table: BatchTable,
    coordinator: CoordinatorPort,
    version: PipelineVersion,
    allow: frozenset[Risk],
    on_start: Callable[[Head], None],
) -> AsyncIterator[Head]:
    """Store the settings, and hold a lease while the batch runs."""
    stored = await read_head(table, may_be_new=True)
    check_may_run(table.name, stored)
    await coordinator.connection.check_code()
    if not stored.salt:
        reject(context.name, await find_name_risks(context, table, stored, allow))
        await table.create()
    await version.store(table, coordinator.compiled, version.code)
    async with Owner(context.client.store, context.client.lease_ttl_s, "batch-") as owner:
        ended = await table.find_ended_drivers(stored)
        is_driven = len(ended) < len(stored.drivers)

        def start(head: Head) -> None:
            context.configure(head, coordinator, allow)
            head.code = version.code
            if head.version != version.id:
                raise InvalidConfig(
                    f"Batch {context.name!r} has just been started with other code. Run the "
                    "command again."
                )
            head.definition = msgpack.encode(importable_part(coordinator.compiled))
            if "mixed_versions" in allow:
                head.mixed_version = version.id
            others = (driver for driver in head.drivers if driver not in ended)
            head.drivers = (*others, owner.id)[-_MAX_DRIVERS:]
            if not is_driven:
                head.started = (time.time(), head.ended)
            on_start(head)

        head = await table.change_head(start)
        await publish_budget(context.client.logs, table, reconciles=not is_driven)
        with waits_for_run(), assigned(in_evaluation, mark_of_new_work()):
            yield head


def check_version(context: BatchContext, head: Head, allow: frozenset[Risk]) -> PipelineVersion:
    """Return the version for blocks of rows, which have no plan. Raises PlanRejected."""
    check_may_run(context.name, head)
    version = PipelineVersion.of(context.require_coordinator().compiled, head, allow)
    reject(context.name, _describe_doubts(head, version, version.doubtful, allow))
    if "mixed_versions" not in allow:
        reject(context.name, find_version_risks(head, version.id))
    unchecked = head.stale(version.id) - count_mixed_rows(head, version.id)
    if unchecked and not context.has_warned_about_checks:
        context.has_warned_about_checks = True
        _log.warning("Batch %s: %s", context.name, describe_unchecked_rows(unchecked))
    return version


async def find_code_risks(table: BatchTable, head: Head, command: BatchCommand) -> dict[Risk, str]:
    """Return the reason to stop if only the user can know whether an edit changes any result."""
    if command.coordinator is None:
        return {}
    compiled = command.coordinator.compiled
    version = PipelineVersion.of(compiled, head, command.allow)
    if not version.doubtful:
        return {}
    kept = PipelineVersion.of(compiled, head, ["edited_code"])
    changed = [await kept.find_changed_work(table, ids) for ids in head.versions or [head.version]]
    plan = compiled.plan
    repeated = {*set.intersection(*changed), command.redo.step} & compiled.versions.keys()
    for name in [*repeated]:
        repeated.update(map(plan.name, plan.descendants(plan.require_index(name, ""))))
    doubtful = [name for name in version.doubtful if name not in repeated]
    return _describe_doubts(head, version, doubtful, command.allow)


def _describe_doubts(
    head: Head, version: PipelineVersion, steps: Sequence[str], allow: frozenset[Risk]
) -> dict[Risk, str]:
    has_outputs = head.versions or (head.size and version.plan.size > 1)
    if not steps or not has_outputs or "mixed_versions" in allow:
        return {}
    names = ", ".join(map(repr, steps[:_MAX_LISTED])) + ", ..." * (len(steps) > _MAX_LISTED)
    return {
        "edited_code": (
            f"The modules of {names} have been edited. If that changes what these steps return, "
            "pay for new results with retry(stale=True, allow='mixed_versions') (batch retry NAME "
            "--stale --allow mixed_versions). If it does not, as after an edit of a limit or of "
            "another step's prompt,"
        )
    }


async def find_name_risks(
    context: BatchContext, table: BatchTable, head: Head, allow: frozenset[Risk]
) -> dict[Risk, str]:
    """Return the reason to stop if a new batch would take the name of an expired or lost batch."""
    await table.check_retired()
    if "expired_name" in allow:
        return {}
    if await table.has_expired():
        return {
            "expired_name": "An earlier batch with this name has expired, so its rows would run "
            "again, including their effects. Run only the new rows under another name"
        }
    if not head.salt and await _is_archived(context):
        return {
            "expired_name": "The store has no such batch, but its archive has finished rows of "
            "one. Every row would run and be paid for again, including its effects. Check the "
            "store's address, restore its backup, use another name"
        }
    return {}


async def _is_archived(context: BatchContext) -> bool:
    """Return True if the archive has rows of a batch with this name, which the store lacks."""
    pages = context.client.store.pages
    if pages is None or context.has_searched_archive:
        return False
    # New rows can start without the archive.
    with contextlib.suppress(StoreError, MissingExtra, TimeoutError):
        async with asyncio.timeout(_ARCHIVE_SEARCH_S):
            if await pages.has_unknown_runs(context.name):
                return True
    context.has_searched_archive = True
    return False


def note_input(head: Head, source: object) -> None:
    """Remember the locations of an input, so that no export replaces it."""
    head.inputs = tuple(dict.fromkeys(input_urls(source) + head.inputs))[:_MAX_INPUTS]
