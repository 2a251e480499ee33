"""Stores that hold the logs of runs.

Importing this package does not import a Redis client: `RedisCheckpointStore` is loaded on first
access.
"""

from typing import TYPE_CHECKING

from agentraft_ray._util.exports import exports
from agentraft_ray.checkpoint._run_store import ArchiveReport, PruneReport
from agentraft_ray.checkpoint.base import Checkpoint, CheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore

if TYPE_CHECKING:
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = [
    "ArchiveReport",
    "Checkpoint",
    "CheckpointStore",
    "InMemoryCheckpointStore",
    "PruneReport",
    "RedisCheckpointStore",
]

if not TYPE_CHECKING:
    __getattr__, __dir__ = exports(__name__, {"redis": "RedisCheckpointStore"})
