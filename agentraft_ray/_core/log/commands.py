"""External commands for runs.

Decisions and cancellations go through a run's inbox.
"""

import asyncio
import contextlib
import logging
import time
import uuid
from collections.abc import Callable

import msgspec
from msgspec.structs import replace

from agentraft_ray._core.log.lineage import is_stopped
from agentraft_ray._core.log.run_log import RunLogs, append_entry
from agentraft_ray._core.log.sanitize import plain_text
from agentraft_ray._core.protocol.data.command_types import (
    AddParent,
    Cancel,
    Edit,
    Ending,
    Endorse,
    ReviewCommand,
    UnreadableCommand,
    Wake,
)
from agentraft_ray._core.protocol.data.messages import Announce, ExternalCommand
from agentraft_ray._core.protocol.data.plan import BudgetSpec
from agentraft_ray._core.protocol.data.records import (
    RunAdmitted,
)
from agentraft_ray._core.protocol.machine import RunMachine
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._util.identity import OwnerToken, digest_of_parts
from agentraft_ray._values.codec import encode_output
from agentraft_ray.checkpoint._encryption import Cipher
from agentraft_ray.checkpoint._run_store import AnswerKind, Command
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    LogCorrupted,
    OutputNotEncodable,
    RunExpired,
    RunNotFound,
    StoreFull,
    StoreUnavailable,
)
from agentraft_ray.limits import Budget

_log = logging.getLogger("agentraft_ray")

# This is the same limit as for hints, because a reviewer's note becomes a hint.
MAX_TEXT_CHARS = 2_000
MAX_ANSWER_CHARS = 100_000
# The prefix of the id of a command that registers a parent. The parent's run id follows.
_ADDED_PARENT = "parent "

_decoder: msgspec.msgpack.Decoder[ExternalCommand] = msgspec.msgpack.Decoder(ExternalCommand)


async def push(logs: RunLogs, run_id: str, command: Command, *, wakes_parent: bool = True) -> bool:
    """Put a command into a run's inbox, encrypted like its log; see `RunStore.push_command`.

    The ancestors of a child run are woken, because they may be suspended until it continues.

    Raises:
        LogCorrupted: The caller does not have the log's encryption key.
    """
    first = await logs.record(run_id, 0)
    is_pushed = await logs.store.push_command(
        run_id,
        Command(command.id, logs.cipher.encrypt_blob(run_id, _blob_name(command), command.body)),
    )
    # Wake the parent for a repeated command too, because the first sender may have failed before
    # doing so.
    if wakes_parent and isinstance(first, RunAdmitted):
        await wake_parent(logs, first.task.parent, run_id, command.id)
    return is_pushed


async def wake_parent(logs: RunLogs, parent: str, run_id: str, command_id: str) -> None:
    """Wake the ancestors of a run that has received a command. Repeated calls have no effect.

    `parent` is "" if the run has no parent.
    """
    if parent:
        wake_id = f"wake-{digest_of_parts(run_id.encode(), command_id.encode()).hex()[:32]}"
        for parent_id in (parent, *await added_parents(logs, run_id)):
            with contextlib.suppress(RunNotFound, RunExpired):
                await push(logs, parent_id, wake_command()._replace(id=wake_id))


async def add_parent(logs: RunLogs, run_id: str, parent: str) -> bool:
    """Register `parent` to be woken by commands to a child run.

    Return False if it is already registered. A fork shares child runs with its origin, but a
    child's task names only the run that created it. The other parents are recorded in the child's
    log as commands without effect.
    """
    if (await logs.first_record(run_id)).task.parent == parent:
        return False
    command = stored_command(AddParent(_ADDED_PARENT + parent, parent))
    return await push(logs, run_id, command, wakes_parent=False)


async def added_parents(logs: RunLogs, run_id: str) -> list[str]:
    """Return the runs that were passed to `add_parent` for a child run."""
    # Read the inbox before the log, because a command moves from the inbox to the log.
    ids = {command.id for command in await logs.store.inbox(run_id)}
    with contextlib.suppress(RunNotFound, RunExpired):
        ids.update((await logs.fold(run_id)).commands)
    return sorted(
        command_id.removeprefix(_ADDED_PARENT)
        for command_id in ids
        if command_id.startswith(_ADDED_PARENT)
    )


