"""Idle and slow clients must not block other clients or slow down runs."""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Iterator
from concurrent.futures import ThreadPoolExecutor
from contextlib import contextmanager
from pathlib import Path
from urllib.parse import urlsplit

import httpx
import pytest

from agentraft_ray.serve._server import listening
from tests.serve.served import Served, served

ROOT = Path(__file__).resolve().parents[2]
FILES = 256
SILENT = 300
AUDITS = 8
ANSWERS, LATE_S = 150, 60.0
POLL_S = 0.5
_STOP_S = 60.0
_IDLE_CLIENT = """
import socket, sys, time
kept = [socket.create_connection((sys.argv[1], int(sys.argv[2]))) for _ in range(int(sys.argv[3]))]
print(flush=True)
time.sleep(600)
"""


@pytest.mark.slow
@pytest.mark.server
def test_idle_connections_do_not_affect_clients_runs_or_log(
    tmp_path: Path,
) -> None:
    """Idle connections must use neither the last file descriptors nor the CPU of a server."""
    with (
        _server(
            tmp_path, "Pipeline.repeat(Step('count', lambda ctx: 1), 1_000_000, name='long')"
        ) as (client, pid),
        _silent(client.base_url, SILENT),
    ):

        def cpu_s() -> float:
            fields = Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()
            return (int(fields[11]) + int(fields[12])) / os.sysconf("SC_CLK_TCK")

        def committed() -> int:
            [run] = client.get("/v1/runs", params={"id": "long"}).raise_for_status().json()["runs"]
            return int(run["records"])

        before = committed()
        deadline = time.monotonic() + LATE_S
        while committed() < before + 100:
            assert time.monotonic() < deadline, "the run makes no progress"
            time.sleep(POLL_S)
        client.post("/v1/runs/long/cancel").raise_for_status()
        used_s = 0.0
        while cpu_s() - used_s > 0.05 * POLL_S:
            assert time.monotonic() < deadline, "the server does not become idle"
            used_s = cpu_s()
            time.sleep(POLL_S)
        assert FILES // 4 < len(list(Path(f"/proc/{pid}/fd").iterdir())) < FILES
    assert "Could not accept" not in (log := (tmp_path / "log").read_text())
    assert len(log) < 100_000


@pytest.mark.slow
@pytest.mark.server
def test_concurrent_audits_use_bounded_memory(tmp_path: Path) -> None:
    """Each audit reads a 30 MB log, and the client never reads the large responses."""

    def peak_mb(process: int) -> float:
        return (
            int(Path(f"/proc/{process}/status").read_text().partition("VmHWM:")[2].split()[0])
            / 1000
        )

    with _server(
        tmp_path,
        "Pipeline.repeat(Step('make', lambda ctx: str(ctx.attempt) * 60_000), 500, name='long')",
    ) as (client, process):
        while client.get("/v1/runs/long").json()["status"] != "succeeded":
            time.sleep(0.2)
        assert client.get("/v1/runs/long/audit").json()["commits"] == 500
        before = peak_mb(process)
        with ThreadPoolExecutor(AUDITS) as threads:
            answers = list(
                threads.map(
                    lambda _: client.get("/v1/runs/long/audit").json()["problems"], range(AUDITS)
                )
            )
        assert answers == [[]] * AUDITS
        print(json.dumps({"audits": AUDITS, "more_mb": round(peak_mb(process) - before)}))
        assert peak_mb(process) - before < 100


