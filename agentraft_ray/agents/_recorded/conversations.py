"""The conversations that the model requests of one execution form."""

import json
import threading
from collections import defaultdict
from collections.abc import Iterator, Mapping
from contextlib import contextmanager
from dataclasses import dataclass, field
from functools import cached_property
from typing import Any

from agentraft_ray._providers.hooks import WireData
from agentraft_ray._providers.responses import ModelResponse
from agentraft_ray.agents._arguments import by_name
from agentraft_ray.agents._recorded.prompts import (
    Hint,
    PartCache,
    RecordedPrompt,
    as_text,
    digest_of,
)


@dataclass(eq=False)
class Position:
    """The place of one request in its conversation.

    Attributes:
        previous: The request whose response this request continues, or None.
        start: The index of the first message that `previous` did not have.
        history: The digest of the messages, without system prompts.
        system: The digest of the system prompts.
        tools: The names of the tools.
        keys: The digests by which a later execution finds the call, most specific first.
        exact_keys: The number of leading keys whose call is replayed wherever it is. With the
            others, it is replayed only before the step's last effect or question.
        is_opening: Whether the request starts a conversation, or a further branch of one.
        is_in_first: Whether the request belongs to the execution's first conversation.
        hints: The hints that the conversation has received.
        shared: The keys that a concurrent request had too.
        may_replace: Whether the request may be a changed form of a recorded call.
        path: The journal path of the call.
        conversation: The id of the conversation, which is set together with `path`.
        reply: The response as JSON text. The next request repeats its values.
        is_continued: Whether a request that continues this one has been answered.
    """

    previous: Position | None
    start: int
    history: bytes
    system: bytes
    tools: list[str]
    keys: tuple[bytes, ...]
    exact_keys: int
    is_opening: bool
    is_in_first: bool
    hints: list[Hint]
    shared: set[bytes] = field(default_factory=set)
    may_replace: bool = False
    path: bytes = b""
    conversation: bytes = b""
    reply: str = ""
    is_continued: bool = False

    @property
    def system_id(self) -> str:
        """The `TracedCall.system_id` of the request."""
        return self.system[:8].hex()

    def set_path(self, path: bytes) -> None:
        """Set `path` and `conversation`. An agent that takes over the messages starts a new one."""
        self.path = path
        self.conversation = digest_of(path)[:8]
        if (previous := self.previous) is not None and not self.is_opening:
            has_same_tools = bool(self.tools) and self.tools == previous.tools
            if has_same_tools or self.system == previous.system:
                self.conversation = previous.conversation

    @cached_property
    def marks(self) -> frozenset[int]:
        """The hashes of the values in `reply`."""
        return frozenset(_marks(json.loads(self.reply)))


class Conversations:
    """A tracker that links each request to the response that it continues. It is thread-safe."""

    def __init__(self) -> None:
        self.cache = PartCache()
        self._lock = threading.Lock()
        self._by_history: defaultdict[bytes, list[Position]] = defaultdict(list)
        self._by_id: dict[str, Position] = {}
        self._in_flight: set[Position] = set()

    @contextmanager
    def track_request(
        self, prompt: RecordedPrompt, scope: bytes, agent: bytes | None
    ) -> Iterator[Position]:
        """Yield the position of a request that is in flight, inside the call at path `scope`.

        `agent` is the path of the running adapter, or None. An adapter records the tool results, so
        the instructions of its requests may change freely, and so may its prompt before an effect.
        """
        history = prompt.history()
        system = self.cache.digest_without_time(prompt.instructions, prompt.texts("system"))
        with self._lock:
            previous, start = self._previous(prompt, system)
            is_first = not self._by_history and not self._in_flight
            keys = self._keys(prompt, scope, previous, system)
            if agent is not None:
                keys = _agent_keys(
                    keys, prompt, history, scope, is_root=scope == agent and previous is None
                )
            position = Position(
                previous,
                start,
                history,
                system,
                prompt.tools,
                keys,
                exact_keys=0 if agent is None else 2,
                is_opening=previous is None
                or previous.is_continued
                or any(other.previous is previous for other in self._in_flight),
                is_in_first=is_first if previous is None else previous.is_in_first,
                hints=[] if previous is None else list(previous.hints),
            )
            for other in self._in_flight:
                if common := set(position.keys).intersection(other.keys):
                    position.shared = position.shared | common
                    other.shared = other.shared | common
            self._in_flight.add(position)
        try:
            yield position
        finally:
            with self._lock:
                self._in_flight.remove(position)

    def note_response(self, position: Position, data: WireData, response: ModelResponse) -> None:
        """Note a response, which later requests may continue."""
        position.reply = as_text((data, response.text, response.tool_calls))
        first = data[0] if isinstance(data, list) and data else data
        with self._lock:
            self._by_history[position.history].append(position)
            if position.previous is not None:
                position.previous.is_continued = True
            if isinstance(first, Mapping):
                for part in (first, *map(first.get, ("response", "message", "interaction"))):
                    if isinstance(part, Mapping) and part.get("id"):
                        self._by_id[part["id"]] = position

    def _previous(self, prompt: RecordedPrompt, system: bytes) -> tuple[Position | None, int]:
        if prompt.previous_id:
            return self._by_id.get(prompt.previous_id), 0
        starts = reversed(range(1, len(prompt.items)))
        start = next((count for count in starts if prompt.history(count) in self._by_history), 0)
        if not start or not prompt.texts("assistant", start=start):
            return None, 0
        candidates = self._by_history[prompt.history(start)]
        if len(candidates) == 1:
            return candidates[0], start
        marks = set(_marks(prompt.items[start:]))
        scores = {
            earlier: (
                len(marks & earlier.marks),
                earlier.system == system,
                not earlier.is_continued,
            )
            for earlier in candidates
        }
        highest = max(scores.values())
        best = [earlier for earlier, score in scores.items() if score == highest]
        is_clear = len({earlier.marks for earlier in best}) == 1
        return (best[0], start) if is_clear else (None, 0)

    def _keys(
        self, prompt: RecordedPrompt, scope: bytes, previous: Position | None, system: bytes
    ) -> tuple[bytes, ...]:
        request = prompt.request
        body = b"".join([part.timeless for part in (prompt.settings, *prompt.parts)])
        if previous is None:
            opening = [part.timeless for part in prompt.parts if part.messages[0][0] != "system"]
            place = digest_of(opening or body, prompt.tools, prompt.previous_id)
        else:
            place = previous.path
        place = digest_of(place, scope, request.wire, request.is_streamed)
        return (
            digest_of(place, request.model, body),
            digest_of(place, request.model, system),
            place,
        )


def _agent_keys(
    keys: tuple[bytes, ...], prompt: RecordedPrompt, history: bytes, scope: bytes, *, is_root: bool
) -> tuple[bytes, ...]:
    """Add the keys of a request with other instructions, and of an agent with another prompt."""
    request = prompt.request
    others = (p.exact for p in prompt.parts if p.messages[0][0] != "system")
    first = next(others, None) or prompt.identity
    place = digest_of(scope, request.wire, request.is_streamed, prompt.tools)
    same_messages = digest_of(place, request.model, first, history)
    return keys[0], same_messages, *keys[1:], *([place] if is_root else [])


def _marks(value: Any) -> Iterator[int]:
    """Yield the hash of each text and object in a value. Tool arguments may be either."""
    if isinstance(value, str):
        yield hash(as_text(by_name(value.strip())))
    elif isinstance(value, Mapping):
        yield hash(as_text(value))
        yield from _marks(list(value.values()))
    elif isinstance(value, list | tuple):
        for item in value:
            yield from _marks(item)
