"""A tool's changes in place to the state that LangGraph injects into its arguments.

The tool works on a copy. Its changes are stored with its result, because a replay skips the tool,
and so does a retry that reuses its result or its receipt.
"""

import dataclasses
from collections.abc import Awaitable, Callable, Collection
from typing import Any, get_args

from langchain_core.tools import BaseTool
from langchain_core.tools.base import get_all_basemodel_annotations
from langgraph.prebuilt import InjectedState, ToolRuntime

from agentraft_ray._values.annotations import parameter_types
from agentraft_ray.agents._agent_run import AgentToolCall
from agentraft_ray.agents._langgraph.node_input import Change, NodeInput
from agentraft_ray.agents._langgraph.node_outcomes import replay_changes
from agentraft_ray.agents._langgraph.run import GraphRun

_CHANGES = "agentraft:changes"
_RESULT = "result"


class StateArguments:
    """The arguments of one tool call that carry the state. Most calls have none.

    Args:
        run: The execution.
        tool: The tool.
        tool_input: All its arguments.
        from_model: The names of the arguments that a model has chosen.
    """

    def __init__(
        self, run: GraphRun, tool: BaseTool, tool_input: Any, from_model: Collection[str]
    ) -> None:
        self._run = run
        self._name = tool.name
        self._input = tool_input
        # A stateful tool runs again in each replay.
        is_recorded = isinstance(tool_input, dict) and tool.name not in (run.options.stateful or ())
        self._fields = _find_fields(tool, tool_input, from_model) if is_recorded else {}
        self._scope = run.journal.scope
        self._given = NodeInput(
            {name: _read_state(tool_input[name]) for name in self._fields},
            run.change_log,
            run.tool_starts.get(self._scope, len(run.change_log)),
        )

    async def prepare(self, call: AgentToolCall) -> None:
        """Load the changes that have preceded the call's recorded failure, if it has one."""
        if self._fields:
            path = self._scope.next_path(*call.identity)
            self._scope = self._scope.child(b"changes", *call.identity)
            if replayed := await replay_changes(self._run.journal, self._scope, path):
                self._given.changes = self._run.codec.decode(replayed)

    async def call_with_copy(self, work: Callable[[Any], Awaitable[Any]]) -> Any:
        """Pass the tool's input to `work`, and return its result with the changes."""
        if not self._fields:
            return await work(self._input)
        private = self._given.copy()
        copies = {name: _with_state(self._input[name], it) for name, it in private.state.items()}
        try:
            result = await work(self._input | copies)
        finally:
            changes = self._given.changes = private.list_changes(has_own_fields=True)
        return {_RESULT: result, _CHANGES: changes} if changes else result

    async def keep_changes(self, error: Exception) -> None:
        """Record the changes that precede an exception of the tool."""
        await self._run.keep_changes(self._given, self._name, self._scope, error)

    def apply_changes(self, stored: Any = None) -> Any:
        """Make the changes of a call that has ended, and return the tool's own result."""
        result, changes = split_changes(stored)
        self._given.changes = changes or self._given.changes

        def reaches_later_nodes(change: Change) -> bool:
            argument, *path = change["path"]
            return bool(path or self._fields[argument])

        self._run.apply_changes(self._given, self._name, is_exclusive=reaches_later_nodes)
        return result


def split_changes(stored: Any) -> tuple[Any, list[Change]]:
    """Return the result and the changes in a value of `StateArguments.call_with_copy`."""
    if isinstance(stored, dict) and _CHANGES in stored:
        return stored[_RESULT], stored[_CHANGES]
    return stored, []


def _find_fields(
    tool: BaseTool, tool_input: dict[str, Any], from_model: Collection[str]
) -> dict[str, str | None]:
    """Return the arguments that carry the state, each with its field, or None for all fields."""
    hidden = tool_input.keys() - from_model
    runtimes = {name for name in hidden if isinstance(tool_input[name], ToolRuntime)}
    fields: dict[str, str | None] = dict.fromkeys(sorted(runtimes))
    if others := sorted(hidden - runtimes):
        function = getattr(tool, "func", None) or getattr(tool, "coroutine", None)
        types = parameter_types(function) if function else {}
        types |= get_all_basemodel_annotations(tool.get_input_schema())
        fields |= {name: field for name in others for field in _list_injections(types.get(name))}
    return fields


def _list_injections(annotation: Any) -> list[str | None]:
    """Return the field of each `InjectedState` in an annotation."""
    if isinstance(annotation, InjectedState):
        return [annotation.field]
    if isinstance(annotation, type) and issubclass(annotation, InjectedState):
        return [None]
    return [field for part in get_args(annotation) for field in _list_injections(part)]


def _read_state(argument: Any) -> Any:
    return argument.state if isinstance(argument, ToolRuntime) else argument


def _with_state(argument: Any, state: Any) -> Any:
    is_runtime = isinstance(argument, ToolRuntime)
    return dataclasses.replace(argument, state=state) if is_runtime else state
