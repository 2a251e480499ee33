"""`python -m benchmarks chaos`: check the guarantees while processes are being killed."""

import asyncio
from pathlib import Path

import click
import msgspec

from benchmarks.chaos import campaign, cascade, kill9, refunds
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark, is_quick
from benchmarks.harness.results import Results, keep_data_on_failure

_FAULTS, _RUNS, _KILLS, _CASCADE_RUNS = 1_000, 2_000, 100, 1_000
_QUICK_FAULTS, _QUICK_RUNS, _QUICK_KILLS, _QUICK_CASCADE_RUNS = 30, 150, 9, 100
_REFUNDS, _QUICK_REFUNDS = (500, 6), (75, 2)  # Tickets and killed workers.
_BROKEN_S, _QUICK_BROKEN_S = 12.0, 5.0


@benchmark(quick={})
@click.option(
    "--plan", type=click.Choice(["cluster", "kill9", "cascade", "refunds"]), default="cluster"
)
@click.option(
    "--faults",
    type=options.COUNT,
    show_default=f"{_FAULTS:,}; {_KILLS} for kill9",
    help="Faults that must hit work in flight.",
)
@click.option(
    "--runs",
    type=options.COUNT,
    show_default=f"{_RUNS:,}; {_CASCADE_RUNS:,} for cascade",
    help="Minimum number of runs.",
)
@click.option(
    "--verifiers", type=click.IntRange(1, 2), default=1, help="Verifier actors in the cluster plan."
)
@options.seed(default=1)
@options.directory()
def main(
    plan: str, faults: int | None, runs: int | None, verifiers: int, seed: int, directory: Path
) -> Results:
    """Inject faults into live runs, then audit the logs against a tally of executions.

    No run may be lost, no commit may be lost, duplicated or unverified, and no committed step may
    run again.

    The plan cluster kills every kind of process, wakes a coordinator after it was replaced, stalls
    the store, and has steps that die, hang, return 10 MB or raise unpicklable errors. The plan
    kill9 kills one process and its embedded server. The plan cascade breaks one step in many runs.
    The plan refunds kills workers 6 times while 500 tickets refund 20 orders.

    A quick run takes 3 minutes for cluster, and 30 seconds for the other plans.
    """
    quick, log = is_quick(), click.echo

    def run(data: Path) -> Results:
        if plan == "refunds":
            tickets, deaths = _QUICK_REFUNDS if quick else _REFUNDS
            return refunds.play(
                data, runs=runs or tickets, kills=faults or deaths, seed=seed, log=log
            )
        if plan == "cascade":
            played = cascade.play(
                data,
                runs=runs or (_QUICK_CASCADE_RUNS if quick else _CASCADE_RUNS),
                broken_s=_QUICK_BROKEN_S if quick else _BROKEN_S,
                log=log,
            )
            log("\n".join(cascade.lines(played)))
            return Results(msgspec.structs.asdict(played), cascade.shortfalls(played))
        if plan == "kill9":
            kills = faults or (_QUICK_KILLS if quick else _KILLS)
            found = asyncio.run(kill9.run_kills(data, kills=kills, seed=seed, log=log))
        else:
            found = campaign.run_campaign(
                data,
                count=faults or (_QUICK_FAULTS if quick else _FAULTS),
                runs=runs or (_QUICK_RUNS if quick else _RUNS),
                seed=seed,
                verifiers=verifiers,
                log=log,
            )
        log("\n".join(campaign.lines(found)))
        return Results(msgspec.structs.asdict(found), campaign.shortfalls(found))

    return keep_data_on_failure(run, directory)
