"""Runs that a step begins and waits for. Each has an id that follows from its parent, so that a restarted step finds it again."""

from __future__ import annotations

import asyncio
import contextlib
import logging
import re
from collections.abc import Callable
from typing import Any, Protocol

from agentraft_ray.errors import AgentRaftError, RunNotFound
from agentraft_ray.identity import digest_of_parts
from agentraft_ray.limits import Budget
from agentraft_ray.pipeline import Pipeline, Task
from agentraft_ray.protocol.plan import BudgetSpec
from agentraft_ray.result import RunResult
from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["ChildRuns", "child_id"]


_log = logging.getLogger("agentraft_ray")

_DEPTH_MAX = 5  # each level multiplies the retries of those below
_ORIGIN_CHARS_MAX = 100
_CHILD = re.compile(r"(.+)\.(\d+)\.[0-9a-f]{16}")


class _Handle(Protocol):
    async def result(self) -> RunResult: ...


class _Coordinator(Protocol):
    """What `wrap` makes; see `Coordinator`."""

    async def submit(self, task: Task, *, run_id: str | None = None, budget: Budget | None = None) -> _Handle: ...

    async def result(self, run_id: str) -> RunResult: ...

    async def reopen(self, run_id: str, *, budget: Budget | None = None) -> None: ...

    async def has_ended(self, run_id: str) -> bool: ...

    async def cancel(self, run_id: str, *, by: str = "") -> None: ...

    async def close(self) -> None: ...


class ChildRuns:
    """Runs the children of one host of steps. `wrap` makes a coordinator of a pipeline; it may block."""

    def __init__(self, wrap: Callable[[Pipeline], _Coordinator]) -> None:
        self._wrap = wrap
        self._coordinators: dict[int, tuple[Pipeline, asyncio.Future[Any]]] = {}  # with the pipeline, so that its id stays its own
        self._leaving: set[asyncio.Future[None]] = set()

    async def run(self, pipeline: Pipeline, task: Task, run_id: str, budget: BudgetSpec | None, parent: str) -> RunResult:
        """The result of the run with this id, which is started, resumed, or tried again if it has failed before. `budget` = what it
        may use from now on, if it is begun or tried again. If this call is cancelled, the run continues, unless `parent` has ended."""
        known = self._coordinators.get(id(pipeline))
        if known is None:
            made = asyncio.get_running_loop().run_in_executor(None, self._wrap, pipeline)
            known = self._coordinators[id(pipeline)] = (pipeline, made)
        coordinator: _Coordinator = await asyncio.shield(known[1])
        begun = asyncio.ensure_future(_begin(coordinator, task, run_id, budget))
        try:
            return await (await asyncio.shield(begun)).result()
        except asyncio.CancelledError:
            leaving = asyncio.ensure_future(_leave(coordinator, begun, run_id, parent))
            self._leaving.add(leaving)
            leaving.add_done_callback(self._leaving.discard)
            raise

    async def close(self) -> None:
        """Put aside what is under way."""
        await asyncio.gather(*self._leaving)
        coordinators, self._coordinators = self._coordinators, {}
        for _, made in coordinators.values():
            await (await made).close()


async def _begin(coordinator: _Coordinator, task: Task, run_id: str, budget: BudgetSpec | None) -> _Handle:
    with contextlib.suppress(RunNotFound):
        before = await coordinator.result(run_id)
        if before.status in ("failed", "cancelled"):
            await coordinator.reopen(run_id, budget=_limits(budget, before.cost))
    return await coordinator.submit(task, run_id=run_id, budget=_limits(budget, FREE))


async def _leave(coordinator: _Coordinator, begun: asyncio.Future[_Handle], run_id: str, parent: str) -> None:
    """Cancel an abandoned child run if its parent has ended: it may have been created after the parent cancelled the others."""
    try:
        await begun
        if await coordinator.has_ended(parent):
            await coordinator.cancel(run_id, by="its parent")
    except AgentRaftError as error:
        _log.warning("run %s: not cancelled with its parent, and may still run: %s", run_id, error, extra={"run_id": run_id})


def _limits(budget: BudgetSpec | None, spent: Cost) -> Budget | None:
    """The budget of a run that has spent something before."""
    if budget is None:
        return None
    tokens = None if budget.tokens is None else budget.tokens + spent.tokens
    return Budget(budget.attempts, tokens, None if budget.usd is None else budget.usd + spent.known_usd, reserve=budget.reserved)


def child_id(parent: str, *parts: bytes) -> str:
    """The id of a run that a step of `parent` begins: it sorts next to the parent in lists. Raises AgentRaftError where runs begin runs
    without end."""
    found = _CHILD.fullmatch(parent)
    origin, depth = (found[1], int(found[2]) + 1) if found else (parent, 1)
    if depth > _DEPTH_MAX:
        raise AgentRaftError(
            f"run {parent} is nested {_DEPTH_MAX} runs deep and cannot start another; does its pipeline run itself?", run_id=parent
        )
    return f"{origin[:_ORIGIN_CHARS_MAX]}.{depth}.{digest_of_parts(parent.encode(), *parts).hex()[:16]}"
