"""The review inbox: the waits of all runs and batches in a store."""

import asyncio
import contextlib
import logging
from bisect import bisect_right
from collections.abc import AsyncIterator, Collection
from dataclasses import dataclass
from typing import Literal, get_args

from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.log.stored_value import StoredValue
from agentraft_ray._core.log.wait_index import batch_of, cursor_of, list_names, parse_cursor
from agentraft_ray._core.protocol.data.calls import WaitCause
from agentraft_ray._util.identity import digest
from agentraft_ray.client._decisions import RunDecisions
from agentraft_ray.client._pending_decisions import PendingDecisions
from agentraft_ray.client._review_items import (
    ReviewEntry,
    ReviewItem,
    review_entry,
    review_item,
    scored_cursor,
)
from agentraft_ray.client._run_view import wait_view
from agentraft_ray.client._views import WaitView
from agentraft_ray.errors import (
    AgentRaftError,
    InvalidConfig,
    RunExpired,
    RunNotFound,
    StoreError,
    StoreUnavailable,
    WaitEnded,
)

_log = logging.getLogger("agentraft_ray")

CAUSES: tuple[WaitCause, ...] = get_args(WaitCause)
CLAIM_S = 300
MAX_PAGE_ENTRIES = 100
_READ_AHEAD = 8
_INDEX_PAGE_ENTRIES = 5_000
_MAX_KNOWN_SCORES = 100_000

ReviewOrder = Literal["oldest", "score"]


@dataclass(frozen=True, slots=True)
class ReviewFilter:
    """A selection of waits. An empty attribute selects all.

    Attributes:
        causes: The causes; see `WaitView.cause`.
        batch: The name of a batch.
        pipelines: The names of the waiting runs' pipelines.
        order: "oldest" starts with the oldest run, and "score" with the most suspect output.
    """

    causes: Collection[WaitCause] = ()
    batch: str = ""
    pipelines: Collection[str] = ()
    order: ReviewOrder = "oldest"


@dataclass(frozen=True, slots=True)
class ReviewPage:
    """A page of the review inbox. It may be short even if more entries follow.

    Attributes:
        entries: The waits that nobody has decided.
        counts: The size of the index for each selected cause. It is an upper bound, because a wait
            that has expired or has just been decided counts until a page reaches it.
        next: The cursor for the next page, or None if this is the last page.
    """

    entries: tuple[ReviewEntry, ...]
    counts: dict[WaitCause, int]
    next: str | None


_ALL = ReviewFilter()


