"""The first SDK's import path of `RedisCheckpointStore`."""

from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = ["RedisCheckpointStore"]
