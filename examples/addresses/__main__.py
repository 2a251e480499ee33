"""Run the job as a batch on a local Ray cluster. After Ctrl-C, run it again to resume."""

from __future__ import annotations

import asyncio
import contextlib
import hashlib
import inspect
import os
import re
import shlex
import sys
from pathlib import Path

import click

from agentraft_ray import AgentRaftError, wrap
from agentraft_ray._util.terminal import ProgressLine, one_line
from agentraft_ray.cluster import Cluster
from examples import local_model
from examples.addresses.data import records

CLI = shlex.quote(os.path.relpath(Path(sys.executable).with_name("agentraft")))


async def run(start: int, count: int) -> bool:
    """Run the batch, print its results, and return whether every row was decided or held."""
    from examples.addresses import job  # noqa: PLC0415 - reads MODEL

    # A local model is faster on inputs of similar length.
    rows = sorted(records()[start : start + count], key=lambda row: len(row["text"]))
    settings = hashlib.sha256(repr((inspect.getsource(job), job.models, start, count)).encode())
    name = f"addresses-{settings.hexdigest()[:6]}"
    print(f"Extracting city, postcode and country from {len(rows)} real company addresses")
    print(f"with {', '.join(job.models)}. Starting a local Ray cluster ...", flush=True)
    async with (
        Cluster.launch(store="embedded", workers=1, log_to_driver=False) as cluster,
        wrap(
            f"{job.__name__}:pipeline", verifier=f"{job.__name__}:verifier", cluster=cluster
        ) as coordinator,
    ):
        batch = coordinator.batch(
            rows, name=name, goal="Split the address", answer_column="answer", max_concurrency=24
        ).aio
        bar = ProgressLine()
        try:
            status = await batch.run(
                progress=lambda now: bar.update(
                    f"{now.succeeded} of {len(rows)} shipped, {now.waiting} held back",
                    now.succeeded + now.waiting + now.failed,
                    len(rows),
                )
            )
        finally:
            bar.erase()
        for row in await batch.rows(status="waiting", limit=3, with_inputs=True):
            print(f"\nHeld back: {one_line(row.inputs['text'])}")
            if row.run_id is None or not row.cause.startswith(("rejected", "disagreement")):
                print(f"  {one_line(row.reason)}")
                continue
            for reply in await coordinator.candidates(row.run_id, "extract"):
                print(f"  reply:   {one_line(str(reply.output))}")
                finding = re.sub(r"^all-of:\w+: ", "", reply.finding)
                print(f"  finding: {one_line(finding) or 'The models did not agree.'}")
            print(f"  truth:   {row.answer}")
        for row in await batch.rows(status="failed", limit=3, with_inputs=True):
            print(f"\nFailed: {one_line(row.inputs['text'])}")
            print(f"  {one_line(row.reason.rpartition('OutputRejected: ')[2])}")
        report = await batch.report()
    print(f"\n{report}\n")
    if status.state == "paused":
        print(f"The batch is paused: {status.reason}")
    print("The code is in examples/addresses/job.py.")
    print(f"List the rows:    {CLI} batch rows {name}")
    # The monitor imports the job to apply decisions. It calls no model.
    model = shlex.quote(os.environ["MODEL"])
    print(f"Review held rows: MODEL={model} {CLI} review --web --batch {name}")
    return not report.outcomes["unfinished"] and report.outcomes["failed"] < report.rows


@click.command(help=__doc__)
@click.option("--rows", type=click.IntRange(1), default=64, help="The number of addresses.")
@click.option("--start", type=click.IntRange(0), default=200, help="The first address.")
def main(rows: int, start: int) -> None:
    try:
        with contextlib.ExitStack() as stack:
            if not os.environ.get("MODEL", "").strip():
                url = stack.enter_context(local_model.serving())
                os.environ["MODEL"] = f"openai:{local_model.NAME}@{url}"
                os.environ["no_proxy"] = "*"
            sys.exit(0 if asyncio.run(run(start, rows)) else 1)
    except local_model.Unavailable as reason:
        print(f"The local model is unavailable: {reason}")
        print("Running the document audit instead, which needs no model.", flush=True)
        os.execl(sys.executable, sys.executable, "-m", "examples.audit_documents")  # noqa: S606
    except AgentRaftError as error:
        sys.exit(str(error))
    except KeyboardInterrupt:
        print("Interrupted. Run the same command to resume.", file=sys.stderr)
        sys.exit(130)


if __name__ == "__main__":
    main()
