"""The choice between the prompt cache and a job, from what live requests have cost.

Requests with a repeated start of a file or 2,000 characters stay live while the prompt cache makes
them cheaper than a job. To compare the costs, a command runs up to 48 rows live for each step,
model and length of the start. Once the rows go into jobs, it does not try again.
"""

import asyncio
import itertools
from collections import Counter, defaultdict, deque
from collections.abc import Iterable, Sequence
from typing import NamedTuple

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable
from agentraft_ray._core.log.run_log import RunLogs
from agentraft_ray._core.protocol.data.records import CallRecorded, Record
from agentraft_ray._core.protocol.state.run_state import RunState
from agentraft_ray._providers.jobs import select_pricing
from agentraft_ray._providers.prices import PriceTable
from agentraft_ray._providers.prompt_cache import MIN_CHARS, MIN_REQUESTS, hash_starts
from agentraft_ray._providers.responses import ModelUsage
from agentraft_ray._providers.tiers import JOB_PRICE_SHARE
from agentraft_ray.batch._jobs.rounds import Need, RowNeeds
from agentraft_ray.batch._jobs.steps import FirstRequest
from agentraft_ray.errors import LogCorrupted, RunExpired, RunNotFound, StoreError
from agentraft_ray.taxonomy import FREE, Cost

_FILLING_REQUESTS = MIN_REQUESTS + 1  # With marks, only the last of these writes the start.
_MIN_REPEATS = 8  # Fewer reads do not make up for the full price of the filling requests.
_FIRST_COSTS = 4  # These requests show whether the provider reads its cache at all.
_ALL_COSTS = 12  # If it does, these requests show how much that saves.
_TRIAL_SHARE = 1 / 8  # A cluster needs more rows, because each process marks starts on its own.
_MAX_TRIAL_ROWS = 48  # For one group. Rows that fail show no cost.
_RECENT_ROWS = 128
_NOTED_ROWS = 2 * CHUNK_ROWS


def find_live_requests(
    state: RunState, records: Iterable[Record], requests: Iterable[FirstRequest]
) -> dict[FirstRequest, Cost]:
    """Return the cost of each of these requests that a run has sent live."""
    unseen = {(request.step, request.sample): request for request in requests}
    found = {}
    for record in records:
        if isinstance(record, CallRecorded) and record.details and record.details.cost.tokens:
            request = unseen.pop((state.plan.name(record.step), record.details.sample), None)
            if request is not None and record.details.cost.prepaid is None:
                found[request] = record.details.cost
    return found


def price_in_job(request: FirstRequest, paid: Cost, prices: PriceTable) -> float | None:
    """Return the dollars for the tokens of a live request in a job, which reads no cache."""
    usage = ModelUsage("", "", paid.input_tokens, paid.tokens - paid.input_tokens)
    return select_pricing(request.config, prices, in_job=True).price(usage).usd


