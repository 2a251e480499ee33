"""Commands that decide about runs through the store, wherever they run: approve, deny, answer,
cancel, fork.
"""

from __future__ import annotations

import asyncio
import sys
from pathlib import Path
from typing import TYPE_CHECKING, Literal

import click

from agentraft_ray._cli.options import (
    RunOptions,
    by_option,
    client_of,
    json_option,
    run_options,
    store_options,
)
from agentraft_ray._cli.output import Printer

if TYPE_CHECKING:
    from agentraft_ray._protocol.plan import Plan
    from agentraft_ray.checkpoint.base import RunStore
    from agentraft_ray.client import Client
    from agentraft_ray.cluster._settings import ClusterSettings

__all__ = ["answer", "approve", "cancel", "deny", "fork"]


@click.command()
@click.argument("run_id")
@click.argument("step", required=False)
@click.option(
    "--digest", default="", help="Only if that is still the output that waits (see `show --json`)."
)
@click.option("--note", default="", help="A comment for the log.")
@by_option
@json_option
@store_options
def approve(
    run_id: str,
    step: str | None,
    digest: str,
    note: str,
    by: str,
    printer: Printer,
    place: ClusterSettings,
) -> None:
    """Approve what a run waits for: exactly the output that it shows now, or the start of a step.

    Without STEP the one that waits. A running coordinator resumes the run at once; if there is
    none, use `agentraft resume`.

    \b
    Examples:
      agentraft show memo-17 --outputs
      agentraft approve memo-17 publish --note "checked the figures"
    """
    _decide("approve", run_id, step, digest, note, by, printer, place)


@click.command()
@click.argument("run_id")
@click.argument("step", required=False)
@click.option(
    "--digest", default="", help="Only if that is still the output that waits (see `show --json`)."
)
@click.option("--note", default="", help="What is wrong with it: the hint for the next attempt.")
@by_option
@json_option
@store_options
def deny(
    run_id: str,
    step: str | None,
    digest: str,
    note: str,
    by: str,
    printer: Printer,
    place: ClusterSettings,
) -> None:
    """Refuse what a run waits for: the output is discarded and the step tries again, within its
    retries.

    \b
    Examples:
      agentraft deny memo-17 publish --note "the second figure is from last year"
    """
    _decide("deny", run_id, step, digest, note, by, printer, place)


@click.command()
@click.argument("run_id")
@click.argument("answer", metavar="ANSWER")
@click.option("--question", default="", help="Its id or its text, where the run asks several.")
@by_option
@json_option
@store_options
def answer(
    run_id: str, answer: str, question: str, by: str, printer: Printer, place: ClusterSettings
) -> None:
    """Answer a question of a run, or of a child run that it waits for. The first answer counts.

    A running coordinator resumes the run at once; if there is none, use `agentraft resume`.

    \b
    Examples:
      agentraft show invoice-7
      agentraft answer invoice-7 pay
    """

    async def decide() -> str | None:
        async with client_of(place) as client:
            await client.answer(run_id, answer, question=question, by=by)
            return await _to_resume(client, run_id)

    unattended = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": run_id, "answer": answer})
        return
    printer.line(f"{run_id}: answered")
    if unattended is not None:
        printer.note(
            "a server or cluster that serves its pipeline resumes it; else: agentraft resume "
            f"{unattended}"
        )


@click.command()
@click.argument("run_id")
@by_option
@json_option
@store_options
def cancel(run_id: str, by: str, printer: Printer, place: ClusterSettings) -> None:
    """Cancel a run in any state, wherever it runs. One that has finished stays as it is.

    \b
    Examples:
      agentraft cancel memo-17
    """

    async def decide() -> bool:
        async with client_of(place) as client:
            return await client.cancel(run_id, by=by)

    is_ended = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": run_id, "is_ended": is_ended})
    else:
        printer.line(
            f"{run_id} has ended"
            if is_ended
            else f"{run_id} ends as soon as its coordinator reads the request"
        )


