"""Calls to the controller, which wait while it restarts."""

import asyncio
from typing import Any

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.retries import retry
from agentraft_ray.actors.rpc import names
from agentraft_ray.actors.rpc.peer import Peer, PeerLost
from agentraft_ray.actors.rpc.ray_calls import ray_peer

_TIMEOUT_S = 120.0


async def call_controller(
    peer: Peer, method: str, *args: object, timeout_s: float = _TIMEOUT_S
) -> Any:
    """Call an idempotent method, or raise `PeerLost` after `timeout_s`."""
    try:
        async with asyncio.timeout(timeout_s):
            return await retry(lambda: peer.call(method, *args), retry_on=PeerLost, delays_s=[0.2])
    except TimeoutError:
        message = f"{peer.name} did not respond within {timeout_s:g} s. Check `ray status`."
        raise PeerLost(message, peer=peer.name) from None


def call_blocking(
    deployment: str, method: str, *args: object, timeout_s: float = _TIMEOUT_S
) -> Any:
    """Call `call_controller` from code that cannot await, even on a running event loop."""
    call = call_controller(
        ray_peer(names.controller(deployment)), method, *args, timeout_s=timeout_s
    )
    return runtime_threads.submit(asyncio.run, call).result()


async def compare_sources(
    controller: Peer, sources: dict[str, str], *, are_required: bool = False
) -> str:
    """Return an error message if the digests of modules differ from the deployment's, else ""."""
    if not (changed := await call_controller(controller, "changed_sources", sources, are_required)):
        return ""
    return (
        f"Deployment {controller.name.partition('/')[0]!r} runs other code for "
        f"{', '.join(changed)}. Launch the new code under another name, or shut the deployment "
        "down first."
    )
