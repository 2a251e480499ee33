"""API keys that a function supplies for each request, such as tokens that expire."""

from collections import deque
from collections.abc import Awaitable, Callable

from agentraft_ray._util.blocking import in_thread

ApiKey = str | Callable[[], str | Awaitable[str]]
"""A key, or a sync or async function that returns the current key."""

issued_keys = deque[str](maxlen=16)
"""The keys that functions have recently returned, which error messages must not show."""


def key_source(function: Callable[[], str | Awaitable[str]]) -> Callable[[], Awaitable[str]]:
    """Return a key's function in the form that OpenAI's async client calls."""

    async def current_key() -> str:
        key = await in_thread(function)
        if not isinstance(key, str):
            raise TypeError(f"The api_key function must return a str, got {type(key).__name__}.")
        if key not in issued_keys:
            issued_keys.append(key)
        return key

    return current_key
