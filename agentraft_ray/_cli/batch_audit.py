"""The `batch audit` command, which estimates a batch's error rate from a labelled sample."""

from contextlib import nullcontext, suppress
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from agentraft_ray._batch_table.table import BatchTable
from agentraft_ray._cli.basics import OK
from agentraft_ray._cli.batch_definition import last_definition, last_prompt
from agentraft_ray._cli.coordinators import connect_or_launch
from agentraft_ray._cli.held_rows import hold_rows
from agentraft_ray._cli.options import cluster_option, json_option, store_options, with_client
from agentraft_ray._cli.output import Printer, only_results_on_stdout
from agentraft_ray._cli.prompt_options import engine_option
from agentraft_ray._files.tables.base import Columns
from agentraft_ray._util.import_paths import add_project_to_path, import_object
from agentraft_ray._util.plots import check_plot
from agentraft_ray._util.terminal import ProgressLine
from agentraft_ray.errors import AgentRaftError, InvalidConfig

if TYPE_CHECKING:
    from agentraft_ray._settings import ClusterSettings
    from agentraft_ray.client import Client
    from agentraft_ray.coordinator import Coordinator
    from agentraft_ray.evaluation import AuditEstimate


@click.command("audit")
@click.argument("name")
@click.option(
    "--answers",
    type=(str, str),
    metavar="FILE COLUMN",
    help="Add the known answers in a column of a table that has the batch's id column, or `id`.",
)
@click.option(
    "--size", type=click.IntRange(1), help="The number of rows (default: 500). It may grow."
)
@click.option(
    "--redraw", "again", is_flag=True, help="Draw a new sample of the batch as it is now."
)
@click.option(
    "--shadow", metavar="MODULE:NAME", help="Measure this verifier on the labelled results."
)
@click.option(
    "--plot",
    type=click.Path(path_type=Path),
    help="With --shadow, plot the errors found in this .svg, .png or .pdf file.",
)
@click.option(
    "--all-voters",
    is_flag=True,
    help="Prepare an error bound. This calls the voters whose samples are not stored.",
)
@click.option("--step", help="The step (default: the last).")
@click.option(
    "--threshold",
    "thresholds",
    type=float,
    multiple=True,
    help="A verifier score to try as the limit. May be repeated.",
)
@click.option("--compare", metavar="MODULE:NAME", help="A function of an output and its answer.")
@click.option("--pipeline", metavar="MODULE:NAME", help="The pipeline (default: the batch's).")
@click.option("--verifier", metavar="MODULE:NAME", help="The verifier (default: the batch's).")
@engine_option
@cluster_option
@json_option
@store_options
def audit_command(
    name: str,
    plot: Path | None,
    printer: Printer,
    deployment: ClusterSettings,
    *,
    on_cluster: bool,
    **options: Any,
) -> int:
    """Draw a random sample of a batch's rows, and report its errors.

    Label the rows on the batch's page in the monitor, or add known answers from a table. With
    --cluster, the self-hosted models of --shadow and --all-voters run on the cluster's fleet.

    \b
    Examples:
      agentraft batch audit november
      agentraft batch audit november --answers checked.csv total
      agentraft batch audit november --shadow app:new_verifier
      agentraft batch audit november --all-voters --size 800
    """  # noqa: D301
    if plot:
        check_plot(plot)
        if not options["shadow"]:
            raise InvalidConfig("--plot requires --shadow.")
    needs_fleet = on_cluster and (options["shadow"] or options["all_voters"])
    with only_results_on_stdout(), connect_or_launch(deployment) if needs_fleet else nullcontext():
        estimate = with_client(deployment, lambda client: _audit(client, name, **options))
    if printer.as_json:
        printer.document(estimate)
    else:
        _print_estimate(printer, name, estimate, all_voters=options["all_voters"])
    if plot and estimate.shadow:
        estimate.shadow.plot(plot)
    return OK


