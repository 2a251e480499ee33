"""The durable store, on Redis or Valkey."""

from typing import TYPE_CHECKING

from agentraft_ray._util.exports import exports

if TYPE_CHECKING:
    from agentraft_ray.checkpoint.redis._store import RedisCheckpointStore
else:
    __getattr__, __dir__ = exports(__name__, {"_store": "RedisCheckpointStore"})

__all__ = ["RedisCheckpointStore"]
