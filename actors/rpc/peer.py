"""The interface through which one actor calls another."""

from __future__ import annotations

from typing import Any, Protocol

from agentraft_ray.errors import AgentRaftError

__all__ = ["Peer", "PeerLost"]


class PeerLost(AgentRaftError):
    """The actor died, was replaced, or is unreachable. The call may or may not have been executed. Fields: peer."""


class Peer(Protocol):
    """Another actor, identified by name. A restarted actor is found again automatically."""

    name: str

    async def call(self, method: str, *args: Any) -> Any:
        """Call a method of the actor and return its result. Raises PeerLost."""
