"""The `show` command, which lists, shows and follows runs."""

import json
import shlex
from dataclasses import dataclass, field, replace
from datetime import UTC, datetime
from typing import TYPE_CHECKING, Any

import click
import msgspec

from agentraft_ray._cli.folders import print_diff, read_diff
from agentraft_ray._cli.options import applicable_options, json_option, store_options, with_client
from agentraft_ray._cli.output import (
    Printer,
    ago,
    as_json,
    clean,
    describe_action,
    describe_block,
    echo,
    item_id,
)
from agentraft_ray._cli.transcript import highlight_ranges, print_transcript, print_value
from agentraft_ray._core.protocol.data.waits import abbreviate, describe_waits
from agentraft_ray._core.protocol.state.nodes import find_latest_visit, node_key
from agentraft_ray._util.display import format_count, price_text
from agentraft_ray._util.verdicts import join_remarks
from agentraft_ray.client import RunFilter
from agentraft_ray.client._summaries import STATUSES, listed_runs, parse_statuses

if TYPE_CHECKING:
    from agentraft_ray._node_runs import NodeRun
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import (
        Client,
        EntryView,
        OutputView,
        RunSummary,
        RunView,
        Transcript,
        VerdictView,
        WaitView,
    )
    from agentraft_ray.events import Event


_PAGE = 500
_MAX_TRANSCRIPTS = 50
_MARKS = {
    "run_start": "▶",
    "run_claimed": "▶",
    "step_start": "▶",
    "step_verifying": "…",
    "step_committed": "✓",
    "step_failed": "✗",
    "step_rollback": "↺",
    "step_retry": "⟳",
    "step_waiting": "⏸",
    "action_blocked": "⊘",
    "command_taken": "!",
    "run_parked": "⏸",
    "run_reopened": "⟳",
    "breaker_open": "⚠",
    "run_success": "🎉",
    "run_failed": "✗",
}


def _list_runs(
    printer: Printer,
    deployment: ClusterSettings,
    *,
    status: tuple[str, ...],
    pipeline: str,
    text: str,
    limit: int,
    after: str | None,
    is_all: bool,
) -> None:
    wanted = RunFilter(parse_statuses(status), pipeline, text)
    page = with_client(
        deployment,
        lambda client: listed_runs(client.logs, wanted, None if is_all else limit, after),
    )
    if printer.as_json:
        printer.document(page)
        return
    if not page.runs:
        where = _store_location(deployment)
        printer.note(
            f"no matching runs in {where}"
            if status or pipeline or text
            else f"no runs in {where} yet. Start one with `agentraft run`."
        )
        return
    printer.table(
        ("run", "pipeline", "status", "steps", "age", "goal"), [_row(run) for run in page.runs]
    )
    if page.next is not None:
        printer.note(f"For more runs, use --after {page.next} or --all")