@click.command()
@click.argument("run_id")
@click.option("--step", required=True, help="The first step that is not shared.")
@click.option("--id", "new_id", help="The id of the new run (default: random).")
@click.option(
    "--new-keys",
    is_flag=True,
    help="Give its steps new idempotency keys: their effects outside happen again.",
)
@click.option(
    "--pipeline",
    default="",
    metavar="PIPELINE",
    help="Continue with this one, named as for `run` (default: that of the run).",
)
@click.option(
    "--verifier",
    default="",
    metavar="MODULE:VERIFIER",
    help="What judges the outputs, with --pipeline.",
)
@run_options
@json_option
@store_options
def fork(
    run_id: str,
    step: str,
    new_id: str | None,
    new_keys: bool,
    pipeline: str,
    verifier: str,
    settings: RunOptions,
    printer: Printer,
    place: ClusterSettings,
) -> None:
    """Begin a new run that shares with another one, which stays as it is, all but a step and what
    needs that. `resume` runs it.

    With --pipeline it has the current code and steps; unchanged steps keep their outputs. Its steps
    pass on the same idempotency keys, so that it does not pay twice, unless --new-keys says
    otherwise.

    \b
    Examples:
      agentraft fork memo-17 --step draft --id memo-17b
      agentraft fork memo-17 --step check --pipeline memos:pipeline
      agentraft resume memo-17b
    """
    if not pipeline and (verifier or settings.given):
        raise click.UsageError(
            "--verifier and the settings of runs go with --pipeline; else the fork has those of "
            "its origin"
        )

    async def decide() -> str:
        async with client_of(place) as client:
            plan = (
                await _plan_here(client.store, pipeline, verifier, settings, place)
                if pipeline
                else None
            )
            return await client.fork(run_id, step, new_id=new_id, plan=plan, new_keys=new_keys)

    made = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": made, "forked_from": run_id})
    else:
        printer.line(made)
        printer.note(f"agentraft resume {made} runs it")


async def _plan_here(
    store: RunStore, pipeline: str, verifier: str, settings: RunOptions, place: ClusterSettings
) -> Plan:
    """The plan of a pipeline as its code is now. Record the import path in the store, for processes
    that resume the fork.
    """
    from agentraft_ray._cli.run import work_of  # noqa: PLC0415 - the runtime
    from agentraft_ray.cluster._pipeline_references import keep, load_reference  # noqa: PLC0415

    sys.path.insert(0, str(Path.cwd()))  # a console script does not have it on its path
    work = work_of(pipeline, verifier, settings, place, None)
    found = load_reference(work.pipeline, work.verifier, work.settings)
    await keep(store, found)
    return found.compiled.plan


def _decide(
    kind: Literal["approve", "deny"],
    run_id: str,
    step: str | None,
    digest: str,
    note: str,
    by: str,
    printer: Printer,
    place: ClusterSettings,
) -> None:
    async def decide() -> tuple[str, str | None]:
        async with client_of(place) as client:
            about = step or await _waiting(client, run_id)
            call = client.approve if kind == "approve" else client.deny
            await call(run_id, about, by=by, note=note, digest=digest)
            return about, await _to_resume(client, run_id)

    about, unattended = asyncio.run(decide())
    if printer.as_json:
        printer.document({"run_id": run_id, "step": about, "decision": kind})
        return
    printer.line(f"{run_id}: {about} {'approved' if kind == 'approve' else 'denied'}")
    if unattended is not None:
        printer.note(
            "a server or cluster that serves its pipeline resumes it; else: agentraft resume "
            f"{unattended}"
        )


async def _to_resume(client: Client, run_id: str) -> str | None:
    """Return the run to resume so that `run_id` continues, or None if a coordinator is driving it."""
    root = [run_id, *await client.ancestors(run_id)][-1]
    return None if (await client.view(root, steps_count=0)).owner_alive else root


async def _waiting(client: Client, run_id: str) -> str:
    view = await client.view(run_id, steps_count=0)
    steps = [wait.step for wait in view.waits if wait.about != "question"]
    if len(steps) == 1:
        return steps[0]
    if steps:
        raise click.UsageError(
            f"run {run_id} waits for several decisions: {', '.join(steps)}; name a STEP"
        )
    children = dict.fromkeys(wait.run_id for wait in view.child_waits if wait.about != "question")
    if children:
        raise click.UsageError(
            f"run {run_id} waits for decisions in its child runs. Pass one of their ids instead: "
            f"{', '.join(children)}"
        )
    more = (
        f", but for an answer: agentraft answer {run_id} ANSWER"
        if view.waits or view.child_waits
        else ""
    )
    raise click.UsageError(f"run {run_id} waits for no decision{more}")
