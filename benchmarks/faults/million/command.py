"""Solve Towers of Hanoi in one run, then audit its log."""

from collections.abc import Callable
from pathlib import Path

import click
import msgspec

from benchmarks.faults.million.game import Game, lines, play, shortfalls
from benchmarks.faults.million.work import Rates
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results, keep_data_on_failure
from benchmarks.harness.terminal import paragraph, progress_on

_SAMPLE_INTERVAL_S = 0.2
_RATES = {
    "seed": "random seed for all errors",
    "wrong": "share of wrong samples",
    "agree": "probability that a wrong sample gives the step's most common wrong answer",
    "malformed": "share of samples that contain no answer",
    "burst_share": "share of the steps that lie in bursts of errors",
    "burst_steps": "number of steps in a burst",
    "burst_wrong": "share of wrong samples in a burst, all of which agree",
    "recall": "probability that a verifier rejects a wrong output",
    "false_alarm": "probability that a verifier rejects a correct output",
}


def _rate_options(function: Callable[..., Results]) -> Callable[..., Results]:
    for field, label in reversed(_RATES.items()):
        option = click.option(
            f"--{field.replace('_', '-')}", default=getattr(Rates(), field), help=f"The {label}."
        )
        function = option(function)
    return function


@benchmark(quick={"discs": 8})
@click.option("--discs", type=options.COUNT, default=12, help="20 discs take 1,048,575 steps.")
@click.option(
    "--kill",
    type=float,
    is_flag=False,
    flag_value=0.5,
    metavar="[SHARE]",
    help="Kill the coordinator halfway, or after this share of the steps.",
)
@options.workers(default=2)
@options.directory()
@_rate_options
def main(discs: int, kill: float | None, workers: int, directory: Path, **rates: float) -> Results:
    """Check that a run of a million dependent steps stays correct although its models err.

    Towers of Hanoi runs as 2^N - 1 steps on a local cluster. Samples vote until one answer leads
    by 3, and two of three verifiers must pass the winner. Every logged move is then checked against
    the known solution. For comparison, MAKER (arXiv 2511.09030) solved 20 discs without an error by
    voting.
    """
    game = Game(discs, msgspec.convert(rates, Rates))
    print(f"{game.discs} discs, {game.steps:,} steps")

    def run(data: Path) -> Results:
        with progress_on("steps") as progress:
            found = play(
                game,
                data,
                workers=workers,
                kill_at=kill,
                progress=progress,
                poll_s=_SAMPLE_INTERVAL_S,
            )
        for text in lines(found):
            print(paragraph(text, "  "))
        return Results(msgspec.structs.asdict(found), shortfalls(found))

    return keep_data_on_failure(run, directory)
