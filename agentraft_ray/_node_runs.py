"""`NodeRun`: the visit of a checked node, as results and views report it."""

from collections import defaultdict
from dataclasses import dataclass
from typing import Literal

from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.verdicts import plain_name
from agentraft_ray.taxonomy import CostView

NodeStatus = Literal["running", "waiting", "committed", "failed", "rolled_back", "stopped"]


@dataclass(frozen=True, slots=True, kw_only=True)
class NodeRun:
    """The outcome of one visit of a node that is listed in ``langgraph(checks=)``.

    Attributes:
        name: The name of the visit, such as "grade#2" for the second visit of the node "grade".
        status: The status. A visit is "rolled_back" if its check has blamed an earlier node, or if
            the graph has gone back and not reached it again.
        attempts: The number of attempts that have ended, including those before a blame.
        run_id: The child run that has the visit's input, update, verdicts and calls.
        verifier: The verifier of the latest verdict, or "".
        error: Why the visit has failed or has blamed another node, or "".
        cost: The cost of all its attempts and verdicts.
    """

    name: str
    status: NodeStatus
    attempts: int
    run_id: str
    verifier: str = ""
    error: str = ""
    cost: CostView = CostView()


def list_nodes_by_step(state: RunState) -> dict[int, list[NodeRun]]:
    """Return the visits of each step that has any, in the order of their first start."""
    found = defaultdict(list)
    for key, visit in state.nodes.items():
        found[visit.step].append(
            NodeRun(
                name=visit.name,
                status=find_node_status(state, key),
                attempts=visit.attempts,
                run_id=visit.run_id,
                verifier=plain_name(visit.verifier),
                error=visit.error,
                cost=visit.cost.view(),
            )
        )
    return dict(found)


def count_nodes(state: RunState) -> tuple[int, int]:
    """Return the number of committed visits, and of all visits that were not rolled back."""
    statuses = [find_node_status(state, key) for key in state.nodes]
    return statuses.count("committed"), len(statuses) - statuses.count("rolled_back")


def find_node_status(state: RunState, key: bytes) -> NodeStatus:
    """Return the status of the visit whose child run has an id."""
    visit = state.nodes[key]
    if visit.status == "committed" and key not in state.holders:
        return "rolled_back"
    if visit.status != "running":
        return visit.status
    if state.finished is not None or state.is_committed(visit.step):
        return "stopped"
    return "running" if state.parked is None else "waiting"
