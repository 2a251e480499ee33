"""`RedisCheckpointStore` under a second module name. The store itself is in `redis.py`."""

from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = ["RedisCheckpointStore"]
