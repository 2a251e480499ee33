"""The visits of a graph that a diagnosis runs again, with another update for one of them.

To follow an update, the graph runs again without checks, and its earlier checked nodes return their
stored updates.
"""

from collections.abc import Mapping, Sequence
from typing import Any, override

from agentraft_ray._core.log.outputs import output_types
from agentraft_ray._values.codec import decode_output
from agentraft_ray.agents._agent_run import AgentRun
from agentraft_ray.agents._langgraph.updates import as_node_result
from agentraft_ray.agents._langgraph.visits import CheckedNode, NodePlace, Visits
from agentraft_ray.agents._recorded.calls import label


class ProbedVisits(Visits):
    """Visits that return `Probe.updates`. The others run as unchecked nodes, without child runs.

    Attributes:
        replaced: The place of the replaced update, or None until the graph has reached it.
    """

    def __init__(
        self, run: AgentRun, nodes: Mapping[str, CheckedNode], updates: Sequence[tuple[str, bytes]]
    ) -> None:
        super().__init__(run, {}, needs_outputs=False)
        self.replaced: NodePlace | None = None
        self._checked = nodes
        self._updates = dict(updates)
        self._replaced_name = updates[0][0]

    @override
    def find_node(self, place: NodePlace) -> CheckedNode | None:
        node = self._checked.get(place.key)
        is_later = self.replaced is not None and self.replaced.precedes(place)
        # An acting node runs, so that its imitated effects can be compared with the row's.
        if node is None or node.acts or is_later or label(place.name) not in self._updates:
            return None
        return node

    @override
    async def verify(self, place: NodePlace, *_: Any, **__: Any) -> Any:
        name = label(place.name)
        if name == self._replaced_name:
            self.replaced = place
        [update_type] = output_types(self._checked[place.key].pipeline)
        return as_node_result(decode_output(self._updates[name], update_type))
