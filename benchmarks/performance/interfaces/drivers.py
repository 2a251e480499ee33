"""The same operations in Python, on Ray, on the command line and over HTTP.

A driver lacks the method of an operation that its interface does not offer.
"""

import asyncio
import json
import subprocess
import sys
import tempfile
import time
from collections.abc import Iterator, Mapping
from contextlib import contextmanager, suppress
from pathlib import Path
from typing import Any

import httpx

from agentraft_ray import Coordinator, Folder, Task, wrap
from agentraft_ray.batch import Batch
from agentraft_ray.client import Decision
from agentraft_ray.cluster import Cluster
from agentraft_ray.evaluation import evaluate
from benchmarks.harness.processes import peak_rss_bytes

GOAL = "Do the work"
FAULT = "refusal"
_COMMAND = (sys.executable, "-m", "agentraft_ray")
_SERVED = ("chain_2", "chain_20", "chain_200", "calls", "effects", "children", "vote", "nodes")
_POLL_S = 0.05

Inputs = Mapping[str, Any]


def _path(pipeline: str) -> str:
    return f"{__package__}.{'graph' if pipeline == 'nodes' else 'pipelines'}:{pipeline}"


class PythonDriver:
    """The library, in this process or on a cluster."""

    def __init__(self, cluster: Cluster | None = None) -> None:
        self._cluster = cluster
        self._coordinators: dict[str, Coordinator] = {}

    def coordinator(self, pipeline: str) -> Coordinator:
        """Return the coordinator of a pipeline, which all sizes share."""
        if pipeline not in self._coordinators:
            self._coordinators[pipeline] = wrap(_path(pipeline), cluster=self._cluster)
        return self._coordinators[pipeline]

    def open_batch(self, pipeline: str, table: Path) -> Batch:
        """Return the batch that has the name of its table."""
        return self.coordinator(pipeline).batch(table, name=table.stem, id_column="id", goal=GOAL)

    def run(self, pipeline: str, inputs: Inputs) -> None:
        """Run one task."""
        self.coordinator(pipeline).run_sync(Task(GOAL, dict(inputs))).raise_for_error()

    def edit(self, directory: Path) -> None:
        """Capture a directory, and run a step that edits it."""
        self.run("folder", {"repo": Folder(directory)})

    def run_batch(self, pipeline: str, table: Path) -> None:
        """Run a batch to its end."""
        status = self.open_batch(pipeline, table).run()
        if status.succeeded != status.total:
            raise RuntimeError(f"Every row must succeed, got {status}.")

    def export(self, pipeline: str, table: Path) -> None:
        """Export a finished batch as a workbook."""
        self.open_batch(pipeline, table).export(table.with_suffix(".xlsx"))

    def accept_all(self, table: Path) -> None:
        """Approve all rows of a batch."""
        self.open_batch("approval", table).accept()

    def answer_all(self, run_id: str, wait_id: str) -> None:
        """Confirm every payment whose outcome is unknown for the same cause."""
        coordinator = self.coordinator("payment")

        async def answer() -> None:
            client = coordinator.client
            waits = await client.reviews.with_same_cause(run_id, wait_id)
            for wait in waits:
                await client.decide(Decision(wait.run_id, wait.id, "answer", "yes", is_bulk=True))

        coordinator.connection.block_on(answer())

    def evaluate(self, table: Path) -> None:
        """Inject one fault into each task."""
        options: dict[str, Any] = {"id_column": "id", "goal": GOAL, "cluster": self._cluster}
        asyncio.run(evaluate(_path("reply"), table, faults=[FAULT], **options))

    def close(self) -> None:
        """Close the coordinators."""
        for coordinator in self._coordinators.values():
            with coordinator:
                pass


