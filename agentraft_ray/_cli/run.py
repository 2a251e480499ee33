"""The commands that execute runs, in this process or on a cluster: run, resume and retry."""

from __future__ import annotations

import asyncio
import json
import os
from collections.abc import Callable, Sequence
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
    APPROVAL,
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
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._values.codec import output_as_json
from agentraft_ray._values.instances import json_value
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.pipeline import Task
from agentraft_ray.result import RunResult

if TYPE_CHECKING:
    from agentraft_ray._cli.local_runs import RetryOptions
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray._worker.compiled_pipeline import RunSettings
    from agentraft_ray.cluster import Cluster
    from agentraft_ray.events import Event

__all__ = ["cluster_of", "resolve_invocation", "resume", "retry", "run"]


@click.command()
@click.argument("pipeline", metavar="PIPELINE")
@click.option("--goal", help="The goal of the task.")
@click.option(
    "--input",
    "inputs",
    multiple=True,
    metavar="NAME=VALUE",
    help="An input of the task. VALUE is parsed as JSON if possible. May be repeated.",
)
@click.option(
    "--id",
    "run_id",
    help=(
        "The id of the run. Repeating the command with the same id resumes the run, or returns "
        "its stored result."
    ),
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="The verifier (default: the default of `wrap`).",
)
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Run on Ray (default if RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Do not show events during the run.")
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
    deployment: ClusterSettings,
) -> int:
    """Run a pipeline on one task.

    PIPELINE is an import path (module:variable) or a name under [serve.pipelines] in
    agentraft.toml. In both cases, the verifier and settings in that file apply.

    The run is stored from its first step, so `ls`, `show` and `tail` can see it, and `resume`
    continues it after a crash or Ctrl-C. To run a file of tasks, use `agentraft batch run`.

    \b
    Examples:
      agentraft run memo --goal "Write the Q3 board memo" --input quarter=3
      agentraft run pipeline:pipeline --goal g --budget tokens=50000
      agentraft run pipeline:pipeline --goal g --cluster --json | jq .output
    """  # noqa: D301
    if goal is None:
        raise click.UsageError(
            "--goal is required. For a file of tasks, use `agentraft batch run`."
        )
    add_project_to_path()
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    work = resolve_invocation(
        pipeline, verifier, settings, deployment, None if quiet or printer.as_json else _print_event
    )
    results, interrupted = _execute(work, [_task(goal, inputs, run_id)], on_cluster=on_cluster)
    return _report(printer, results, is_single=True, interrupted=interrupted)


@click.command()
@click.argument("run_ids", nargs=-1, required=True)
@click.option(
    "--pipeline",
    default="",
    metavar="MODULE:PIPELINE",
    help="The import path of the pipeline, if the store has not recorded it.",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="The verifier. Requires --pipeline.",
)
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Resume on Ray (default if RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Do not show events during the run.")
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
    deployment: ClusterSettings,
) -> int:
    """Resume runs after a crash, an approval, a breaker's cooldown or a fork.

    Committed steps do not run again. The store records the import path and the settings of each
    run's pipeline.

    \b
    Examples:
      agentraft resume memo-17
      agentraft resume memo-17 memo-18 --json
      agentraft resume old-run --pipeline pipeline:pipeline
    """  # noqa: D301
    if not pipeline and (verifier or settings.given):
        raise click.UsageError(
            "--verifier and run settings require --pipeline. Without it, a run keeps the settings "
            "that it started with."
        )
    add_project_to_path()
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    hook = None if quiet or printer.as_json else _print_event
    work = resolve_invocation(pipeline, verifier, settings, deployment, hook)
    results, interrupted = _execute(work, run_ids, on_cluster=on_cluster)
    return _report(printer, results, is_single=len(run_ids) == 1, interrupted=interrupted)


