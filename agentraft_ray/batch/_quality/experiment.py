"""Runs a pipeline on some rows of a batch, in a batch of its own.

The experiment has the salt of its batch, so a row has the same key and content in both.

An experiment has its own breakers, so that a bad version cannot stop real runs. Its outputs are not
reused when its version is adopted, because they were made with imitated effects and without the
rows' decisions.
"""

import asyncio
import contextlib
import heapq
import logging
import math
import secrets
from collections import Counter
from collections.abc import AsyncIterator, Awaitable, Callable, Iterable, Sequence
from dataclasses import dataclass
from functools import cached_property, partial
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.experiments import read_experiments
from agentraft_ray._batch_table.head import Head, Origin
from agentraft_ray._batch_table.settings import BatchSettings, validate_settings
from agentraft_ray._batch_table.table import CHUNK_ROWS, BatchTable, Transaction
from agentraft_ray._core.protocol.data.values import ExperimentScope
from agentraft_ray._core.worker.journal.experiments import unconfirmed_tool
from agentraft_ray._core.worker.journal.interception import BUILT_IN_READS
from agentraft_ray._util.identity import digest_of_parts, experiment_prefix, is_experiment
from agentraft_ray.batch._planning.plan_file import PlanFile
from agentraft_ray.batch._quality.audit_ranks import AuditRanks
from agentraft_ray.batch._quality.comparer import check_shapes, read_output_shape
from agentraft_ray.batch._quality.edited_calls import EditedCalls
from agentraft_ray.batch._quality.own_outputs import read_own_output
from agentraft_ray.batch._quality.pairs import CANCELLED, CHANGED, NO_OUTCOME, SAME_VERSION
from agentraft_ray.batch._quality.recorded_calls import RecordedCalls
from agentraft_ray.batch._reading.input import InputRow, RowReader, read_with_original_keys
from agentraft_ray.batch._reading.layout import Layout
from agentraft_ray.batch._results import BatchStatus
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.reruns import Reruns
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.checkpoint._holds import delete_experiment, expire_with_batch
from agentraft_ray.checkpoint._retention import RETENTION_FIELD, Retention
from agentraft_ray.checkpoint._tables import BATCH_TABLE_PREFIX
from agentraft_ray.client import Client, Decision
from agentraft_ray.errors import AgentRaftError, InvalidConfig, StoreError
from agentraft_ray.limits import Budget

Confirm = Callable[[Sequence[str]], bool]
"""A function that receives the names of undeclared tools, and returns whether they may run."""

_Drive = Callable[[BatchTable, AsyncIterator[list[InputRow]]], Awaitable[BatchStatus]]

_log = logging.getLogger("agentraft_ray")

_MAX_ROUNDS = 100  # The number of consecutive approvals in one row.
_INSPECTED_ROWS = 20  # The number of the batch's runs whose tools are confirmed beforehand.


def tool_names(option: str, given: Iterable[str | Callable[..., Any]]) -> frozenset[str]:
    """Return the names of tools that are given as names or functions. Raises InvalidConfig."""
    if isinstance(given, str):
        raise InvalidConfig(
            f"{option} must be a collection, got the string {given!r}. Write {option}=[{given!r}]."
        )
    return frozenset(
        item if isinstance(item, str) else getattr(item, "name", None) or item.__name__
        for item in given
    )


