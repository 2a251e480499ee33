"""The size of the logs of a graph that adds one message in each visit of its node."""

from random import Random
from typing import Any

from langchain_core.messages import AIMessage
from langgraph.graph import END, START, MessagesState, StateGraph

from agentraft_ray import InMemoryCheckpointStore, RulesVerifier, Step, Task, wrap
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray.agents import current_step, langgraph

MESSAGE_BYTES = 2_000


async def measure_storage(visits: int, *, is_listed: bool) -> int:
    """Return the bytes of the records and blobs of one run and all its child runs."""

    def write(state: MessagesState) -> Any:
        current_step().spend(tokens=0)
        # Distinct messages, so that the log cannot share them.
        text = Random(len(state["messages"])).randbytes(MESSAGE_BYTES // 2).hex()
        return {"messages": [AIMessage(text)]}

    def route(state: MessagesState) -> str:
        return END if len(state["messages"]) > visits else "write"

    def has_message(output: Any) -> bool:
        return bool(output["messages"])

    builder = StateGraph(MessagesState).add_node(write).add_edge(START, "write")
    graph = builder.add_conditional_edges("write", route).compile()
    checks = {"write": has_message} if is_listed else None
    step = Step("loop", langgraph(graph, checks=checks, max_steps=visits + 1))
    store = InMemoryCheckpointStore()
    async with wrap(step, store=store, verifier=RulesVerifier()) as coordinator:
        result = await coordinator.run(Task("Write"))
        result.raise_for_error()
        return await _stored_bytes(coordinator.client.logs, result.run_id)


async def _stored_bytes(logs: RunLogs, run_id: str) -> int:
    meta = await logs.store.meta(run_id)
    assert meta is not None
    children = {
        record.name
        async for _, record in logs.replay(run_id)
        if isinstance(record, CallRecorded) and record.kind == "run"
    }
    return meta.size_bytes + sum([await _stored_bytes(logs, child) for child in children])
