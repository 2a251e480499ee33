"""The repetition of a step's or a judge's request with the output limit that its reply needs."""

from collections.abc import Awaitable, Callable, Hashable

from agentraft_ray._providers.base import Completion, StopReason
from agentraft_ray._providers.output_limits import MAX_TOKENS, OutputLimit, RecentLimits
from agentraft_ray._util.outages import model_fault
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_REJECTIONS = (FaultKind.BAD_REQUEST, FaultKind.TOO_LONG)


async def request_whole_reply[T](
    send: Callable[[int], Awaitable[T]],
    recent: RecentLimits,
    key: Hashable,
    *,
    default: int,
    maximum: int = MAX_TOKENS,
    may_grow: Callable[[Completion], bool] = lambda _: True,
) -> T:
    """Repeat a request with higher limits while its reply is cut off, and return the last result.

    Args:
        send: Sends the request with an output limit. It may raise a rejection, or return its fault.
        recent: The limits that recent replies have needed. The first request starts from them.
        key: The identity of the prompts whose replies have a similar length.
        default: The first limit without such replies, in tokens.
        maximum: The highest limit, in tokens.
        may_grow: Returns whether a reply that was cut off deserves a higher limit.
    """
    limit = OutputLimit(recent.first(key, default), maximum)
    cut_off: T | None = None
    while True:
        try:
            reply = await send(limit.tokens)
        except Exception as error:
            if model_fault(error) not in _REJECTIONS:
                raise
            if limit.lower(str(error), default):
                continue
            if cut_off is None:
                raise
            return cut_off
        if isinstance(reply, VerifierFault) and reply.kind in _REJECTIONS:
            if limit.lower(reply.message, default):
                continue
            return cut_off or reply
        if not isinstance(reply, Completion):
            return reply
        if reply.stop is StopReason.COMPLETE:
            # The usage may omit hidden reasoning, so a cut-off is the better evidence.
            used = 0 if cut_off else reply.tokens_out // max(1, len(reply.samples))
            recent.note(key, default, limit.tokens, used)
        is_cut_off = reply.stop is StopReason.TRUNCATED and not reply.is_looping
        if not (is_cut_off and may_grow(reply) and limit.grow(reply.tokens_in)):
            return reply
        cut_off = reply
