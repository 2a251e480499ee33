"""The delivery of a batch's prepaid replies to steps, because isolated workers have no store."""

from msgspec.structs import replace

from agentraft_ray._core.log.batch_fields import BatchFields
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import retry_during_outage
from agentraft_ray._core.protocol.data.messages import RunStep
from agentraft_ray._core.protocol.state.run_state import RunState


async def with_prepaid_reply(logs: RunLogs, state: RunState, command: RunStep) -> RunStep:
    """Return a command of a batch's run with its reply, if it is a first request that has one.

    An attempt that follows only a crash or an outage is still the first to receive a reply.
    """
    step = command.step
    is_later = command.lineage or state.history(step).rejections
    if is_later or state.task.parent or state.plan.parents(step):
        return command
    batch, key, *_ = state.run_id.split(".")
    for reply in await retry_during_outage(lambda: BatchFields(logs, batch).replies(key)):
        if (reply.step, reply.sample) == (state.plan.name(step), command.sample) and not reply.job:
            return replace(command, replay=replace(command.replay, prepaid=reply))
    return command