class CommandLineDriver:
    """The command `agentraft`. Each operation includes the start of its process.

    Attributes:
        peak_bytes: The peak memory of the latest command.
    """

    peak_bytes = 0

    def _call(self, *arguments: str | Path) -> None:
        with (
            tempfile.TemporaryFile("w+") as log,
            subprocess.Popen(  # noqa: S603 - our own arguments, no shell
                [*_COMMAND, *arguments], stdin=subprocess.DEVNULL, stdout=log, stderr=log
            ) as process,
        ):
            while process.poll() is None:
                with suppress(OSError):  # The process has just ended.
                    self.peak_bytes = peak_rss_bytes(process.pid)
                time.sleep(_POLL_S)
            if process.returncode:
                log.seek(0)
                raise RuntimeError(f"agentraft {arguments[0]} failed: {log.read()}")

    def run(self, pipeline: str, inputs: Inputs) -> None:
        """Run one task."""
        options = [f"--input={name}={json.dumps(value)}" for name, value in inputs.items()]
        self._call("run", _path(pipeline), "--goal", GOAL, *options)

    def edit(self, directory: Path) -> None:
        """Capture a directory, and run a step that edits it."""
        self._call("run", _path("folder"), "--goal", GOAL, f"--folder=repo={directory}")

    def run_batch(self, pipeline: str, table: Path) -> None:
        """Run a batch to its end."""
        options = ("--name", table.stem, "--id-column", "id", "--goal", GOAL)
        self._call("batch", "run", _path(pipeline), table, *options)

    def export(self, pipeline: str, table: Path) -> None:
        """Export a finished batch as a workbook."""
        self._call("batch", "export", table.stem, table.with_suffix(".xlsx"))

    def accept_all(self, table: Path) -> None:
        """Approve all rows of a batch."""
        self._call("review", "accept-all", "--batch", table.stem)

    def answer_all(self, run_id: str, wait_id: str) -> None:
        """Confirm every payment whose outcome is unknown for the same cause."""
        self._call("review", "answer", f"{run_id}:{wait_id}", "yes", "--all")

    def evaluate(self, table: Path) -> None:
        """Inject one fault into each task."""
        options = ("--id-column", "id", "--goal", GOAL, "--fault", FAULT, "--yes")
        self._call("eval", _path("reply"), "--tasks", table, *options)


class HttpDriver:
    """The API of `agentraft serve`."""

    def __init__(self, client: httpx.Client) -> None:
        self._client = client

    def _request(self, method: str, path: str, body: object = None) -> httpx.Response:
        response = self._client.request(method, f"/v1/{path}", json=body)
        if response.is_error:
            raise RuntimeError(f"{method} {path} failed: {response.text}")
        return response

    def run(self, pipeline: str, inputs: Inputs) -> None:
        """Submit one task, and follow its events until it ends."""
        body = {"pipeline": pipeline, "goal": GOAL, "inputs": inputs}
        run_id = self._request("POST", "runs", body).json()["run_id"]
        self._request("GET", f"runs/{run_id}/events")
        while (status := self._request("GET", f"runs/{run_id}").json()["status"]) == "running":
            time.sleep(_POLL_S)
        if status != "succeeded":
            raise RuntimeError(f"Run {run_id} must succeed, got {status}.")

    def export(self, pipeline: str, table: Path) -> None:
        """Download a finished batch as a workbook."""
        self._request("GET", f"batches/{table.stem}/export?format=xlsx")

    def accept_all(self, table: Path) -> None:
        """Approve all rows of a batch."""
        start = 0
        while start is not None:
            rows = {"status": ["waiting"], "start": start}
            start = self._request("POST", f"batches/{table.stem}/accept", rows).json()["next"]

    def answer_all(self, run_id: str, wait_id: str) -> None:
        """Confirm every payment whose outcome is unknown for the same cause."""
        for wait in self._request("GET", f"review/{run_id}/{wait_id}/same-cause").json():
            answer = {"kind": "answer", "value": "yes"}
            self._request("POST", f"review/{wait['run_id']}/{wait['id']}", answer)


@contextmanager
def served() -> Iterator[HttpDriver]:
    """Start a server on the store of the current directory."""
    served = "".join(f'{name} = "{_path(name)}"\n' for name in (*_SERVED, "prompt"))
    Path("server.toml").write_text(f"[serve.pipelines]\n{served}")
    command = [*_COMMAND, "serve", "--config=server.toml", "--port=0", "--json"]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as server:  # noqa: S603
        try:
            assert server.stdout is not None
            address = json.loads(server.stdout.readline())
            headers = {"Authorization": f"Bearer {address['token']}"}
            with httpx.Client(base_url=address["url"], headers=headers, timeout=600) as client:
                yield HttpDriver(client)
        finally:
            server.terminate()