@click.command()
@click.argument("run_id", required=False)
@click.option(
    "--log/--no-log",
    default=None,
    help="Show the log, one record per line. --json includes it by default.",
)
@click.option(
    "--outputs",
    is_flag=True,
    help="Show the outputs of the steps, including rejected outputs that were kept.",
)
@click.option(
    "--transcript",
    is_flag=True,
    help="Show the prompts, responses and tool calls of each step's latest attempt.",
)
@click.option("--step", help="Show the transcript of this step, or of a node as STEP/NODE.")
@click.option(
    "--attempt",
    type=click.IntRange(0),
    help="Show the transcript of this attempt, starting at 0. Requires --step.",
)
@click.option(
    "--diff",
    is_flag=True,
    help="Print only the changes of the run's latest Folder, or that of --step, as a patch.",
)
@click.option("--full", is_flag=True, help="Do not shorten long values.")
@click.option("--events", is_flag=True, help="Print the run's events so far.")
@click.option("--follow", "-f", is_flag=True, help="Print the run's events until it ends.")
@click.option(
    "--status",
    multiple=True,
    type=click.Choice(STATUSES),
    help="List only runs with this status. May be repeated.",
)
@click.option("--pipeline", default="", help="List only runs of this pipeline.")
@click.option(
    "--text", default="", help="List only runs with this text in their id, goal or error."
)
@click.option(
    "--limit",
    type=click.IntRange(1, 500),
    default=50,
    show_default=True,
    help="The maximum number of runs to list.",
)
@click.option("--after", help="Continue after this cursor of a list, or after this event.")
@click.option("--all", "is_all", is_flag=True, help="List all runs, ignoring --limit.")
@json_option
@store_options
def show(run_id: str | None, printer: Printer, deployment: ClusterSettings, **options: Any) -> None:
    """List the runs, or show a run's status, input, output, effects and steps.

    The list has unfinished runs and then finished runs, newest first. --events and --follow default
    to the newest run. Ctrl-C stops this command, but not the run.

    \b
    Examples:
      agentraft show --status waiting --pipeline memo
      agentraft show memo-17 --outputs --log
      agentraft show memo-17 --step draft --attempt 0 --full
      agentraft show memo-17 --json | jq .waits
      agentraft show memo-17 --follow
      agentraft show fix-7 --diff > fix.patch
    """  # noqa: D301
    if options["events"] or options["follow"]:
        only = applicable_options(options, ("events", "follow", "after"), "events")
        _print_events(printer, deployment, run_id, follow=only["follow"], after=only["after"])
    elif run_id is None:
        names = ("status", "pipeline", "text", "limit", "after", "is_all")
        _list_runs(printer, deployment, **applicable_options(options, names, "a list of runs"))
    elif options["diff"]:
        step = applicable_options(options, ("diff", "step"), "--diff")["step"]
        diff = with_client(deployment, lambda client: read_diff(client, run_id, step))
        if printer.as_json:
            printer.document({"diff": diff})
        else:
            print_diff(diff, is_exact=True)
    else:
        names = ("log", "outputs", "transcript", "step", "attempt", "full")
        _show_run(printer, deployment, run_id, **applicable_options(options, names, "one run"))


def _show_run(
    printer: Printer,
    deployment: ClusterSettings,
    run_id: str,
    *,
    log: bool | None,
    outputs: bool,
    transcript: bool,
    step: str | None,
    attempt: int | None,
    full: bool,
) -> None:
    if attempt is not None and step is None:
        raise click.UsageError("--attempt requires --step.")
    transcript = transcript or step is not None

    async def read(client: Client) -> _Report:
        report = await _read_report(
            client,
            run_id,
            log=(printer.as_json and not transcript) if log is None else log,
            outputs=outputs,
        )
        if transcript:
            report.transcripts = await _read_transcripts(client, report.view, step, attempt)
        return report

    report = with_client(deployment, read)
    if not printer.as_json:
        _print_report(printer, report, full=full)
        return
    document = msgspec.to_builtins(report.view) | {"output": report.output, "log": report.entries}
    if outputs:
        document |= {"outputs": report.outputs, "rejected": report.rejected}
    if report.transcripts is not None:
        document["transcripts"] = [
            msgspec.to_builtins(entry) | {"output": output} for entry, output in report.transcripts
        ]
    printer.document(document)


@dataclass
class _Report:
    """The data that `agentraft show` prints.

    `is_decided` is True if a human's decision is stored but has not been applied to the run yet.
    """

    view: RunView
    is_decided: bool
    inputs: Any = None
    output: OutputView | None = None
    entries: list[EntryView] = field(default_factory=list)
    outputs: dict[str, OutputView] = field(default_factory=dict)
    rejected: list[OutputView] = field(default_factory=list)
    transcripts: list[tuple[Transcript, OutputView | None]] | None = None