class ReviewInbox:
    """The waits of all runs in a store, as `Client.reviews`. Decide them with `Client.decide`.

    Args:
        logs: The store and its cipher.
    """

    def __init__(self, logs: RunLogs) -> None:
        self._logs = logs
        self._scores: dict[str, float] = {}  # By cursor. The score of a wait never changes.

    async def page(
        self, wanted: ReviewFilter = _ALL, *, limit: int = 25, after: str | None = None
    ) -> ReviewPage:
        """Return a page of waits.

        In the default order, the cost does not depend on the number of other waits. The order
        "score" reads the run of each selected wait once, and remembers its score.

        Args:
            wanted: The waits to list.
            limit: The size of the page, from 1 to 100.
            after: The `next` cursor of the previous page.
        """
        if not 1 <= limit <= MAX_PAGE_ENTRIES:
            raise InvalidConfig(f"limit must be 1 to {MAX_PAGE_ENTRIES}, got {limit}.")
        if not set(wanted.causes) <= set(CAUSES):
            raise InvalidConfig(f"causes must be among {CAUSES}, got {wanted.causes!r:.100}.")
        if wanted.order not in get_args(ReviewOrder):
            raise InvalidConfig(f"order must be 'oldest' or 'score', got {wanted.order!r:.100}.")
        store = self._logs.store
        cipher = self._logs.cipher
        await store.check_key(records=False)  # With another key, every list would look empty.
        lists = {
            name: cause
            for cause in wanted.causes or CAUSES
            for pipeline in wanted.pipelines or [""]
            for name in list_names(cipher, cause, pipeline, wanted.batch)
        }
        if wanted.order == "score":
            pages = await asyncio.gather(*map(self._whole_list, lists))
        else:
            start = (after or "").partition("~")[0]
            pages = await asyncio.gather(*(store.list_waits(it, start, limit + 1) for it in lists))
        counts = dict.fromkeys(lists.values(), 0)
        names = dict[str, list[str]]()
        for name, (stored, total) in zip(lists, pages, strict=True):
            counts[lists[name]] += total
            for text in stored:
                names.setdefault(text.removeprefix(name), []).append(name)
        ordered = await self._by_score(names, after) if wanted.order == "score" else sorted(names)
        cursors = [cursor.partition("~")[0] for cursor in ordered[:limit]]
        entries = list[ReviewEntry]()
        ended = list[str]()
        for cursor, found in zip(
            cursors, await asyncio.gather(*map(self._at, cursors)), strict=True
        ):
            entries += [
                entry
                for entry in found or ()
                if entry.wait.cause in counts
                and entry.pipeline in (wanted.pipelines or [entry.pipeline])
            ]
            if found == []:
                for name in names[cursor]:
                    ended.append(name + cursor)
                    counts[lists[name]] -= 1
        with contextlib.suppress(StoreError):  # The store may be full or read-only.
            await store.unlist_waits(ended)
        pending = await PendingDecisions(self._logs).read()
        for entry in entries:
            counts[entry.wait.cause] -= entry.wait.id in pending
        entries = [entry for entry in entries if entry.wait.id not in pending]
        return ReviewPage(
            tuple(entries), counts, ordered[limit - 1] if len(ordered) > limit else None
        )

    async def _whole_list(self, name: str) -> tuple[list[str], int]:
        """Return all entries of a list in the index, and their number."""
        found: list[str] = []
        while True:
            after = found[-1].removeprefix(name) if found else ""
            stored, _ = await self._logs.store.list_waits(name, after, _INDEX_PAGE_ENTRIES)
            found += stored
            if len(stored) < _INDEX_PAGE_ENTRIES:
                return found, len(found)

    async def _by_score(self, cursors: Collection[str], after: str | None) -> list[str]:
        """Return the `scored_cursor` of each index entry that follows `after`, highest first."""
        scores = {cursor: self._scores[cursor] for cursor in cursors if cursor in self._scores}
        unknown = [cursor for cursor in cursors if cursor not in scores]
        for start in range(0, len(unknown), MAX_PAGE_ENTRIES):
            chunk = unknown[start : start + MAX_PAGE_ENTRIES]
            for cursor, found in zip(
                chunk, await asyncio.gather(*map(self._at, chunk)), strict=True
            ):
                if found is not None:
                    scores[cursor] = max((entry.score or 0.0 for entry in found), default=0.0)
        if len(self._scores) > _MAX_KNOWN_SCORES:
            self._scores.clear()
        self._scores.update(scores)
        ordered = sorted((scored_cursor(*item) for item in scores.items()), key=_rank)
        return ordered[bisect_right(ordered, _rank(after), key=_rank) :] if after else ordered

    async def _read(self, run_id: str) -> RunDecisions | None:
        try:
            return await RunDecisions.read(self._logs, run_id)
        except RunNotFound, RunExpired, StoreUnavailable:
            raise
        except AgentRaftError as error:  # A damaged run must not hide the others.
            _log.warning(
                "The review inbox omits run %s: %s", run_id, error, extra={"run_id": run_id}
            )
            return None

    async def _at(self, cursor: str) -> list[ReviewEntry] | None:
        """Return the undecided waits of an index entry, or None if they cannot be read yet."""
        run_id, position = parse_cursor(cursor)
        try:
            run = await self._read(run_id)
        except RunNotFound, RunExpired:
            return []
        if run is None or run.state.index <= position:  # An entry is written before its record.
            return None
        return [
            await review_entry(self._logs, run, wait)
            for wait in run.undecided_waits()
            if cursor_of(run_id, wait.entry(run.state)) == cursor
        ]

    async def entries(
        self, wanted: ReviewFilter = _ALL, *, after: str | None = None
    ) -> AsyncIterator[ReviewEntry]:
        """Yield the entries of all pages.

        Args:
            wanted: The waits to list.
            after: The cursor after which to start.
        """
        while True:
            page = await self.page(wanted, limit=_READ_AHEAD, after=after)
            for entry in page.entries:
                yield entry
            if (after := page.next) is None:
                return

    async def item(self, run_id: str, wait_id: str, *, max_chars: int | None = None) -> ReviewItem:
        """Return a wait with its inputs, output, candidates and effects.

        Args:
            run_id: The id of the waiting run.
            wait_id: The id of the wait.
            max_chars: The length at which each value's text is cut, or None for no limit.

        Raises:
            WaitEnded: The wait has ended or has been decided.
        """
        run = await RunDecisions.read(self._logs, run_id)
        return await review_item(self._logs, run, run.wait(wait_id), max_chars)

    async def with_same_cause(self, run_id: str, wait_id: str) -> list[WaitView]:
        """Return a question whether an effect has happened, and the others with its cause.

        They belong to the same pipeline, batch and step, and have the same `WaitView.culprit`.
        An outage need not have treated all calls alike, so check each of them in the service's
        records before you give them one answer.

        Args:
            run_id: The id of the waiting run.
            wait_id: The id of the wait.

        Raises:
            WaitEnded: The wait has ended or has been decided.
            InvalidConfig: The wait is not such a question.
        """
        run = await RunDecisions.read(self._logs, run_id)
        own = wait_view(run.state, run.wait(wait_id))
        if not own.culprit:
            raise InvalidConfig(
                "Only the questions whether an effect has happened can be answered together. "
                "Decide this item singly, or export the items to a spreadsheet."
            )
        batch = batch_of(run_id)
        wanted = ReviewFilter([own.cause], batch, [run.state.plan.spec.name])
        waits = [entry.wait async for entry in self.entries(wanted)]
        return [
            own,
            *(
                wait
                for wait in waits
                if (wait.culprit, wait.step, batch_of(wait.run_id))
                == (own.culprit, own.step, batch)
                if wait.id != own.id
            ),
        ]

    async def undo(self, run_id: str, wait_id: str, *, by: str = "") -> None:
        """Withdraw a decision within its `Decision.undo_s`, so that the item waits again.

        Args:
            run_id: The id of the run.
            wait_id: The id of the wait.
            by: The author of the decision.

        Raises:
            WaitEnded: The decision has taken effect, or has another author.
        """
        store = PendingDecisions(self._logs)
        pending = (await store.read()).get(wait_id)
        is_own = pending is not None and (pending.run_id, pending.command.by) == (run_id, by)
        if pending is None or not is_own or pending.is_final or not await store.remove(pending):
            raise WaitEnded(
                "This decision cannot be undone, because it has taken effect or is not yours.",
                run_id=run_id,
            )

    async def claim_next(
        self,
        reviewer: str,
        wanted: ReviewFilter = _ALL,
        *,
        after: str | None = None,
        max_chars: int | None = None,
        by: str = "",
    ) -> ReviewItem | None:
        """Claim and return the first item that no other reviewer holds, or return None.

        Args:
            reviewer: A name that no other reviewer uses.
            wanted: The waits to choose from.
            after: The cursor of the last item to skip.
            max_chars: See `item`.
            by: The name in the reviewer's decisions, if it is not `reviewer`. An item that has
                such a decision and needs further reviewers is skipped.
        """
        async for entry in self.entries(wanted, after=after):
            is_decided = any(decision.by == (by or reviewer) for decision in entry.proposed)
            if not is_decided and await self.claim(reviewer, entry.wait):
                try:
                    return await self.item(entry.wait.run_id, entry.wait.id, max_chars=max_chars)
                except WaitEnded:
                    continue
        return None

    async def claim(self, reviewer: str, wait: WaitView, *, release: bool = False) -> bool:
        """Keep a wait from other reviewers' `claim_next` for five minutes from now.

        Args:
            reviewer: A name that no other reviewer uses.
            wait: The wait.
            release: Whether to end the reviewer's claim instead.

        Returns:
            True if the reviewer now holds the claim.
        """
        # Table names are not encrypted, and the id of a wait depends on its content.
        item = f"{wait.run_id}:{wait.position}:{wait.step}"
        return await claim_item(self._logs, item, reviewer, release=release)


def _rank(scored: str) -> tuple[float, str]:
    cursor, _, score = scored.partition("~")
    try:
        return -float(score or 0), cursor
    except ValueError:
        raise InvalidConfig(f"after must be the cursor of an item, got {scored!r:.100}.") from None


async def claim_item(logs: RunLogs, item: str, reviewer: str, *, release: bool = False) -> bool:
    """Take or release the claim on an item of the inbox or of an audit. See `ReviewInbox.claim`."""
    holder = StoredValue(logs, f"review-{digest(item.encode()).hex()[:32]}", "claim", list[str])
    if await holder.read() not in (None, [], [reviewer]):
        return False
    return await holder.write([] if release else [reviewer], CLAIM_S) and not release
