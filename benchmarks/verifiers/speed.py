"""The throughput and latency of verifiers that call a provider's API or vLLM."""

import asyncio
import importlib.util
import json
import subprocess
import sys
from collections.abc import Sequence
from pathlib import Path
from typing import NoReturn

import click

from agentraft_ray.errors import InvalidConfig
from benchmarks.environments import ROOT, VLLM, python_of
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, table
from benchmarks.verifiers.hosted import model_server, package_alone, verifier_of
from benchmarks.verifiers.load import Load, load_of
from benchmarks.verifiers.outputs import load_rows

_PROVIDERS = ("openai", "anthropic", "bedrock", "gemini")
_INVENTED_ROWS = 200
_FLOOR = "openai's package alone"


@benchmark(quick={"seconds": 0.5})
@click.option(
    "--provider",
    "providers",
    type=click.Choice(_PROVIDERS),
    multiple=True,
    default=_PROVIDERS,
    help="A provider to measure. Repeatable.",
)
@click.option(
    "--in-flight",
    type=options.COUNT,
    multiple=True,
    default=(1, 16, 256),
    help="Concurrent verifications. Repeatable.",
)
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


@benchmark(quick={"rows": 32, "orders": 4})
@click.option("--model", help="The address of the model to serve.")
@click.option("--data", type=options.FOLDER, help="Verify these outputs, instead of invented ones.")
@click.option("--orders", type=options.COUNT, default=30, help="The facts in an invented source.")
@click.option("--rows", type=options.COUNT, default=5_000, help="The rows of each measurement.")
@click.option("--cores", type=options.COUNT, help="The cores of the clients and of Ray.")
@click.option("--engine", default="{}", help="The settings of the server, as a JSON object.")
@click.option("--cluster", default="{}", help="The settings of the cluster, as a JSON object.")
def served(
    model: str | None,
    data: Path | None,
    orders: int,
    rows: int,
    cores: int | None,
    engine: str,
    cluster: str,
) -> Results:
    """Compare batches with a plain loop on one vLLM server. Needs vLLM, or `make vllm-env`."""
    if importlib.util.find_spec("vllm") is None:
        _rerun_with_vllm()
    from benchmarks.verifiers import served  # noqa: PLC0415 - needs Ray

    if model is None:
        raise InvalidConfig("--model must be the address of a model, got none.")
    outputs = load_rows(data) if data else served.invented_rows(_INVENTED_ROWS, orders)
    results = []
    settings = json.loads(engine), json.loads(cluster)
    for result in served.measure(model, outputs, rows, cores, *settings):
        print(f"{result.client}: {result.per_s:,.1f} {result.work}/s", file=sys.stderr, flush=True)
        results.append(result)
    print(served.text_of(model, results))
    return Results({"throughputs": results})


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