async def _read_report(client: Client, run_id: str, *, log: bool, outputs: bool) -> _Report:
    view = await client.view(run_id, steps_count=_PAGE)
    report = _Report(
        view, bool(view.waits and not view.parent and await client.store.inbox(run_id))
    )
    report.inputs = (
        (await client.output(run_id, position=0)).text if view.inputs is None else view.inputs
    )
    report.output = await _output_at(client, run_id, view.output_position)
    if log:
        report.entries = await _entries(client, run_id)
    if outputs:
        proposed = {wait.step for wait in view.waits if wait.about == "output"}
        names = [
            step.name
            for step in view.steps_shown
            if step.status == "committed" or step.name in proposed
        ]
        report.outputs = {name: await client.output(run_id, name) for name in names}
        reviewed = {wait.run_id for wait in view.child_waits if wait.about == "output"}
        for step in view.steps_shown:
            for node in step.nodes[:_PAGE]:
                if node.status == "committed" or node.run_id in reviewed:
                    name = f"{step.name}/{node.name}"
                    update = await client.output(node.run_id, node_key(node.name))
                    report.outputs[name] = replace(update, step=name)
        report.rejected = await client.rejected(run_id)
    return report


async def _read_transcripts(
    client: Client, view: RunView, step: str | None, attempt: int | None
) -> list[tuple[Transcript, OutputView | None]]:
    places = _list_started(view)
    if step is not None:
        latest = find_latest_visit(step, places)
        places = {step: (view.run_id, step)} if latest is None else {latest: places[latest]}
    if len(places) > _MAX_TRANSCRIPTS:  # Each transcript reads the whole log.
        raise click.UsageError(
            f"--transcript shows at most {_MAX_TRANSCRIPTS} steps, but this run has started more. "
            "Choose one with --step."
        )
    found = []
    for name, (run_id, own_name) in places.items():
        transcript = await client.transcript(run_id, own_name, attempt)
        output = await _output_at(client, run_id, transcript.output_position)
        found.append((replace(transcript, step=name), output))
    return found


def _list_started(view: RunView) -> dict[str, tuple[str, str]]:
    """Return the run and the step in that run for each started step and checked node, by name."""
    places = {}
    for step in view.steps_shown:
        if step.attempts:
            places[step.name] = view.run_id, step.name
        for node in step.nodes:
            places[f"{step.name}/{node.name}"] = node.run_id, node_key(node.name)
    return places


async def _output_at(client: Client, run_id: str, position: int | None) -> OutputView | None:
    return None if position is None else await client.output(run_id, position=position)


def _print_report(printer: Printer, report: _Report, *, full: bool) -> None:
    view = report.view
    _print_summary(printer, view, is_decided=report.is_decided)
    if report.inputs:
        print_value(printer, "input", report.inputs, full=full)
    if report.output is not None:
        print_value(printer, "output", report.output.text, full=full)
        if report.output.diff is not None:
            printer.line(f"          agentraft show {view.run_id} --diff")
    _print_actions(printer, view)
    _print_steps(printer, view)
    for output in (*report.outputs.values(), *report.rejected):
        _print_output(printer, view, output)
    for transcript, shown in report.transcripts or ():
        print_transcript(printer, transcript, shown, full=full)
    if report.entries:
        printer.line()
    for entry in report.entries:
        printer.line(_entry_line(entry))
    if report.transcripts is None and any(step.calls for step in view.steps_shown):
        printer.line(
            f"\nTo see prompts, responses and tool calls: agentraft show {view.run_id} --transcript"
        )


def _print_events(
    printer: Printer,
    deployment: ClusterSettings,
    run_id: str | None,
    *,
    follow: bool,
    after: str | None,
) -> None:
    async def read(client: Client) -> None:
        wanted = run_id or await _newest(client, deployment)
        events = client.follow(wanted, after) if follow else client.events(wanted, after)
        async for event in events:
            if printer.as_json:
                click.echo(as_json(event.to_dict()))
            else:
                printer.line(event_line(event))

    with_client(deployment, read, follows=follow)


