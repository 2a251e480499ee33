"""The execution of a batch from the command line, with its plan, progress and warnings."""

import logging
import signal
from collections import Counter
from collections.abc import Awaitable, Callable, Iterator, Mapping
from contextlib import contextmanager
from functools import partial
from typing import TYPE_CHECKING, Any, TypedDict

import click

from agentraft_ray._cli.basics import INTERRUPTED, OK
from agentraft_ray._cli.batch_definition import keep_prompt, last_definition, last_prompt
from agentraft_ray._cli.batch_status import (
    BatchSummary,
    print_status,
    read_summary,
    status_exit_code,
)
from agentraft_ray._cli.coordinators import (
    as_ctrl_c,
    connect_or_launch,
    in_process,
    resolve_pipeline,
)
from agentraft_ray._cli.options import RunOptions, pair, store_suffix, with_client
from agentraft_ray._cli.output import Printer, file_errors, only_results_on_stdout
from agentraft_ray._cli.prompt_options import PromptJob
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.batch import AsyncBatch, BatchComparison, BatchStatus, Diagnosis
from agentraft_ray.batch._display import progress_text
from agentraft_ray.batch._planning.plan import BatchPlan, Risk
from agentraft_ray.cluster._pipeline_references import build_budget
from agentraft_ray.errors import BatchNotFound, InvalidConfig
from agentraft_ray.pipeline import Pipeline

if TYPE_CHECKING:
    from agentraft_ray._core.compiler.compiled_pipeline import RunSettings
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.coordinator._coordinator import Coordinator


_MAX_SIMILAR_WARNINGS = 3


class Options(TypedDict):
    """The arguments that `run`, `retry` and `fork` share."""

    allow: tuple[Risk, ...]
    on_plan: Callable[[BatchPlan], None]
    progress: Callable[[BatchStatus], None]