def wake_command(by: str = "") -> Command:
    """Return a command that resumes the steps of a run that are waiting for other runs."""
    return stored_command(Wake(f"wake-{uuid.uuid4().hex}", by))


def _blob_name(command: Command) -> bytes:
    return b"command\x00" + command.id.encode()


def command_event(run_id: str, command: Command, cipher: Cipher) -> ExternalCommand:
    """Convert a stored command to an event for the state machine.

    An unreadable command becomes an event without effect, so that it still leaves the inbox.
    """
    try:
        body = cipher.decrypt_blob(run_id, _blob_name(command), command.body)
        return replace(_decoder.decode(body), id=command.id)
    except msgspec.MsgspecError, ValueError, LogCorrupted:
        return UnreadableCommand(command.id)


def untyped_event(run_id: str, command: Command, cipher: Cipher) -> ExternalCommand:
    """Return `command_event` for a process without the pipeline. An edit becomes plain data."""
    event = command_event(run_id, command, cipher)
    if not isinstance(event, Edit):
        return event
    try:
        return replace(event, data=encode_output(msgspec.json.decode(event.text)))
    except msgspec.DecodeError, RecursionError, OutputNotEncodable:
        return replace(event, problem="the edit is not valid data")


def stored_command(event: ExternalCommand) -> Command:
    """Return the command that `command_event` converts to an event, with its texts shortened."""
    body = replace(event, id="", by=plain_text(event.by, MAX_TEXT_CHARS))
    if isinstance(body, ReviewCommand | Endorse):
        body = replace(body, note=plain_text(body.note, MAX_TEXT_CHARS))
    return Command(event.id, msgspec.msgpack.encode(body))


def cancel_command(by: str = "", *, by_parent: bool = False) -> Command:
    """Return the command that cancels a run in any state.

    `by_parent` marks the cancellation of a child run whose parent has ended.
    """
    by = "its parent" if by_parent else by
    return stored_command(Cancel(uuid.uuid4().hex, by, by_parent=by_parent))


async def has_other_parent(logs: RunLogs, run_id: str, parent: str) -> bool:
    """Return True if a run other than `parent`, such as its fork, still waits for this child."""
    for other in {
        (await logs.first_record(run_id)).task.parent,
        *await added_parents(logs, run_id),
    } - {parent, ""}:
        with contextlib.suppress(RunNotFound, RunExpired):
            if not await _is_ending(logs, other) and run_id in (await logs.fold(other)).children:
                return True
    return False


async def _is_ending(logs: RunLogs, run_id: str) -> bool:
    """Return True if a run has ended or is about to end."""
    # Read the inbox first, because the append that ends a run removes its commands.
    commands = await logs.store.inbox(run_id)
    events = (command_event(run_id, command, logs.cipher) for command in commands)
    is_marked = any(isinstance(event, Cancel | Ending) for event in events)
    return is_marked or (await logs.meta(run_id)).status == "finished"


async def _cancel_child(logs: RunLogs, run_id: str, parent: str) -> None:
    if not await has_other_parent(logs, run_id, parent):
        await push(logs, run_id, cancel_command(by_parent=True), wakes_parent=False)


async def cancel_if_abandoned(
    logs: RunLogs, run_id: str, parent: str, keys_of: str | None = None
) -> None:
    """Cancel a child run that was created or reopened too late for its parent to find it.

    The parent may have called `cancel_children` or `stop_children`. See `is_stopped` for `keys_of`.
    """
    with contextlib.suppress(RunNotFound, RunExpired):
        if await is_stopped(logs, run_id, keys_of):
            await push(logs, run_id, cancel_command(by_parent=True), wakes_parent=False)
        elif await _is_ending(logs, parent) and run_id in (await logs.fold(parent)).children:
            await _cancel_child(logs, run_id, parent)


