"""`RedisCheckpointStore` under its module name in the first SDK. The store itself is in `redis.py`."""

from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = ["RedisCheckpointStore"]
