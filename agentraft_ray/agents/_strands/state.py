"""Snapshots of the parts of a Strands agent that its tools can change, for replay."""

from __future__ import annotations

import functools
import operator
from typing import Any

from strands import Agent

from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.agents._state import AgentState
from agentraft_ray.errors import NonRetryableError, OutputNotEncodable

__all__ = ["ConversationState", "own_values"]

_LOOP_KEYS = frozenset({"agent", "model", "messages", "system_prompt", "tool_config"})
_MISSING: Any = object()


def own_values(invocation_state: dict[str, Any]) -> dict[str, Any]:
    """Return an invocation state without the entries that Strands' event loop maintains."""
    return {
        key: value
        for key, value in invocation_state.items()
        if key not in _LOOP_KEYS and not str(key).startswith("event_loop_")
    }


class ConversationState:
    """The mutable state of one invocation of an agent.

    The caller must run the tools that can access this state one at a time.

    Args:
        agent: The agent. It is per-run, and its `cancel` method is wrapped until `close`.
        invocation_state: The dict that the agent's tools receive.
        values: Tracks the entries that `invocation_state` had at the start. Later entries are
            stored by value.
        team: The agents that the step's factory created, in order.

    Attributes:
        cancels: The arguments of each call of `agent.cancel`.
        helpers: The positions in `team` of the agents that tools have invoked directly. Their
            conversations are part of the state.
        is_abandoned: Whether the invocation was cancelled. Strands then edits the conversation
            while an effect may still be running.
    """

    # `AgentRun` would serialize all tools, including those that cannot reach the state.
    is_mutable = False

    def __init__(
        self, agent: Agent, invocation_state: dict[str, Any], values: AgentState, team: list[Agent]
    ) -> None:
        self.cancels: list[dict[str, Any]] = []
        self.helpers: set[int] = set()
        self.is_abandoned = False
        self._agent = agent
        self._live = invocation_state
        self._values = values
        self._initial_keys = list(own_values(values.value))
        self._team = team
        self._changes: bytes | None = None
        self._before: tuple[bytes, dict[str, Any]] = (b"", {})
        self._untouchable: tuple[list[Any], set[str]] = ([], set())
        vars(agent)["cancel"] = functools.partial(self._cancel, agent.cancel)

    def close(self) -> None:
        """Restore the agent's own `cancel` method."""
        vars(self._agent).pop("cancel", None)

    def mark(self) -> None:
        """Save the state just before a tool runs, so that `capture` sees only its changes."""
        self._untouchable = (list(self._agent.messages), self._tool_names())
        self._before = self._snapshot()

    def capture(self) -> bytes | None:
        """Return a snapshot, or None if nothing has changed since `mark`.

        Raises:
            NonRetryableError: A change cannot be restored.
        """
        if not self.is_abandoned:
            self._check_untouched()
        before, objects_before = self._before
        snapshot, objects = self._snapshot()
        for key, value in objects.items():
            if objects_before.get(key, _MISSING) is not value:
                raise NonRetryableError(
                    f"invocation_state[{key!r}] must be data to be restored on replay, got "
                    f"{type(value).__name__}. Create it in the function that you pass as "
                    "invocation_state=."
                )
        return None if snapshot == before else snapshot

    def restore(self, data: bytes) -> None:
        """Apply a snapshot."""
        snapshot, live = decode_output(data), self._live
        if snapshot["changes"] is not None:
            self._collect_values()
            self._values.restore(snapshot["changes"])
            self._changes = snapshot["changes"]
        for key in [*self._initial_keys, *self._added()[0]]:
            live.pop(key, None)
        live.update(own_values(self._values.value))
        live.update(snapshot["added"])
        _restore_agent(self._agent, snapshot["agent"])
        for position, helper in snapshot["helpers"]:
            self.helpers.add(position)
            _restore_agent(self._team[position], helper)
        for arguments in snapshot["cancels"][len(self.cancels) :]:
            self._agent.cancel(**arguments)

    def _check_untouched(self) -> None:
        messages, tool_names = self._untouchable
        if len(messages) != len(self._agent.messages) or not all(
            map(operator.is_, messages, self._agent.messages)
        ):
            raise NonRetryableError(
                "A tool changed agent.messages, which cannot be restored on replay. Edit the "
                "conversation in a hook."
            )
        if tool_names != self._tool_names():
            raise NonRetryableError(
                "A tool added or removed tools, which cannot be restored on replay. Change the "
                "tools in a hook."
            )

    def _snapshot(self) -> tuple[bytes, dict[str, Any]]:
        self._collect_values()
        self._changes = self._values.capture() or self._changes
        added, objects = self._added()
        helpers = [
            [at, {**_describe_agent(self._team[at]), "messages": self._team[at].messages}]
            for at in sorted(self.helpers)
        ]
        agent = _describe_agent(self._agent)
        data = encode_output(
            {
                "changes": self._changes,
                "added": added,
                "agent": agent,
                "helpers": helpers,
                "cancels": self.cancels,
            }
        )
        return data, objects

    def _collect_values(self) -> None:
        """Copy changes to the initial `invocation_state` keys into the dict that is snapshotted.

        Raises NonRetryableError if a key has changed and all runs share that dict.
        """
        for key in self._initial_keys:
            value = self._live.get(key, _MISSING)
            if value is self._values.value.get(key, _MISSING):
                continue
            if not self._values.is_mutable:
                raise NonRetryableError(
                    f"invocation_state[{key!r}] was replaced, but all runs share "
                    "invocation_state. Pass a function that returns a new dict."
                )
            if value is _MISSING:
                del self._values.value[key]
            else:
                self._values.value[key] = value

    def _added(self) -> tuple[dict[str, Any], dict[str, Any]]:
        """Return the entries added to the invocation state, split into data and other objects."""
        data, objects = {}, {}
        for key, value in own_values(self._live).items():
            if key not in self._initial_keys:
                try:
                    encode_output(value)
                    data[key] = value
                except OutputNotEncodable:
                    objects[key] = value
        return data, objects

    def _tool_names(self) -> set[str]:
        registry = self._agent.tool_registry
        return {*registry.registry, *registry.dynamic_tools}

    def _cancel(self, cancel: Any, **arguments: Any) -> None:
        self.cancels.append(arguments)
        cancel(**arguments)


def _describe_agent(agent: Agent) -> dict[str, Any]:
    return {"state": agent.state.get(), "system_prompt": agent.system_prompt_content}


def _restore_agent(agent: Agent, description: dict[str, Any]) -> None:
    for key in agent.state.get():
        agent.state.delete(key)
    for key, value in description["state"].items():
        agent.state.set(key, value)
    agent.system_prompt = description["system_prompt"]
    if "messages" in description:
        agent.messages = description["messages"]
