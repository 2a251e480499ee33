"""Stores that hold the logs of runs.

Importing this package does not import a Redis client: `RedisCheckpointStore` is loaded on first
access. `base.py` defines the store interface and explains how to add a store.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agentraft_ray.checkpoint._holds import prune
from agentraft_ray.checkpoint._logged import LoggedCheckpointStore
from agentraft_ray.checkpoint._retention import Lifetime, Retention
from agentraft_ray.checkpoint._tables import TableChange, TableReply
from agentraft_ray.checkpoint.base import (
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    ArchivePointer,
    ArchiveReport,
    Checkpoint,
    CheckpointStore,
    Command,
    NewRun,
    PruneReport,
    RunBrief,
    RunMeta,
    RunPart,
    RunPlace,
    RunStatus,
    RunStore,
)
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore, LogTable

if TYPE_CHECKING:
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = [
    "Admission",
    "Answer",
    "AnswerKind",
    "AppendEntry",
    "ArchivePointer",
    "ArchiveReport",
    "Checkpoint",
    "CheckpointStore",
    "Command",
    "InMemoryCheckpointStore",
    "Lifetime",
    "LogTable",
    "LoggedCheckpointStore",
    "NewRun",
    "PruneReport",
    "RedisCheckpointStore",
    "Retention",
    "RunBrief",
    "RunMeta",
    "RunPart",
    "RunPlace",
    "RunStatus",
    "RunStore",
    "TableChange",
    "TableReply",
    "prune",
]


def __getattr__(name: str) -> Any:
    if name == "RedisCheckpointStore":
        from agentraft_ray.checkpoint.redis import RedisCheckpointStore  # noqa: PLC0415

        return RedisCheckpointStore
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
