"""The state of one `AsyncBatch` object, which all of its operations use."""

import contextlib
import functools
from collections.abc import Callable, Collection, Mapping
from dataclasses import dataclass, field
from typing import Any

from msgspec.structs import replace

from agentraft_ray._batch_table.head import Head
from agentraft_ray._batch_table.settings import BatchSettings
from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
from agentraft_ray._util.blocking import user_threads
from agentraft_ray.batch._columns.output_columns import add_output_type
from agentraft_ray.batch._display import counting
from agentraft_ray.batch._reading.input import BatchInput, RowReader
from agentraft_ray.batch._rows.coordinator_port import CoordinatorPort
from agentraft_ray.batch._rows.versions import PipelineVersion
from agentraft_ray.client import Client
from agentraft_ray.errors import BatchNotFound, InvalidConfig, NonRetryableError
from agentraft_ray.pipeline import Task


@dataclass
class BatchContext:
    """The arguments with which a batch was opened. `AsyncBatch` describes them."""

    client: Client
    name: str
    coordinator: CoordinatorPort | None = None
    source: BatchInput | None = None
    settings: Mapping[str, Any] = field(default_factory=dict)
    shows_progress: bool = True
    has_searched_archive: bool = False
    has_warned_about_checks: bool = False

    @property
    def compiled(self) -> CompiledPipeline | None:
        """The coordinator's pipeline, or None without a coordinator."""
        return None if self.coordinator is None else self.coordinator.compiled

    def require_coordinator(self) -> CoordinatorPort:
        """Return the coordinator, or raise InvalidConfig."""
        if self.coordinator is None:
            raise InvalidConfig(
                "Running a batch requires its pipeline. Use "
                f"wrap(pipeline).batch(name={self.name!r})."
            )
        return self.coordinator

    def show_progress(
        self, activity: str, total: int | None, unit: str = "rows"
    ) -> contextlib.AbstractContextManager[Callable[[int], None]]:
        """Show the progress of a long activity. The context yields a function to advance it."""
        return counting(activity, total, unit, is_enabled=self.shows_progress)

    def merge_settings(self, stored: Head) -> BatchSettings:
        """Return the stored settings updated with the given ones, or raise InvalidConfig."""
        settings = replace(stored.settings, **self.settings)
        if not stored.size:
            settings = replace(settings, tidies_files=True)
        if stored.size and settings.id_column != stored.settings.id_column:
            raise InvalidConfig(
                f"id_column must stay {stored.settings.id_column!r} for batch {self.name!r}, got "
                f"{settings.id_column!r}. Changing it would run every row again. Use another "
                "batch name."
            )
        if stored.size and not settings.id_column and settings.columns != stored.settings.columns:
            raise InvalidConfig(
                f"columns must stay {stored.settings.columns!r} for batch {self.name!r}, got "
                f"{settings.columns!r}. Without an id column, they identify its rows. Use another "
                "batch name."
            )
        column = settings.answer_column
        if stored.size and column != stored.settings.answer_column:
            raise InvalidConfig(
                f"answer_column must stay {stored.settings.answer_column!r} for batch "
                f"{self.name!r}, got {column!r}. Its steps may have seen that column. Use another "
                "batch name."
            )
        if column and column in (settings.id_column, "goal" if settings.goal is None else None):
            raise InvalidConfig(
                f"answer_column must differ from the id and goal columns, which steps see, got "
                f"{column!r}."
            )
        return settings

    def configure(
        self, head: Head, coordinator: CoordinatorPort, allow: Collection[str] = ()
    ) -> None:
        """Write the settings and the coordinator's pipeline into a head."""
        settings = self.merge_settings(head)
        if settings.canary != head.settings.canary:
            head.canary_started = 0
            head.canary_marks = b""
        head.settings = settings
        head.pipeline = coordinator.compiled.plan.spec.name
        head.fingerprint = coordinator.compiled.plan.fingerprint
        head.definition_id = coordinator.compiled.plan.definition_id
        version = PipelineVersion.of(coordinator.compiled, head, allow)
        head.known_code = version.known_code
        _use_version(head, version.id)
        add_output_type(head, coordinator.compiled.output_types[-1])
        head.has_key = coordinator.compiled.functions[-1].key is not None

    async def open_input(
        self, source: BatchInput, head: Head, *, is_hashed: bool = False
    ) -> RowReader:
        """Return a reader of the rows in `source`."""
        compiled = self.require_coordinator().compiled
        settings = self.merge_settings(head)
        self._check_selected_columns(settings)
        with self.show_progress("Hashing the input", None, "bytes") as advance:
            reader = functools.partial(
                RowReader,
                needs_goal=compiled.needs_goal,
                runs_copies=compiled.has_only_templates,
                on_hashed=advance if is_hashed else None,
            )
            return await user_threads.run(reader, source, settings, compiled.limits)

    def _check_selected_columns(self, settings: BatchSettings) -> None:
        """Reject a selection with which every new or edited row would fail."""
        if settings.columns is None:
            return
        names = filter(None, [*settings.columns, settings.id_column, "goal"])
        task = Task("", dict.fromkeys(filter(settings.reads, names)))
        try:
            self.require_coordinator().compiled.check_parameters(task)
        except NonRetryableError as error:
            raise InvalidConfig(
                "columns must include every input that a prompt or a check names, got "
                f"{list(settings.columns)!r:.500}. In {error}"
            ) from None


async def read_head(table: BatchTable, *, may_be_new: bool) -> Head:
    """Return the head of a batch, or an empty head without a salt if the batch is new."""
    try:
        return await table.head()
    except BatchNotFound:
        if not may_be_new:
            raise
    return Head(b"", 0.0)


def _use_version(head: Head, version: str) -> None:
    if head.version != version:
        head.version = version
        head.canary_started = 0
        head.canary_marks = b""
