"""The review commands: approve, deny, answer, cancel and fork.

They work through the store, so they reach a run in any process.
"""

from __future__ import annotations

import asyncio
import json
from dataclasses import replace
from functools import partial
from typing import TYPE_CHECKING, Literal

import click

from agentraft_ray._cli.options import (
    RunOptions,
    by_option,
    client_of,
    json_option,
    overrule_option,
    run_options,
    store_options,
)
from agentraft_ray._cli.output import Printer
from agentraft_ray._util.import_paths import add_project_to_path
from agentraft_ray._values.instances import json_value

if TYPE_CHECKING:
    from agentraft_ray._protocol.plan import Plan
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.checkpoint.base import RunStore
    from agentraft_ray.client import CandidateView, Client

__all__ = ["answer", "approve", "cancel", "deny", "fork", "pick", "release"]

_wait_id_option = click.option(
    "--wait-id", default="", help="Decide only this wait (see `show`), and no later one."
)


@click.command()
@click.argument("run_id")
@click.argument("step", required=False)
@_wait_id_option
@overrule_option
@click.option("--note", default="", help="A comment to record in the log.")
@by_option
@json_option
@store_options
def approve(
    run_id: str,
    step: str | None,
    wait_id: str,
    overrule: bool,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Approve the output, or the start of a step, that a run is waiting on.

    STEP may be omitted if only one step is waiting. A running coordinator resumes the run
    immediately. If none is running, use `agentraft resume`.

    \b
    Examples:
      agentraft show memo-17 --outputs
      agentraft approve memo-17 publish --note "checked the numbers"
    """  # noqa: D301
    _decide("approve", run_id, step, wait_id, note, by, printer, deployment, overrule)


@click.command()
@click.argument("run_id")
@click.argument("step", required=False)
@_wait_id_option
@click.option("--note", default="", help="The reason, which the next attempt receives as its hint.")
@by_option
@json_option
@store_options
def deny(
    run_id: str,
    step: str | None,
    wait_id: str,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Deny the approval that a run is waiting for.

    The output is discarded, and the step runs again if it has retries left.

    \b
    Examples:
      agentraft deny memo-17 publish --note "the second number is from last year"
    """  # noqa: D301
    _decide("deny", run_id, step, wait_id, note, by, printer, deployment)


@click.command()
@click.argument("run_id")
@click.argument("candidate", required=False)
@click.option("--step", help="The step, if several are waiting.")
@_wait_id_option
@click.option("--note", default="", help="A comment to record in the log.")
@by_option
@json_option
@store_options
def pick(
    run_id: str,
    candidate: str | None,
    step: str | None,
    wait_id: str,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """List the candidates of a vote that waits for review, or pick one by its id.

    The picked output is verified before it is committed. A running coordinator resumes the run
    immediately. If none is running, use `agentraft resume`.

    \b
    Examples:
      agentraft pick query-7
      agentraft pick query-7 3fa1c09be27d
    """  # noqa: D301

    async def decide() -> None:
        async with client_of(deployment) as client:
            about = step or await _waiting_step(client, run_id)
            if candidate is None:
                _print_candidates(printer, run_id, about, await client.candidates(run_id, about))
                return
            await client.pick(run_id, about, candidate, by=by, note=note, wait_id=wait_id)
            _report(
                printer,
                run_id,
                "picked",
                {"candidate": candidate},
                await client.next_step(run_id),
            )

    asyncio.run(decide())


def _print_candidates(printer: Printer, run_id: str, step: str, found: list[CandidateView]) -> None:
    found = [replace(item, output=json_value(item.output)) for item in found]
    if printer.as_json:
        printer.document({"run_id": run_id, "step": step, "candidates": found})
        return
    for item in found:
        remarks = [", ".join(item.voters), "" if item.is_usable else "unusable", item.finding]
        printer.line(f"{item.id}  {'; '.join(filter(None, remarks))}")
        output = item.output
        text = output if isinstance(output, str) else json.dumps(output, ensure_ascii=False)
        for line in text.splitlines():
            printer.line(f"  | {line}")
    printer.note(f"to pick one: agentraft pick {run_id} ID")


@click.command()
@click.argument("run_id")
@click.argument("answer", metavar="ANSWER")
@click.option(
    "--question", default="", help="The id or text of the question, if the run has several."
)
@by_option
@json_option
@store_options
def answer(
    run_id: str, answer: str, question: str, by: str, printer: Printer, deployment: ClusterSettings
) -> None:
    """Answer a question from a run or from one of its child runs.

    Only the first answer counts. A running coordinator resumes the run immediately. If none is
    running, use `agentraft resume`.

    \b
    Examples:
      agentraft show invoice-7
      agentraft answer invoice-7 pay
    """  # noqa: D301

    async def decide() -> str:
        async with client_of(deployment) as client:
            await client.answer(run_id, answer, question=question, by=by)
            return await client.next_step(run_id)

    _report(printer, run_id, "answered", {"answer": answer}, asyncio.run(decide()))


@click.command()
@click.argument("run_id")
@by_option
@json_option
@store_options
def release(run_id: str, by: str, printer: Printer, deployment: ClusterSettings) -> None:
    """Release the entity that a run is waiting for because of another run's unknown effect.

    First check that the outside service shows the effect's final state. All runs that wait for the
    entity then check their rules and continue.

    \b
    Examples:
      agentraft show ticket-2
      agentraft release ticket-2
    """  # noqa: D301

    async def decide() -> str:
        async with client_of(deployment) as client:
            await client.release(run_id, by=by)
            return await client.next_step(run_id)

    _report(printer, run_id, "released", {"is_released": True}, asyncio.run(decide()))


def _report(
    printer: Printer, run_id: str, text: str, fields: dict[str, object], next_step: str
) -> None:
    if printer.as_json:
        printer.document({"run_id": run_id, **fields})
        return
    printer.line(f"{run_id}: {text}")
    if next_step:
        printer.note(next_step)


@click.command()
@click.argument("run_id")
@by_option
@json_option
@store_options
def cancel(run_id: str, by: str, printer: Printer, deployment: ClusterSettings) -> None:
    """Cancel a run, in whichever process it is running. A finished run is left unchanged.

    \b
    Examples:
      agentraft cancel memo-17
    """  # noqa: D301

    async def decide() -> bool:
        async with client_of(deployment) as client:
            return await client.cancel(run_id, by=by)

    is_ended = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": run_id, "is_ended": is_ended})
    else:
        printer.line(
            f"{run_id} has ended"
            if is_ended
            else f"{run_id} will be cancelled as soon as its coordinator reads the request"
        )


@click.command()
@click.argument("run_id")
@click.option("--step", required=True, help="The first step to run again.")
@click.option("--id", "new_id", help="The id of the new run (default: random).")
@click.option(
    "--new-keys",
    is_flag=True,
    help="Use new idempotency keys, so that external effects happen again.",
)
@click.option(
    "--pipeline",
    default="",
    metavar="PIPELINE",
    help="The pipeline of the new run, as for `run` (default: the original pipeline).",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="The verifier. Requires --pipeline.",
)
@by_option
@run_options
@json_option
@store_options
def fork(
    run_id: str,
    step: str,
    new_id: str | None,
    new_keys: bool,
    by: str,
    pipeline: str,
    verifier: str,
    settings: RunOptions,
    printer: Printer,
    deployment: ClusterSettings,
) -> None:
    """Create a copy of a run that repeats one step and the steps that depend on it.

    The original run is unchanged. Start the new run with `agentraft resume`.

    With --pipeline, the new run uses the current code, and unchanged steps keep their outputs.
    Steps keep their idempotency keys unless you pass --new-keys, so a payment is not made twice.

    \b
    Examples:
      agentraft fork memo-17 --step draft --id memo-17b
      agentraft fork memo-17 --step check --pipeline memos:pipeline
      agentraft resume memo-17b
    """  # noqa: D301
    if not pipeline and (verifier or settings.given):
        raise click.UsageError(
            "--verifier and run settings require --pipeline. Without it, the fork keeps the "
            "settings of the original run."
        )

    async def decide() -> str:
        async with client_of(deployment) as client:
            plan = (
                await _current_plan(client.store, pipeline, verifier, settings, deployment)
                if pipeline
                else None
            )
            return await client.fork(
                run_id, step, new_id=new_id, plan=plan, new_keys=new_keys, by=by
            )

    fork_id = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": fork_id, "forked_from": run_id})
    else:
        printer.line(fork_id)
        printer.note(f"To start it: agentraft resume {fork_id}")


async def _current_plan(
    store: RunStore, pipeline: str, verifier: str, settings: RunOptions, deployment: ClusterSettings
) -> Plan:
    """Return the plan of a pipeline's current code.

    Also record the pipeline's import path in the store, for the processes that resume the fork.
    """
    from agentraft_ray._cli.run import resolve_invocation  # noqa: PLC0415 - slow import
    from agentraft_ray.cluster._pipeline_references import keep, load_reference  # noqa: PLC0415

    add_project_to_path()
    work = resolve_invocation(pipeline, verifier, settings, deployment, None)
    found = load_reference(work.pipeline, work.verifier, work.settings)
    await keep(store, found)
    return found.compiled.plan


def _decide(
    kind: Literal["approve", "deny"],
    run_id: str,
    step: str | None,
    wait_id: str,
    note: str,
    by: str,
    printer: Printer,
    deployment: ClusterSettings,
    overrule: bool = False,
) -> None:
    async def decide() -> None:
        async with client_of(deployment) as client:
            about = step or await _waiting_step(client, run_id)
            call = partial(client.approve, overrule=overrule) if kind == "approve" else client.deny
            await call(run_id, about, by=by, note=note, wait_id=wait_id)
            text = f"{about} {'approved' if kind == 'approve' else 'denied'}"
            _report(
                printer,
                run_id,
                text,
                {"step": about, "decision": kind},
                await client.next_step(run_id),
            )

    asyncio.run(decide())


async def _waiting_step(client: Client, run_id: str) -> str:
    view = await client.view(run_id, steps_count=0)
    steps = [wait.step for wait in view.waits if wait.about in ("output", "running")]
    if len(steps) == 1:
        return steps[0]
    if steps:
        raise click.UsageError(
            f"run {run_id} is waiting for several approvals: {', '.join(steps)}. Pass one of them "
            "as STEP."
        )
    children = dict.fromkeys(
        wait.run_id for wait in view.child_waits if wait.about in ("output", "running")
    )
    if children:
        raise click.UsageError(
            f"run {run_id} is waiting for approvals in its child runs. Pass one of their ids "
            f"instead: {', '.join(children)}"
        )
    more = (
        f". It is waiting for an answer: agentraft answer {run_id} ANSWER"
        if any(wait.about == "question" for wait in (*view.waits, *view.child_waits))
        else ""
    )
    raise click.UsageError(f"run {run_id} is not waiting for an approval{more}")
