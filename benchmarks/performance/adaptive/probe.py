"""A subprocess that runs one batch with default settings."""

import asyncio
import contextlib
import itertools
import logging
import tempfile
import time
from collections.abc import Sequence
from pathlib import Path
from typing import Any

import msgspec
import ray.data

from agentraft_ray import RulesVerifier, wrap
from agentraft_ray.checkpoint import RedisCheckpointStore
from agentraft_ray.cluster import Cluster
from benchmarks.harness.probes import serve_measurements
from benchmarks.performance.adaptive.work import PlainStage

_PIPELINE = "benchmarks.performance.adaptive.work:pipeline"


class Request(msgspec.Struct, frozen=True):
    """A job. Rows sleep for `call_s` unless there is a `url`."""

    rows: int
    call_s: float
    on_cluster: bool
    url: str = ""
    with_ray_data: bool = False


class Rates(msgspec.Struct, frozen=True):
    """The rows per second overall and after the ramp-up, and the most calls in progress.

    `steady` is None if the input ended during the ramp-up.
    """

    overall: float
    steady: float | None
    peak: int


class Sample(msgspec.Struct, frozen=True):
    """The rates of a batch, and of Ray Data at the batch's peak concurrency."""

    ours: Rates
    ray_data: Rates | None


def _rates(calls: Sequence[Sequence[float]], seconds: float) -> Rates:
    changes = sorted(change for start, end in calls for change in ((start, 1), (end, -1)))
    levels = list(itertools.accumulate(step for _, step in changes))
    peak = max(levels)
    ramped_at = next(at for (at, _), n in zip(changes, levels, strict=True) if n >= 0.95 * peak)
    starts = sorted(start for start, _ in calls if start >= ramped_at)
    # Rows start in waves, so each start is compared with the same place in the next wave.
    cycles_s = [later - start for start, later in zip(starts, starts[peak:], strict=False)]
    steady = peak * len(cycles_s) / sum(cycles_s) if cycles_s else None
    return Rates(len(calls) / seconds, steady, peak)


def _ray_data(rows: list[dict[str, Any]], concurrency: int) -> Rates:
    logging.getLogger("ray.data").setLevel(logging.WARNING)
    started = time.monotonic()
    stage = ray.data.from_items(rows, override_num_blocks=1).map_batches(
        PlainStage,
        fn_constructor_args=(concurrency,),
        batch_size=None,
        batch_format="pyarrow",
        compute=ray.data.ActorPoolStrategy(size=1),
        num_cpus=0,
    )
    return _rates([row["output"] for row in stage.take_all()], time.monotonic() - started)


def _measure(request: Request) -> Sample:
    rows = [{"id": n, "url": request.url, "call_s": request.call_s} for n in range(request.rows)]
    with contextlib.ExitStack() as stack:
        directory = Path(stack.enter_context(tempfile.TemporaryDirectory(prefix="adaptive-")))
        if request.on_cluster:
            cluster = stack.enter_context(Cluster.launch(directory=directory, log_to_driver=False))
            coordinator = wrap(_PIPELINE, verifier=RulesVerifier(), cluster=cluster)
        else:
            store = RedisCheckpointStore.embedded(directory)
            coordinator = wrap(_PIPELINE, verifier=RulesVerifier(), store=store)
            stack.callback(lambda: coordinator.connection.block_on(store.close()))
        batch = coordinator.batch(rows, name="adaptive", id_column="id", goal="Answer")
        started = time.monotonic()
        status, seconds = batch.run(), time.monotonic() - started
        if status.succeeded != request.rows:
            raise RuntimeError(f"Every row must succeed, got {status}.")
        ours = _rates([row.output for row in batch.rows(limit=request.rows)], seconds)
        return Sample(ours, _ray_data(rows, ours.peak) if request.with_ray_data else None)


if __name__ == "__main__":
    logging.getLogger("agentraft_ray").setLevel(logging.ERROR)
    asyncio.run(serve_measurements(Request, lambda request: asyncio.to_thread(_measure, request)))
