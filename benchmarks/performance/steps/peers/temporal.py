"""Temporal: a workflow of activities or local activities, on the development server."""

import os
from collections.abc import AsyncIterator
from contextlib import AbstractAsyncContextManager, asynccontextmanager
from datetime import timedelta
from importlib.metadata import version
from pathlib import Path
from typing import Any

from temporalio import activity, workflow
from temporalio.client import Client
from temporalio.contrib.pydantic import pydantic_data_converter
from temporalio.worker import UnsandboxedWorkflowRunner, Worker

from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import System, find_program, free_port, server

# With the default of 10 s, a saturated machine repeats workflow tasks.
_TIMEOUT = timedelta(seconds=120)


@activity.defn(name="step")
async def _step(load: str, run_id: str, index: int, _document: str, _previous: Any) -> Any:
    return LOADS[load].output(run_id, index)


@workflow.defn
class Chain:
    @workflow.run
    async def run(self, load: str, run_id: str, document: str, local: bool) -> Any:
        execute, output = (
            workflow.execute_local_activity if local else workflow.execute_activity,
            None,
        )
        for index in range(STEPS):
            arguments = [load, run_id, index, document, output]
            output = await execute(
                "step",
                args=arguments,
                result_type=LOADS[load].output_type,
                start_to_close_timeout=_TIMEOUT,
            )
        return output


@asynccontextmanager
async def _started(directory: Path, durability: str, *, local: bool) -> AsyncIterator[System]:
    port = free_port()
    options = f"--headless --ip 127.0.0.1 --port {port} --log-level error --db-filename temporal.db"
    options += " --sqlite-pragma journal_mode=WAL --sqlite-pragma synchronous=FULL"
    environment = os.environ | {"TEMPORAL_VERSION_CHECK_DISABLED": "1"}
    with server(
        [find_program("temporal"), "server", "start-dev", *options.split()],
        directory,
        port,
        env=environment,
    ):
        client = await Client.connect(f"127.0.0.1:{port}", data_converter=pydantic_data_converter)

        async def run(load: str, run_id: str) -> object:
            arguments = [load, run_id, LOADS[load].document(run_id), local]
            return await client.execute_workflow(
                Chain.run, args=arguments, id=run_id, task_queue="chain", task_timeout=_TIMEOUT
            )

        # Without the sandbox, which costs CPU, and without the deadlock detector, which a busy
        # machine trips.
        runner = UnsandboxedWorkflowRunner()
        async with Worker(
            client,
            task_queue="chain",
            workflows=[Chain],
            activities=[_step],
            workflow_runner=runner,
            debug_mode=True,
        ):
            setup = (
                "development server on SQLite with synchronous=FULL, which is not its production "
                "setup"
            )
            yield System(f"Temporal SDK {version('temporalio')}, {setup}. {durability}", run)


def activities(directory: Path) -> AbstractAsyncContextManager[System]:
    """Run each step as an activity."""
    return _started(directory, "Each activity is fsynced before the next one starts.", local=False)


def local_activities(directory: Path) -> AbstractAsyncContextManager[System]:
    """Run each step as a local activity."""
    return _started(
        directory,
        "Local activities are saved with their workflow task, so finished steps can repeat after "
        "a crash.",
        local=True,
    )
