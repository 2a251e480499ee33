"""The head of a batch's table: its settings, its counters and its progress."""

import operator
import time

import msgspec

from agentraft_ray._batch_table.counters import NOTHING, RATE_ROWS, Amount, Counters, Increment
from agentraft_ray._batch_table.entry import Entry
from agentraft_ray._batch_table.history import Period
from agentraft_ray._batch_table.jobs import StoredJob
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.statuses import PauseKind
from agentraft_ray._core.protocol.data.values import StageCounts
from agentraft_ray._util.identity import digest_of_parts
from agentraft_ray._util.version_ids import covers

_ROW_COUNTS = (
    *("counts", "outcomes", "blocked_actions", "blocked_rows", "changed", "outdated"),
    *("stage_rows", "awaited", "gone_failed", "versions", "gone_versions"),
)
_TIME_FORMAT = "%Y-%m-%d %H:%M:%S"


class StageWatch(msgspec.Struct, frozen=True, array_like=True):
    """The state of the watch for drift of one stage.

    Attributes:
        tested_rows: Unused. Only 0.7 has written it.
        first: The counts of its first rows, if those are the baseline.
        warning: The description of the drift, or "".
        tested: Its `watched_counts` at the latest test.
        window_start: The same counts at the start of the current window.
    """

    tested_rows: int = 0
    first: StageCounts | None = None
    warning: str = ""
    tested: StageCounts = StageCounts()
    window_start: StageCounts = StageCounts()


class KnownCode(msgspec.Struct, frozen=True, array_like=True):
    """A state of one step's code that has run in a batch.

    Attributes:
        label: The text that stands for this code in versions, or "" for the first code. States
            that the user has declared equivalent share a label.
        own: The `StepCode.own`.
        other: The `StepCode.other`.
    """

    label: str
    own: str
    other: dict[str, tuple[str, str]]


class PassRateDrop(msgspec.Struct, frozen=True, array_like=True):
    """The latest drop in the share of rows that pass.

    Attributes:
        warning: Its description, or "" if there is none or its rows were repaired.
        rows: The number of rows that have caused the warning.
        open_rows: The positions of those rows, until they pass or are cancelled.
        watched_from: The position from which a further drop can begin.
    """

    warning: str = ""
    rows: int = 0
    open_rows: frozenset[int] = frozenset()
    watched_from: int = 0


class Origin(msgspec.Struct, frozen=True):
    """The batch of an experiment, and the tried version and code.

    Attributes:
        skipped: The number of the batch's rows that could not be drawn, by reason.
        reused_tools: See `BatchComparison`, also for `live_rows` and `untried_effects`.
        is_confirmation: Whether it confirms the plan of a diagnosis, on rows that were not probed.
        needs_receipts: Whether that diagnosis has found that a row's result depends on the results
            of its effects. A known answer then cannot judge a row with a changed effect.
        has_probes: Whether the rows are the probes of a diagnosis, which no comparison can use.
    """

    batch: str
    version: str
    code: str
    skipped: dict[str, int] = {}
    reused_tools: tuple[str, ...] = ()
    live_rows: int = 0
    untried_effects: tuple[str, ...] = ()
    is_confirmation: bool = False
    needs_receipts: bool = False
    has_probes: bool = False


class Collected(msgspec.Struct, frozen=True):
    """The single runs from which the rows of a collected batch were drawn.

    Attributes:
        since: The start of the period in which the runs have started, in seconds since the epoch.
        until: The end of that period.
        finished: The number of those runs that had finished, and whose logs were still stored.
        unfinished: The number of those runs that had not finished.
        is_shortened: Whether the requested period began earlier, at a time whose logs had expired.
    """

    since: float
    until: float
    finished: int = 0
    unfinished: int = 0
    is_shortened: bool = False

    def describe_period(self) -> str:
        """Return the period in local time, such as "from 2027-01-04 09:00:00 to ..."."""
        since = time.strftime(_TIME_FORMAT, time.localtime(self.since))
        until = time.strftime(_TIME_FORMAT, time.localtime(self.until))
        return f"from {since} to {until}"


