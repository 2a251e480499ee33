"""Stores: they keep the logs of runs. Importing this imports no server client; `RedisCheckpointStore` is loaded when first named.

To add a store, implement `RunStore` (`base.py`), check it with `agentraft_ray.testing.store_conformance`, and pass it as ``wrap(store=)``.
Names and URLs of stores are resolved in `api.py`. Appends are fenced in `scripts.py` (Redis, in Lua) and in `memory.py`.
"""

from __future__ import annotations

from typing import TYPE_CHECKING, Any

from agentraft_ray.checkpoint.base import (
    Admission,
    Answer,
    AnswerKind,
    AppendEntry,
    Checkpoint,
    CheckpointStore,
    Command,
    NewRun,
    PruneReport,
    RunMeta,
    RunPart,
    RunPlace,
    RunStatus,
    RunStore,
    prune,
)
from agentraft_ray.checkpoint.logged import LoggedCheckpointStore
from agentraft_ray.checkpoint.memory import InMemoryCheckpointStore, LogTable

if TYPE_CHECKING:
    from agentraft_ray.checkpoint.redis import RedisCheckpointStore

__all__ = [
    "Admission",
    "Answer",
    "AnswerKind",
    "AppendEntry",
    "Checkpoint",
    "CheckpointStore",
    "Command",
    "InMemoryCheckpointStore",
    "LogTable",
    "LoggedCheckpointStore",
    "NewRun",
    "PruneReport",
    "RedisCheckpointStore",
    "RunMeta",
    "RunPart",
    "RunPlace",
    "RunStatus",
    "RunStore",
    "prune",
]


def __getattr__(name: str) -> Any:
    if name == "RedisCheckpointStore":
        from agentraft_ray.checkpoint.redis import RedisCheckpointStore  # noqa: PLC0415

        return RedisCheckpointStore
    raise AttributeError(f"module {__name__!r} has no attribute {name!r}")