def is_cheaper_live(request: FirstRequest, paid: Sequence[Cost], prices: PriceTable) -> bool:
    """Return whether live requests, in their order of starting, have cost less than in a job.

    Only the later half counts, because the first requests of each process fill the cache.
    """
    later = paid[len(paid) // 2 :]
    total = sum(later, FREE)
    if not total.cached_tokens:
        return False
    in_job = [price_in_job(request, cost, prices) for cost in later]
    if total.usd is None or None in in_job:
        return total.cached_tokens > JOB_PRICE_SHARE * total.tokens
    return total.usd < sum(filter(None, in_job))


class _Group(NamedTuple):
    """The requests whose repeated starts are about equally long, and so are cached alike."""

    request: FirstRequest
    doublings: int


class _Prompt(NamedTuple):
    """The starts of a row's request.

    Attributes:
        starts: The hashes of all its starts, shortest first.
        repeated: The longest start that is repeated enough to beat a job, or None.
        group: The requests whose costs decide on this request, or None without such a start.
    """

    starts: list[int]
    repeated: int | None = None
    group: _Group | None = None


class _StartedRow(NamedTuple):
    """A row whose costs are unread. `warm` are its requests that could read the cache."""

    position: int
    prompts: dict[FirstRequest, _Prompt]
    warm: set[FirstRequest]


def _hash_starts(need: Need) -> list[int]:
    starts = hash_starts([need.prompt.system, *need.prompt.parts])
    return [hash((need.buyer.request, start)) for start in starts]


def _find_repeated(prompts: Sequence[list[int]], answered: Counter[int]) -> set[int]:
    """Return the starts of these prompts that are cached already, or are worth caching."""
    counts = Counter(itertools.chain.from_iterable(prompts))
    repeated = {start for start, count in counts.items() if count + answered[start] >= _MIN_REPEATS}
    repeated.update(start for start in counts if answered[start] >= _FILLING_REQUESTS)
    if len(prompts) >= CHUNK_ROWS:  # A start that spans a whole chunk recurs in the next chunks.
        third = len(prompts) // 3
        spanning = set[int]().union(*prompts[:third]) & set[int]().union(*prompts[-third:])
        repeated.update(start for start in spanning if counts[start] >= _FILLING_REQUESTS)
    return repeated


def _describe_prompt(need: Need, starts: list[int], repeated: set[int]) -> _Prompt:
    count = sum(start in repeated for start in starts)
    parts = need.prompt.system, *need.prompt.parts
    texts = [part for part in parts if isinstance(part, str)]
    # Even free reads must cover half of a prompt. Only a reply shows the tokens of a file.
    is_minor = (count + 1) * MIN_CHARS < JOB_PRICE_SHARE * sum(map(len, texts))
    if not count or (is_minor and len(texts) == len(parts)):
        return _Prompt(starts)
    return _Prompt(starts, starts[count - 1], _Group(need.buyer.request, count.bit_length()))


class CacheTrial:
    """The costs of the live requests of the rows that one command has started last.

    Only a request with a repeated start may stay live. Its cost counts if that start had been
    answered before the row began, because requests that begin together all miss the cache.
    Earlier commands do not count, because a random sample misses the documents that rows share.
    """

    def __init__(self, logs: RunLogs, table: BatchTable, prices: PriceTable) -> None:
        self._logs = logs
        self._table = table
        self._prices = prices
        self._pending: dict[int, dict[FirstRequest, _Prompt]] = {}  # The next rows, by position.
        self._unread = deque[_StartedRow](maxlen=_NOTED_ROWS)
        self._recent = deque[list[int]](maxlen=_NOTED_ROWS)  # The starts of answered requests.
        self._answered = Counter[int]()
        self._paid = defaultdict[_Group, deque[Cost]](lambda: deque(maxlen=_RECENT_ROWS))
        self._selected = Counter[_Group]()

    def note_pending(self, rows: Sequence[RowNeeds]) -> None:
        """Find the repeated starts of the next rows, to which the other methods then refer."""
        self._pending = {row.entry.position: {} for row in rows}
        by_request = defaultdict[FirstRequest, dict[int, Need]](dict)
        for row in rows:
            for need in row.needs:
                by_request[need.buyer.request][row.entry.position] = need
        for request, needs in by_request.items():
            prompts = list(map(_hash_starts, needs.values()))
            repeated = _find_repeated(prompts, self._answered)
            for (position, need), starts in zip(needs.items(), prompts, strict=True):
                self._pending[position][request] = _describe_prompt(need, starts, repeated)

    def note_started(self, positions: Iterable[int]) -> None:
        """Remember rows whose costs `read_costs` reads once they have ended."""
        for position in positions:
            if prompts := self._pending.pop(position, None):
                warm = {request for request, prompt in prompts.items() if self._is_warm(prompt)}
                self._unread.append(_StartedRow(position, prompts, warm))

    def _is_warm(self, prompt: _Prompt) -> bool:
        return prompt.repeated is not None and self._answered[prompt.repeated] >= _FILLING_REQUESTS

    async def read_costs(self) -> None:
        """Read the costs of the rows that have ended since the last call."""
        entries = await self._table.entries([row.position for row in self._unread])
        # The rows that end first are not typical, because the others wait for the cache.
        ended = list(itertools.takewhile(lambda entry: entry.status != "running", entries))
        rows = [self._unread.popleft() for _ in ended][-_RECENT_ROWS:]
        costs = await asyncio.gather(
            *map(self._read_row, ended[-_RECENT_ROWS:], rows, strict=False)
        )
        for row, found in zip(rows, costs, strict=True):
            for request, cost in found.items():
                prompt = row.prompts[request]
                self._recent.append(prompt.starts)
                if prompt.group is not None and request in row.warm:
                    self._paid[prompt.group].append(cost)
        self._answered = Counter(itertools.chain.from_iterable(self._recent))

    async def _read_row(self, entry: Entry, row: _StartedRow) -> dict[FirstRequest, Cost]:
        records: list[Record] = []
        try:
            state = await self._logs.fold(
                self._table.run_id(entry), lambda _, record: records.append(record)
            )
        except RunExpired, RunNotFound, LogCorrupted, StoreError:
            return {}
        return find_live_requests(state, records, row.prompts)

    def select_rows(self) -> set[int]:
        """Return the positions of the rows that must run live before the next rows are ordered."""
        groups = defaultdict[_Group, dict[int, _Prompt]](dict)
        for position, prompts in self._pending.items():
            for prompt in prompts.values():
                if prompt.group is not None:
                    groups[prompt.group][position] = prompt
        selected = set[int]()
        for group, members in groups.items():
            allowed = _MAX_TRIAL_ROWS - self._selected[group]
            positions = self._select_wave(self._paid[group], members)[:allowed]
            self._selected[group] += len(positions)
            selected.update(positions)
        return selected

    def _select_wave(self, paid: Sequence[Cost], prompts: dict[int, _Prompt]) -> list[int]:
        """Return rows that can read the cache, or else rows that fill it with a frequent start."""
        wanted = _ALL_COSTS if any(cost.cached_tokens for cost in paid) else _FIRST_COSTS
        wanted = max(wanted, int(_TRIAL_SHARE * len(prompts)))
        if len(paid) >= wanted:
            return []
        if warm := [position for position, prompt in prompts.items() if self._is_warm(prompt)]:
            return warm[: wanted - len(paid)]
        [(start, _)] = Counter(prompt.repeated for prompt in prompts.values()).most_common(1)
        filling = [position for position, prompt in prompts.items() if prompt.repeated == start]
        return filling[:_FILLING_REQUESTS]

    def find_cheaper_live(self) -> set[tuple[int, FirstRequest]]:
        """Return the requests of the next rows that should stay live, with their positions."""
        groups = {
            group
            for group, paid in self._paid.items()
            if is_cheaper_live(group.request, list(paid), self._prices)
        }
        return {
            (position, request)
            for position, prompts in self._pending.items()
            for request, prompt in prompts.items()
            if prompt.group in groups
        }
