"""The throughput and latency of verifiers that call a provider's API or vLLM."""

from __future__ import annotations

import asyncio
import importlib.util
import subprocess
import sys
from collections.abc import Iterable, Iterator, Sequence
from pathlib import Path
from typing import NoReturn

import click

from agentraft_ray.errors import InvalidConfig
from agentraft_ray.verifier import VLLMVerifier
from benchmarks.environments import ROOT, VLLM, python_of
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, table
from benchmarks.verifiers.hosted import model_server, package_alone, verifier_of
from benchmarks.verifiers.load import Load, load_of

_PROVIDERS = ("openai", "anthropic", "bedrock", "gemini")
_FLOOR = "openai's package alone"

_in_flight = click.option(
    "--in-flight",
    type=options.COUNT,
    multiple=True,
    default=(1, 16, 256),
    help="Concurrent verifications. Repeatable.",
)


@benchmark(quick={"seconds": 0.5})
@click.option(
    "--provider",
    "providers",
    type=click.Choice(_PROVIDERS),
    multiple=True,
    default=_PROVIDERS,
    help="A provider to measure. Repeatable.",
)
@_in_flight
@options.seconds(default=3)
def hosted(providers: Sequence[str], in_flight: Sequence[int], seconds: float) -> Results:
    """Measure the overhead of LLMVerifier over a provider's SDK, against a local server."""
    loads = asyncio.run(_hosted(providers, in_flight, seconds))
    description = (
        "The fake model responds immediately, so all time is spent in the provider's SDK and in "
        "the verifier."
    )
    print(text_of("Models behind a provider's API", description, loads))
    return Results({"loads": loads})


@benchmark(quick={"seconds": 0.5, "rows": 32, "repetitions": 1})
@click.option("--model", help="The name or folder of the model to serve.")
@_in_flight
@options.seconds(default=3)
@click.option("--rows", type=options.COUNT, default=256, help="The rows of a batch, for a head.")
@options.repetitions(default=3)
@options.against()
def served(
    model: str | None,
    in_flight: Sequence[int],
    seconds: float,
    rows: int,
    repetitions: int,
    against: str | None,
) -> Results:
    """Measure the speed of a self-hosted model. Needs vLLM, or `make vllm-env`.

    For a trained head, measure the CPU time and requests of vLLM's API process for each verdict.
    """
    if importlib.util.find_spec("vllm") is None:
        _rerun_with_vllm()
    from benchmarks.verifiers.head_costs import head_costs  # noqa: PLC0415 - needs Ray
    from benchmarks.verifiers.served import served_loads  # noqa: PLC0415 - needs vLLM

    (settings,) = VLLMVerifier(model).engines()
    if settings.mode == "head":
        return head_costs(settings.model, against, rows, repetitions)
    if against or settings.mode != "classify":
        raise InvalidConfig(
            "--model must be a trained head or, without --against, a sequence classifier."
        )
    loads = list(_with_progress(served_loads(model, in_flight, seconds)))
    description = "The bare engine receives all texts in one batch."
    print(text_of("A self-hosted model, served by vLLM", description, loads))
    return Results({"loads": loads})


def _rerun_with_vllm() -> NoReturn:
    """Run the same command line in the vLLM environment, and exit with its code."""
    python = python_of(VLLM.path)
    if not python.exists() or Path(sys.prefix) == VLLM.path:
        raise InvalidConfig(
            "vLLM is not installed. Run `make vllm-env`, and this command will use that "
            "environment."
        )
    command = [str(python), "-m", "benchmarks", *sys.argv[1:]]
    sys.exit(subprocess.run(command, cwd=ROOT, check=False).returncode)  # noqa: S603


async def _hosted(providers: Sequence[str], in_flight: Sequence[int], seconds: float) -> list[Load]:
    loads = []
    with model_server() as address:
        async with package_alone(address) as verdict:
            loads += [await load_of(_FLOOR, verdict, count, seconds) for count in in_flight]
        for provider in providers:
            verdict = verifier_of(provider, address)
            loads += [
                await load_of(f"{provider}, verified", verdict, count, seconds)
                for count in in_flight
            ]
    return loads


def _with_progress(loads: Iterable[Load]) -> Iterator[Load]:
    for load in loads:
        print(
            f"{load.way}, {load.in_flight} in flight: {load.per_s:,.1f} verdicts/s",
            file=sys.stderr,
            flush=True,
        )
        yield load


def text_of(title: str, description: str, loads: Sequence[Load]) -> str:
    """Format throughput and latency measurements as a table."""
    rows = []
    for load in loads:
        times = [f"{ms:,.{int(ms < 100)}f} ms" if ms else "-" for ms in (load.p50_ms, load.p99_ms)]
        rows.append(
            (
                load.way,
                f"{load.in_flight:,}",
                f"{load.per_s:,.1f}",
                *times,
                f"{load.cpu_us:,.0f} us" if load.cpu_us else "-",
            )
        )
    return (
        f"{heading(title, description)}\n"
        f"{table(('', 'in flight', 'verdicts/s', 'p50', 'p99', 'CPU'), rows)}"
    )
