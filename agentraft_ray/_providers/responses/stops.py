"""The stop reasons of all providers, in one table because a gateway may pass on any of them."""

from collections.abc import Sequence
from enum import Enum

from agentraft_ray.taxonomy import FaultKind


class StopReason(str, Enum):
    """The reason why a model stopped generating."""

    COMPLETE = "complete"
    TRUNCATED = "truncated"  # the reply reached max_tokens
    TOO_LONG = "too_long"  # the prompt and reply exceed the model's context window
    REFUSED = "refused"
    FILTERED = "filtered"
    MALFORMED = "malformed"  # an invalid tool call, or output that could not be parsed
    PAUSED = "paused"  # a further request continues the turn, or polls for it
    OTHER = "other"  # a failure, or a missing or unrecognized stop reason

    @property
    def fault(self) -> FaultKind | None:
        """The corresponding kind of fault, or None for a complete reply."""
        if self is StopReason.COMPLETE:
            return None
        return FaultKind.OTHER if self is StopReason.PAUSED else FaultKind(self.value)


TOOL_STOPS = ("tool_use", "tool_call", "tool_calls", "function_call")
"""The stop reasons that announce tool calls."""

_NAMES = {
    StopReason.COMPLETE: f"""
        stop end_turn stop_sequence completed complete eos eos_token finish finished
        stop_criteria_met {" ".join(TOOL_STOPS)}
    """,
    StopReason.TRUNCATED: "length max_tokens max_output_tokens max_messages incomplete",
    StopReason.TOO_LONG: "model_context_window_exceeded model_length",
    StopReason.REFUSED: "refusal escalation",
    StopReason.FILTERED: """
        content_filter content_filtered guardrail_intervened safety recitation language blocklist
        prohibited_content spii model_armor image_safety image_prohibited_content image_recitation
    """,
    StopReason.MALFORMED: """
        malformed_model_output malformed_tool_use malformed_function_call malformed_response
        unexpected_tool_call too_many_tool_calls schema_enforcement_failed
    """,
    StopReason.PAUSED: "pause_turn compaction continuation queued in_progress",
    StopReason.OTHER: """
        error failed cancelled steered server_timeout other image_other no_image
        finish_reason_unspecified missing_thought_signature pup_limited_disabled
        reasoning_deadline_exceeded
    """,
}
STOPS = {name: stop for stop, names in _NAMES.items() for name in names.split()}
"""The known stop reasons, in lower case."""


def stop_of(reason: str | None) -> StopReason:
    """Classify a provider's stop reason. A missing or unlisted reason is never complete."""
    known = STOPS.get(reason.lower()) if isinstance(reason, str) else None
    return known or StopReason.OTHER


def first_incomplete(reasons: Sequence[str | None]) -> str | None:
    """Return the stop reason that represents several: an incomplete reason if there is any."""
    for reason in reasons:
        if stop_of(reason) is not StopReason.COMPLETE:
            return reason
    return reasons[0] if reasons else None
