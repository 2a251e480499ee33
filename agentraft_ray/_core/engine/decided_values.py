"""The test for whether a process without a program's set-up can apply a run's decisions."""

import time
from collections.abc import Iterable
from dataclasses import replace

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._core.engine.scheduler import typed_command
from agentraft_ray._core.log.commands import command_event
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.messages import ExternalCommand, VerdictReturned, Verify
from agentraft_ray._core.protocol.data.records import OwnerClaimed
from agentraft_ray._core.protocol.folding.apply import apply_record
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.state.releases import plan_for_claim
from agentraft_ray.taxonomy import APPROVAL_NOT_NEEDED, VerificationResult

# This verdict takes a run furthest, because a reviewer's value that fails returns to the inbox.
_PASSED = replace(VerificationResult.ok(), approval=APPROVAL_NOT_NEEDED)


async def may_continue(
    logs: RunLogs, compiled: CompiledPipeline, run_id: str, pending: Iterable[ExternalCommand] = ()
) -> bool:
    """Return False if a run's decisions lead to work that `compiled.only_commits` forbids.

    The commands in the inbox and in `pending` are applied to a copy of the run. Nothing is stored.
    """
    if not compiled.only_commits:
        return True
    inbox = [command_event(run_id, one, logs.cipher) for one in await logs.store.inbox(run_id)]
    state = await logs.fold(run_id)
    now = time.time()
    if state.finished is None and (plan := plan_for_claim(state, compiled.plan)):
        apply_record(state, OwnerClaimed(state.token.epoch, state.token.owner, now, plan=plan), b"")
    machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=False)
    machine.start(now)
    for command in (*inbox, *pending):
        machine.feed(typed_command(command, state, compiled), now)
    while ready := machine.take_ready():
        for work in ready.commands:
            if isinstance(work, Verify) and compiled.may_verify(work.step):
                machine.feed(VerdictReturned(work.call, _PASSED), now)
    return state.finished is not None or (machine.is_restorable and machine.wake_at is None)
