"""Reads the memory of a store's servers."""

from typing import Any

from agentraft_ray.checkpoint._run_store import ServerMemory
from agentraft_ray.checkpoint.redis._durability import primary_infos
from agentraft_ray.checkpoint.redis._server_calls import ServerCalls


async def server_memories(calls: ServerCalls) -> list[ServerMemory]:
    """Return the memory of each primary, or an empty list if a server does not report it."""
    infos = await calls.read(lambda client: primary_infos(client, "memory"), "")
    found = [ServerMemory(info.get("used_memory", 0), _limit_bytes(info)) for info in infos]
    return found if all(server.limit_bytes for server in found) else []


def _limit_bytes(info: dict[str, Any]) -> int:
    return int(info.get("maxmemory") or info.get("total_system_memory", 0))
