"""The part of the Redis store that can admit runs, append records and queue commands."""

import contextlib
import secrets
from collections.abc import Mapping, Sequence
from copy import copy
from typing import Any

from msgspec.structs import replace

from agentraft_ray._util.identity import check_run_id, check_run_ids
from agentraft_ray.checkpoint._run_store import (
    MAX_INBOX,
    MAX_QUEUE_ENTRIES,
    Admission,
    AnswerKind,
    AppendAnswer,
    AppendEntry,
    Command,
    NewRun,
    appended,
    check_entries,
)
from agentraft_ray.checkpoint.memory import inbox_full
from agentraft_ray.checkpoint.redis._group_commit import Write, one_write
from agentraft_ray.checkpoint.redis._scripts import (
    NOTIFY,
    Op,
    admit_item,
    append_item,
    decode_admission,
    decode_answer,
    frame_list,
    rejection_error,
)
from agentraft_ray.checkpoint.redis._server_calls import LoopState
from agentraft_ray.checkpoint.redis._store_base import raise_if_error
from agentraft_ray.checkpoint.redis._store_leases import LeaseMethods
from agentraft_ray.checkpoint.redis._store_reads import ReadMethods
from agentraft_ray.checkpoint.redis._store_retention import RetentionMethods
from agentraft_ray.errors import StoreError, StoreUnavailable

_QUEUE_TTL_MS = 600_000
# Restoring is retried, because an archiver may archive the run again before it is reopened.
_MAX_RESTORES = 5


