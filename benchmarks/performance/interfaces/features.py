"""The measured operations, each with its usual size and its unmeasured preparation."""

from collections.abc import Callable, Iterator
from contextlib import AbstractContextManager, contextmanager
from functools import partial
from pathlib import Path
from typing import NamedTuple

from agentraft_ray import RunResult, Task
from benchmarks.performance.folders.command import generate_repository
from benchmarks.performance.interfaces.drivers import GOAL, PythonDriver
from benchmarks.performance.rows.job import TEXT

Arguments = Iterator[tuple[object, ...]]


class Feature(NamedTuple):
    """An operation that grows with a size.

    Attributes:
        size: The usual size.
        method: The name of the drivers' method.
        prepare: A context manager that yields the method's arguments for a size, and then checks
            the outcome.
    """

    size: int
    method: str
    prepare: Callable[[PythonDriver, int], AbstractContextManager[tuple[object, ...]]]


def _table(name: str, rows: int) -> Path:
    path = Path(f"{name}-{rows}.csv")
    path.write_text("id,text\n" + "".join(f'{row},"{name} {row}: {TEXT}"\n' for row in range(rows)))
    return path


@contextmanager
def _sized_run(pipeline: str, _: PythonDriver, size: int) -> Arguments:
    yield pipeline, {"size": size}


@contextmanager
def _chain(_: PythonDriver, steps: int) -> Arguments:
    yield f"chain_{steps}", {}


@contextmanager
def _long_input(_: PythonDriver, kilobytes: int) -> Arguments:
    yield "prompt", {"text": TEXT * kilobytes}


@contextmanager
def _repository(_: PythonDriver, files: int) -> Arguments:
    yield (generate_repository(Path(f"repository-{files}"), files),)


@contextmanager
def _new_batch(_: PythonDriver, rows: int) -> Arguments:
    yield "prompt", _table("prompts", rows)


@contextmanager
def _finished_batch(python: PythonDriver, rows: int) -> Arguments:
    table = _table("replies", rows)
    python.run_batch("reply", table)
    yield "reply", table


@contextmanager
def _waiting_outputs(python: PythonDriver, rows: int) -> Arguments:
    table = _table("approvals", rows)
    python.open_batch("approval", table).run()
    yield (table,)
    python.run_batch("approval", table)


@contextmanager
def _unknown_payments(python: PythonDriver, orders: int) -> Arguments:
    bank = Path(f"bank-{orders}").resolve()
    bank.mkdir()
    inputs = {"bank": str(bank), "orders": orders}
    tasks = [Task(GOAL, {**inputs, "order": n}, f"order-{n}-of-{orders}") for n in range(orders)]
    coordinator = python.coordinator("payment")

    async def run_all() -> list[RunResult]:
        return [result async for result in coordinator.map(tasks)]

    first = coordinator.connection.block_on(run_all())[0]
    yield first.run_id, first.waits[0].id
    for result in coordinator.connection.block_on(run_all()):
        result.raise_for_error()
    python.run("payment", {**inputs, "order": orders})  # It succeeds, and ends the pause.


@contextmanager
def _tasks(_: PythonDriver, rows: int) -> Arguments:
    yield (_table("tasks", rows),)


FEATURES = {
    "steps": Feature(20, "run", _chain),
    "calls": Feature(100, "run", partial(_sized_run, "calls")),
    "effects": Feature(30, "run", partial(_sized_run, "effects")),
    "children": Feature(30, "run", partial(_sized_run, "children")),
    "voted-records": Feature(200, "run", partial(_sized_run, "vote")),
    "nodes": Feature(20, "run", partial(_sized_run, "nodes")),
    "input-kb": Feature(12, "run", _long_input),  # One argument of a command has at most 128 KiB.
    "folder-files": Feature(500, "edit", _repository),
    "batch-rows": Feature(200, "run_batch", _new_batch),
    "exported-rows": Feature(200, "export", _finished_batch),
    "approvals": Feature(100, "accept_all", _waiting_outputs),
    "bulk-answers": Feature(50, "answer_all", _unknown_payments),
    "evaluated-tasks": Feature(20, "evaluate", _tasks),
}
"""The features, named after the thing that their size counts."""
