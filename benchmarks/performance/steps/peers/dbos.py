"""DBOS: a workflow of steps on Postgres."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path

from dbos import DBOS, SetWorkflowID

from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import System, postgres


@DBOS.step()
async def _step(load: str, run_id: str, index: int, _document: str, _previous: object) -> object:
    return LOADS[load].output(run_id, index)


@DBOS.workflow()
async def _chain(load: str, run_id: str, document: str) -> object:
    output = None
    for index in range(STEPS):
        output = await _step(load, run_id, index, document, output)
    return output


async def _run(load: str, run_id: str) -> object:
    with SetWorkflowID(run_id):
        return await _chain(load, run_id, LOADS[load].document(run_id))


@asynccontextmanager
async def on_postgres(directory: Path) -> AsyncIterator[System]:
    """Run in this process, with the default settings."""
    with postgres(directory) as (url, database):
        DBOS(
            config={
                "name": "performance",
                "system_database_url": url.replace("://", "+psycopg://", 1),
                "log_level": "ERROR",
            }
        )
        DBOS.launch()
        try:
            yield System(
                f"DBOS {version('dbos')} in one process, {database}. Each step is fsynced before "
                "the next one starts.",
                _run,
            )
        finally:
            DBOS.destroy()
