"""Commands that run pipelines: run and resume, in this process or on a cluster."""

from __future__ import annotations

import asyncio
import json
import os
import sys
from collections.abc import Callable, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.options import (
    RunOptions,
    budget_option,
    by_option,
    json_option,
    pair,
    run_options,
    store_options,
)
from agentraft_ray._cli.output import (
    INTERRUPTED,
    Printer,
    clean,
    count,
    describe_action,
    describe_block,
    echo,
    exit_of,
    only_results_on_stdout,
    worst,
)
from agentraft_ray._cli.show import event_line
from agentraft_ray._protocol.records import abbreviated
from agentraft_ray._values.instances import json_value
from agentraft_ray.checkpoint._codec import output_as_json
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

if TYPE_CHECKING:
    from agentraft_ray._cli.local_runs import RetryOptions
    from agentraft_ray._runtime.compiled_pipeline import RunSettings
    from agentraft_ray.cluster import Cluster
    from agentraft_ray.cluster._settings import ClusterSettings
    from agentraft_ray.events import Event

__all__ = ["cluster_of", "resume", "retry", "run", "work_of"]


@click.command()
@click.argument("pipeline", metavar="PIPELINE")
@click.option("--goal", help="What the run is to do.")
@click.option(
    "--input",
    "inputs",
    multiple=True,
    metavar="NAME=VALUE",
    help="An input of the task: JSON, or else text. May be repeated.",
)
@click.option(
    "--id",
    "run_id",
    help=(
        "The run's id. With your own id it is safe to repeat the command: the run resumes, or "
        "answers from its log."
    ),
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="What judges the outputs (default: as `wrap` finds it).",
)
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Run on Ray (default: where RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Show no events while it runs.")
@run_options
@json_option
@store_options
def run(
    pipeline: str,
    goal: str | None,
    inputs: tuple[str, ...],
    run_id: str | None,
    verifier: str,
    cluster: bool | None,
    quiet: bool,
    settings: RunOptions,
    printer: Printer,
    place: ClusterSettings,
) -> int:
    """Run a pipeline on one task. PIPELINE is its import path, module:variable, or its name under
    [serve.pipelines] in agentraft.toml; either way it has the verifier and the settings that are
    defined there.

    The run is stored from its first step on: `ls`, `show` and `tail` see it, and after a crash or
    Ctrl-C `resume` continues it. To run a file of tasks, use `agentraft batch run`.

    \b
    Examples:
      agentraft run memo --goal "Write the Q3 board memo" --input quarter=3
      agentraft run pipeline:pipeline --goal g --budget tokens=50000
      agentraft run pipeline:pipeline --goal g --cluster --json | jq .output
    """
    if goal is None:
        raise click.UsageError(
            "give the task: --goal TEXT. For a file of tasks, use `agentraft batch run`."
        )
    sys.path.insert(0, str(Path.cwd()))  # a console script does not have it on its path
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    work = work_of(pipeline, verifier, settings, place, None if quiet or printer.as_json else _tell)
    results, interrupted = _carried_out(work, [_task(goal, inputs, run_id)], on_cluster=on_cluster)
    return _report(printer, results, is_single=True, interrupted=interrupted)


@click.command()
@click.argument("run_ids", nargs=-1, required=True)
@click.option(
    "--pipeline",
    default="",
    metavar="MODULE:PIPELINE",
    help="Where its pipeline is, if the store does not know.",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="What judges the outputs, with --pipeline.",
)
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Resume on Ray (default: where RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Show no events while it runs.")
@run_options
@json_option
@store_options
def resume(
    run_ids: tuple[str, ...],
    pipeline: str,
    verifier: str,
    cluster: bool | None,
    quiet: bool,
    settings: RunOptions,
    printer: Printer,
    place: ClusterSettings,
) -> int:
    """Resume runs from their logs: after a crash, an approval, a breaker's cooldown, or as forks.
    What has been committed is not done again. The store remembers where the pipeline of a run is
    imported from, and under which settings it runs.

    \b
    Examples:
      agentraft resume memo-17
      agentraft resume memo-17 memo-18 --json
      agentraft resume old-run --pipeline pipeline:pipeline
    """
    if not pipeline and (verifier or settings.given):
        raise click.UsageError(
            "--verifier and the settings of runs go with --pipeline; else a run keeps those that "
            "it started with"
        )
    sys.path.insert(0, str(Path.cwd()))
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    hook = None if quiet or printer.as_json else _tell
    work = work_of(pipeline, verifier, settings, place, hook)
    results, interrupted = _carried_out(work, run_ids, on_cluster=on_cluster)
    return _report(printer, results, is_single=len(run_ids) == 1, interrupted=interrupted)


@click.command()
@click.argument("run_id")
@click.option(
    "--pipeline",
    default="",
    metavar="MODULE:PIPELINE",
    help="Where its pipeline is, if the store does not know.",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="What judges the outputs, with --pipeline.",
)
@budget_option
@click.option(
    "--fresh",
    is_flag=True,
    help="Replay no recorded call of the failed step. Its effects still do not run again.",
)
@by_option
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Resume on Ray (default: where RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Show no events while it runs.")
@json_option
@store_options
def retry(
    run_id: str,
    pipeline: str,
    verifier: str,
    budget: dict[str, str],
    fresh: bool,
    by: str,
    cluster: bool | None,
    quiet: bool,
    printer: Printer,
    place: ClusterSettings,
) -> int:
    """Try a run again that has failed or was cancelled, under its own id and with its idempotency
    keys. What has been committed is not done again; the step that failed gets fresh retries. What
    the run has spent counts on: --budget raises its limits.

    \b
    Examples:
      agentraft retry memo-17
      agentraft retry memo-17 --fresh
      agentraft retry memo-17 --budget tokens=200000
      agentraft retry old-run --pipeline pipeline:pipeline
    """
    from agentraft_ray._cli.local_runs import RetryOptions  # noqa: PLC0415 - the runtime
    from agentraft_ray.cluster._pipeline_references import budget_of  # noqa: PLC0415

    if verifier and not pipeline:
        raise click.UsageError(
            "--verifier goes with --pipeline; else a run keeps the one that it started with"
        )
    sys.path.insert(0, str(Path.cwd()))
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    work = work_of(
        pipeline, verifier, RunOptions({}), place, None if quiet or printer.as_json else _tell
    )
    work.again = RetryOptions(budget_of(budget), by, fresh)
    results, interrupted = _carried_out(work, [run_id], on_cluster=on_cluster)
    return _report(printer, results, is_single=True, interrupted=interrupted)


class _Work:
    """What a command line asks for, beside the tasks."""

    def __init__(
        self,
        pipeline: str,
        verifier: str,
        settings: RunSettings,
        place: ClusterSettings,
        hook: Callable[[Event], None] | None,
    ) -> None:
        self.pipeline = pipeline
        self.verifier = verifier
        self.settings = settings
        self.place = place
        self.hook = hook
        self.again: RetryOptions | None = None


def work_of(
    pipeline: str,
    verifier: str,
    settings: RunOptions,
    place: ClusterSettings,
    hook: Callable[[Event], None] | None,
    base: RunSettings | None = None,
) -> _Work:
    """A pipeline by its path, or by the name that the settings of a server give it. A path that
    these name once, without a verifier beside it, has theirs. Raises InvalidConfig for a name that
    nothing has.

    `base` has the settings that neither the options nor the file give.
    """
    from agentraft_ray._runtime.compiled_pipeline import RunSettings  # noqa: PLC0415
    from agentraft_ray.cluster._settings import made  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415 - pydantic, which `ls` does without

    known = made(ServeSettings).pipelines if pipeline else {}
    found = (
        [known[pipeline]]
        if pipeline in known
        else [one for one in known.values() if one.path == pipeline and not verifier]
    )
    if len(found) == 1:
        [named] = found
        return _Work(
            named.path,
            verifier or named.verifier,
            settings.over(named.run_settings(base)),
            place,
            hook,
        )
    if ":" in pipeline or not pipeline:
        return _Work(pipeline, verifier, settings.over(base or RunSettings()), place, hook)
    there = ", ".join(sorted(known)) or "none"
    raise InvalidConfig(
        f"{pipeline!r} is neither module:variable nor a name in [serve.pipelines] of "
        f"agentraft.toml; there are: {there}"
    )


def _carried_out(
    work: _Work, wanted: Sequence[Task | str], *, on_cluster: bool
) -> tuple[list[RunResult], bool]:
    """Tasks are run, ids are resumed. The results in the order in which they came, and whether the
    command was interrupted.
    """
    with only_results_on_stdout():
        return _on_cluster(work, wanted) if on_cluster else asyncio.run(_here(work, wanted))


# --- in this process ---


async def _here(work: _Work, wanted: Sequence[Task | str]) -> tuple[list[RunResult], bool]:
    from agentraft_ray._cli.local_runs import LocalDriver  # noqa: PLC0415 - the runtime and the store's client

    async with LocalDriver(work.place, work.settings, work.hook) as driving:
        if work.pipeline:  # what is wrong with it is wrong for every run
            await driving.named(work.pipeline, work.verifier)
        if len(wanted) == 1:
            return [
                await driving.drive(wanted[0], work.pipeline, work.verifier, work.again)
            ], driving.is_interrupted
        results = await driving.drive_all(wanted, work.pipeline, work.verifier)
        return results, driving.is_interrupted


# --- on a cluster ---


def cluster_of(place: ClusterSettings) -> Cluster:
    """Connect to the deployment that the settings name, or launch it."""
    from agentraft_ray._cli.cluster import find_here  # noqa: PLC0415

    find_here(place, place.name)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - Ray, only where it is asked for

    return Cluster.auto(
        **{
            name: value
            for name in place.model_fields_set
            if (value := getattr(place, name)) is not None
        }
    )


def _on_cluster(work: _Work, wanted: Sequence[Task | str]) -> tuple[list[RunResult], bool]:
    from agentraft_ray._runtime.window import refused  # noqa: PLC0415

    results: list[RunResult] = []
    with cluster_of(work.place) as cluster:
        try:
            named = (
                cluster.coordinator(work.pipeline, work.verifier or None, work.settings, work.hook)
                if work.pipeline
                else None
            )
            if named is not None and isinstance(wanted[0], Task):
                return [named.run_sync(wanted[0])], False
            for run_id in map(str, wanted):
                try:
                    coordinator = named or cluster.handle(run_id).handle.coordinator
                    again = work.again
                    call = (
                        coordinator.resume(run_id)
                        if again is None
                        else coordinator.retry(run_id, **again._asdict())
                    )
                    results.append(cluster.background.run(call))
                except AgentRaftError as error:
                    if len(wanted) == 1:
                        raise
                    results.append(refused(run_id, error))
        except KeyboardInterrupt:
            return results, True
    return results, False


# --- what they are made of ---


def _task(goal: str, inputs: Sequence[str], run_id: str | None) -> Task:
    values = {name: _value(text) for name, text in map(pair, inputs)}
    return Task(goal, values, run_id) if run_id is not None else Task(goal, values)


def _value(text: str) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return text


def _tell(event: Event) -> None:
    if event.type.value != "step_verifying":
        echo(clean(event_line(event)), err=True)


def _report(
    printer: Printer, results: Sequence[RunResult], *, is_single: bool, interrupted: bool
) -> int:
    if printer.as_json:
        documents = [_document(result) for result in results]
        printer.document((documents[0] if documents else {}) if is_single else {"runs": documents})
    elif is_single:
        for result in results:
            _print_result(printer, result)
    else:
        succeeded, waiting = (
            sum(result.status == status for result in results)
            for status in ("succeeded", "waiting")
        )
        printer.line(
            f"{count(len(results), 'run')}, {succeeded} succeeded"
            + (f", {waiting} waiting" if waiting else "")
        )
        rest = [result for result in results if not result.success]
        if rest:
            printer.table(
                ("run", "status", "why"),
                [(one.run_id, one.status, abbreviated(one.error or "")) for one in rest],
            )
        if any(wait.kind == "approval" for result in rest for wait in result.waits):
            printer.note(
                "agentraft show RUN --outputs; agentraft approve RUN; then the same command "
                "resumes it"
            )
    if interrupted:
        aside = [result.run_id for result in results if not result.success]
        printer.note(
            f"interrupted; resume with: agentraft resume {' '.join(aside[:5])}"
            if aside
            else "interrupted; repeat the command to resume"
        )
        return INTERRUPTED
    return worst(map(exit_of, results))


def _document(result: RunResult) -> dict[str, Any]:
    return {
        "run_id": result.run_id,
        "status": result.status,
        "output": output_as_json(result.output),
        "error": result.error,
        "waiting_for": result.waiting_for,
        "effects": [json_value(effect.to_dict()) for effect in result.effects],
        "blocked": [json_value(call.to_dict()) for call in result.blocked],
        "verified": f"{result.verified_count}/{result.steps_total}",
        "rollbacks": result.rollbacks,
        "reliability": round(result.reliability, 4),
        "elapsed_ms": round(result.elapsed_ms, 1),
        "cost": {
            "tokens": result.cost.tokens,
            "usd": result.cost.usd,
            "seconds": result.cost.seconds,
        },
    }


def _print_result(printer: Printer, result: RunResult) -> None:
    if result.success:
        output = output_as_json(result.output)
        printer.line(
            output if isinstance(output, str) else json.dumps(output, indent=2, ensure_ascii=False)
        )
    elif result.error:
        printer.note(result.error)
    for effect in result.effects:
        printer.note(f"effect: {describe_action(effect, result.run_id)}")
    for call in result.blocked:
        printer.note(f"blocked: {describe_block(call, result.run_id)}")
    verified = f"{result.verified_count}/{result.steps_total}"
    printer.note(
        f"{result.run_id} {result.status}: verified {verified}, "
        f"{count(result.rollbacks, 'rollback')}, {result.elapsed_ms / 1000:.1f} s"
    )
    if result.status in ("failed", "cancelled"):
        printer.note(f"agentraft retry {result.run_id} tries it again from where it ended")
    name = result.run_id
    for kind in sorted({wait.kind for wait in result.waits}):
        if kind == "approval":
            printer.note(
                f"to resume: agentraft show {name} --outputs; agentraft approve {name}; agentraft "
                f"resume {name}"
            )
        elif kind == "answer":
            printer.note(
                f"to resume: agentraft show {name}; agentraft answer {name} ANSWER; agentraft "
                f"resume {name}"
            )
