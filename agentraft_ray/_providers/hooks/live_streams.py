"""The relay of a recorded stream, whose caller receives the events while they arrive.

Only the end of a reply is delayed, until the reply is recorded. Inside an effect, and in a
`recorded` function, the whole stream is read before the caller receives its first event. In a
replay, the replies of earlier calls are streamed again, except in the finished nodes of a graph.
"""

import asyncio
import concurrent.futures
import queue
from collections.abc import AsyncIterator, Iterator

from agentraft_ray._providers.hooks.event_streams import create_codec, is_error
from agentraft_ray._providers.hooks.exchange import ModelRequest, WireData
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._util.blocking import run_blocking
from agentraft_ray._util.running_step import has_event_loop

type Recording = asyncio.Future[WireData] | concurrent.futures.Future[WireData]

_FINAL_TYPES = (
    "error",
    "interaction.completed",
    "message_delta",
    "response.completed",
    "response.failed",
    "response.incomplete",
)


class LiveStream:
    """The body of a response that another task or thread is still receiving and recording.

    The events that end the reply are held back until it is recorded, so that a framework acts only
    on a reply that a replay would repeat. The buffer is limited by the size of the reply.

    Attributes:
        relayed: The number of events that were passed on while they arrived.
    """

    def __init__(self, request: ModelRequest) -> None:
        self.relayed = 0
        self._is_async = request.is_async
        self._codec = create_codec(request)
        self._is_holding = False
        self._is_exhausted = False
        self._recording: Recording
        self._first: bytes | None = None
        # None marks the end of the recording.
        self._for_task = asyncio.Queue[bytes | None]()
        self._for_thread = queue.SimpleQueue[bytes | None]()

    def start_response(self) -> None:
        """Note that the request is sent, possibly again after an error without any event."""
        self._is_holding = False

    def relay(self, event: Json) -> None:
        """Pass an event on, unless it ends the reply or follows one that does."""
        self._is_holding = self._is_holding or _ends_reply(event)
        if not self._is_holding:
            self.relayed += 1
            self._put(self._codec.encode(event))

    async def open(self, recording: Recording) -> WireData | LiveStream:
        """Return this stream at its first event, or the result of a recording that relays none."""
        self._recording = recording
        recording.add_done_callback(lambda _: self._put(None))
        self._first = await self._get()
        return recording.result() if self._first is None else self

    async def __aiter__(self) -> AsyncIterator[bytes]:
        while chunk := await self._read():
            yield chunk

    def __iter__(self) -> Iterator[bytes]:
        while chunk := run_blocking(self._read()):
            yield chunk

    async def aclose(self) -> None:
        """Wait until the reply is recorded, or cancel the call if the caller is cancelled."""
        if (task := asyncio.current_task()) is not None and task.cancelling():
            await self.cancel()
        try:
            await self._wait()
        except asyncio.CancelledError:
            await self.cancel()
            raise

    def close(self) -> None:
        """Wait until the reply is recorded, unless that would block an event loop."""
        if isinstance(self._recording, concurrent.futures.Future) and not has_event_loop():
            concurrent.futures.wait([self._recording])

    async def cancel(self) -> None:
        """Cancel an async call, and wait until its cancellation is recorded."""
        if self._recording.cancel():
            await self._wait()

    async def _wait(self) -> None:
        if isinstance(self._recording, asyncio.Future) and not self._recording.done():
            await asyncio.wait([self._recording])

    async def _read(self) -> bytes:
        """Return the next chunk, or b"" at the end."""
        if self._is_exhausted:
            return b""
        chunk = self._first or await self._get()
        self._first = None
        if chunk is not None:
            return chunk
        self._is_exhausted = True
        events = self._recording.result()
        assert isinstance(events, list)
        return self._codec.encode_all(events[self.relayed :])

    def _put(self, chunk: bytes | None) -> None:
        (self._for_task if self._is_async else self._for_thread).put_nowait(chunk)

    async def _get(self) -> bytes | None:
        if not self._is_async:
            return self._for_thread.get()
        try:
            return await self._for_task.get()
        except asyncio.CancelledError:
            await self.cancel()
            raise


def _ends_reply(event: Json) -> bool:
    """Return True for an error, and for the event with the reason why a model has stopped."""
    kind = event.get("type") or event.get("event_type")
    if (
        is_error(event)
        or "messageStop" in event
        or event.get("done") is True
        or kind in _FINAL_TYPES
    ):
        return True
    choices = event.get("choices") or event.get("candidates")
    return isinstance(choices, list) and any(
        isinstance(choice, dict) and (choice.get("finish_reason") or choice.get("finishReason"))
        for choice in choices
    )
