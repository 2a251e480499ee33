"""The supervision of the controller itself. Ray restarts it after a crash, but not if it hangs."""

import asyncio
import logging
from functools import partial

from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray.actors.rpc import ray_calls
from agentraft_ray.actors.rpc.messages import Pong, decode
from agentraft_ray.actors.rpc.peer import Peer, PeerLost

_log = logging.getLogger("agentraft_ray")

_PINGS = 3  # Counting pings instead of seconds ignores a suspension of the whole machine.


async def watch_controller(controller: Peer, timeout_s: float, startup_timeout_s: float) -> None:
    """Restart the controller whenever it is silent or its work loop is blocked for `timeout_s`."""
    interval_s = timeout_s / _PINGS
    left_s = timeout_s
    while True:
        left_s -= interval_s
        try:
            pong: Pong = decode(await asyncio.wait_for(controller.call("ping"), interval_s), Pong)
            left_s = timeout_s if pong.lag_s < interval_s else min(left_s, timeout_s)
        except PeerLost:  # Ray is restarting it.
            left_s = startup_timeout_s
        except TimeoutError:
            left_s -= interval_s
        if left_s <= 0:
            _log.warning("%s is being restarted, because it does not respond.", controller.name)
            await runtime_threads.run(partial(ray_calls.stop, controller.name, restart=True))
            left_s = startup_timeout_s
        await asyncio.sleep(interval_s)
