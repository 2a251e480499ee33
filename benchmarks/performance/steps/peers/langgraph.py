"""LangGraph: a chain of nodes with the Postgres checkpointer."""

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager
from importlib.metadata import version
from pathlib import Path
from typing import Any, TypedDict

from langgraph.checkpoint.postgres.aio import AsyncPostgresSaver
from langgraph.graph import StateGraph

from benchmarks.performance.loads import LOADS, STEPS
from benchmarks.performance.steps.systems import System, postgres


class State(TypedDict):
    load: str
    run_id: str
    document: str
    output: Any


def _node(index: int) -> tuple[str, Any]:
    async def node(state: State) -> dict[str, Any]:
        return {"output": LOADS[state["load"]].output(state["run_id"], index)}

    return f"step{index}", node


@asynccontextmanager
async def on_postgres(directory: Path) -> AsyncIterator[System]:
    """Run in this process, without a pool because the saver locks its connection anyway."""
    with postgres(directory) as (url, database):
        async with AsyncPostgresSaver.from_conn_string(url) as saver:
            await saver.setup()
            graph = (
                StateGraph(State)
                .add_sequence([_node(index) for index in range(STEPS)])
                .set_entry_point("step0")
                .compile(saver)
            )

            async def run(load: str, run_id: str) -> object:
                state = State(
                    load=load, run_id=run_id, document=LOADS[load].document(run_id), output=None
                )
                return (
                    await graph.ainvoke(
                        state, {"configurable": {"thread_id": run_id}}, durability="sync"
                    )
                )["output"]

            durability = 'With durability="sync", each step is fsynced before the next one starts.'
            yield System(
                f"LangGraph {version('langgraph')} in one process, {database}. {durability}", run
            )
