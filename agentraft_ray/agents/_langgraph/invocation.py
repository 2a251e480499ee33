"""The state that the nodes of one invocation of a graph share.

A node is identified by its graph, its superstep, its task path and the nodes before it.
"""

import dataclasses
from collections.abc import Mapping
from typing import Any

from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray.agents._langgraph.interrupts import ask
from agentraft_ray.agents._langgraph.node_input import NodeInput
from agentraft_ray.agents._langgraph.run import GraphRun
from agentraft_ray.agents._langgraph.visits import NodePlace

INVOCATION = "__agentraft_invocation"  # The config key of the `Invocation`.


@dataclasses.dataclass(slots=True)
class Invocation:
    """One invocation of one graph.

    Attributes:
        breakpoints: The names of the nodes "before" and "after" which the graph stops, or "*".
        place: The visit of the node that this graph is, or None if no node in it can be checked.
        failures: The superstep and journal path of each node that has raised an exception.
        started: The first superstep of each node.
        tasks: For each superstep, the length of the change log at its start, and its tasks.
        unmerged: For each field, a conversation that was changed in place, and a seed for its ids.
    """

    run: GraphRun
    scope: Scope
    graph: Any
    breakpoints: Mapping[str, Any]
    place: NodePlace | None
    failures: list[tuple[int, bytes]] = dataclasses.field(default_factory=list)
    started: dict[str, int] = dataclasses.field(default_factory=dict)
    tasks: dict[int, tuple[int, set[Any]]] = dataclasses.field(default_factory=dict)
    unmerged: dict[str, tuple[list[Any], bytes]] = dataclasses.field(default_factory=dict)

    @property
    def channels(self) -> Mapping[str, Any]:
        """The channels of the graph."""
        channels: Mapping[str, Any] = self.graph.channels
        return channels

    def identify(self, node: str, step: int, path: object) -> tuple[bytes, ...]:
        """Note the start of a node, and return the identity of its call.

        The node is not replayed if its input may have changed: after an edit has replaced an
        earlier node, or a retry has repeated a failed node with success.
        """
        self.started.setdefault(node, step)
        earlier = sorted(name for name, at in self.started.copy().items() if at < step)
        failed = sorted(failure for at, failure in self.failures if at < step)
        return node.encode(), repr((step, path, earlier)).encode(), *failed

    def hold_input(self, state: Any, step: int, path: Any) -> NodeInput:
        """Return a node's input without the changes of parallel nodes, however early they end.

        A retry and an error handler continue the failed task, so they see its changes.
        """
        log = self.run.change_log
        start, tasks = self.tasks.setdefault(step, (len(log), set()))
        is_continued = path[:2] in tasks
        tasks.add(path[:2])
        return NodeInput(state, log, len(log) if is_continued else start)

    async def confirm(self, side: str, node: str, scope: Scope, calls: list[str]) -> None:
        """Ask a human whether to continue, if the graph stops "before" or "after" a node."""
        if self.breakpoints[side] != "*" and node not in self.breakpoints[side]:
            return
        text = f"The graph stopped {side} node {node!r}."
        text += "".join(f" It will call {call}." for call in calls)
        if await ask(self.run, scope, f"{text} Continue?", ("yes", "no")) != "yes":
            self.run.reject(f"{text} A reviewer chose not to continue.")
        self.run.approved.update(calls)
