"""The explanation for a pipeline that waits for a node."""

import asyncio
import contextlib
from urllib.parse import unquote_plus

from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.fleet.applications import Applications
from agentraft_ray.actors.fleet.table import FleetSettings
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.peer import Peer, PeerLost

_TIMEOUT_S = 2.0


async def describe_shortage(
    controller: Peer, fleet: FleetSettings, compiled: CompiledPipeline
) -> str:
    """Return the resource for which a step or model is waiting, or "" if none is known."""
    with contextlib.suppress(PeerLost, TimeoutError):
        async with asyncio.timeout(_TIMEOUT_S):
            return await _of_steps(controller, compiled) or await _of_models(fleet, compiled)
    return ""


async def _of_steps(controller: Peer, compiled: CompiledPipeline) -> str:
    starved = await controller.call("starved_groups")
    for step in compiled.pipeline.block:
        if (group := names.group_of(step)) in starved:
            needs = [unquote_plus(part) for part in group.split("&") if "=" in part]
            return (
                f"The step {step.name!r} is waiting for a node with "
                f"{', '.join(needs) or 'room for its worker'}. See `ray status`."
            )
    return ""


async def _of_models(fleet: FleetSettings, compiled: CompiledPipeline) -> str:
    if not compiled.engines:
        return ""
    applications = Applications(fleet, is_direct=False)
    if await runtime_threads.run(lambda: applications.registry.manager()) is None:  # noqa: PLW0108 - the property blocks too
        return ""
    statuses = await applications.manage("status")
    for engine in compiled.engines:
        if (status := statuses.get(engine.key)) is not None and status.state == "waiting":
            return f"The batch cannot continue, because {status.message}"
    return ""