def _print_estimate(
    printer: Printer, name: str, estimate: AuditEstimate, *, all_voters: bool
) -> None:
    printer.line(str(estimate))
    if estimate.unlabelled:
        printer.line("To label them, run `agentraft review --web`, and open the batch's audit.")
    if all_voters:
        printer.line(
            f"Next: agentraft verifier calibrate --batch {name} --max-error-rate 0.05 "
            "--out bound.json"
        )


async def _audit(
    client: Client,
    name: str,
    *,
    all_voters: bool,
    answers: tuple[str, str] | None,
    pipeline: str | None,
    verifier: str | None,
    engine: str | None,
    compare: str | None,
    shadow: str | None,
    thresholds: tuple[float, ...],
    **sample: Any,
) -> AuditEstimate:
    """Draw or continue the sample, add known answers, and estimate the errors."""
    from agentraft_ray.evaluation import Audit  # noqa: PLC0415 - slow import
    from agentraft_ray.verifier.calibration._measurement import verifier_at  # noqa: PLC0415

    if all_voters or answers or pipeline or engine:
        coordinator: Coordinator | None = await _coordinator(
            client, name, pipeline, verifier, engine, calls_models=all_voters
        )
    else:
        coordinator = await importable_coordinator(client, name)
    known = await _read_answers(client, name, *answers) if answers else {}
    audit = Audit(coordinator or client, name)
    line = ProgressLine()
    await audit.draw(
        coordinator if all_voters else None,
        compare=import_object(compare) if compare else None,
        thresholds=thresholds or None,
        progress=lambda done, total: (line.end if done == total else line.update)(
            f"{done:,}/{total:,} rows", done, total
        ),
        **sample,
    )
    if known:
        await audit.add_answers(known)
    return await audit.estimate(shadow=verifier_at(shadow) if shadow else None)


async def importable_coordinator(client: Client, name: str) -> Coordinator | None:
    """Load the batch's pipeline, or return None if it is unavailable or in a script."""
    add_project_to_path()
    if (last := await last_definition(client, name)) and not last.is_script:
        with suppress(AgentRaftError):
            return await _coordinator(client, name)
    return None


async def _coordinator(
    client: Client,
    name: str,
    pipeline: str | None = None,
    verifier: str | None = None,
    engine: str | None = None,
    *,
    calls_models: bool = False,
) -> Coordinator:
    from agentraft_ray.cluster._pipeline_references import load_pipeline  # noqa: PLC0415
    from agentraft_ray.coordinator._wrap import create_coordinator  # noqa: PLC0415

    add_project_to_path()
    last = await last_definition(client, name)
    prompt = None if pipeline else await last_prompt(client, name)
    # Of the withheld settings, only `server_args` belongs to the step's version.
    if prompt and (engine or calls_models or "server_args" in prompt.withheld):
        prompt = prompt.with_engine(engine)
    if last is None or not (found := pipeline or (prompt or last).pipeline):
        raise InvalidConfig(
            f"The store has no import path for the pipeline of batch {name!r}. Pass --pipeline "
            "MODULE:NAME, and --verifier if it has one."
        )
    compiled = load_pipeline(found, verifier or last.verifier, last.settings)
    return create_coordinator(compiled, client.store, client.logs.cipher)


async def _read_answers(client: Client, name: str, file: str, column: str) -> dict[Any, Any]:
    from agentraft_ray.batch._reading.input import text_of_id  # noqa: PLC0415 - slow import
    from agentraft_ray.batch._reading.sources import open_source  # noqa: PLC0415

    ids = (await BatchTable(client.logs, name).head()).settings.id_column or "id"
    source = open_source(file, Columns((ids, column), lambda name: name in (ids, column)))
    answers: dict[Any, Any] = {}
    for _, row in hold_rows(enumerate(source.records, 1), file, (ids, column)):
        if (row_id := text_of_id(row[ids])) in answers:
            raise InvalidConfig(
                f"Each {ids!r} in {file} must be unique, got {row_id!r:.100} twice."
            )
        answers[row_id] = row[column]
    return answers