@click.command()
@click.argument("run_id")
@click.option(
    "--pipeline",
    default="",
    metavar="MODULE:PIPELINE",
    help="The import path of the pipeline, if the store has not recorded it.",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="The verifier. Requires --pipeline.",
)
@budget_option
@click.option(
    "--fresh",
    is_flag=True,
    help="Do not replay the failed step's recorded calls. Its effects still do not run again.",
)
@by_option
@click.option(
    "--cluster/--no-cluster",
    default=None,
    help="Retry on Ray (default if RAY_ADDRESS is set) or in this process.",
)
@click.option("--quiet", is_flag=True, help="Do not show events during the run.")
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
    deployment: ClusterSettings,
) -> int:
    """Retry a failed or cancelled run, with the same id and idempotency keys.

    Committed steps do not run again, and the failed step's retry count is reset. Earlier spending
    still counts against the budget. Use --budget to raise it.

    \b
    Examples:
      agentraft retry memo-17
      agentraft retry memo-17 --fresh
      agentraft retry memo-17 --budget tokens=200000
      agentraft retry old-run --pipeline pipeline:pipeline
    """  # noqa: D301
    from agentraft_ray._cli.local_runs import RetryOptions  # noqa: PLC0415 - slow import
    from agentraft_ray.cluster._pipeline_references import budget_of  # noqa: PLC0415

    if verifier and not pipeline:
        raise click.UsageError(
            "--verifier requires --pipeline. Without it, a run keeps the verifier that it started "
            "with."
        )
    add_project_to_path()
    on_cluster = bool(os.environ.get("RAY_ADDRESS")) if cluster is None else cluster
    work = resolve_invocation(
        pipeline,
        verifier,
        RunOptions({}),
        deployment,
        None if quiet or printer.as_json else _print_event,
    )
    work.retry_options = RetryOptions(budget_of(budget), by, fresh)
    results, interrupted = _execute(work, [run_id], on_cluster=on_cluster)
    return _report(printer, results, is_single=True, interrupted=interrupted)


class _Invocation:
    """The pipeline, verifier and settings that a command line selects."""

    def __init__(
        self,
        pipeline: str,
        verifier: str,
        settings: RunSettings,
        deployment: ClusterSettings,
        hook: Callable[[Event], None] | None,
    ) -> None:
        self.pipeline = pipeline
        self.verifier = verifier
        self.settings = settings
        self.deployment = deployment
        self.hook = hook
        self.retry_options: RetryOptions | None = None


def resolve_invocation(
    pipeline: str,
    verifier: str,
    settings: RunOptions,
    deployment: ClusterSettings,
    hook: Callable[[Event], None] | None,
    base: RunSettings | None = None,
) -> _Invocation:
    """Resolve a pipeline's import path or configured name, with its verifier and settings.

    An import path that appears exactly once under [serve.pipelines] uses that entry's verifier and
    settings, unless `verifier` is given. `base` supplies the settings that neither the options nor
    the file set.

    Raises:
        InvalidConfig: `pipeline` is neither an import path nor a configured name.
    """
    from agentraft_ray._settings import load_settings  # noqa: PLC0415
    from agentraft_ray._worker.compiled_pipeline import RunSettings  # noqa: PLC0415
    from agentraft_ray.serve.settings import ServeSettings  # noqa: PLC0415 - slow import

    known = load_settings(ServeSettings).pipelines if pipeline else {}
    found = (
        [known[pipeline]]
        if pipeline in known
        else [entry for entry in known.values() if entry.path == pipeline and not verifier]
    )
    if len(found) == 1:
        [named] = found
        return _Invocation(
            named.path,
            verifier or named.verifier,
            settings.over(named.run_settings(base)),
            deployment,
            hook,
        )
    if ":" in pipeline or not pipeline:
        return _Invocation(
            pipeline, verifier, settings.over(base or RunSettings()), deployment, hook
        )
    names = ", ".join(sorted(known)) or "none"
    raise InvalidConfig(
        "PIPELINE must be module:variable or a name under [serve.pipelines] in agentraft.toml, "
        f"got {pipeline!r}. Configured names: {names}"
    )


def _execute(
    work: _Invocation, items: Sequence[Task | str], *, on_cluster: bool
) -> tuple[list[RunResult], bool]:
    """Run tasks or resume run ids.

    Return the results in order of completion, and whether the command was interrupted.
    """
    with only_results_on_stdout():
        return _on_cluster(work, items) if on_cluster else asyncio.run(_in_process(work, items))


