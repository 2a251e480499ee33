"""The throughput of default batches, with slow calls and against a server of limited capacity."""

import asyncio
from collections import Counter

import click
from msgspec.structs import replace

from agentraft_ray.testing.model_server import ModelServer, ProviderRequest, Reply
from benchmarks.harness import options
from benchmarks.harness.benchmark import benchmark
from benchmarks.harness.probes import ProbeProgram, started_probes
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import table
from benchmarks.performance.adaptive.probe import Rates, Request, Sample

_CAPACITY = 200
_FIXED_CONCURRENCY = 100
_MIN_SPEEDUP, _MIN_OF_RAY_DATA = 10, 0.9
_MIN_USED, _MAX_REFUSED = 0.8, 0.05


@benchmark(quick={"rows": 2_000, "call_s": 2.0})
@click.option("--only", type=click.Choice(["slow", "limited"]), help="Run only this part.")
@click.option(
    "--host", type=click.Choice(["cluster", "process"]), default="cluster", help="Where steps run."
)
@click.option("--rows", type=options.COUNT, default=20_000, help="Rows of each batch.")
@click.option("--call-s", default=10.0, help="The duration of a call, in seconds.")
@options.against()
def main(only: str | None, host: str, rows: int, call_s: float, against: str | None) -> Results:
    """Measure batches of one call per row. A quick run has too few rows to judge the targets."""
    request = Request(rows, call_s, host == "cluster")
    rates: dict[str, Rates] = {}
    ratios: dict[str, float] = {}
    shortfalls = []

    def judge(name: str, value: float, *, is_met: bool) -> None:
        ratios[name] = value
        if not is_met:
            shortfalls.append(f"{name} is {value:.3f}")

    if only != "limited":
        sample = _measured(replace(request, with_ray_data=request.on_cluster))
        rates["slow calls"], before = sample.ours, _FIXED_CONCURRENCY / call_s
        if against:
            rates[against] = _measured(request, against).ours
            before = rates[against].overall
        ratio = sample.ours.overall / before
        judge(
            f"speedup over {against or 'an ideal fixed 100'}", ratio, is_met=ratio >= _MIN_SPEEDUP
        )
        if sample.ray_data is not None:
            rates["Ray Data"] = sample.ray_data
            if sample.ours.steady and sample.ray_data.steady:
                ratio = sample.ours.steady / sample.ray_data.steady
                judge("share of Ray Data's rate", ratio, is_met=ratio >= _MIN_OF_RAY_DATA)
            else:
                shortfalls.append("the input ended during the ramp-up, so use more rows")
    if only != "slow":
        rates["limited server"], refused = asyncio.run(_limited(request))
        used = rates["limited server"].overall * call_s / _CAPACITY
        judge("share of capacity used", used, is_met=used >= _MIN_USED)
        judge("share of requests refused", refused, is_met=refused < _MAX_REFUSED)
    cells = [
        (name, f"{r.overall:.1f}", f"{r.steady:.1f}" if r.steady else "-", f"{r.peak:,}")
        for name, r in rates.items()
    ]
    print(table(("", "rows per second", "after the ramp-up", "most calls in progress"), cells))
    print("\n".join(f"{name}: {value:.3f}" for name, value in ratios.items()))
    return Results({"rates": rates, "ratios": ratios}, shortfalls)


def _measured(request: Request, version: str | None = None) -> Sample:
    program = ProbeProgram("benchmarks.performance.adaptive.probe", version=version)
    with started_probes({"batch": program}) as probes:
        return probes["batch"].measure(request, Sample)


async def _limited(request: Request) -> tuple[Rates, float]:
    """Return the rates against a server of limited capacity, and the share of refused requests."""
    slots, counts = asyncio.Semaphore(_CAPACITY), Counter[bool]()

    async def script(_: ProviderRequest) -> Reply:
        counts[slots.locked()] += 1
        if slots.locked():
            return Reply(status=429)
        async with slots:
            await asyncio.sleep(request.call_s)
        return Reply(text="The answer.")

    async with ModelServer(script, record_requests=False) as server:
        sample = await asyncio.to_thread(_measured, replace(request, url=server.base_url("openai")))
    return sample.ours, counts[True] / counts.total()
