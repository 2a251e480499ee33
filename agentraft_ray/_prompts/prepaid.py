"""The use of a reply that a batch has bought in a provider's job.

A reply is stored with its row until the row ends. A reply that is cut off or refused is booked, and
requested again live.
"""

from collections.abc import Awaitable, Callable

from msgspec.structs import replace

from agentraft_ray._core.worker.running_step import RunningStep

_Ask = Callable[[str, str], Awaitable[str]]


def prepaid_first(live: _Ask, host: RunningStep, digest: bytes) -> _Ask:
    """Return a function that books and returns the step's prepaid reply, or else calls `live`.

    The reply must have been bought for the request with this digest.
    """

    async def ask(system: str, prompt: str) -> str:
        reply = host.take_prepaid()
        if reply is None or reply.digest != digest:
            return await live(system, prompt)
        known = replace(reply.cost, usd=reply.cost.usd_at_least, known_usd=0)
        host.context.add_cost(replace(reply.cost, prepaid=known), is_extra=True)
        return await live(system, prompt) if reply.text is None else reply.text

    return ask
