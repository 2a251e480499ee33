"""A graph with messages, parallel subgraphs and checked nodes. Its last update may be reviewed."""

from collections.abc import Callable
from typing import Any

from langchain_core.messages import AIMessage, HumanMessage
from langgraph.graph import START, MessagesState, StateGraph
from langgraph.types import Send

from agentraft_ray import Coordinator, Limits, RedisCheckpointStore, Step, StepContext, wrap
from agentraft_ray.agents import Node, langgraph
from agentraft_ray.limits import MAX_RETENTION_S

FOR_A_CENTURY = Limits(retention_s=MAX_RETENTION_S, idempotency_ttl_s=MAX_RETENTION_S)
ROWS = [{"goal": "finished"}, {"goal": "reviewed"}]

calls: list[str] = []


def plan(state: MessagesState) -> dict[str, Any]:
    calls.append("plan")
    # These messages are merged by their ids, so a replay must give the task's message the same id.
    return {"messages": [*state["messages"], AIMessage("plan")]}


def ask(state: MessagesState) -> dict[str, Any]:
    calls.append("ask")
    return {"messages": [AIMessage(f"about {state['messages'][0].content}")]}


def draft(_: MessagesState) -> dict[str, Any]:
    calls.append("draft")
    return {"messages": [AIMessage("draft")]}


def polish(state: MessagesState) -> dict[str, Any]:
    calls.append("polish")
    return {"messages": [AIMessage(f"memo {state['messages'][0].content}")]}


def has_text(output: dict[str, Any]) -> bool:
    return bool(output["messages"][-1].content)


def is_reviewed(update: dict[str, Any]) -> bool:
    return bool(update["messages"][-1].content == "memo reviewed")


def read_goal(ctx: StepContext) -> str:
    return ctx.task.goal


def list_texts(state: MessagesState) -> list[Any]:
    return [message.content for message in state["messages"]]


def service(store: RedisCheckpointStore, check: Callable[..., bool] = has_text) -> Coordinator:
    interview = StateGraph(MessagesState).add_node(ask).add_edge(START, "ask").compile()
    builder = StateGraph(MessagesState).add_node(plan).add_edge(START, "plan")
    builder.add_sequence([("interview", interview), draft, polish]).add_conditional_edges(
        "plan", lambda _: [Send("interview", {"messages": [HumanMessage(it)]}) for it in "xy"]
    )
    checks = {
        "plan": check,
        "interview/ask": check,
        "polish": Node(check, needs_approval=is_reviewed),
    }
    agent = langgraph(builder.compile(), prompt=read_goal, output=list_texts, checks=checks)
    return wrap(Step("write", agent), store=store)
