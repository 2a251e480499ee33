"""The state of one execution of a graph step."""

from collections.abc import Callable
from dataclasses import replace
from typing import Any

from langchain_core.runnables.config import var_child_runnable_config
from langgraph.errors import GraphBubbleUp

from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._providers.hooks import ModelRequest
from agentraft_ray._providers.registry import split_model
from agentraft_ray._values.readable import as_json
from agentraft_ray.agents._agent_run import AgentRun, AgentToolCall
from agentraft_ray.agents._langgraph.node_input import Change, ChangeLog, NodeInput
from agentraft_ray.agents._langgraph.node_outcomes import record_changes
from agentraft_ray.agents._langgraph.values import GraphCodec, MessageIds
from agentraft_ray.agents._langgraph.visits import Visits
from agentraft_ray.agents._options import AgentOptions
from agentraft_ray.agents._recorded.prompts import RecordedPrompt
from agentraft_ray.errors import OutputNotEncodable
from agentraft_ray.pipeline import StepContext


class Unrecordable(GraphBubbleUp):  # type: ignore[misc]
    """The carrier of a tool's result that cannot be stored, so a replay runs the tool again."""


class GraphRun(AgentRun):
    """An execution of a graph, and of the graphs that its nodes and tools invoke.

    Attributes:
        seed: The source of the ids of messages. A fork shares it, because it may reuse updates.
        change_log: The changes in place that nodes and tools have made to the state.
        tool_starts: The length of that log when the `ToolNode` in a scope has started.
        handled_scopes: The scopes whose exceptions reach an error handler of the graph.
        graph_scopes: The scopes that only run a graph: those of the step and of subgraph nodes.
        approved: The `call_key` of each tool call that a human has approved.
        visits: The visits of the graph's checked nodes, or None if it has none.
    """

    def __init__(self, ctx: StepContext, options: AgentOptions) -> None:
        super().__init__(ctx, options)
        self.codec = GraphCodec()
        self.seed = f"{self.journal.replay.ids_of or ctx.run_id} {ctx.step_name}".encode()
        self.message_ids = MessageIds()
        self.change_log: ChangeLog = []
        self.tool_starts: dict[Scope, int] = {}
        self.handled_scopes: set[Scope] = set()
        self.graph_scopes = {self.root}
        self.approved: set[str] = set()
        self.visits: Visits | None = None

    @property
    def records_tools(self) -> bool:
        """Whether the adapter wraps the tools, which holds for all LangChain tools."""
        return True

    def raises_outage(self, scope: Scope) -> bool:
        """Return True if an outage in a node goes to an error handler, instead of being awaited."""
        is_handled = not self.handled_scopes.isdisjoint(scope.with_ancestors())
        return is_handled and not self.waits_for_outage

    def encode_for(self, node: str, value: Any) -> bytes:
        """Encode a part of a node's outcome, or fail the step."""
        try:
            return self.codec.encode(value)
        except OutputNotEncodable as error:
            self.reject(
                f"The output of node {node!r} cannot be recorded: {error}. Keep clients and other "
                "resources in context=."
            )

    async def keep_changes(
        self, given: NodeInput, name: str, scope: Scope, error: Exception
    ) -> None:
        """Record the changes that precede an exception, unless their code will start again."""
        if not given.changes:
            return
        is_outage = self.journal.execution.failures.outage_in(error) is not None
        is_awaited = is_outage and not self.raises_outage(self.journal.scope)
        if isinstance(error, GraphBubbleUp) or is_awaited:
            given.changes = []
        else:
            await record_changes(self.journal, scope, self.encode_for(name, given.changes))

    def apply_changes(
        self, given: NodeInput, name: str, is_exclusive: Callable[[Change], bool]
    ) -> None:
        """Make the changes of a node or tool, or fail the step.

        A change that `is_exclusive` must not overwrite a parallel one, which it has not seen.
        """
        try:
            overwritten = given.apply_changes()
        except LookupError:
            self.reject(
                f"{name!r} has changed a part of its input in place that the input now lacks. The "
                "prompt and the edges must give the same values in each execution."
            )
        for change, keys in overwritten:
            if is_exclusive(change):
                self.reject(
                    f"Parallel tool calls must change different values in place, but two calls in "
                    f"{name!r} have both assigned {keys}. Return a Command for a field with a "
                    "reducer, or list the tools in stateful=."
                )

    def check_may_change_state(self, call: AgentToolCall) -> None:
        """Fail the step if a crash could separate the call's receipt from its changes in place."""
        if self._declaration(call) is not None:
            self.reject(
                f"A tool with @guard.effect must not change its state in place, got changes from "
                f"{call.name!r}. The effect has happened. Return the changes in a Command, or list "
                "the tool in effects= instead of decorating it."
            )

    def find_agent_name(self) -> str:
        """Return the name that the calling agent has in `create_agent`, or else its node's name."""
        metadata = (var_child_runnable_config.get() or {}).get("metadata", {})
        if metadata.get("ls_integration") == "langchain_create_agent":
            return str(metadata.get("lc_agent_name", ""))
        return str(metadata.get("langgraph_node", ""))

    def read_draft(self) -> None:
        """Return None, because a node may have added data that the model must not see."""

    def admit(self, prompt: RecordedPrompt) -> ModelRequest:
        """Return the request for the step's voter."""
        request = prompt.request
        voter = self.ctx.voter
        if voter is None or not self.is_main or split_model(voter)[1] == request.model:
            return request
        provider, name = split_model(voter)
        if provider not in ("", request.provider):
            self.reject(
                f"the graph's model must be the voter {voter!r}, got {request.model!r}. Select it "
                "by current_step().voter in the graph."
            )
        return replace(request, model=name, body={**request.body, "model": name})


def call_key(tool: str, arguments: Any) -> str:
    """Return a tool call as text."""
    return f"{tool} with {as_json(arguments)}"
