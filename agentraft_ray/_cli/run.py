"""The commands that execute runs, in this process or on a cluster: run, resume and retry.

`resume` and `retry` also continue runs that a script has started with `wrap`, if the pipeline, and
the verifier if one was passed, are variables of an importable module. Otherwise they need
`--pipeline` and `--verifier`.
"""

import contextlib
import json
import signal
from collections.abc import Callable, Coroutine, Mapping, Sequence
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._cli.basics import APPROVAL, FAILED, INTERRUPTED
from agentraft_ray._cli.coordinators import (
    as_ctrl_c,
    check_recorded_pipeline,
    connect_or_launch,
    in_process,
    resolve_pipeline,
)
from agentraft_ray._cli.folders import (
    apply_option,
    apply_result,
    capture_folders,
    folder_option,
    print_changes,
    suggest_folders,
)
from agentraft_ray._cli.options import (
    RunOptions,
    by_option,
    cluster_option,
    discard_option,
    fresh_option,
    json_option,
    pair,
    pipeline_option,
    quiet_option,
    run_options,
    store_options,
    store_suffix,
    undone_option,
    verifier_option,
    with_client,
)
from agentraft_ray._cli.output import (
    Printer,
    clean,
    describe_action,
    describe_block,
    echo,
    exit_code,
    only_results_on_stdout,
    worst,
)
from agentraft_ray._cli.show import event_line
from agentraft_ray._core.engine.window import refusal_result
from agentraft_ray._core.log.inherited_decisions import Discard
from agentraft_ray._core.protocol.data.waits import abbreviate
from agentraft_ray._folders.value import Folder
from agentraft_ray._result import RunResult
from agentraft_ray._util.display import format_count
from agentraft_ray._util.identity import check_run_id
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._values.codec import output_as_json
from agentraft_ray._values.instances import json_value
from agentraft_ray.cluster._pipeline_references import build_budget, keep, load_pipeline
from agentraft_ray.errors import AgentRaftError
from agentraft_ray.pipeline import Task

if TYPE_CHECKING:
    from agentraft_ray._core.compiler.compiled_pipeline import CompiledPipeline
    from agentraft_ray._core.engine.definitions import Definition
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client
    from agentraft_ray.coordinator import Coordinator
    from agentraft_ray.events import Event