class Head(Counters):
    """The settings and counters of a batch.

    Attributes:
        salt: Makes the keys and run ids of this batch unique, and hides the row ids.
        rules: A random value that changes whenever all writers must read the head again.
        columns: The typed output columns of all versions; see `_schema`.
        expected: The length of the input that is being read, if it is known.
        unread: The ids of the inputs that were started and not read to their end.
        drivers: The leases of the processes that last ran the batch.
        started: The time at which the batch was last started, and the value of `ended` at that
            time.
        has_effects: Whether any row has started an effect.
        canary_marks: The `Mark` of each row of the canary that has ended.
        blocked: The number of consecutive rows that are waiting for an operator to fix an error.
        canary_started: The number of rows of the canary that have started, or None once it passed.
        definition: The encoded import paths and settings with which the batch last ran, so that the
            command line can load its pipeline.
        definition_id: The `Plan.definition_id` of the pipeline that last ran the batch.
        retention_s: How long the batch stays after its last change once it has finished, or 0.
        inputs: The files and directories that the batch has read most recently.
        source: The location of the latest input, or "" if it was not in files.
        is_source_partial: Whether that input was allowed to lack rows.
        version: The id of the `PipelineVersion` that last ran the batch.
        code: The digest of the code that last ran the batch.
        mixed_version: The version that the user has allowed to run beside stale rows.
        unchecked: The rows whose values from an audit wait for a process with the pipeline.
        disputed: The number of rows that have disputed each text field.
        disputed_since: The value of `ended` when that count began.
        renames: How often a row has received a new id.
        pause_failure: The last failure before the pause.
        known_input: The `RowReader.digest` of the files that were last read to their end, and the
            `RowChecksum` of their rows.
        version_columns: The output columns of the latest version, and of the versions with rows.
        watches: The watch of each stage that may abstain, by `watch_key`.
        sample_size: The `sample` of the latest run with an input, or 0 if it ran all rows.
        sample_end: The highest key of the latest sample, or "". Keys are random, so a sample
            consists of the rows with the lowest keys.
        has_key: Whether the last step of the latest version compares its outputs by a key.
        origin: The origin of an experiment, or None for any other batch.
        jobs: The providers' jobs that are not closed yet, by token. Replace it to change it.
        job_owner: The lease of the process that may change `jobs`.
        prepaid: The part of `charged` that was paid for replies, or is reserved for open jobs.
        proven_version: The version whose first rows have passed, so that jobs may follow.
        collected: The source of a batch from `Coordinator.collect`, whose rows never run, or None.
        first_code: Unused. Only 0.9 has written it.
        cancelled_inputs: The part of `unread` whose remaining rows were cancelled.
        has_estimates: Whether `cost` includes an estimate for a call without a reported usage.
        known_code: The latest states of each step's code, newest first. Replace it to change it.
    """

    salt: bytes
    created_at: float
    rules: bytes = b""
    settings: BatchSettings = BatchSettings()
    pipeline: str = ""
    fingerprint: bytes = b""
    definition_id: bytes = b""
    columns: dict[str, str] = msgspec.field(default_factory=dict)
    size: int = 0
    expected: int | None = None
    unread: tuple[str, ...] = ()
    drivers: tuple[str, ...] = ()
    started: tuple[float, int] = (0.0, 0)
    pause: tuple[PauseKind, str] | None = None
    has_effects: bool = False
    canary_marks: bytes = b""
    blocked: int = 0
    canary_started: int | None = 0
    definition: bytes = b""
    retention_s: int = 0
    inputs: tuple[str, ...] = ()
    erased: int = 0
    source: str = ""
    is_source_partial: bool = False
    version: str = ""
    code: str = ""
    mixed_version: str = ""
    unchecked: frozenset[int] = frozenset()
    disputed: tuple[tuple[str, int], ...] = ()
    disputed_since: int = 0
    renames: int = 0
    pause_failure: str = ""
    known_input: tuple[bytes, bytes] | None = None
    version_columns: dict[str, dict[str, str]] = msgspec.field(default_factory=dict)
    watches: dict[str, StageWatch] = msgspec.field(default_factory=dict)
    sample_size: int = 0
    sample_end: str = ""
    has_key: bool = False
    origin: Origin | None = None
    jobs: dict[str, StoredJob] = msgspec.field(default_factory=dict)
    job_owner: str = ""
    prepaid: Amount = NOTHING
    proven_version: str = ""
    pass_rate_drop: PassRateDrop = msgspec.field(default=PassRateDrop(), name="fall")
    collected: Collected | None = None
    first_code: dict[str, str] = msgspec.field(default_factory=dict)
    cancelled_inputs: tuple[str, ...] = ()
    has_estimates: bool = False
    known_code: dict[str, tuple[KnownCode, ...]] = msgspec.field(default_factory=dict)

    @property
    def warnings(self) -> tuple[str, ...]:
        """The warnings about the pass rate, and about the stages that still have rows."""
        in_use = (watch for key, watch in self.watches.items() if self.stage_counts(key).rows)
        return tuple(
            filter(None, [self.pass_rate_drop.warning, *(watch.warning for watch in in_use)])
        )

    @property
    def stopped_stages(self) -> tuple[str, ...]:
        """The keys of the stages that answer no further row, because their watch has a warning."""
        return tuple(key for key, watch in self.watches.items() if watch.warning)

    def describe_collection(self, *, with_versions: bool = True) -> str:
        """Return the runs that a collected batch represents and omits, or "" for other batches."""
        if (period := self.collected) is None:
            return ""
        runs = f"finished runs ({period.finished:,}) that started {period.describe_period()}"
        sentences = [f"The rows are a random sample of the {runs}."]
        if period.is_shortened:
            sentences.append("The period starts later than requested, because older logs expire.")
        if pending := self.counts["pending"]:
            sentences.append(f"Rows remain to be copied ({pending:,}), so repeat the collection.")
        if period.unfinished:
            omitted = f"unfinished runs ({period.unfinished:,})"
            sentences.append(f"The sample omits the {omitted}, which may be harder.")
        versions = {version for ids in self.versions for version in ids.split("+")}
        if with_versions and len(versions) > 1:
            sentences.append(f"The results come from {len(versions)} versions of the pipeline.")
        return " ".join(sentences)

    def extend_history(self, increment: Increment) -> None:
        """Add a write to the history. Only the journal has the order of concurrent writes."""
        cost = increment.spent[0] if increment.spent else NOTHING
        write = Period(ended_at=increment.at, tokens=cost.tokens, nano_usd=cost.nano_usd)
        endings = [end.ending for end in increment.row_ends]
        self.history = self.history.after(endings, write, self.started[0])

    def pause_reason(self, *, is_redacted: bool = False) -> str:
        """Return the reason for the pause, or "". Unless it is redacted, it may quote a row."""
        reason = self.pause[1] if self.pause else ""
        failure = self.pause_failure
        return f"{reason} Last failure: {failure}" if failure and not is_redacted else reason

    def stale(self, version: str) -> int:
        """Return the number of rows whose unfinished run or result has another version."""
        return sum(count for ids, count in self.versions.items() if not covers(version, ids))

    @property
    def stale_in_input(self) -> int:
        """The number of stale rows, without the ended rows that the latest input lacks."""
        if self.collected is not None:
            return 0
        gone = (count for ids, count in self.gone_versions.items() if not covers(self.version, ids))
        return self.stale(self.version) - sum(max(0, count) for count in gone)

    def count(self, entry: Entry, increment: int) -> None:
        """Add a row to the counts of rows, or with -1 remove it."""
        self.counts[entry.status] += increment
        self.outcomes[entry.outcome] += increment
        self.blocked_actions += increment * entry.blocked
        if entry.blocked:
            self.blocked_rows += increment
        if entry.input_changed:
            self.changed += increment
        if entry.is_outdated:
            self.outdated += increment
        if entry.answers is not None:
            self.count_stages(entry.answers.stages, increment)
        for reply in entry.replies:
            if reply.job and entry.left_as is None:
                self.count_order(reply.job, increment)
        has_failed = entry.status in ("failed", "cancelled")
        if entry.is_gone and has_failed:
            self.gone_failed += increment
        if version := entry.live_version:
            has_ended = has_failed or entry.status == "succeeded" or entry.left_as is not None
            self.count_version(version, increment, is_gone=entry.is_gone and has_ended)

    def copy_row_counts(self, other: Head) -> None:
        """Replace all counters that `count` changes by those of another head."""
        watched = self.select_watched_fields()
        for name in _ROW_COUNTS:
            setattr(self, name, getattr(other, name))
        self.stage_rows = self.stage_rows | watched

    def awaited_by(self, entry: Entry) -> set[str]:
        """Return the tokens of the open jobs from which a row has ordered replies."""
        tokens = (reply.job for reply in entry.replies if reply.job in self.jobs)
        return {token for token in tokens if self.jobs[token].is_open}

    def mark_read(self, input_id: str) -> None:
        """Record that all rows of an input were added."""
        self.unread = tuple(one for one in self.unread if one != input_id)
        self.cancelled_inputs = tuple(one for one in self.cancelled_inputs if one != input_id)
        self.expected = None

    @property
    def unread_rows(self) -> int:
        """The number of rows that remain to be read, or 0 if it is unknown."""
        return max(0, (self.expected or 0) - self.size) if self.unread else 0

    @property
    def is_rest_cancelled(self) -> bool:
        """True if rows remain to be read, and all of them were cancelled."""
        return bool(self.unread) and {*self.unread} <= {*self.cancelled_inputs}

    @property
    def is_read(self) -> bool:
        """True if every input was read to its end."""
        return not self.unread

    @property
    def has_work(self) -> bool:
        """True if rows remain to be read, to start or to end, besides those that wait."""
        return not self.is_read or bool(self.counts["pending"] or self.counts["running"])

    @property
    def has_budget(self) -> bool:
        """True if the batch has a limit in tokens or dollars."""
        return self.settings.budget_tokens is not None or self.settings.budget_usd is not None

    @property
    def is_canary(self) -> bool:
        """True if the batch has a canary that has not passed."""
        return self.canary_started is not None and self.settings.canary > 0

    def invalidates(self, old: Head) -> bool:
        """Return True if the limits must not be applied to `old` any more after this change."""
        # Among the first rows, every start and end can decide a limit.
        is_early = old.settings.max_failure_rate is not None and len(old.order.marks) < RATE_ROWS
        return (
            _rules_of(self) != _rules_of(old)
            or (self.has_budget and _largest_of(self) != _largest_of(old))
            or ((old.is_canary or is_early) and bool(self.draft.statuses))
        )

    @property
    def uid(self) -> str:
        """A public id that differs between batches with the same name."""
        return digest_of_parts(b"uid", self.salt).hex()[:32]

    @property
    def is_finished(self) -> bool:
        """True if the input has been read and every row has ended."""
        return self.is_read and not (
            self.counts["pending"] or self.counts["running"] or self.counts["waiting"]
        )

    @property
    def may_expire(self) -> bool:
        """True if the batch has finished. An experiment expires only with its batch."""
        return self.is_finished and self.origin is None


_rules_of = operator.attrgetter("settings", "pause", "blocked", "canary_started", "canary_marks")
_largest_of = operator.attrgetter("largest.tokens", "largest.nano_usd")
