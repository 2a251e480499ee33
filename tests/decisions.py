"""Commands for tests that bypass the client."""

from __future__ import annotations

import uuid

from agentraft_ray._protocol.messages import CommandReceived
from agentraft_ray._protocol.state import RunState
from agentraft_ray._protocol.waits import open_waits
from agentraft_ray.checkpoint._log.commands import stored_command
from agentraft_ray.checkpoint._run_store import Command


def decision_command(
    state: RunState, kind: str, step: str, by: str, note: str, value: str = ""
) -> Command:
    """Return the command that decides the only wait of a step, or of any step if `step` is ""."""
    [wait] = [wait for wait in open_waits(state) if step in ("", state.plan.name(wait.step))]
    return stored_command(CommandReceived(uuid.uuid4().hex, kind, wait.id, value, by, note))