async def cancel_children(logs: RunLogs, parent: RunState) -> None:
    """Cancel the child runs of a run that is about to end, unless another run waits for them.

    A child may not exist yet. The parent is therefore marked as ending before it looks for its
    children, and a child's owner calls `cancel_if_abandoned` after the child exists. In any order
    of these operations, at least one side finds the other.

    Raises:
        StoreUnavailable: The store cannot be reached, so the parent must not end yet.
        StoreFull: The store is full, so the parent must not end yet.
    """

    async def cancel(run_id: str) -> None:
        try:
            with contextlib.suppress(RunNotFound):
                await _cancel_child(logs, run_id, parent.run_id)
        except StoreUnavailable, StoreFull:
            raise
        except AgentRaftError as error:
            _log.warning(
                "run %s was not cancelled with its parent: %s",
                run_id,
                error,
                extra={"run_id": run_id},
            )

    if parent.children:
        mark = stored_command(Ending(uuid.uuid4().hex))
        await push(logs, parent.run_id, mark, wakes_parent=False)
        await asyncio.gather(*map(cancel, parent.children))


async def end_unattended(
    logs: RunLogs,
    owner: str,
    run_id: str,
    *,
    poll_s: float,
    epoch: int = 0,
    on_announce: Callable[[RunState, Announce], None] | None = None,
) -> bool:
    """Take ownership of a run and apply its pending commands without starting any step.

    Args:
        logs: The store and its cipher.
        owner: The owner id with which to claim the run.
        run_id: The run to claim.
        poll_s: The delay before retrying after another process has won the claim.
        epoch: The highest epoch (the number of an ownership period) seen for the run.
        on_announce: Called with each resulting event.

    Returns:
        True if the run has finished. False if it has not, or if another coordinator owns it and
        will apply the commands.

    Raises:
        StoreError: The store cannot be read or written.
        RunNotFound: The run does not exist.
    """
    while True:
        meta = await logs.meta(run_id)
        if meta.status == "finished":
            return True
        if not await logs.store.inbox(run_id):
            return False
        claimed = await logs.claim(run_id, owner, meta, epoch)
        if claimed.kind is AnswerKind.LEASED:
            return False
        if claimed.kind is AnswerKind.FOREIGN:
            raise logs.foreign_key_error(run_id)
        if claimed.kind is not AnswerKind.APPENDED or not await _take_commands(
            logs, run_id, claimed.token, poll_s, on_announce
        ):
            await asyncio.sleep(poll_s)


async def end_children(logs: RunLogs, owner: str, parent: RunState, *, poll_s: float) -> None:
    """Apply the parent's cancellation to child runs that no coordinator is executing."""
    for child in parent.children:
        with contextlib.suppress(RunNotFound):  # The child run has not been created yet.
            await end_unattended(logs, owner, child, poll_s=poll_s)


async def _take_commands(
    logs: RunLogs,
    run_id: str,
    token: OwnerToken,
    poll_s: float,
    on_announce: Callable[[RunState, Announce], None] | None,
) -> bool:
    """Apply the commands in an owned run's inbox. Return False if ownership was lost."""
    state = await logs.fold(run_id)
    if state.token != token:
        return False
    machine = RunMachine(state, encrypt=logs.cipher.encrypt, listening=on_announce is not None)
    for command in await logs.store.inbox(run_id):
        machine.feed(untyped_event(run_id, command, logs.cipher), time.time())
    ready = machine.take_ready()
    if ready is None:
        return True
    if state.finished is not None:
        await cancel_children(logs, state)
        await end_children(logs, token.owner, state, poll_s=poll_s)
    answer = await logs.store.append(append_entry(run_id, ready, logs.cipher))
    if answer.kind is not AnswerKind.APPENDED:
        return False
    for asked in ready.commands:
        if on_announce is not None and isinstance(asked, Announce):
            on_announce(state, asked)
    return True


MAX_BY_CHARS = 200


def budget_spec(budget: Budget) -> BudgetSpec:
    """Convert a `Budget` to its stored form. Raise InvalidConfig for any other type."""
    if not isinstance(budget, Budget):
        raise InvalidConfig(
            f"budget must be a Budget, got {budget!r:.100}. For example, pass Budget(attempts=20)."
        )
    reserve = (budget.reserve.tokens, budget.reserve.usd, budget.reserve.seconds)
    return BudgetSpec(budget.attempts, budget.tokens, budget.usd, budget.seconds, reserve)