@contextmanager
def _server(folder: Path, pipeline: str) -> Iterator[tuple[httpx.Client, int]]:
    """Start a server with a low file limit and the run "long", and yield a client and its pid."""
    (folder / "steps.py").write_text(
        f"from agentraft_ray import Pipeline, Step\nlong = {pipeline}\n"
    )
    argv = [
        sys.executable,
        "-m",
        "agentraft_ray",
        "serve",
        "--port",
        "0",
        "--json",
        "--pipeline",
        "steps:long",
    ]
    command = ["sh", "-c", f'ulimit -n {FILES} && exec "$@"', "sh", *argv]
    settings = {**os.environ, "PYTHONPATH": str(ROOT), "AGENTRAFT_VERIFIER_PROVIDER": "none"}
    settings["AGENTRAFT_SERVE_CLIENT_TIMEOUT_S"] = "600"  # Only an eviction makes room.
    with (folder / "log").open("w") as log:
        process = subprocess.Popen(
            command, cwd=folder, env=settings, stdout=subprocess.PIPE, stderr=log, text=True
        )
        with process:
            assert process.stdout is not None
            startup = json.loads(process.stdout.readline())
            # Use a new connection for each request.
            headers = {"Authorization": f"Bearer {startup['token']}", "Connection": "close"}
            try:
                with httpx.Client(base_url=startup["url"], headers=headers, timeout=120) as client:
                    client.post(
                        "/v1/runs", json={"pipeline": "steps:long", "goal": "g", "run_id": "long"}
                    ).raise_for_status()
                    yield client, process.pid
            finally:
                process.send_signal(signal.SIGTERM)
                process.wait(_STOP_S)


@contextmanager
def _silent(url: httpx.URL, number: int) -> Iterator[None]:
    """Hold `number` idle connections open from a separate process."""
    command = [sys.executable, "-c", _IDLE_CLIENT, url.host, str(url.port), str(number)]
    with subprocess.Popen(command, stdout=subprocess.PIPE, text=True) as process:
        assert process.stdout is not None
        try:
            process.stdout.readline()
            yield
        finally:
            process.kill()


@pytest.mark.slow
async def test_client_with_incomplete_request_is_disconnected() -> None:
    async with served(client_timeout_s=0.3) as server:
        for sent in (
            b"",
            b"GET / HTT",
            b"GET / HTTP/1.1\r\nHost: localhost\r\n",
            b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\nGET /",
        ):
            reader, writer = await _raw(server, sent)
            async with asyncio.timeout(10):
                await reader.read()
            writer.close()
        reader, writer = await _raw(server, b"GET /healthz HTTP/1.1\r\nHost: localhost\r\n\r\n")
        # Wait longer than the client timeout. After a response, a client may keep the connection
        # open for its next request.
        await asyncio.sleep(1)
        writer.write(b"GET /healthz HTTP/1.1\r\nHost: localhost\r\nConnection: close\r\n\r\n")
        async with asyncio.timeout(10):
            assert (await reader.read()).count(b"200 OK") == 2
        writer.close()


@pytest.mark.slow
async def test_client_that_stops_reading_is_disconnected() -> None:
    async with served(client_timeout_s=0.3) as server:
        await server.submit("odd", run_id="r")
        await server.status("r", "waiting")
        path, url_parts = "/v1/runs/r/output?step=pay", urlsplit(server.url)
        asked = (
            f"GET {path} HTTP/1.1\r\nHost: localhost\r\nAuthorization: Bearer "
            f"{server.address.token}\r\n\r\n"
        )

        def read_late() -> int:
            """Send many requests, delay reading, and return how many responses arrive."""
            found = b""
            with (
                socket.create_connection(
                    (str(url_parts.hostname), url_parts.port or 0)
                ) as connection,
                contextlib.suppress(ConnectionError),
            ):
                connection.sendall(asked.encode() * ANSWERS)
                deadline = time.monotonic() + LATE_S
                while time.monotonic() < deadline:
                    time.sleep(0.2)
                    connection.sendall(asked.encode())  # Raises once the server has disconnected.
                while part := connection.recv(1_000_000):
                    found += part
            return found.count(b"HTTP/1.1 200")

        assert await asyncio.to_thread(read_late) < ANSWERS
        assert (await server.client.get(path)).status_code == 200


def test_accepted_sockets_have_tcp_nodelay() -> None:
    with (
        listening("127.0.0.1", 0) as listener,
        socket.create_connection(listener.getsockname()),
        listener.accept()[0] as accepted,
    ):
        assert accepted.getsockopt(socket.IPPROTO_TCP, socket.TCP_NODELAY)


async def _raw(server: Served, sent: bytes) -> tuple[asyncio.StreamReader, asyncio.StreamWriter]:
    url_parts = urlsplit(server.url)
    reader, writer = await asyncio.open_connection(url_parts.hostname, url_parts.port)
    writer.write(sent)
    return reader, writer
