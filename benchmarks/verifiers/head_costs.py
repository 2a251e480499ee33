"""The work of vLLM's API process for one verdict of a head, in a batch on the fleet.

A GPU does not speed up that process, so its CPU time limits the verdicts per second of a replica.
Run as a program, this module is the probe of one version of the library.
"""

from __future__ import annotations

import asyncio
import itertools
import os
import re
import statistics
import sys
import tempfile
from pathlib import Path

import aiohttp
import msgspec

from agentraft_ray import Step, StepContext, wrap
from agentraft_ray.cluster import Cluster
from agentraft_ray.verifier import VLLMVerifier
from benchmarks.harness.probes import ProbeProgram, interleaved, serve_measurements, started_probes
from benchmarks.harness.processes import cpu_s, descendants
from benchmarks.harness.results import Results
from benchmarks.harness.terminal import heading, table

_THIS = "this checkout"
_MAX_SCORE_DIFFERENCE = 0.001
_CITIES = "Oslo Lima Accra Turin Osaka Quito Leeds Split".split()
_POSTS = re.compile(r'^http_requests_total\{.*method="POST".*\} (\S+)$', re.MULTILINE)


class _Request(msgspec.Struct):
    rows: int


class HeadCost(msgspec.Struct):
    """The API process's CPU time and HTTP requests per verdict, and each row's score."""

    cpu_ms: float
    requests: float
    scores: list[float]


def head_costs(model: str, against: str | None, rows: int, repetitions: int) -> Results:
    """Measure this checkout and another version in turns, and print the medians."""
    versions = {_THIS: None} | ({against: against} if against else {})
    programs = {name: ProbeProgram(__name__, [model], one) for name, one in versions.items()}
    with started_probes(programs) as probes:
        interleaved(probes, _Request(16), HeadCost, 1)  # The first requests import modules.
        samples = interleaved(probes, _Request(rows), HeadCost, repetitions)
    lines = [
        (
            name,
            f"{statistics.median(one.cpu_ms for one in costs):.2f} ms",
            f"{statistics.median(one.requests for one in costs):.2f}",
        )
        for name, costs in samples.items()
    ]
    by_row = zip(*(one.scores for costs in samples.values() for one in costs), strict=True)
    difference = max(max(scores) - min(scores) for scores in by_row)
    print(heading("One verdict of a head", f"The median of {repetitions} batches of {rows} rows."))
    print(table(("", "CPU of vLLM's API process", "HTTP requests"), lines))
    print(f"The scores of a row differ by at most {difference:.1g}.")
    is_equal = difference <= _MAX_SCORE_DIFFERENCE
    return Results({"head": samples}, [] if is_equal else ["The scores must be equal."])


def _address(ctx: StepContext) -> dict[str, str]:
    *_, city, postcode = ctx.task.inputs["text"].split()
    return {"city": city, "postcode": postcode, "country": "NO"}


def _api_process() -> tuple[int, str]:
    """Return the id and the socket of the vLLM server below this process."""
    for pid in descendants(os.getpid()):
        words = Path(f"/proc/{pid}/cmdline").read_text().split("\0")
        if "--uds" in words and not any("watchdog" in word for word in words):
            return pid, words[words.index("--uds") + 1]
    raise RuntimeError("The fleet has no vLLM server on this machine.")


async def _posts(socket: str) -> float:
    """Return the number of POST requests that the server has counted."""
    async with (
        aiohttp.ClientSession(connector=aiohttp.UnixConnector(socket)) as session,
        session.get("http://localhost/metrics", raise_for_status=True) as response,
    ):
        return sum(map(float, _POSTS.findall(await response.text())))


async def _serve(cluster: Cluster, model: str) -> None:
    step = Step("read", _address, verifier=VLLMVerifier(model, pass_threshold=0.0, gpus=0.25))
    coordinator, names = wrap(step, cluster=cluster), map(str, itertools.count())
    pid, socket = _api_process()

    async def measure(request: _Request) -> HeadCost:
        rows = [
            {"text": f"Harbour Works Ltd, {at} Mill Road {_CITIES[at % len(_CITIES)]} {4100 + at}"}
            for at in range(request.rows)
        ]
        batch = coordinator.batch(rows, name=next(names), goal="Split the address").aio
        posts, used_s = await _posts(socket), cpu_s(pid)
        await batch.run()
        used_s, posts = cpu_s(pid) - used_s, await _posts(socket) - posts
        results = [await coordinator.client.result(str(row.run_id)) for row in await batch.rows()]
        verdicts = [result.steps[0].verification for result in results]
        scores = [1 - verdict.confidence for verdict in verdicts if verdict and verdict.passed]
        if len(scores) != len(rows):
            raise RuntimeError(f"Every row must pass, got {await batch.causes()}.")
        return HeadCost(1_000 * used_s / len(rows), posts / len(rows), scores)

    async with coordinator:
        await serve_measurements(_Request, measure)


if __name__ == "__main__":
    with (
        tempfile.TemporaryDirectory(ignore_cleanup_errors=True) as directory,
        Cluster.launch(
            store="embedded",
            directory=Path(directory),
            workers=1,
            engine_cpus=0.1,
            group_idle_s=3_600,
            log_to_driver=False,
        ) as launched,
    ):
        asyncio.run(_serve(launched, sys.argv[1]))
