"""An alias module that re-exports `RedisCheckpointStore` from `redis.py`."""

from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = ["RedisCheckpointStore"]