class WriteMethods(ReadMethods, LeaseMethods, RetentionMethods):
    """The methods of `RedisCheckpointStore` that admit runs, append records and queue commands."""

    async def admit_many(self, admissions: Sequence[NewRun]) -> list[Admission | StoreError]:
        """Create several runs, and return the result or error for each in order."""
        if not admissions:
            return []
        check_run_ids([new.run_id for new in admissions])
        try:
            await self._check_writer()
            # The nonce lets an ordinary admission recognize a run that has entered its lane.
            nonces = secrets.token_bytes(8 * len(admissions))
            admissions = [
                replace(new, nonce=new.nonce or nonces[8 * at : 8 * at + 8])
                for at, new in enumerate(admissions)
            ]
            pairs = list(zip(admissions, await self._lanes.admit(admissions), strict=True))
            ordinary = [new for new, is_in_lane in pairs if not is_in_lane]
            answers = iter(await self._admit(ordinary, {}) if ordinary else ())
            return [
                Admission(True, new.meta()) if is_in_lane else next(answers)
                for new, is_in_lane in pairs
            ]
        except StoreError as error:
            return [copy(error) for _ in admissions]

    async def _admit(
        self, admissions: Sequence[NewRun], searched: Mapping[str, str]
    ) -> list[Admission | StoreError]:
        """Create runs, given the file of a page in which each run has not been found, if any."""
        state = await self._calls.loop_state()
        replies = await self._submit_admissions(state, admissions, searched)
        pairs = list(zip(admissions, replies, strict=True))
        sealed = [new for new, reply in pairs if reply == [b"sealed"]]
        answers = iter(await self._admit_to_sealed_rows(sealed) if sealed else ())
        return [
            next(answers)
            if reply == [b"sealed"]
            else self._handle_admission_reply(state, new, reply)
            for new, reply in pairs
        ]

    async def _admit_to_sealed_rows(
        self, admissions: Sequence[NewRun]
    ) -> list[Admission | StoreError]:
        """Create the runs that the pages of their rows lack."""
        answers: dict[str, Admission | StoreError] = {}
        searched = {}
        try:
            lookups = await self._sealed.find([new.run_id for new in admissions])
            for run_id, lookup in lookups.items():
                if isinstance(lookup, StoreError):
                    answers[run_id] = copy(lookup)
                elif lookup.run is not None:
                    answers[run_id] = Admission(False, lookup.run.meta())
                else:
                    searched[run_id] = lookup.file
            absent = [new for new in admissions if new.run_id not in answers]
            created = iter(await self._admit(absent, searched) if absent else ())
        except StoreError as error:
            return [copy(error) for _ in admissions]
        return [answers.get(new.run_id) or next(created) for new in admissions]

    async def _submit_admissions(
        self, state: LoopState, admissions: Sequence[NewRun], searched: Mapping[str, str]
    ) -> list[Any]:
        items = []
        keys = []
        for new in admissions:
            batch, row_key = self._sealed.row_of(new.run_id) or ("", "")
            file = searched.get(new.run_id, "")
            items.append(admit_item(new, self.retention, row_key, file))
            keys.append(
                (*self.keys.for_write(new.run_id), *(self.keys.batch(batch) if batch else ()))
            )
        write = Write(Op.ADMIT, [new.run_id for new in admissions], items, keys)
        retained = {
            new.run_id: new.retention.log_s
            for new in admissions
            if new.retention is not None and new.retention.holders
        }
        if retained and not state.connections.is_cluster:  # Both writes share one round trip.
            sweeps = self._sweeps_write(retained)
            replies = await state.writer.submit_all(write, before=sweeps)
            self._check_sweeps_reply(raise_if_error(sweeps.future.result()[0]))
            return replies
        await self.schedule_sweeps(retained)
        return await state.writer.submit_all(write)

    def _handle_admission_reply(
        self, state: LoopState, new: NewRun, reply: Any
    ) -> Admission | StoreError:
        if reply == 1:
            return Admission(True, new.meta())
        run_id = new.run_id
        try:
            answer = decode_admission(run_id, raise_if_error(reply), self._calls.shown_url)
        except StoreError as error:
            return error
        if answer.meta.expired:
            state.writer.note("drop", run_id)
        elif answer.meta.status == "finished" and answer.meta.archived is None:
            state.writer.note("keep", run_id)
        return answer

    async def append_many(self, entries: Sequence[AppendEntry]) -> list[AppendAnswer | StoreError]:
        """Perform several appends, and return the outcome or error for each in order."""
        if not entries:
            return []
        check_run_ids([entry.run_id for entry in entries])
        check_entries(entries)
        try:
            await self._check_writer()
            pairs = list(zip(entries, await self._lanes.append(entries), strict=True))
        except StoreError as error:
            return [copy(error) for _ in entries]  # Raising an exception modifies it, so copy it.
        ordinary = [entry for entry, is_in_lane in pairs if not is_in_lane]
        answers = iter(await self._append_ordinary(ordinary) if ordinary else ())
        return [appended(entry) if is_in_lane else next(answers) for entry, is_in_lane in pairs]

    async def _append_ordinary(
        self, entries: Sequence[AppendEntry]
    ) -> list[AppendAnswer | StoreError]:
        answers = await self._send_appends(entries)
        for position, entry in enumerate(entries):
            try:
                answer = answers[position]
                if _is_missing(answer):
                    answers[position] = await self._answer_from_page(entry, answer)
                if entry.reopens:
                    answers[position] = await self._reopen_archived(entry, answers[position])
            except StoreError as error:
                answers[position] = error
        return answers

    async def _answer_from_page(
        self, entry: AppendEntry, answer: AppendAnswer | StoreError
    ) -> AppendAnswer | StoreError:
        """Return the answer that a missing run's tombstone would give, if the run is sealed."""
        while _is_missing(answer) and (lookup := await self._sealed.find_one(entry.run_id)):
            if lookup.run is not None:
                return lookup.run.answer(entry)
            if lookup.file:
                break
            [answer] = await self._send_appends([entry])  # The run has just left its page.
        return answer

    async def _reopen_archived(
        self, entry: AppendEntry, answer: AppendAnswer | StoreError
    ) -> AppendAnswer | StoreError:
        """Copy an archived run back to the server if `entry` reopens it, and resend the entry."""
        for _ in range(_MAX_RESTORES):
            if not isinstance(answer, AppendAnswer) or answer.kind is not AnswerKind.FINISHED:
                return answer
            meta = await self.meta(entry.run_id)
            if meta is None or meta.expired:
                return answer
            await self._sealed.release(entry.run_id)
            if pointer := await self._archived.pointer(entry.run_id):
                await self._archived.restore(entry.run_id, pointer)
            [answer] = await self._send_appends([entry])
            answer = await self._answer_from_page(entry, answer)
        if isinstance(answer, AppendAnswer) and answer.kind is AnswerKind.FINISHED:
            raise StoreUnavailable(
                f"Run {entry.run_id!r} was archived again before it could be reopened. Try again.",
                url=self._calls.shown_url,
            )
        return answer

    async def _send_appends(
        self, entries: Sequence[AppendEntry]
    ) -> list[AppendAnswer | StoreError]:
        run_ids = [entry.run_id for entry in entries]
        state = await self._calls.loop_state()
        claimed = {_claimed_from(entry) for entry in entries if entry.claim is not None} - {""}
        try:
            live = await self._live_owners(list(claimed)) if claimed else claimed
            # On a Redis Cluster the index is in another slot. Readers skip an entry without a wait.
            await self._change_waits([wait for entry in entries for wait in entry.listed], ())
        except StoreError as error:
            return [copy(error) for _ in entries]
        encoded = [
            append_item(entry, entry.claim is not None and _claimed_from(entry) in live, self.keys)
            for entry in entries
        ]
        items, keys = zip(*encoded, strict=True)
        replies = await state.writer.submit_all(Write(Op.APPEND, run_ids, items, keys))
        if state.connections.is_cluster:  # On a single server, the script has updated the index.
            for entry, reply in zip(entries, replies, strict=True):
                if isinstance(reply, int):
                    await self._note_append(state, entry, reply)
            replies = [1 if isinstance(reply, int) else reply for reply in replies]
        with contextlib.suppress(StoreError):  # Readers remove the entries otherwise.
            pairs = zip(entries, replies, strict=True)
            await self.unlist_waits(
                [wait for entry, reply in pairs if reply == 1 for wait in entry.unlisted]
            )
        url = self._calls.shown_url
        return [
            decode_answer(entry, reply, url) for entry, reply in zip(entries, replies, strict=True)
        ]

    async def _note_append(self, state: LoopState, entry: AppendEntry, reply: int) -> None:
        if reply > 1:
            state.writer.note_end(entry.run_id, entry.outcome, reply - 2)
        elif entry.status == "finished":  # The reply to a repeated append has no expiry.
            with contextlib.suppress(StoreError):
                await self._index.note_end(state, entry.run_id)
        elif entry.reopens:
            state.writer.note("reopen", entry.run_id)

    async def relist_waits(self, entries: Sequence[str]) -> None:
        """Add entries to the index of waits again.

        Args:
            entries: Entries that were passed to `unlist_waits`.
        """
        await self._change_waits(entries, ())

    async def unlist_waits(self, entries: Sequence[str]) -> None:
        """Remove entries from the index of waits.

        Args:
            entries: Entries that were passed as `AppendEntry.listed`.
        """
        await self._change_waits((), entries)

    async def _change_waits(self, added: Sequence[str], removed: Sequence[str]) -> None:
        if not added and not removed:
            return
        fields = [*frame_list([*map(str.encode, added)]), *frame_list([*map(str.encode, removed)])]
        state = await self._calls.loop_state()
        reply = await state.writer.submit(one_write(Op.LIST, "runs", fields, (self.keys.waits,)))
        if isinstance(reply, list):
            raise rejection_error("the index of waits", reply, self._calls.shown_url)

    async def push_command(self, run_id: str, command: Command) -> bool:
        """Add a command to a run's inbox, and return False if it was ignored.

        Args:
            run_id: The id of the run.
            command: The command to add.
        """
        await self._check_writer()
        state = await self._calls.loop_state()
        fields = (command.id.encode(), command.body, secrets.token_bytes(8))
        reply = await state.writer.submit(
            one_write(Op.PUSH, run_id, fields, self.keys.for_write(check_run_id(run_id)))
        )
        if isinstance(reply, list):
            if reply[0] == b"full":
                raise inbox_full(run_id, MAX_INBOX)
            raise rejection_error(run_id, reply, self._calls.shown_url)
        # On a Redis Cluster the queue is in another slot, so the same script cannot write to it.
        # The owner is read after the push, because a later owner finds the command when it claims
        # the run. A repeated push notifies too, in case the first one was interrupted. Errors are
        # ignored: the command is stored, and the owner's next sweep finds it.
        with contextlib.suppress(StoreError):
            meta = await self.meta(run_id)
            if meta is not None and meta.status != "finished" and meta.token.owner:
                await self.notify(meta.token.owner, run_id)
        return bool(reply)

    async def notify(self, owner: str, run_id: str) -> None:
        """Append a run id to an owner's queue, if the owner's lease is alive.

        Args:
            owner: The id of the owner.
            run_id: The run that the owner should check.
        """
        await self._calls.run_script(
            NOTIFY,
            (self.keys.lease(owner), self.keys.queue(owner)),
            (run_id, MAX_QUEUE_ENTRIES, _QUEUE_TTL_MS),
        )

    async def read_queue(self, owner: str, cursor: str, timeout_s: float) -> tuple[str, list[str]]:
        """Wait for entries in an owner's queue, and return the next cursor and the run ids.

        Args:
            owner: The id of the owner.
            cursor: The cursor that the previous call returned, or "" to start at the beginning.
            timeout_s: The longest time to wait. The call may return earlier without entries.
        """
        entries = await self._calls.read_stream(self.keys.queue(owner), cursor or "0", timeout_s)
        return entries[-1][0].decode() if entries else cursor, [
            fields[b"run"].decode() for _, fields in entries
        ]


def _is_missing(answer: AppendAnswer | StoreError) -> bool:
    return isinstance(answer, AppendAnswer) and answer.kind is AnswerKind.MISSING


def _claimed_from(entry: AppendEntry) -> str:
    """Return the owner from whom the entry takes over the run, or "" if there is none."""
    claim = entry.claim
    return "" if claim is None or claim.owner == entry.token.owner else claim.owner
