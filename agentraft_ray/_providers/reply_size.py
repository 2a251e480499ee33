"""The limit on the bytes of a model's reply, which applies while it is read and decompressed.

The limit on a reply also applies to each result of a job, and to the conversations that a step
holds through its own SDK client, which keeps its own timeout. A reply that is too large rejects the
attempt.
"""

from collections.abc import AsyncGenerator, AsyncIterable, Callable, Iterator, Mapping
from contextlib import aclosing
from contextvars import ContextVar
from functools import cache, partial
from typing import Any

from agentraft_ray._providers.deadline import check_deadline, has_deadline
from agentraft_ray.errors import OutputRejected

MAX_REPLY_BYTES = 64 * 2**20
"""A stream of 128,000 tokens, with an event for each token, has about 40 MB."""

limits_replies: ContextVar[bool] = ContextVar("agentraft_limits_replies", default=False)
"""Whether the HTTP hooks enforce `MAX_REPLY_BYTES` in the current context."""


class ReplyTooLarge(OutputRejected):
    """A reply has exceeded `MAX_REPLY_BYTES`. Another attempt may receive a normal one."""


def check_reply_size(size_bytes: int) -> None:
    """Raise `ReplyTooLarge` if this many bytes exceed the limit."""
    if size_bytes > MAX_REPLY_BYTES:
        raise ReplyTooLarge(
            f"A model's reply must have at most {MAX_REPLY_BYTES // 2**20} MiB, got more. Check "
            "that its server applies max_tokens.",
            hint="Your reply was too long. Answer once, and then stop.",
        )


def may_exceed_limit(headers: Mapping[str, str]) -> bool:
    """Return False if a response's headers prove that its body needs no counting."""
    length = headers.get("content-length", "")
    if not length.isdecimal() or "content-encoding" in headers or "transfer-encoding" in headers:
        return True
    return int(length) > MAX_REPLY_BYTES


async def read_limited(chunks: AsyncIterable[bytes]) -> bytes:
    """Return a whole body, or raise `ReplyTooLarge`."""
    body = bytearray()
    async for chunk in chunks:
        check_reply_size(len(body) + len(chunk))
        body += chunk
    return bytes(body)


def limit_httpx_response(response: Any) -> None:
    """Limit an unread response of httpx, all of whose reads pass through these two methods."""
    if hasattr(response, "agentraft_is_limited"):  # Both our client and the hook see it.
        return
    response.agentraft_is_limited = True
    if may_exceed_limit(response.headers):
        response.aiter_bytes = partial(_async_chunks, response.aiter_bytes, response.aclose)
        response.iter_bytes = partial(_chunks, response.iter_bytes, response.close)


def limit_urllib3_response(response: Any) -> None:
    """Limit an unread response of urllib3, which requests and botocore read through `stream`."""
    # A wrapper on the instance would form a cycle, which keeps the pool's connections open.
    if not isinstance(response, _LimitedStream):
        kind: type = type(response)
        response.__class__ = _with_limit(kind)


class _LimitedStream:
    def stream(self: Any, *args: Any, **kwargs: Any) -> Iterator[bytes]:
        # The original waits for a full buffer, so a thread would not notice that it is late.
        needs_pieces = has_deadline() and not self.chunked and hasattr(self, "read1")
        read = partial(_pieces, self) if needs_pieces else super().stream  # type: ignore[misc]
        return _chunks(read, self.close, *args, **kwargs)


@cache
def _with_limit(kind: type) -> type:
    return type(kind.__name__, (_LimitedStream, kind), {})


def _pieces(response: Any, amt: int = 2**16, decode_content: bool | None = None) -> Iterator[bytes]:
    """Yield the pieces of a body as they arrive. The parameters are those of urllib3's `stream`."""
    while piece := response.read1(amt, decode_content):
        yield piece


def _chunks(
    read: Callable[..., Iterator[bytes]], close: Callable[[], None], /, *args: Any, **kwargs: Any
) -> Iterator[bytes]:
    size_bytes = 0
    for chunk in read(*args, **kwargs):
        size_bytes += len(chunk)
        try:
            check_reply_size(size_bytes)
            check_deadline()
        except Exception:
            close()
            raise
        yield chunk


async def _async_chunks(
    read: Callable[..., AsyncGenerator[bytes]],
    close: Callable[[], Any],
    /,
    *args: Any,
    **kwargs: Any,
) -> AsyncGenerator[bytes]:
    size_bytes = 0
    async with aclosing(read(*args, **kwargs)) as chunks:
        async for chunk in chunks:
            size_bytes += len(chunk)
            if size_bytes > MAX_REPLY_BYTES:
                await close()
                check_reply_size(size_bytes)
            yield chunk