async def _in_process(
    work: _Invocation, items: Sequence[Task | str]
) -> tuple[list[RunResult], bool]:
    from agentraft_ray._cli.local_runs import LocalDriver  # noqa: PLC0415 - slow import

    async with LocalDriver(work.deployment, work.settings, work.hook) as driver:
        if work.pipeline:  # An invalid pipeline would fail every run, so report it first.
            await driver.named(work.pipeline, work.verifier)
        if len(items) == 1:
            return [
                await driver.drive(items[0], work.pipeline, work.verifier, work.retry_options)
            ], driver.is_interrupted
        results = await driver.drive_all(items, work.pipeline, work.verifier)
        return results, driver.is_interrupted


def cluster_of(deployment: ClusterSettings) -> Cluster:
    """Connect to the configured deployment, or launch it."""
    from agentraft_ray._cli.cluster import use_local_ray  # noqa: PLC0415

    deployment = use_local_ray(deployment)
    from agentraft_ray.cluster import Cluster  # noqa: PLC0415 - slow import

    return Cluster.auto(
        **{
            name: value
            for name in deployment.model_fields_set
            if (value := getattr(deployment, name)) is not None
        }
    )


def _on_cluster(work: _Invocation, items: Sequence[Task | str]) -> tuple[list[RunResult], bool]:
    from agentraft_ray._engine.window import refused  # noqa: PLC0415

    results: list[RunResult] = []
    with cluster_of(work.deployment) as cluster:
        try:
            named = (
                cluster.coordinator(work.pipeline, work.verifier or None, work.settings, work.hook)
                if work.pipeline
                else None
            )
            if named is not None and isinstance(items[0], Task):
                return [named.run_sync(items[0])], False
            for run_id in map(str, items):
                try:
                    coordinator = named or cluster.coordinator_of(run_id)
                    retry_options = work.retry_options
                    call = (
                        coordinator.resume(run_id)
                        if retry_options is None
                        else coordinator.retry(run_id, **retry_options._asdict())
                    )
                    results.append(cluster.background.run(call))
                except AgentRaftError as error:
                    if len(items) == 1:
                        raise
                    results.append(refused(run_id, error))
        except KeyboardInterrupt:
            return results, True
    return results, False


def _task(goal: str, inputs: Sequence[str], run_id: str | None) -> Task:
    values = {name: _value(text) for name, text in map(pair, inputs)}
    return Task(goal, values, run_id) if run_id is not None else Task(goal, values)


def _value(text: str) -> Any:
    try:
        return json.loads(text)
    except json.JSONDecodeError:
        return text


def _print_event(event: Event) -> None:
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
                ("run", "status", "reason"),
                [(other.run_id, other.status, abbreviated(other.error or "")) for other in rest],
            )
        if any(exit_of(result) == APPROVAL for result in rest):
            printer.note("To continue: agentraft review; then repeat this command.")
    if interrupted:
        suspended = [result.run_id for result in results if not result.success]
        printer.note(
            f"interrupted; resume with: agentraft resume {' '.join(suspended[:5])}"
            if suspended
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
        "cost": result.cost,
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
        printer.note(f"To retry from the failed step: agentraft retry {result.run_id}")
    name = result.run_id
    for kind in sorted({wait.cause or wait.kind for wait in result.waits}):
        if kind == "approval":
            printer.note(
                f"to resume: agentraft show {name} --outputs; agentraft approve {name}; agentraft "
                f"resume {name}"
            )
        elif kind in ("rejected", "disagreement"):
            printer.note(f"to resume: agentraft review; agentraft resume {name}")
        elif kind == "entity":
            printer.note(
                "to resume: answer the other run's question, or check its effect and use agentraft "
                f"release {name}; agentraft resume {name}"
            )
        elif kind == "answer":
            printer.note(
                f"to resume: agentraft show {name}; agentraft answer {name} ANSWER; agentraft "
                f"resume {name}"
            )