def event_line(event: Event) -> str:
    """Format an event as one line of text."""
    kind = event.type.value
    about = event.step_name or event.run_id
    verdict = event.verification
    description = {
        "step_start": "",
        "step_committed": "COMMITTED",
        "step_failed": verdict.error_type.value
        if verdict is not None and not verdict.passed
        else "FAILED",
        "step_rollback": f"rollback → {event.detail}" if event.detail else "rollback",
        "step_retry": f"retry {event.detail}".rstrip(),
        "step_waiting": "waiting",
        "step_call": event.detail,
        "run_parked": f"waiting for {describe_waits([event.detail])}",
        "command_taken": _without_id(event.detail),
        "action_blocked": event.detail,
    }.get(kind, f"{kind} {event.detail}".rstrip())
    more = ""
    if kind in {"step_committed", "step_failed", "step_waiting"}:
        more = (
            join_remarks(verdict.reasoning, verdict.hint) if verdict is not None else event.detail
        )
    return f"{_time(event.at)}  {_MARKS.get(kind, '·')} {about} {description}".rstrip() + (
        f"  {more}" if more else ""
    )


def _without_id(command: str) -> str:
    """Remove the id from a command: ``accept 9f86d081 (x)`` becomes ``accept (x)``."""
    kind, _, rest = command.partition(" ")
    return f"{kind} {rest.partition(' ')[2]}".rstrip()


def _store_location(deployment: ClusterSettings) -> str:
    """Return the store's directory or URL, so that users notice if they are in the wrong one."""
    from agentraft_ray.checkpoint.directories import data_directory  # noqa: PLC0415
    from agentraft_ray.checkpoint.redis._url import redact  # noqa: PLC0415

    return (
        str(data_directory(deployment.directory))
        if deployment.store == "embedded"
        else redact(deployment.store)
    )


async def _newest(client: Client, deployment: ClusterSettings) -> str:
    page = await client.page(limit=_PAGE)
    if not page.runs:
        raise click.UsageError(
            f"no runs in {_store_location(deployment)} yet. Start one with `agentraft run`."
        )
    return max(page.runs, key=lambda run: run.started_at).run_id


async def _entries(client: Client, run_id: str) -> list[EntryView]:
    found: list[EntryView] = []
    start: int | None = 0
    while start is not None:
        page = await client.timeline(run_id, start=start, count=1_000)
        found += page.entries
        start = page.next
    return found


def _row(run: RunSummary) -> tuple[Any, ...]:
    steps = f"{'?' if run.committed is None else f'{run.committed:,}'}/{run.steps:,}"
    return (
        run.run_id,
        run.pipeline,
        run.status,
        steps,
        ago(run.updated_at or run.started_at),
        run.error or run.goal,
    )


def _print_actions(printer: Printer, view: RunView) -> None:
    for effect in view.effects:
        printer.line(f"effect    {describe_action(effect, view.run_id)}")
    if view.effects_total > len(view.effects):
        printer.line(
            f"          and {format_count(view.effects_total - len(view.effects), 'more effect')}"
        )
    for call in view.blocked:
        printer.line(f"blocked   {describe_block(call, view.run_id)}")
    if view.blocked_total > len(view.blocked):
        printer.line(f"          and {view.blocked_total - len(view.blocked):,} more blocked calls")


