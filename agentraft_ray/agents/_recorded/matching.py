"""The assignment of recorded responses to requests that may have changed.

A request can change in a replay, for example because its prompt contains the time. If it precedes
the step's last effect or question, it still receives its recorded response, so that the agent
reaches the same effect. Later requests that have changed go to the model.
"""

import asyncio
from collections.abc import Iterable
from typing import NamedTuple, TypedDict

from agentraft_ray._core.protocol.data.records import CallRecorded
from agentraft_ray._core.worker.journal.asking import ask_to_continue
from agentraft_ray._core.worker.journal.call import CallOutcome
from agentraft_ray._core.worker.journal.scopes import Scope
from agentraft_ray._core.worker.step_journal import StepJournal
from agentraft_ray._providers.responses.values import Json
from agentraft_ray._values.codec import decode_output
from agentraft_ray.agents._recorded.conversations import Position
from agentraft_ray.errors import NonRetryableError

# The prefixes of `CallRecorded.arguments`, which failed calls have too.
OPENING = b"opening:"
CONTINUING = b"continuing:"


class StoredCall(TypedDict):
    """The result of a model call in the journal. `Position` describes most fields.

    `previous` is a path or b"", and `hint` is the attempt and text of the hint that the call added.
    """

    response: Json | bytes
    previous: bytes
    keys: list[bytes]
    shared: list[bytes]
    may_replace: bool
    hint: tuple[int, str] | None


class _Entry(NamedTuple):
    position: int
    record: CallRecorded
    call: StoredCall


class Matcher:
    """The recorded model calls of a step. All methods run on the host's event loop."""

    def __init__(self, journal: StepJournal) -> None:
        self._journal = journal
        self._execution = journal.execution
        self._loading = asyncio.Lock()
        self._unread = list(journal.replay.entries)
        self._unused: dict[bytes, _Entry] = {}  # by path, in log order
        self._ambiguous: set[bytes] = set()
        self._paths: dict[bytes, bytes] = {}  # the chosen path by the request's own path
        self._used: set[bytes] = set()
        # The keys that would have matched a recorded call better than the request that received it.
        self._overruled: set[bytes] = set()
        self._suspects: set[bytes] = set()  # the calls that a live request may have replaced
        self._last_answer = float("inf") if journal.replay.questions else -1
        journal.history.preconditions.append(self._check_suspects)

    async def match_scope(self, parent: Scope, request: bytes, position: Position) -> Scope:
        """Return the scope of the recorded call that answers a request, or of a new call."""
        own = parent.child(b"sdk", request).path
        if own not in self._paths:  # After an outage, the function of `parent` runs again.
            path = own
            if path in self._used or not self._execution.is_recorded(path):
                await self._load()
                path = await self._by_position(position) or path
            while path in self._used:
                path = parent.child(b"sdk", request).path
            self._paths[own] = path
            self._used.add(path)
            self._unused.pop(path, None)
        return Scope(self._paths[own], parent)

    async def note_unmatched(self, position: Position) -> None:
        """Note a request without a match, which may replace any unused call in the same place."""
        await self._load()
        previous = b"" if position.previous is None else position.previous.path
        others = [path for path, item in self._unused.items() if item.call["previous"] == previous]
        self._suspects.update(others)
        position.may_replace = bool(others)

    async def finish(self) -> None:
        """Remove the calls after the last effect that the step has not repeated."""
        await self._load()
        last = self._last_effect()
        self._discard(path for path, entry in self._unused.items() if entry.position > last)

    async def _by_position(self, position: Position) -> bytes | None:
        for level, key in enumerate(position.keys):
            if key in self._ambiguous:
                break
            found = next((item for item in self._unused.values() if key in item.call["keys"]), None)
            if found is None:
                if key in self._overruled:
                    await self._fail(
                        "A recorded response was replayed in the wrong conversation, because "
                        "several conversations start with the same message and tools. Give each "
                        "its own first message, or retry the run with fresh=True."
                    )
            elif level < position.exact_keys or found.position < max(
                self._last_effect(), self._last_answer
            ):
                self._overruled.update(found.call["keys"][:level])
                return found.record.path
            else:
                self._discard([found.record.path])
                return None
        await self.note_unmatched(position)
        return None

    async def _check_suspects(self, scope: Scope) -> None:
        """Ask a human before a new effect, if a conversation behind an effect has started over."""
        await self._execution.wait_while_active(lambda: bool(self._suspects & self._unused.keys()))
        replaced = sorted(self._suspects & self._unused.keys())
        last = self._last_effect()
        if lost := [path for path in replaced if self._unused[path].position < last]:
            await ask_to_continue(
                self._execution,
                scope,
                (b"unmatched", *lost),
                "The step's model requests have changed and cannot be matched to those before its "
                "earlier effects, so a new effect may repeat one of them.",
            )
        self._discard(replaced)

    async def _fail(self, message: str) -> None:
        await self._execution.abort_with(NonRetryableError(message))

    def _discard(self, paths: Iterable[bytes]) -> None:
        """Remove calls from the journal, together with the rest of their conversations."""
        gone = set(paths)
        for path, entry in list(self._unused.items()):
            if path in gone or entry.call["previous"] in gone:
                gone.add(path)
                self._execution.discard(self._unused.pop(path).record)

    def _last_effect(self) -> int:
        """Return the log position of the last effect or child run in the journal, or -1."""
        replay = self._journal.replay
        waived = self._journal.history.waived
        effects = {item.path: item.position for item in replay.effects if item.id not in waived}
        effects |= {item.path: item.position for item in replay.entries if item.path in effects}
        return max((position for path, position in effects.items() if path), default=-1)

    async def _load(self) -> None:
        """Read the records that are still to be replayed. An unchanged step rarely has any."""
        async with self._loading:
            for entry in self._unread:
                if self._execution.has_result(entry.path):
                    self._add(entry.position, await self._execution.read(entry.position))
            self._unread = []

    def _add(self, position: int, record: CallRecorded) -> None:
        if record.kind == "question":
            self._last_answer = max(self._last_answer, position)
        elif record.error is None and record.arguments.startswith((OPENING, CONTINUING)):
            call: StoredCall = decode_output(CallOutcome.of(record).data)
            self._ambiguous.update(call["shared"])
            if record.path not in self._used:
                self._unused[record.path] = _Entry(position, record, call)
