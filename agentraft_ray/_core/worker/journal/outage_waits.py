"""The backoff of a call whose service is unavailable."""

import logging
import random
from dataclasses import dataclass

from msgspec.structs import replace

from agentraft_ray._core.log.sanitize import describe_for_log
from agentraft_ray._core.worker.journal.execution import Execution
from agentraft_ray._core.worker.journal.hosts import Pause
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._util.load import OutageNotice
from agentraft_ray._util.outages import OVERLOADS, KnownOutage, Outage
from agentraft_ray._util.throttled_log import warn_once

_log = logging.getLogger("agentraft_ray")

_FIRST_BACKOFF_S = 0.05
_MAX_BACKOFF_S = 5.0


@dataclass(slots=True)
class Backoff:
    """The backoff state of a call that is retrying an unavailable service, in seconds."""

    waited_s: float = 0.0
    next_s: float = _FIRST_BACKOFF_S


async def wait_out_outage(
    execution: Execution,
    scope: Scope,
    name: str,
    error: BaseException,
    outage: Outage,
    backoff: Backoff | None,
) -> None:
    """Wait before a call tries an unavailable service again. Runs on the host's event loop.

    If the outage lasts too long, or `backoff` is None, the step is suspended instead and this
    does not return.
    """
    waited_s = 0.0 if backoff is None else backoff.waited_s
    delay_s = (
        0.0
        if backoff is None
        else max(outage.retry_after_s or 0.0, backoff.next_s) * random.uniform(1.0, 1.2)  # noqa: S311
    )
    if (
        backoff is None
        or outage.needs_operator
        or execution.is_probing
        or waited_s + delay_s > execution.max_outage_wait_s
    ):
        has_answered = outage.has_answered or name in execution.succeeded_calls
        execution.failures.note_failure(
            b"", error, replace(outage, is_harmless=True, has_answered=has_answered)
        )
        execution.note_load(OutageNotice.of(execution.host.ctx.step_name, outage, error))
        await execution.wait_outside(scope, Pause(error, waited_s))
    if outage.kind in OVERLOADS:
        execution.note_load("overload")
    execution.note_load(OutageNotice.of(execution.host.ctx.step_name, outage, error, delay_s))
    if isinstance(error, KnownOutage):  # Every row of a batch waits for a model's start.
        warn_once("Steps are waiting, because %s", str(error))
    elif not waited_s:
        ctx = execution.host.ctx
        message = "run %s: call %r of step %r is waiting for an unavailable service: %s"
        _log.warning(
            message,
            ctx.run_id,
            name,
            ctx.step_name,
            describe_for_log(error),
            extra={"run_id": ctx.run_id},
        )
    backoff.waited_s = waited_s + delay_s
    backoff.next_s = min(2 * backoff.next_s, _MAX_BACKOFF_S)
    with execution.clock_stopped():
        await execution.sleep(delay_s)