@dataclass
class BatchExperiment:
    """One call of `Batch.experiment`, which describes the attributes.

    Attributes:
        drive: Runs some rows of the experiment's table.
        excluded: The keys of the rows that must not be drawn, because they have chosen the version.
        needs_receipts: See `Origin`.
    """

    runner: CoordinatorPort
    batch: BatchTable
    drive: _Drive
    sample: int
    budget: Budget | None
    read_only: frozenset[str]
    confirm: bool | Confirm
    excluded: frozenset[str] = frozenset()
    needs_receipts: bool = False

    async def run(self, settings: BatchSettings, reader: RowReader | None) -> str:
        """Start or continue the experiment, and return its name.

        Args:
            settings: The batch's settings, with those that the user has passed this time.
            reader: The present input, if the user has passed one.
        """
        await self._check(settings)
        changed = await self._find_changed_keys(reader)
        found = set[str]()
        while True:
            table = await self._open(changed)
            await self._run_rows(table)
            if not (tools := await _find_unconfirmed_tools(table) - found):
                await self._store_reuse(table)
                return table.name
            self.confirm_tools(tools)
            found |= tools
            # A run keeps the tools that it was started with, so the rows start again.
            await delete_experiment(self._client.store, table.name)

    @property
    def _client(self) -> Client:
        return self.runner.client

    @cached_property
    def _edited(self) -> EditedCalls:
        return EditedCalls(self.batch, self.runner.compiled)

    async def _read_tried(self) -> tuple[str, str]:
        """Return the version and code that a row of the batch would have under the pipeline."""
        version = PipelineVersion.of(self.runner.compiled, await self.batch.head())
        return version.id, version.code

    async def _check(self, settings: BatchSettings) -> None:
        if type(self.sample) is not int or self.sample < 1:
            raise InvalidConfig(f"sample must be a positive number of rows, got {self.sample!r}.")
        if is_experiment(self.batch.name):
            raise InvalidConfig(
                f"An experiment must start from a batch, got the experiment {self.batch.name!r}."
            )
        stored = (await self.batch.head()).settings
        if (settings.goal, settings.columns) != (stored.goal, stored.columns):
            raise InvalidConfig(
                "An experiment must keep the goal and the columns of its batch, because it runs "
                "the stored rows. Run a sample under another name, and compare the two batches."
            )
        validate_settings(budget=self.budget)
        check_shapes(
            await read_output_shape(self.batch), self.runner.compiled.output_types[-1].shape
        )

    async def _find_changed_keys(self, reader: RowReader | None) -> set[str]:
        """Return the keys of the rows that have other content in the present input."""
        changed = set[str]()
        answers = 0
        if reader is None:
            return changed
        with contextlib.closing(PlanFile(self._client.logs)) as file:
            async for rows in read_with_original_keys(reader, self.batch, await self.batch.head()):
                positions = await self.batch.find_positions([row.key for row in rows])
                for row in rows:
                    file.add_row(replace(row, task=None), positions.get(row.key), starts=False)
            for given in file.by_position():
                for entry in await self.batch.entries([*given]):
                    row = given[entry.position]
                    if entry.content != row.content:
                        changed.add(entry.key)
                    elif entry.answer is None:
                        answers += row.answer is not None
                    elif row.answer not in (None, entry.answer):
                        raise InvalidConfig(
                            f"The known answers of an experiment must be those of its batch, but "
                            f"the input has another one for row {entry.id!r}. Run the batch with "
                            "this input first, which stores the answers."
                        )
        if answers:
            _log.warning(
                "Batch %s: The input has %d new answers, which an experiment ignores. "
                "To use them, first run the batch with this input and its present version.",
                self.batch.name,
                answers,
            )
        return changed

    async def _open(self, changed: set[str]) -> BatchTable:
        """Return the table of this version's experiment, with all of its rows."""
        head = await self.batch.head()
        table = await self._find_existing(head)
        is_new = table is None
        if table is None:
            name = experiment_prefix(self.batch.name) + secrets.token_hex(3)
            table = BatchTable(self._client.logs, name)
        size = 0 if is_new else (await table.head()).size
        rows, skipped = await self._draw(table, self.sample - size, changed, is_new=is_new)
        if not size and (obstacles := await self._count_obstacles(rows)) is not None:
            skipped += obstacles
            reasons = ", ".join(f"{count:,} {reason}" for reason, count in skipped.items())
            raise InvalidConfig(
                f"An experiment needs finished rows of another version, but batch "
                f"{self.batch.name!r} has none ({reasons or 'no row has ended'}). Finish some "
                "rows, or edit the pipeline. If an edit is not noticed, set a new Step(version=)."
            )
        self.confirm_tools(await self.list_known_tools(rows))
        if is_new:
            await self.create(table, head)
        elif (await table.head()).ended and not self.excluded:
            _log.warning(
                "The experiment %s has already tried this version, and keeps its results. If you "
                "have changed a limit, a data file, a variable or a notebook's other functions, "
                "set a new Step(version=), or first remove the experiment with Batch.delete() or "
                "`agentraft erase --batch %s --yes`.",
                table.name,
                table.name,
            )

        def configure(own: Head) -> None:
            assert own.origin is not None
            own.origin = replace(
                own.origin,
                skipped=dict(skipped) or own.origin.skipped,
                needs_receipts=self.needs_receipts,
            )
            own.settings = replace(own.settings, **validate_settings(budget=self.budget))

        await table.change_head(configure)
        for start in range(0, len(rows), CHUNK_ROWS):
            await table.transact(partial(_add_rows, rows[start : start + CHUNK_ROWS]))
        return table

    async def _find_existing(self, head: Head) -> BatchTable | None:
        present = (*await self._read_tried(), bool(self.excluded))
        for name, own in (await read_experiments(self._client.logs, self.batch.name, head)).items():
            tried = own.origin and (own.origin.version, own.origin.code, own.origin.is_confirmation)
            if tried == present:
                return BatchTable(self._client.logs, name)
        return None

    async def create(self, table: BatchTable, head: Head, *, has_probes: bool = False) -> None:
        """Create an empty table that expires with the batch, whose head is `head`."""
        store = self._client.store
        origin = Origin(
            self.batch.name, *await self._read_tried(), is_confirmation=bool(self.excluded)
        )
        _, [retention] = await store.read_table(
            BATCH_TABLE_PREFIX + self.batch.name, [RETENTION_FIELD]
        )
        await expire_with_batch(store, table.name, self.batch.name)
        await table.create(
            retention=Retention.decode(retention) if retention else None,
            origin=replace(origin, has_probes=has_probes),
            salt=head.salt,
            settings=replace(head.settings, canary=0, provider_jobs=False),
        )
        # The ids of versions must mean the same code in both tables.
        known = PipelineVersion.of(self.runner.compiled, head).known_code
        await table.change_head(lambda own: setattr(own, "known_code", known))
        await (await Layout.read(self.batch)).store(table)

    async def _draw(
        self, table: BatchTable, count: int, changed: set[str], *, is_new: bool
    ) -> tuple[list[Entry], Counter[str]]:
        """Return the next rows in a random order that starts with the audit's sample."""
        skipped = Counter[str]()
        if count <= 0:
            return [], skipped
        audit = await AuditRanks.read(self.batch)
        seed = table.name.encode()

        def rank(entry: Entry) -> float:
            chance = int.from_bytes(digest_of_parts(seed, entry.key.encode())[:6]) / 2**48
            return audit.place(entry.position, chance)

        drawn = list[tuple[float, int]]()
        async for entries in self._scan_candidates(changed, skipped):
            taken = {} if is_new else await table.find_positions([entry.key for entry in entries])
            drawn += [(rank(entry), entry.position) for entry in entries if entry.key not in taken]
            if len(drawn) > 2 * count:
                drawn = heapq.nsmallest(count, drawn)
        positions = [position for _, position in heapq.nsmallest(count, drawn)]
        rows = list[Entry]()
        for start in range(0, len(positions), CHUNK_ROWS):
            entries = await self.batch.entries(positions[start : start + CHUNK_ROWS])
            tasks = await self._client.logs.tasks([*map(self.batch.run_id, entries)])
            rows += [entry for entry in entries if self.batch.run_id(entry) in tasks]
        if len(rows) < len(positions):
            skipped[NO_OUTCOME] = len(positions) - len(rows)
        return rows, skipped

    async def _scan_candidates(
        self, changed: set[str], skipped: Counter[str]
    ) -> AsyncIterator[list[Entry]]:
        """Yield the rows that may be drawn, and count the others in `skipped`.

        They include the rows that have run again selectively, because omitting them is a bias.
        """
        reruns = Reruns(await self._read_tried())
        tried = list[int]()
        async for chunk in self.batch.scan():
            entries = []
            for entry in chunk:
                if entry.is_gone or entry.key in self.excluded:
                    continue
                if entry.status == "cancelled" and entry.has_run:
                    skipped[CANCELLED] += 1
                elif not (entry.has_ended or entry.has_run_again):
                    continue
                elif entry.input_changed or entry.key in changed:
                    skipped[CHANGED] += 1
                elif reruns.is_tried(entry) and entry.has_ended:
                    tried.append(entry.position)
                else:
                    entries.append(entry)
            reruns.add(entries)
            yield entries
        for start in range(0, len(tried), CHUNK_ROWS):
            chunk = await self.batch.entries(tried[start : start + CHUNK_ROWS])
            entries = [entry for entry in chunk if reruns.is_selected(entry)]
            skipped.update([SAME_VERSION] * (len(chunk) - len(entries)))
            yield entries

    async def _count_obstacles(self, rows: Sequence[Entry]) -> Counter[str] | None:
        """Count the drawn rows that cannot be compared by reason, or return None if any can be."""
        tried = await self._read_tried()
        reasons = Counter[str]()
        for entry in rows:
            if (entry.version, entry.code) == tried:
                reasons[SAME_VERSION] += 1
            elif not entry.has_ended:
                reasons["that are being run again"] += 1
            elif (await read_own_output(self._client, self.batch, entry)).status == "unknown":
                reasons[NO_OUTCOME] += 1
            else:
                return None
        return reasons

    async def list_known_tools(self, rows: Sequence[Entry]) -> set[str]:
        """Return the tools that the steps declare, and that the batch has called."""
        tools = set[str]()
        for step in self.runner.compiled.pipeline.block:
            tools.update(getattr(step.fn, "undeclared_tools", ()))
        for entry in rows[:_INSPECTED_ROWS]:
            tools |= (await RecordedCalls.read(self._client.logs, self.batch.run_id(entry))).tools
        return tools - BUILT_IN_READS

    async def check_read_only(self, rows: Sequence[Entry]) -> None:
        """Raise InvalidConfig if a name in `read_only` belongs to no tool that is known so far."""
        logs = self._client.logs
        unknown = self.read_only - BUILT_IN_READS
        for start in range(0, len(rows), _INSPECTED_ROWS):
            if unknown:
                unknown -= await self.list_known_tools(rows[start:])
        # Another model may call a tool that no row has called. An experiment then stops at it.
        for name, head in (
            await read_experiments(logs, self.batch.name) if unknown else {}
        ).items():
            table = BatchTable(logs, name)
            unknown -= await _find_unconfirmed_tools(table)
            latest = await table.entries([head.size - 1] if head.size else [])
            for task in (await logs.tasks([*map(table.run_id, latest)])).values():
                unknown -= {*((task.experiment or ExperimentScope()).read_only or ())}
        if unknown:
            known = ", ".join(sorted(await self.list_known_tools(rows))) or "none"
            raise InvalidConfig(
                f"read_only must name tools that are not effects ({known}), got "
                f"{', '.join(sorted(unknown))}. Correct the name. Omit a tool that no row has "
                "called until an error asks for it."
            )

    def confirm_tools(self, tools: set[str]) -> None:
        """Allow these tools to run, or raise InvalidConfig."""
        unknown = sorted(tools - self.read_only)
        if not unknown or self.confirm is True:
            return
        if not (callable(self.confirm) and self.confirm(unknown)):
            raise InvalidConfig(
                "The tools of an experiment must be effects or read-only, got "
                f"{', '.join(unknown)}. They would run again. List the safe ones in read_only= "
                "(--read-only), make the others effects, or pass confirm=True (--yes)."
            )
        self.read_only |= tools

    async def _run_rows(self, table: BatchTable) -> None:
        for _ in range(_MAX_ROUNDS):
            status = await self.drive(table, self._read_inputs(table))
            if status.state == "paused" or not await self._approve(table):
                return

    async def _read_inputs(self, table: BatchTable) -> AsyncIterator[list[InputRow]]:
        """Yield the inputs of the experiment's rows that may not have started."""
        async for entries in table.scan(("pending", "running")):
            wanted = {entry.key: entry for entry in entries}
            positions = await self.batch.find_positions([*wanted])
            originals = await self.batch.entries([*positions.values()])
            tasks = await self._client.logs.tasks([*map(self.batch.run_id, originals)])
            rows = []
            for original in originals:
                own = wanted[original.key]
                task = tasks.get(self.batch.run_id(original))
                if original.is_erased:
                    await table.transact(partial(_erase, own.position), [own.position])
                elif task is not None and original.content == own.content:
                    scope = await self.build_scope(original)
                    task = replace(original.relocate_files(task), is_graded=True, experiment=scope)
                    rows.append(InputRow(own.id, own.key, own.content, task, answer=own.answer))
            if rows:
                yield rows

    async def build_scope(self, original: Entry) -> ExperimentScope:
        """Return the rules for the tools and effects of a run that repeats a row."""
        allowed = None if self.confirm is True else tuple(sorted(self.read_only))
        if not await self._reuses_results(original):
            return ExperimentScope(allowed)
        calls = await RecordedCalls.read(self._client.logs, self.batch.run_id(original))
        receipts = await calls.read_receipts()
        names = calls.tools.union(*(receipt.rules for receipt in receipts)) - BUILT_IN_READS
        # A recorded result would hide an edit, so the edited tools and rules run.
        edited = await self._edited.find(
            original, names, [effect.name for effect in original.effects]
        )
        receipts = tuple(
            replace(receipt, rules=tuple(rule for rule in receipt.rules if rule not in edited))
            for receipt in receipts
        )
        return await calls.add_results(ExperimentScope(allowed, receipts), edited)

    async def _find_untried_effects(self, table: BatchTable) -> set[str]:
        """Return the edited effects of the experiment's rows. An experiment runs no effect."""
        names = set[str]()
        async for entries in table.scan():
            positions = await self.batch.find_positions([entry.key for entry in entries])
            originals = {
                entry.key: entry for entry in await self.batch.entries([*positions.values()])
            }
            for entry in entries:
                if original := originals.get(entry.key):
                    shared = {effect.name for effect in entry.effects} & {
                        effect.name for effect in original.effects
                    }
                    if shared - names:
                        calls = await RecordedCalls.read(
                            self._client.logs, self.batch.run_id(original)
                        )
                        names |= await self._edited.find(original, shared, calls.tools)
        return names

    async def _reuses_results(self, original: Entry) -> bool:
        """Return True if a row's tools would now see another world than in the batch."""
        head = await self.batch.head(max_age_s=math.inf)  # A batch is collected from its start.
        return bool(original.effects) or head.collected is not None

    async def _has_changed_world(self, table: BatchTable) -> bool:
        """Return True if any row reuses results, because its effects may concern other rows."""
        async for entries in table.scan():
            positions = await self.batch.find_positions([entry.key for entry in entries])
            for original in await self.batch.entries([*positions.values()]):
                if await self._reuses_results(original):
                    return True
        return False

    async def _store_reuse(self, table: BatchTable) -> None:
        """Store the tools that have returned recorded results, and count the rows with others."""
        logs = self._client.logs
        reused = set[str]()
        live_rows = 0
        if not await self._has_changed_world(table):
            return
        async for entries in table.scan(("succeeded", "waiting", "failed")):
            for run_id, task in (await logs.tasks([*map(table.run_id, entries)])).items():
                recorded = _count_recorded(task.experiment or ExperimentScope())
                made = await (await RecordedCalls.read(logs, run_id)).count_reads()
                reused.update(name for name, _ in made & recorded)
                live_rows += not BUILT_IN_READS.issuperset(name for name, _ in made - recorded)
        untried = tuple(sorted(await self._find_untried_effects(table)))

        def store(head: Head) -> None:
            assert head.origin is not None
            names = tuple(sorted(reused - BUILT_IN_READS))
            head.origin = replace(
                head.origin, reused_tools=names, live_rows=live_rows, untried_effects=untried
            )

        await table.change_head(store)

    async def _approve(self, table: BatchTable) -> bool:
        """Give the routine approvals, so that later steps run. Return False if there are none."""
        has_approved = False
        async for entries in table.scan(["waiting"]):
            run_ids = [table.run_id(entry) for entry in entries if entry.is_in_review]
            has_approved |= any(await asyncio.gather(*map(self._approve_run, run_ids)))
        return has_approved

    async def _approve_run(self, run_id: str) -> bool:
        has_approved = False
        for wait in await self._client.waits(run_id):
            if wait.cause != "approval":
                continue
            decision = Decision(wait.run_id, wait.id, "accept", by="experiment", is_bulk=True)
            if wait.about == "question":
                decision = Decision(wait.run_id, wait.id, "answer", "yes", by="experiment")
            try:
                await self._client.decide(decision)
                has_approved = True
            except StoreError:
                raise
            except AgentRaftError:  # For example, one of the step's verifiers could not run.
                continue
        return has_approved


