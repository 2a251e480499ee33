"""The selection of the waits of a row that a bulk decision covers."""

from __future__ import annotations

from dataclasses import replace

from agentraft_ray._protocol.records import Wait, with_culprit
from agentraft_ray._protocol.waits import find_wait
from agentraft_ray._util.verdicts import COULD_NOT_RUN
from agentraft_ray.client import Client, Decision, WaitView
from agentraft_ray.errors import AgentRaftError


async def bulk_waits(client: Client, run_id: str, cause: str | None) -> list[WaitView]:
    """Return the waiting outputs and step starts of a row's run and its descendants.

    If the row was selected by its `cause`, its other and later waits are omitted.
    """
    waits = [wait for wait in await client.waits(run_id) if wait.about in ("output", "running")]
    if cause is None:
        return waits
    state = await client.logs.fold(run_id)

    def has_cause(wait: WaitView) -> bool:
        is_start = wait.about == "running"
        if wait.run_id == run_id:
            label = Wait("approval", wait.step, is_start=is_start).detail
            own = f"{wait.cause}:{label}"
            found = find_wait(state, wait.id)
            culprit = "" if found is None or is_start else state.culprit(found.step)
            forms = (own, f"{own}: {COULD_NOT_RUN}", f"OutputUndecided:{label}")
            return any(cause == with_culprit(form, culprit) for form in forms)
        return any(
            outer.summary == cause and outer.children[-1:] == ((wait.run_id, wait.step),)
            for outer in state.parked or ()
            if (outer.cause or outer.kind, outer.is_start) == (wait.cause, is_start)
        )

    return list(filter(has_cause, waits))


def bulk_decision(template: Decision, wait: WaitView, cause: str | None) -> Decision:
    """Return the decision for one wait. A note alone must not accept findings that nobody saw."""
    if (template.kind, wait.cause, cause) == ("accept", "rejected", None):
        raise AgentRaftError(
            "The output has not passed verification. Select it by its cause, and give a reason."
        )
    return replace(template, run_id=wait.run_id, wait_id=wait.id)
