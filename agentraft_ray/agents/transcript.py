"""Framework-neutral descriptions of an agent's model and tool calls, for the step's trace."""

from __future__ import annotations

import json
from collections.abc import Callable, Iterable, Mapping, Sequence
from typing import Any, Literal, NamedTuple

from agentraft_ray._providers.responses import ProviderTool
from agentraft_ray._worker.journal.recording import TraceSpec, tolerating_errors
from agentraft_ray.pipeline import Task
from agentraft_ray.taxonomy import REJECTION_NOTICE
from agentraft_ray.trace import TracedCall

__all__ = [
    "ConversationRecorder",
    "Message",
    "ModelView",
    "Response",
    "by_name",
    "text_of",
]

Message = tuple[Literal["system", "user", "human", "assistant", "tool"], str]
"""The role and text of a message. The text of an assistant's message is not read.

The role "human" marks a user message that a person is known to have written. The role "tool" is
for the result of a tool whose call may not be in the trace.
"""

Response = tuple[str, Iterable[tuple[str, Any]]]
"""The text of a model's response, and the name and arguments of each tool call in it."""


class ModelView(NamedTuple):
    """A model call as an adapter describes it.

    Attributes:
        instructions: The system prompts that are not part of `messages`.
        messages: The conversation without tool results, latest message first. It should be lazy,
            since only the new part is read.
        response: Converts the recorded response.
        provider_tools: The tools that ran at the provider. It is read after the request, which may
            add to it.
    """

    instructions: Iterable[str | None]
    messages: Iterable[Message]
    response: Callable[[Any], Response]
    provider_tools: Sequence[ProviderTool] = ()


class ConversationRecorder:
    """A recorder that extracts the new messages from each model call of one agent run.

    Its cost per call does not grow with the conversation.

    Args:
        task: The task of the run.

    Attributes:
        has_begun: Whether the run has made a model call. The first call also records the history
            that the run started with.
    """

    def __init__(self, task: Task) -> None:
        self._goal = None if task.parent else task.goal
        self.has_begun = False
        # Only hashes are kept, because the instructions can differ in every turn.
        self._instructions: set[int] = set()

    def model_trace(self, name: str, view: ModelView) -> TraceSpec:
        """Return the trace description of the next model call. Call this for replayed calls too.

        Args:
            name: The name of the model.
            view: The adapter's description of the call.
        """
        messages: list[dict[str, str]] = []
        with tolerating_errors(name):
            messages = [
                self._described(role, text) for role, text in self._new_messages(view) if text
            ]

        def result(recorded: Any) -> dict[str, Any]:
            text, tool_calls = view.response(recorded)
            calls = [{"name": tool, "arguments": by_name(given)} for tool, given in tool_calls]
            return {"content": text, "tool_calls": calls}

        def remote_calls() -> list[TracedCall]:
            return [
                TracedCall(
                    kind="tool",
                    name=tool.name,
                    arguments=by_name(tool.given),
                    result=tool.result,
                    status="failed" if tool.has_failed else "succeeded",
                    is_generated=tool.name == "advisor",  # This tool consults another model.
                )
                for tool in view.provider_tools
            ]

        return TraceSpec(
            "model", name, lambda: {"messages": messages}, result, remote_calls=remote_calls
        )

    def _described(self, role: str, text: str) -> dict[str, str]:
        if role == "human":
            role, origin = "user", "human"
        elif text == self._goal:
            origin = "task"
        else:
            origin = "hint" if REJECTION_NOTICE in text else "pipeline"
        return {"role": role, "content": text, "origin": origin}

    def _new_messages(self, view: ModelView) -> list[Message]:
        new: list[Message] = []
        is_continued = False
        for message in view.messages:
            if message[0] != "assistant":
                new.append(message)
            elif self.has_begun:
                is_continued = True
                break
        instructions = [
            text
            for text in view.instructions
            if text and not (is_continued and hash(text) in self._instructions)
        ]
        self._instructions.update(map(hash, instructions))
        self.has_begun = True
        return [*(("system", text) for text in instructions), *reversed(new)]


def text_of(content: Any) -> str:
    """Return the text of a message's content, omitting files.

    The content is a string, or a list of strings and parts with a "text" key.
    """
    if isinstance(content, str):
        return content
    parts = content if isinstance(content, (list, tuple)) else ()
    texts = (part.get("text") if isinstance(part, Mapping) else part for part in parts)
    return "\n".join(text for text in texts if isinstance(text, str))


def by_name(arguments: Any) -> Mapping[str, Any]:
    """Return a tool call's arguments, which may be JSON text, by parameter name.

    A value that is not a mapping gets the name "input".
    """
    if isinstance(arguments, str) and arguments.lstrip().startswith("{"):
        try:
            arguments = json.loads(arguments)
        except (ValueError, RecursionError):
            return {"input": arguments}
    if isinstance(arguments, Mapping):
        return arguments
    return (
        {}
        if arguments is None or (isinstance(arguments, str) and not arguments)
        else {"input": arguments}
    )
