"""The trace of a step: the calls that it made, in the form that verifiers, guards and reviewers read."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass, field
from typing import Any, Literal

from agentraft_ray.taxonomy import FREE, Cost

__all__ = ["CallStatus", "Redact", "TraceKind", "TracedCall"]

TraceKind = Literal["model", "tool", "effect", "question", "child_run"]
CallStatus = Literal["succeeded", "failed", "blocked", "refused", "cancelled", "unknown"]

Redact = Callable[[str, dict[str, Any]], Mapping[str, Any]]
"""A function that takes the name of a call and a copy of its arguments, and returns the arguments to record."""


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedCall:
    """One call in the trace of a step.

    Attributes:
        kind: The kind of call. A tool that is declared as an effect has the kind "effect".
        name: The name of the function, tool, model or child pipeline.
        arguments: The arguments by parameter name, as plain data. For an agent's model call this is ``{"messages": [...]}`` with the
            system and user messages that are new since its previous model call, each as ``{"role": ..., "content": text}``. Tool
            results and earlier responses are not repeated, because they are calls of their own. For a question it is
            ``{"question": text}``.
        result: The result as plain data, or None. For an agent's model call this is
            ``{"content": text, "tool_calls": [{"name": ..., "arguments": {...}}]}``. For a question it is the answer.
        status: "blocked" if a guard stopped the call, "refused" if a human did, and "unknown" if an effect started but its result was lost.
        error: The error text of a failed call, or the reason why it was blocked or refused.
        is_generated: Whether a model produced the result: the call is a model call, contains one, or spent tokens.
        is_repeat: Whether an effect was not run again because an earlier one had the same name and arguments.
        depth: The number of calls that enclose this one.
        started_at: The start, in seconds since the Unix epoch, or 0 if it is not known.
        seconds: The duration.
        cost: The tokens and money that the call used.
    """

    kind: TraceKind
    name: str
    arguments: Mapping[str, Any] = field(default_factory=dict)
    result: Any = None
    status: CallStatus = "succeeded"
    error: str | None = None
    is_generated: bool = False
    is_repeat: bool = False
    depth: int = 0
    started_at: float = 0.0
    seconds: float = 0.0
    cost: Cost = FREE

    @property
    def is_source(self) -> bool:
        """Whether the result counts as evidence for the step's output. Text that a model generated never does."""
        return self.status == "succeeded" and self.kind != "model" and not self.is_generated