_DECISIONS = {
    "approval": "agentraft show {0} --outputs; agentraft review {0} accept",
    "rejected": "agentraft review",
    "disagreement": "agentraft review",
    "entity": "answer the other run's question, or check its effect and use agentraft review {0} "
    "release",
    "answer": "agentraft show {0}; agentraft review {0} answer ANSWER",
}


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
@folder_option
@apply_option
@click.option(
    "--id",
    "run_id",
    help=(
        "The id of the run. Repeating the command with the same id resumes the run, or returns "
        "its stored result."
    ),
)
@verifier_option
@cluster_option
@quiet_option
@run_options
@json_option
@store_options
def run(
    pipeline: str,
    goal: str | None,
    inputs: tuple[str, ...],
    folders: tuple[str, ...],
    apply_to: Path | None,
    run_id: str | None,
    verifier: str,
    on_cluster: bool,
    quiet: bool,
    settings: RunOptions,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Run a pipeline on one task.

    PIPELINE is an import path (module:variable) or a name under [serve.pipelines] in
    agentraft.toml. In both cases, the verifier and settings in that file apply.

    The run is stored from its first step, so `show` can see it, and `resume`
    continues it after a crash or Ctrl-C. To run a file of tasks, use `agentraft batch run`.

    \b
    Examples:
      agentraft run memo --goal "Write the Q3 board memo" --input quarter=3
      agentraft run repair --goal "Repair add()" --folder repo=./shop --apply ./shop
      agentraft run pipeline:pipeline --goal g --budget tokens=50000
      agentraft run pipeline:pipeline --goal g --cluster --json | jq .output
    """  # noqa: D301
    if goal is None:
        raise click.UsageError(
            "--goal is required. For a file of tasks, use `agentraft batch run`."
        )
    add_project_to_path()
    task = _task(goal, inputs, folders, run_id)
    code = _execute(
        printer,
        deployment,
        resolve_pipeline(pipeline, verifier, settings),
        [task.id],
        lambda coordinator, _: coordinator.run(task),
        apply_to=apply_to,
        on_cluster=on_cluster,
        quiet=quiet,
    )
    if code == FAILED and not folders:
        suggest_folders(printer, task.inputs)
    return code


@click.command()
@click.argument("run_ids", nargs=-1, required=True)
@apply_option
@pipeline_option
@verifier_option
@cluster_option
@quiet_option
@run_options
@json_option
@store_options
def resume(
    run_ids: tuple[str, ...],
    apply_to: Path | None,
    pipeline: str,
    verifier: str,
    on_cluster: bool,
    quiet: bool,
    settings: RunOptions,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Resume runs after a crash, a decision or a breaker's cooldown.

    Committed steps do not run again. The store records the import path and the settings of each
    run's pipeline.

    \b
    Examples:
      agentraft resume memo-17
      agentraft resume memo-17 memo-18 --json
      agentraft resume fix-7 --apply ./shop
      agentraft resume old-run --pipeline pipeline:pipeline
    """  # noqa: D301
    if apply_to is not None and len(run_ids) > 1:
        raise click.UsageError("--apply needs a single run.")
    _require_pipeline(pipeline, verifier, settings.given)
    add_project_to_path()
    return _execute(
        printer,
        deployment,
        resolve_pipeline(pipeline, verifier, settings),
        run_ids,
        lambda coordinator, run_id: coordinator.resume(run_id),
        apply_to=apply_to,
        on_cluster=on_cluster,
        quiet=quiet,
    )


@click.command()
@click.argument("run_id")
@click.option("--step", help="Start a copy of the run that repeats this step and its dependents.")
@click.option("--id", "new_id", help="The id of the copy (default: random).")
@click.option(
    "--new-keys",
    is_flag=True,
    help="Give the copy new idempotency keys, so that external effects happen again.",
)
@fresh_option
@discard_option
@undone_option
@pipeline_option
@verifier_option
@by_option
@cluster_option
@quiet_option
@run_options
@json_option
@store_options
def retry(
    run_id: str,
    step: str | None,
    new_id: str | None,
    new_keys: bool,
    fresh: bool,
    discard: Discard,
    undone: tuple[str, ...],
    pipeline: str,
    verifier: str,
    by: str,
    on_cluster: bool,
    quiet: bool,
    settings: RunOptions,
    printer: Printer,
    deployment: ClusterSettings,
) -> int:
    """Retry a failed or cancelled run, or repeat any run from a step.

    Committed steps do not run again, and the failed step's retry count is reset. Earlier spending
    still counts against the budget. Use --budget to raise it.

    With --step, the original run is unchanged, and a copy (a fork) runs. With --pipeline, the copy
    uses the current code, and unchanged steps keep their outputs. In both cases, steps keep their
    idempotency keys unless you pass --new-keys, so a payment is not made twice.

    \b
    Examples:
      agentraft retry memo-17
      agentraft retry memo-17 --budget tokens=200000
      agentraft retry memo-17 --step draft --id memo-17b
      agentraft retry invoice-7 --step read --undone pay
      agentraft retry memo-17 --step check --pipeline memos:pipeline
    """  # noqa: D301
    is_fork = step is not None
    if (is_fork and fresh) or (not is_fork and (new_id or new_keys)):
        raise click.UsageError("--id and --new-keys require --step, and --fresh excludes it.")
    given = dict(settings.given)
    # The budget of a retry belongs to the run, and not to its pipeline.
    budget = build_budget(given.pop("budget", {})) if step is None else None
    _require_pipeline(pipeline, verifier, given)
    add_project_to_path()
    definition = resolve_pipeline(pipeline, verifier, RunOptions(given))

    async def fork(client: Client, step: str) -> str:
        if pipeline:
            found = await _load_and_record(client, definition)
        else:  # A copy that cannot run would stay open forever.
            found = await check_recorded_pipeline(client, check_run_id(run_id))
        return await client.fork(
            run_id,
            step,
            new_id=new_id,
            plan=found.plan if pipeline else None,
            code=found.code_marks,
            new_keys=new_keys,
            discard=discard,
            undone=undone,
            by=by,
        )

    async def start(coordinator: Coordinator, started: str) -> RunResult:
        if step is not None:
            return await coordinator.resume(started)
        return await coordinator.retry(
            started, budget=budget, by=by, fresh=fresh, discard=discard, undone=undone
        )

    started = run_id
    if step is not None:
        with only_results_on_stdout():
            started = with_client(deployment, lambda client: fork(client, step))
        printer.note(f"{started} is a copy of {run_id}")
    return _execute(
        printer, deployment, definition, [started], start, on_cluster=on_cluster, quiet=quiet
    )


def _require_pipeline(pipeline: str, verifier: str, settings: Mapping[str, Any]) -> None:
    if not pipeline and (verifier or settings):
        raise click.UsageError(
            "--verifier and run settings require --pipeline. Without it, a run keeps the settings "
            "that it started with."
        )


async def _load_and_record(client: Client, definition: Definition) -> CompiledPipeline:
    """Load a pipeline's current code, and record its import path in the store."""
    found = load_pipeline(definition.pipeline, definition.verifier, definition.settings)
    await keep(client.store, found)
    return found


def _execute(
    printer: Printer,
    deployment: ClusterSettings,
    definition: Definition,
    run_ids: Sequence[str],
    start: Callable[[Coordinator, str], Coroutine[Any, Any, RunResult]],
    *,
    on_cluster: bool,
    quiet: bool,
    apply_to: Path | None = None,
) -> int:
    """Call `start` for one run after another, print the results, and return the exit code.

    If `definition` has no pipeline, each run uses the pipeline that the store has recorded.
    """
    hook = None if quiet or printer.as_json else _print_event
    results = list[RunResult]()
    interrupted = False
    with (
        only_results_on_stdout(),
        as_ctrl_c(signal.SIGINT),  # A background job starts with this signal ignored.
        as_ctrl_c(signal.SIGTERM),
        connect_or_launch(deployment) if on_cluster else in_process(deployment, hook) as host,
    ):
        # An invalid pipeline would fail every run, so report it first.
        named = (
            host.coordinator(
                definition.pipeline, definition.verifier or None, definition.settings, hook
            )
            if definition.pipeline
            else None
        )
        for run_id in run_ids:
            coordinator = named
            try:
                coordinator = named or host.coordinator_of(check_run_id(run_id))
                results.append(coordinator.connection.block_on(start(coordinator, run_id)))
            except AgentRaftError as error:
                if len(run_ids) == 1:
                    raise
                results.append(refusal_result(run_id, error))
            except KeyboardInterrupt:
                interrupted = True
                if coordinator is not None:
                    with contextlib.suppress(AgentRaftError):  # The run may not exist yet.
                        results.append(coordinator.connection.block_on(coordinator.result(run_id)))
                break
    code = _report(printer, results, is_single=len(run_ids) == 1, interrupted=interrupted)
    if apply_to is None or interrupted:
        return code
    return worst([code, apply_result(printer, results[0], apply_to)])


def _task(goal: str, inputs: Sequence[str], folders: Sequence[str], run_id: str | None) -> Task:
    values = {name: _value(text) for name, text in map(pair, inputs)}
    values |= capture_folders(folders, list(values))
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
        if is_single:
            printer.document(documents[0] if documents else {})
        else:
            printer.document({"runs": documents})
    elif is_single:
        for result in results:
            _print_result(printer, result)
    else:
        succeeded, waiting = (
            sum(result.status == status for result in results)
            for status in ("succeeded", "waiting")
        )
        printer.line(
            f"{format_count(len(results), 'run')}, {succeeded} succeeded"
            + (f", {waiting} waiting" if waiting else "")
        )
        rest = [result for result in results if not result.success]
        if rest:
            printer.table(
                ("run", "status", "reason"),
                [(other.run_id, other.status, abbreviate(other.error or "")) for other in rest],
            )
        if any(exit_code(result) == APPROVAL for result in rest):
            printer.note("To continue: agentraft review; then repeat this command.")
    if interrupted:
        suspended = [result.run_id for result in results if not result.success]
        printer.note(
            f"interrupted; resume with: agentraft resume {' '.join(suspended[:5])}"
            if suspended
            else "interrupted; repeat the command to resume"
        )
        return INTERRUPTED
    return worst(map(exit_code, results))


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
    if result.success and isinstance(result.output, Folder):
        print_changes(result.output, result.run_id)
        if result.output.description:
            printer.note(result.output.description)
    elif result.success:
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
        f"{format_count(result.rollbacks, 'rollback')}, {result.elapsed_ms / 1000:.1f} s"
    )
    name = result.run_id
    store = store_suffix()
    if result.status in ("failed", "cancelled"):
        printer.note(f"To retry from the failed step: agentraft retry {name}{store}")
    for kind in sorted({wait.cause or wait.kind for wait in result.waits} & _DECISIONS.keys()):
        wait = next(it for it in result.waits if (it.cause or it.kind) == kind)
        waiting = wait.children[-1][0] if wait.children else name
        commands = [*_DECISIONS[kind].format(waiting).split("; "), f"agentraft resume {name}"]
        printer.note("to resume: " + "; ".join(command + store for command in commands))