def _print_summary(printer: Printer, view: RunView, *, is_decided: bool) -> None:
    committed, steps = view.verified
    printer.line(f"{view.run_id}  {view.status}  {view.pipeline}  {committed}/{steps} steps")
    printer.line(f"goal      {view.goal}".replace("\n", "\n          | "))
    printer.line(f"started   {_date(view.started_at)}, last record {ago(view.updated_at)} ago")
    spent = f"{view.cost.tokens:,} tokens, {price_text(view.cost)}"
    used = (
        f"{format_count(view.attempts, 'attempt')}, "
        f"{format_count(view.rollbacks, 'restart')} after a rejection, "
        f"{spent}, {view.cost.seconds:.1f} s "
        "of work"
    )
    printer.line(f"used      {used}")
    if view.budget:
        printer.line(
            "budget    " + ", ".join(f"{name} {limit:g}" for name, limit in view.budget.items())
        )
    if view.forked_from:
        printer.line(f"forked    from {view.forked_from}")
    if view.parent:
        printer.line(f"parent    {view.parent}; this run continues when its parent is resumed")
    _print_waits(printer, view)
    if is_decided:
        printer.line(f"decision  recorded; to resume: agentraft resume {view.run_id}")
    if view.error:
        printer.line(f"error     {view.error}".replace("\n", "\n          | "))


def _print_steps(printer: Printer, view: RunView) -> None:
    printer.line()
    rows: list[tuple[str, str, int, str, str, str]] = []
    for step in view.steps_shown:
        verdict = step.verdict
        if verdict is None:
            outcome = ""
        elif verdict.kind != "reject":
            outcome = verdict.kind
        else:
            outcome = verdict.error_type
        rows.append(
            (
                step.name,
                step.status,
                step.attempts,
                outcome,
                verdict.verifier if verdict else "",
                f"{step.cost.seconds * 1e3:,.0f}",
            )
        )
        rows += [_node_row(step.name, node) for node in step.nodes[:_PAGE]]
    printer.table(("step", "status", "attempts", "verdict", "verifier", "ms"), rows)
    for step in view.steps_shown:
        if step.edited_by is not None:
            printer.line(f"{step.name}: edited by {step.edited_by or 'a reviewer'}")
        if len(step.nodes) > _PAGE:
            printer.line(f"{step.name}: showing the first {_PAGE:,} of {len(step.nodes):,} nodes")
        if step.traceback:
            printer.line(f"\n--- {step.name}: traceback of the last attempt\n{step.traceback}")
    if view.steps > len(view.steps_shown):
        printer.note(f"Showing the first {len(view.steps_shown):,} of {view.steps:,} steps.")


def _node_row(step: str, node: NodeRun) -> tuple[str, str, int, str, str, str]:
    outcome = {"committed": "pass", "rolled_back": "blame" if node.error else ""}
    return (
        f"{step}/{node.name}",
        node.status.replace("_", " "),
        node.attempts,
        outcome.get(node.status, ""),
        node.verifier,
        f"{node.cost.seconds * 1e3:,.0f}",
    )


def _print_waits(printer: Printer, view: RunView) -> None:
    """Print why the run is waiting or that it has no owner, and the command to continue it."""
    if view.waiting_for:
        since = f", for {ago(view.waits_since)}" if view.waits_since else ""
        # Questions are printed in full below.
        reasons = [
            abbreviate(reason) if reason.startswith("answer:") else reason
            for reason in view.waiting_for
        ]
        printer.line(f"waits for {describe_waits(reasons)}{since}".replace("\n", " "))
    if view.status == "running" and not view.owner_alive:
        printer.line(
            "owner     none; the run continues in its own program, or a server with its pipeline"
        )
    waits = (*view.waits, *view.child_waits)
    if (
        not waits
        and not view.parent
        and view.status in ("running", "waiting")
        and not view.owner_alive
    ):
        printer.line(f"          agentraft resume {view.run_id}")
    for wait in waits:
        if wait.run_id != view.run_id:
            printer.line(f"child     {wait.run_id}, step {wait.node or wait.step}")
        # An abstention and its reasons were already printed as the reason for waiting.
        if wait.verdict is not None and wait.verdict.kind != "abstain":
            printer.line(f"          {_verdict(wait.verdict)}")
        if wait.about == "question":
            _print_question(printer, wait)
            continue
        if wait.about == "entity":
            printer.line(f"          agentraft review {item_id(wait)} release")
            continue
        if (edit := wait.invalid_edit) is not None:
            printer.line(f"          invalid edit by {edit.by}: {edit.problem}".replace("\n", " "))
        if wait.cause == "disagreement" or wait.about == "failure":
            printer.line(
                f"          agentraft review {item_id(wait)}   (then accept a value, or reject)"
            )
            continue
        if wait.run_id != view.run_id:
            printer.line(f"          agentraft show {wait.run_id} --outputs")
        printer.line(f"          {_approval(wait)}   (or reject)")


