"""A scriptable local HTTP server that imitates the APIs of all supported model providers.

Use it to test how your code handles model responses and network failures:

    async with ModelServer(lambda request: Reply(verdict=PASS)) as server:
        LLMVerifier.openai(model="any", api_key="key", base_url=server.base_url("openai"))

`python -m agentraft_ray.testing.model_server` starts a server that passes every output, and prints
its address.
"""

import asyncio
import contextlib
import ssl
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field
from http import HTTPStatus
from typing import Self

import click

from agentraft_ray.testing._bill import Bill, Charge
from agentraft_ray.testing._job_queue import JobQueue
from agentraft_ray.testing._wire_formats import ProviderRequest, Reply, parse_request
from agentraft_ray.testing._wire_jobs import serve_jobs

__all__ = ["PASS", "Bill", "Charge", "JobQueue", "ModelServer", "ProviderRequest", "Reply"]

PASS = {
    "verdict": "PASS",
    "confidence": 0.9,
    "hint": None,
    "reasoning": "it does what was asked",
    "blame": None,
}
Script = Callable[[ProviderRequest], "Reply | Awaitable[Reply]"]


@dataclass
class ModelServer:
    """A fake model server that listens on loopback inside an `async with` block.

    Attributes:
        script: Returns the reply to each request. It may be asynchronous.
        requests: The requests received so far.
        open_connections: The current number of client connections.
        address: The URL of the server, set when it starts.
        record_requests: Whether to append each request to `requests`.
        tls: The TLS context for serving HTTPS, or None for HTTP.
        bill: Replaces the input tokens of each successful reply with the usage that a provider
            would report, including the reads and writes of its prompt cache.
        jobs: The batch jobs of OpenAI and Anthropic, whose requests `script` answers too.
    """

    script: Script = lambda request: Reply(verdict=PASS)
    requests: list[ProviderRequest] = field(default_factory=list)
    open_connections: int = 0
    address: str = ""
    record_requests: bool = True
    tls: ssl.SSLContext | None = None
    bill: Bill | None = None
    jobs: JobQueue = field(default_factory=JobQueue)
    _server: asyncio.Server | None = None
    _tasks: set[asyncio.Task[None]] = field(default_factory=set)

    def base_url(self, provider: str) -> str:
        """Return the `base_url` to pass to a provider's verifier."""
        return self.address + ("/v1" if provider.startswith("openai") else "")

    async def __aenter__(self) -> Self:
        self._server = await asyncio.start_server(
            self._serve, "127.0.0.1", 0, limit=2**26, ssl=self.tls
        )
        scheme = "https" if self.tls else "http"
        self.address = f"{scheme}://127.0.0.1:{self._server.sockets[0].getsockname()[1]}"
        self.jobs.connect(self.address, self._answer)
        return self

    async def __aexit__(self, *_: object) -> None:
        assert self._server is not None
        self._server.close()
        await self.jobs.close()
        for task in list(self._tasks):
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)
        await self._server.wait_closed()

    async def _serve(self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter) -> None:
        task = asyncio.current_task()
        assert task is not None
        self._tasks.add(task)
        self.open_connections += 1
        try:
            while await self._serve_request(reader, writer):
                pass
        except ConnectionError, asyncio.IncompleteReadError:
            pass  # The client disconnected.
        except asyncio.CancelledError:
            # The server is stopping. With TLS, `close` would wait 30 s for a client that keeps its
            # connection open.
            writer.transport.abort()
        finally:
            self._tasks.discard(task)
            self.open_connections -= 1
            writer.close()
            with contextlib.suppress(ConnectionError):
                await writer.wait_closed()

    async def _serve_request(
        self, reader: asyncio.StreamReader, writer: asyncio.StreamWriter
    ) -> bool:
        """Serve one request, and return whether to keep the connection open."""
        head = (await reader.readuntil(b"\r\n\r\n")).decode("latin-1")
        first, *lines = head.split("\r\n")
        headers = {
            name.lower(): value.strip()
            for name, _, value in (line.partition(":") for line in lines)
            if name
        }
        body = await reader.readexactly(int(headers.get("content-length", "0")))
        method, path, _ = first.split(" ")
        if (response := serve_jobs(self.jobs, method, path, headers, body)) is not None:
            await _send(writer, *response)
            return response.cut_after is None
        parsed = parse_request(path, headers, body)
        if parsed is None:
            error = b'{"error": {"message": "no such path"}}'
            await _send(writer, 404, {"content-type": "application/json"}, error)
            return True
        wire, request = parsed
        reply = await self._answer(request)
        status, more, data = wire.respond(reply, request)
        # boto3 notices that a stream was cut only if it is chunked.
        is_chunked = request.is_streamed and reply.cut_after is not None
        await _send(writer, status, more, data, reply.cut_after, is_chunked=is_chunked)
        return reply.cut_after is None

    async def _answer(self, request: ProviderRequest) -> Reply:
        if self.record_requests:
            self.requests.append(request)
        answer = self.script(request)
        reply = answer if isinstance(answer, Reply) else await answer
        bill = self.bill if reply.status == HTTPStatus.OK else None
        if bill is not None:
            reply = bill.charge(request, reply)
        if reply.delay_s and not request.job:
            await asyncio.sleep(reply.delay_s)
        if bill is not None:
            bill.store(request)
        return reply


async def _send(
    writer: asyncio.StreamWriter,
    status: int,
    headers: dict[str, str],
    body: bytes,
    cut_after: int | None = None,
    *,
    is_chunked: bool = False,
) -> None:
    phrase = HTTPStatus(status).phrase if status in list(HTTPStatus) else "Overloaded"
    lines = [
        f"HTTP/1.1 {status} {phrase}",
        "transfer-encoding: chunked" if is_chunked else f"content-length: {len(body)}",
    ]
    lines += [f"{name}: {value}" for name, value in headers.items()]
    sent = body[:cut_after]
    if is_chunked and sent:
        sent = b"%x\r\n%b\r\n" % (len(sent), sent)
    writer.write(("\r\n".join(lines) + "\r\n\r\n").encode("latin-1") + sent)
    await writer.drain()


async def _serve(delay_s: float) -> None:
    async with ModelServer(
        lambda request: Reply(verdict=PASS, delay_s=delay_s), record_requests=False
    ) as server:
        print(server.address, flush=True)
        await asyncio.Event().wait()


@click.command()
@click.option("--delay", "delay_s", default=0.0, help="The delay before each response, in seconds.")
@click.help_option("-h", "--help")
def _main(delay_s: float) -> None:
    """Serve a fake model that passes every output, in the API formats of all providers."""
    with contextlib.suppress(KeyboardInterrupt):
        asyncio.run(_serve(delay_s))


if __name__ == "__main__":
    _main()