def _count_recorded(scope: ExperimentScope) -> Counter[tuple[str, bytes]]:
    """Count the reads that a scope replaces, like `RecordedCalls.count_reads`."""
    rules = {(rule, receipt.arguments) for receipt in scope.receipts for rule in receipt.rules}
    return Counter([(result.name, result.key) for result in scope.results] + [*rules])


async def _add_rows(originals: Sequence[Entry], transaction: Transaction) -> None:
    found = await transaction.find([original.key for original in originals])
    for original, known in zip(originals, found, strict=True):
        if known is None:
            # The answers let the pipeline grade the row, for processes that lack its key.
            entry = Entry(transaction.head.size, original.id, original.key, original.content)
            transaction.add(replace(entry, answer=original.answer, supplied=original.supplied))


async def _erase(position: int, transaction: Transaction) -> None:
    transaction.erase(transaction.get(position))


async def _find_unconfirmed_tools(table: BatchTable) -> set[str]:
    tools = set[str]()
    async for entries in table.scan(["failed"]):
        tools.update(filter(None, (unconfirmed_tool(entry.reason) for entry in entries)))
    return tools


async def delete_experiments(client: Client, batch: BatchTable) -> None:
    """Delete a batch's experiments, or one experiment. Raises InvalidConfig if one is running."""
    found = await read_experiments(client.logs, batch.name)
    if is_experiment(batch.name):
        found = {batch.name: await batch.head()}
    for name, head in found.items():
        if await BatchTable(client.logs, name).is_driven(head):
            raise InvalidConfig(f"The experiment {name!r} is running. Stop it first.")
    for name in found:
        await delete_experiment(client.store, name)
