"""The trace of a step: its calls, as verifiers, guards and reviewers see them."""

from collections.abc import Mapping
from dataclasses import asdict, dataclass, field, fields
from typing import Any, Literal, get_args

from agentraft_ray.taxonomy import Cost, CostView

__all__ = ["Action", "BlockedAction", "CallStatus", "TraceKind", "TracedCall"]

TraceKind = Literal["model", "tool", "effect", "question", "child_run", "node"]
_RecordedStatus = Literal[
    "succeeded", "failed", "blocked", "refused", "cancelled", "unknown", "undone"
]
CallStatus = Literal[_RecordedStatus, "running", "waiting", "rolled_back"]


@dataclass(frozen=True, slots=True, kw_only=True)
class TracedCall:
    """One call in the trace of a step.

    Attributes:
        kind: The kind of call. A tool that is declared as an effect has the kind "effect". Only
            transcripts have the kind "node", for the nodes of a graph.
        name: The name of the function, tool, model or child pipeline.
        arguments: The arguments by parameter name, as plain data. For an agent's model call this is
            ``{"messages": [...]}`` with the system and user messages that are new since its
            previous model call, each as ``{"role": ..., "content": text, "origin": ...}``. The
            origin is "task", "human", "hint", or "pipeline" for text that code or a model composed.
            Tool results and earlier responses are not repeated, because they are calls of their
            own; only `recorded` lists tool results here, with the role "tool".
            For a question it is ``{"question": text}``, with the origin "human" unless the
            answer is the default or approves a tool call.
        result: The result as plain data, or None. For an agent's model call this is ``{"content":
            text, "tool_calls": [{"name": ..., "arguments": {...}}]}``. For a question it is the
            answer.
        status: "blocked" if a guard stopped the call, "refused" if a human did, and "unknown" if an
            effect started but its result was lost. Only transcripts use "running" and "waiting",
            for an effect or child run that has not finished, and "rolled_back", for a checked node
            that has blamed an earlier one.
        error: The error text of a failed call, or the reason why it was blocked or refused.
        is_generated: Whether a model produced the result: the call is a model call, contains one,
            or spent tokens.
        is_repeat: Whether an effect was not run again because an earlier one had the same name and
            arguments.
        depth: The number of calls that enclose this one.
        started_at: The start, in seconds since the Unix epoch, or 0 if it is not known.
        seconds: The duration.
        cost: The tokens and money that the call used.
        system_id: For an agent's model call, an id that it shares with the calls that have the same
            system prompts, or "" if it is not known.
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
    cost: CostView = CostView()
    system_id: str = ""

    @property
    def is_source(self) -> bool:
        """Whether the result counts as evidence for the step's output.

        Text that a model generated never counts.
        """
        return self.status == "succeeded" and self.kind != "model" and not self.is_generated

    def to_dict(self) -> dict[str, Any]:
        """Return the fields as a dict.

        `arguments` and `result` are not converted, so they may contain dates or bytes.
        """
        return {attribute.name: getattr(self, attribute.name) for attribute in fields(self)} | {
            "arguments": dict(self.arguments),
            "cost": asdict(self.cost),
        }

    @staticmethod
    def from_dict(data: object) -> TracedCall:
        """Create a call from the output of `to_dict`. Only "kind" and "name" are required.

        Raises:
            TypeError: A key is unknown or missing, or a value has the wrong type.
            ValueError: The kind, the status or the cost is invalid.
        """
        if not isinstance(data, Mapping):
            raise TypeError(
                f'a call must be an object with "kind" and "name", got {type(data).__name__}'
            )
        for key, value in data.items():
            if not isinstance(value, _FIELD_TYPES.get(key, object)):
                raise TypeError(
                    f"the field {key!r} of a traced call has the wrong type: {type(value).__name__}"
                )
        given = {**asdict(CostView()), **data.get("cost", {})}
        cost = Cost.of(given["tokens"], given["usd"], given["seconds"], given["usd_at_least"])
        call = TracedCall(**{**data, "cost": cost.view()})
        for key, allowed in (("kind", get_args(TraceKind)), ("status", get_args(_RecordedStatus))):
            if getattr(call, key) not in allowed:
                raise ValueError(
                    f"the {key} of a call must be one of {', '.join(allowed)}, got "
                    f"{getattr(call, key)!r:.50}"
                )
        return call


_FIELD_TYPES: dict[str, type | tuple[type, ...]] = {
    "name": str,
    "arguments": Mapping,
    "error": (str, type(None)),
    "is_generated": bool,
    "is_repeat": bool,
    "depth": int,
    "started_at": (int, float),
    "seconds": (int, float),
    "cost": Mapping,
    "system_id": str,
}


@dataclass(frozen=True, slots=True, kw_only=True)
class Action(TracedCall):
    """One execution of an effect, in the result of a run.

    The status is "succeeded" if the effect was performed, "failed" if it was not performed,
    "unknown" if it may have been performed, and "undone" if a human has reversed it.

    If the log of a child run has expired, one entry of the kind "child_run" replaces its effects.

    Attributes:
        run_id: The run that requested the effect, which may be a child run.
        step: The name of the step in that run.
        id: The name of the effect in `undone=` and in answers, or "" if it was not performed.
        is_kept: Whether a human has let the effect stand, although its step has gone on to do
            something else.
        may_have_acted: For the status "failed", whether the function may have acted in another way
            before its request was refused. An atomic effect has not.
    """

    run_id: str
    step: str
    id: str = ""
    is_kept: bool = False
    may_have_acted: bool = False


@dataclass(frozen=True, slots=True, kw_only=True)
class BlockedAction(Action):
    """A call that a guard blocked (the status is "blocked") or a human refused ("refused").

    Attributes:
        rule: The name of the first rule that did not pass, or "" for an approval that the agent's
            framework requested.
        hint: The reasons of all rules that did not pass.
        is_shadow: Whether the guard was in shadow mode, so that the call ran anyway.
    """

    rule: str
    hint: str
    is_shadow: bool = False
