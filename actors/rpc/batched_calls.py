"""Frequent method calls, sent as the messages of a session so that they share Ray calls.

Each result is a message of its own, so a slow call does not delay the rest of its batch.
"""

import asyncio
import contextvars
import itertools
import traceback
from typing import Any

from agentraft_ray.actors.rpc.messages import decode, encode
from agentraft_ray.actors.rpc.peer import Channel, PeerLost
from agentraft_ray.actors.rpc.sessions import ActorCalls, ClientSession
from agentraft_ray.errors import AgentRaftError

BATCHED_METHODS = frozenset(
    {
        "find_effect",
        "lease_entities",
        "ledger",
        "permit_verdict",
        "read_call",
        "record",
        "report_load",
    }
)
"""The coordinator's methods that steps and verifiers call. They accept and return plain values."""

_Call = tuple[int, str, list[Any]]
_Result = tuple[int, Any, str]  # The call's number, its value, and a traceback or "".


class CallClient:
    """The caller's end of a session for calls. Replace it once `is_lost` is True."""

    def __init__(self, actor: ActorCalls) -> None:
        self.is_lost = False
        self._name = actor.name
        self._session = ClientSession(actor)
        self._numbers = itertools.count()
        self._results: dict[int, asyncio.Future[Any]] = {}
        self._unsent: list[bytes] = []  # The calls made while the session is opening.
        self._opening = asyncio.create_task(self._open(), context=contextvars.Context())

    def call(self, method: str, args: tuple[Any, ...]) -> asyncio.Future[Any]:
        """Call a method and return a future for its result.

        The future raises `PeerLost` if the session ends, and `AgentRaftError` if the method raises.
        """
        number = next(self._numbers)
        message = encode((number, method, args))
        if self._opening.done():
            self._session.send(message)
        else:
            self._unsent.append(message)
        result = self._results[number] = asyncio.get_running_loop().create_future()
        return result

    def message_received(self, message: bytes) -> None:
        """Complete a call."""
        reply: _Result = decode(message, _Result)
        number, value, error = reply
        if (result := self._results.pop(number)).cancelled():
            return
        if error:
            result.set_exception(AgentRaftError(f"actor {self._name} failed: {error}"))
        else:
            result.set_result(value)

    def channel_closed(self, error: AgentRaftError) -> None:
        """Fail all open calls."""
        self.is_lost = True
        results = self._results
        self._results = {}
        for result in results.values():
            if not result.cancelled():
                result.set_exception(PeerLost(str(error), peer=self._name))

    async def _open(self) -> None:
        try:
            await self._session.open(self, None)
        except AgentRaftError as error:
            self.channel_closed(error)
        else:
            for message in self._unsent:
                self._session.send(message)
        self._unsent.clear()


class CallServer:
    """The actor's end of a session for calls. `tasks` holds the calls in progress."""

    def __init__(self, actor: object, channel: Channel, tasks: set[asyncio.Task[None]]) -> None:
        self._actor = actor
        self._channel = channel
        self._tasks = tasks

    def message_received(self, message: bytes) -> None:
        """Start a call."""
        call: _Call = decode(message, _Call)
        task = asyncio.create_task(self._serve(*call))
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)

    def channel_closed(self, error: PeerLost) -> None:
        """Let the calls in progress finish, as Ray does when a caller dies."""

    async def _serve(self, number: int, method: str, args: list[Any]) -> None:
        try:
            result = encode((number, await getattr(self._actor, method)(*args), ""))
        except Exception:  # noqa: BLE001 - the caller gets the actor's exception, as with Ray
            result = encode((number, None, traceback.format_exc()))
        self._channel.send(result)
