"""The exceptions of a step that reject a reply or action, so that the retry receives feedback.

A parse error after a model call counts as a rejection. This includes an error after calls that ran
beside the model's, inside the `ctx.call` or graph's node that has called the model, or in a later
node.
"""

from collections.abc import Sequence

from agentraft_ray._core.log.sanitize import checked_verdict, describe_for_log
from agentraft_ray._core.protocol.state.history import STEP_VERIFIER
from agentraft_ray._core.worker.journal.failures import explicit_causes
from agentraft_ray._providers.responses.values import IncompleteResponse
from agentraft_ray._util.tracebacks import brief
from agentraft_ray._values.codec import decode_output, encode_output
from agentraft_ray.errors import (
    ActionBlocked,
    AgentRaftError,
    CallFailed,
    OutputNotEncodable,
    OutputRejected,
)
from agentraft_ray.taxonomy import MAX_HINT_CHARS, ErrorType, VerificationResult

# The errors of json, pydantic, msgspec, jsonschema, PyYAML, xml and LangChain's parsers.
_PARSER_ERRORS = frozenset(
    (
        "JSONDecodeError",
        "ValidationError",
        "DecodeError",
        "YAMLError",
        "ParseError",
        "OutputParserException",
    )
)
# The errors of `int(reply)`, `data["city"]`, `reply.split(":")[1]` and `ast.literal_eval`.
_CONVERSION_ERRORS = (ValueError, LookupError, SyntaxError)
MALFORMED = "The output does not have the required form."
"""The beginning of the hint after a parse error."""
_NO_OUTPUT = encode_output(None)


def rejection_in(
    error: BaseException, reply: bytes | None, *, has_generated: bool
) -> tuple[bytes, VerificationResult] | None:
    """Return the encoded output and the verdict that an exception amounts to, or None.

    Args:
        error: The exception of a step.
        reply: The encoded reply of a model, if no other call lies between it and the exception.
        has_generated: Whether the exception follows a model call, recorded or not.
    """
    causes = list(explicit_causes(error))
    for cause in causes:
        if isinstance(cause, OutputRejected):
            # A replayed exception lacks the fields that were too large to record.
            return _encode_if_possible(getattr(cause, "output", None)), _verdict(
                ErrorType(cause.error_type),
                getattr(cause, "hint", str(cause)),
                str(cause),
                getattr(cause, "blame", None),
            )
    if blocked := next((cause for cause in causes if isinstance(cause, ActionBlocked)), None):
        return _NO_OUTPUT, _verdict(ErrorType.SCOPE_CREEP, str(blocked), describe_for_log(error))
    found = _parse_error(causes, follows_reply=reply is not None) if has_generated else None
    if found is None:
        return None
    # Grounding recognizes the first words, so the quoted values do not become sources.
    hint = f"{MALFORMED} {brief(found, MAX_HINT_CHARS)}"
    output = _NO_OUTPUT if reply is None else _encode_if_possible(decode_output(reply))
    return output, _verdict(ErrorType.FORMAT, hint, describe_for_log(error))


def is_incomplete(error: BaseException) -> bool:
    """Return True if an exception rejects only one response, and not the calls before it."""
    return any(isinstance(cause, IncompleteResponse) for cause in explicit_causes(error))


def _parse_error(causes: Sequence[BaseException], *, follows_reply: bool) -> BaseException | None:
    for cause in causes:
        if not _PARSER_ERRORS.isdisjoint(kind.__name__ for kind in type(cause).__mro__):
            return cause
    # `ctx.call` wraps the exception of a function that calls a model and parses its reply.
    raised = [cause for cause in causes if type(cause) is not CallFailed] or causes
    is_conversion = isinstance(raised[0], _CONVERSION_ERRORS) and not any(
        isinstance(cause, AgentRaftError) for cause in raised
    )
    return raised[0] if follows_reply and is_conversion else None


def _verdict(
    error_type: ErrorType, hint: str, reasoning: str, blame: str | None = None
) -> VerificationResult:
    verdict = VerificationResult.fail(
        error_type,
        hint=hint[:MAX_HINT_CHARS],
        reasoning=reasoning[:MAX_HINT_CHARS],
        verifier=STEP_VERIFIER,
        is_fact=True,
        blame=blame,
    )
    return checked_verdict(verdict, STEP_VERIFIER)


def _encode_if_possible(output: object) -> bytes:
    try:
        return encode_output(output)
    except OutputNotEncodable:
        return _NO_OUTPUT