class BatchCommandRun:
    """One execution of `run`, `retry`, `experiment` or `diagnose`. See `_execution_options`."""

    def __init__(
        self,
        name: str,
        *,
        prompt: PromptJob | None,
        engine: str | None,
        output: str | None,
        overwrite: bool,
        columns: tuple[str, ...],
        total: tuple[str, ...],
        verifier: str,
        on_cluster: bool,
        quiet: bool,
        dry_run: bool,
        allow: tuple[Risk, ...],
        settings: RunOptions,
        printer: Printer,
        deployment: ClusterSettings,
        **limits: Any,
    ) -> None:
        self._verifier = verifier
        self._settings = settings
        self._prompt = prompt
        self._engine = engine
        self._name = name
        self._output = output
        self._printer = printer
        self._deployment = deployment
        self.allow = allow
        self._is_dry = dry_run
        self._on_cluster = on_cluster
        self._overwrite = overwrite
        self._columns = columns or None
        self._line = None if quiet else ProgressLine()
        self._limits = {**limits, "budget": build_budget(dict(map(pair, total)))}

    def execute(
        self,
        pipeline: str,
        plan: Callable[[AsyncBatch], Awaitable[BatchPlan]],
        start: Callable[[AsyncBatch, Options], Awaitable[BatchStatus]],
        **source: Any,
    ) -> int:
        """Call `start` with the batch, print the result, and return the exit code."""
        add_project_to_path()
        if self._is_dry:
            return self._print_plan(pipeline, plan, source)
        with self._running(pipeline) as coordinator:
            opened = self._open(coordinator, source)
            if self._output is not None:
                coordinator.connection.block_on(
                    opened.check_export(self._output, overwrite=self._overwrite)
                )
            try:
                status, causes, report = coordinator.connection.block_on(self._run(opened, start))
                is_interrupted = False
            except KeyboardInterrupt:
                try:
                    status, causes, report = coordinator.connection.block_on(read_summary(opened))
                    is_interrupted = True
                except BatchNotFound:
                    raise KeyboardInterrupt from None
            if self._prompt is not None:
                client = coordinator.client
                version = coordinator.compiled.version
                coordinator.connection.block_on(
                    keep_prompt(client, self._name, version, self._prompt)
                )
        if self._line is not None:
            self._line.end(progress_text(status), status.done, status.total)
        print_status(self._printer, status, causes, report, with_advice=not is_interrupted)
        if is_interrupted:
            rest = " On a named deployment, rows in progress continue." if self._on_cluster else ""
            self._printer.note(f"Interrupted.{rest} {self._how_to_continue(status, source)}")
            return INTERRUPTED
        if self._output is not None:
            is_written = status.state in ("finished", "waiting")
            self._printer.note(
                f"Wrote {self._output}."
                if is_written
                else f"{self._output} was not written, because rows remain."
            )
        return status_exit_code(status)

    def experiment(
        self, pipeline: str, sample: int, read_only: tuple[str, ...], *, confirm: bool
    ) -> BatchComparison:
        """Run an experiment on the batch, and return its comparison."""
        add_project_to_path()
        with self._running(pipeline) as coordinator:
            try:
                return coordinator.batch(name=self._name).experiment(
                    sample=sample,
                    budget=self._limits["budget"],
                    read_only=read_only,
                    confirm=confirm,
                    progress=self._show_progress,
                )
            finally:
                if self._line is not None:
                    self._line.erase()

    def diagnose(self, pipeline: str, **options: Any) -> Diagnosis:
        """Print the forecast of a diagnosis, and then run it unless this is a dry run."""
        with self._running(pipeline) as coordinator:
            batch = coordinator.batch(name=self._name)
            batch.aio.shows_progress = False
            diagnose = partial(
                batch.diagnose, budget=self._limits["budget"], progress=self._show_progress
            )
            planned = diagnose(dry_run=True, **options)
            if self._is_dry:
                return planned
            self._printer.note(planned.forecast)
            try:
                return diagnose(**options)
            finally:
                if self._line is not None:
                    self._line.erase()

    def _show_progress(self, status: BatchStatus) -> None:
        if self._line is not None:
            self._line.update(progress_text(status), status.done, status.total)

    def _open(self, coordinator: Coordinator, source: Mapping[str, Any]) -> AsyncBatch:
        opened = coordinator.batch(
            name=self._name, columns=self._columns, **source, **self._limits
        ).aio
        opened.shows_progress = self._line is not None
        return opened

    def _print_plan(
        self,
        pipeline: str,
        make: Callable[[AsyncBatch], Awaitable[BatchPlan]],
        source: Mapping[str, Any],
    ) -> int:
        async def read(opened: AsyncBatch) -> BatchPlan:
            if self._output is not None:
                await opened.check_export(self._output, overwrite=self._overwrite)
            return await make(opened)

        with only_results_on_stdout(), file_errors(), self._coordinator(pipeline) as coordinator:
            opened = self._open(coordinator, source)
            plan = coordinator.connection.block_on(read(opened))
        if self._printer.as_json:
            self._printer.document(plan.to_dict())
        else:
            for line in str(plan).splitlines():
                self._printer.line(line)
        return click.UsageError.exit_code if plan.stops else OK

    @contextmanager
    def _running(self, pipeline: str) -> Iterator[Coordinator]:
        """Yield the coordinator of a command that runs rows, and treat SIGTERM like Ctrl-C."""
        with (
            only_results_on_stdout(),
            as_ctrl_c(signal.SIGTERM),
            file_errors(),
            self._warnings(),
            self._coordinator(pipeline) as coordinator,
        ):
            yield coordinator

    @contextmanager
    def _warnings(self) -> Iterator[None]:
        """Limit repeated warnings and tracebacks, unless the user has configured logging."""
        logger = logging.getLogger("agentraft_ray")
        handler = _FirstWarnings(self._printer, self._line)
        if not logger.hasHandlers():
            logger.addHandler(handler)
        try:
            yield
        finally:
            logger.removeHandler(handler)

    def _how_to_continue(self, status: BatchStatus, source: Mapping[str, Any]) -> str:
        if "goal" in source:  # Only `run` has this option.
            return "Repeat the command to continue. Rows that have ended will not run again."
        return (
            "To continue without retrying any row a second time: agentraft batch retry "
            f"{status.name} --status pending{store_suffix()}"
        )

    async def _run(
        self, opened: AsyncBatch, start: Callable[[AsyncBatch, Options], Awaitable[BatchStatus]]
    ) -> BatchSummary:
        def on_plan(plan: BatchPlan) -> None:
            if self._line is not None:
                for line in (plan.summary, *plan.jobs):
                    self._printer.note(line)
                if plan.forecast is not None and plan.forecast.based_on:
                    for line in str(plan.forecast).splitlines():
                        self._printer.note(line)

        options = Options(allow=self.allow, on_plan=on_plan, progress=self._show_progress)
        status = await start(opened, options)
        if self._output is not None and status.state in ("finished", "waiting"):
            if self._line is not None:
                self._line.erase()
            await opened.export(self._output, overwrite=self._overwrite)
        return status, await opened.causes(), await opened.report(refresh=False)

    @contextmanager
    def _coordinator(self, pipeline: str) -> Iterator[Coordinator]:
        path, verifier, settings = self._definition(pipeline)
        with (
            connect_or_launch(self._deployment)
            if self._on_cluster
            else in_process(self._deployment, is_dry=self._is_dry)
        ) as host:
            yield host.coordinator(path, verifier or None, settings, None)

    def _definition(self, pipeline: str) -> tuple[Pipeline | str, str, RunSettings]:
        """Return the pipeline, verifier and settings, by default those that the batch last used."""
        if pipeline and self._prompt:
            raise click.UsageError("Pass either a pipeline or --prompt.")
        try:
            last = with_client(
                self._deployment,
                lambda client: last_definition(client, self._name),
                follows=True,
                needs_data=not (pipeline or self._prompt),
            )
        except BatchNotFound:
            if not pipeline and not self._prompt:
                raise
            last = None
        if not (pipeline or self._prompt):
            self._prompt = with_client(
                self._deployment, lambda client: last_prompt(client, self._name), follows=True
            )
            if self._prompt:
                self._printer.note("Using the stored prompt. After an edit, pass --prompt again.")
                self._prompt = self._prompt.with_engine(self._engine)
        if self._engine is not None and not self._prompt:
            raise click.UsageError("--engine applies only to a prompt. Pass --prompt and --model.")
        if pipeline or self._prompt:
            work = resolve_pipeline(
                pipeline, self._verifier, self._settings, last.settings if last else None
            )
            found = self._prompt.pipeline if self._prompt else work.pipeline
            return found, work.verifier or (last.verifier if last else ""), work.settings
        if last is None or not last.pipeline:
            raise InvalidConfig(
                f"The store has no import path for the pipeline of batch {self._name!r}. Use the "
                "program that defines it: batch.run() continues the batch, and a preceding "
                "batch.retry() or batch.retry(stale=True) repeats rows. Or move the pipeline to a "
                "module of its own, and pass MODULE:PIPELINE (--pipeline for a retry) or --prompt."
            )
        return last.pipeline, self._verifier or last.verifier, self._settings.over(last.settings)


class _FirstWarnings(logging.Handler):
    """A log handler that prints only the first few warnings of each kind, with one traceback.

    It always prints a warning with the attribute `is_periodic`.
    """

    def __init__(self, printer: Printer, line: ProgressLine | None) -> None:
        super().__init__(logging.WARNING)
        self._printer = printer
        self._line = line
        self._counts = Counter[tuple[str, int]]()

    def emit(self, record: logging.LogRecord) -> None:
        kind = (record.pathname, record.lineno)
        if not getattr(record, "is_periodic", False):
            self._counts[kind] += 1
        if (number := self._counts[kind]) > _MAX_SIMILAR_WARNINGS:
            return
        if self._line is not None:
            self._line.erase()
        text = self.format(record) if number == 1 else record.getMessage().partition("\n")[0]
        self._printer.note(
            text
            + (
                " (Similar messages are hidden from now on.)"
                if number == _MAX_SIMILAR_WARNINGS
                else ""
            )
        )