def _print_question(printer: Printer, wait: WaitView) -> None:
    # Each line is marked, so that the text cannot imitate this command's own lines.
    for line in clean(wait.question).split("\n"):
        printer.line(f"        | {line}")
    if wait.form is not None:
        printer.line(f"          the answer must be {_describe_schema(wait.form)}")
    first, *others = map(shlex.quote, wait.options or ("ANSWER",))
    more = f"   (or {', '.join(others)})" if others else ""
    printer.line(f"          agentraft review {item_id(wait)} answer {first}{more}")


def _describe_schema(form: dict[str, Any]) -> str:
    """Summarize a JSON Schema, for example as ``{"street": string, "zip": integer}``."""
    known = form.get("$defs", {})

    def describe(entry: dict[str, Any]) -> str:
        entry = known.get(entry.get("$ref", "").rpartition("/")[2], entry)
        if "properties" in entry:
            return (
                "{"
                + ", ".join(
                    f'"{name}": {describe(part)}' for name, part in entry["properties"].items()
                )
                + "}"
            )
        if "enum" in entry:
            return " or ".join(map(json.dumps, entry["enum"]))
        return (
            " or ".join(map(describe, entry["anyOf"]))
            if "anyOf" in entry
            else str(entry.get("format") or entry.get("type", "any value"))
        )

    return describe(form)


def _print_output(printer: Printer, view: RunView, output: OutputView) -> None:
    summary = (
        f", {_verdict(output.verdict)}"
        if output.state == "rejected" and output.verdict is not None
        else ""
    )
    attempt = f", attempt {output.attempt}" if output.state == "rejected" else ""
    kind = "text" if output.is_text else "data"
    printer.line(
        f"\n--- {output.step} ({output.state}{attempt}, {kind} of {output.size_bytes:,} "
        f"bytes){summary}"
    )
    if output.diff is None:
        echo(highlight_ranges(output.text, output.highlights))
    else:
        print_diff(output.text, is_exact=False)
    for wait in view.waits:
        if (wait.about, wait.position) == (
            "output",
            output.position,
        ) and wait.cause != "disagreement":
            printer.line(f"--- to accept exactly this output: {_approval(wait)}")


def _approval(wait: WaitView) -> str:
    choice = "accept --note REASON" if wait.cause == "rejected" else "accept"
    return f"agentraft review {item_id(wait)} {choice}"


def _verdict(verdict: VerdictView) -> str:
    """Format a verdict as the verifier's name, its decision and its reasons."""
    summary = (
        f"{verdict.verifier}: {verdict.error_type if verdict.kind == 'reject' else verdict.kind}"
    )
    return "  ".join(filter(None, [summary, join_remarks(verdict.reasoning, verdict.hint)]))


def _entry_line(entry: EntryView) -> str:
    location = (
        f"{entry.step} #{entry.attempt}" if entry.step and entry.kind != "command" else entry.step
    )
    parts = filter(
        None, [location, "" if entry.verdict is None else _verdict(entry.verdict), entry.detail]
    )
    line = f"{entry.position:>5}  {_time(entry.at)}  {entry.kind:<11} {'  '.join(parts)}"
    return line.rstrip().replace("\n", "\n        | ")


def _time(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).astimezone().strftime("%H:%M:%S") if at else " " * 8


def _date(at: float) -> str:
    return datetime.fromtimestamp(at, UTC).astimezone().strftime("%Y-%m-%d %H:%M:%S")
