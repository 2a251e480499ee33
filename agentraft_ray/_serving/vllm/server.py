"""Supervises ``vllm serve`` as a child of a local program or of a Ray Serve replica.

A server listens on a Unix socket in a private directory, because vLLM's
``--api-key`` does not protect ``/classify`` and ``/pooling``.

If a server fails to start twice with support for adapters, and then starts without it, it serves
only the base model. Requests for an adapter then report the error of the failed start.

The log of a local server is kept for a week in `agentraft-vllm-UID/logs`, under the temporary
folder.
"""

import asyncio
import atexit
import contextlib
import fcntl
import logging
import math
import os
import re
import secrets
import shutil
import signal
import subprocess
import sys
import tempfile
import threading
import time
from collections.abc import AsyncIterator, Awaitable, Callable, Iterator, Mapping, Sequence
from pathlib import Path
from typing import IO, Any, NamedTuple

from msgspec.structs import replace

from agentraft_ray._files.private_files import open_private, private_folder
from agentraft_ray._providers.callers import suspend_metering
from agentraft_ray._providers.connections import current_verdict_scope, loop_connections
from agentraft_ray._providers.hooks.exchange import request_counter
from agentraft_ray._serving.model_files import adapter_path, servable_path
from agentraft_ray._serving.settings import (
    ENCODER_MODES,
    Engines,
    EngineSettings,
    Input,
    Scores,
    not_ready,
)
from agentraft_ray._serving.vllm.client import ServerClient
from agentraft_ray._serving.vllm.command import (
    BASE_MODEL,
    describe,
    lora_problem,
    serve_command,
    serve_environment,
)
from agentraft_ray._serving.vllm.devices import claim_devices
from agentraft_ray._serving.vllm.isolation import (
    HELD,
    Isolation,
    ServerExit,
    ServerRequest,
)
from agentraft_ray._serving.vllm.log_errors import advice_for, is_disturbed, root_error
from agentraft_ray._util import watchdog
from agentraft_ray._util.blocking import runtime_threads
from agentraft_ray._util.extras import require_extra
from agentraft_ray._util.model_waits import around_model_waits
from agentraft_ray._util.outages import outage_of
from agentraft_ray._util.retries import retry
from agentraft_ray._util.running_step import assigned
from agentraft_ray._util.throttled_log import warn_once
from agentraft_ray.errors import AgentRaftError, InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerifierFault

_log = logging.getLogger("agentraft_ray")

_SOURCE = "vllm"
_LOST = VerifierFault(
    FaultKind.CONNECTION, "the vLLM server has exited", _SOURCE, has_answered=True
)
_POLL_S = 0.2
_EXIT_TIMEOUT_S = 10.0
_HOLD_S = 3.0  # a request that has not had its turn after this long is returned to its caller
_DYING_S = 15.0  # vLLM responds with status 500 for several seconds before it exits
_MIN_BACKOFF_S = 5.0
_MAX_BACKOFF_S = 300.0
_STABLE_S = 120.0  # a server that has run this long is restarted without a delay
_PROBE_AFTER_S = 30.0  # probe a server that has left requests unanswered for this long
_PROBE_TIMEOUT_S = 300.0
_METRICS_TIMEOUT_S = 10.0
_LOG_TAIL_BYTES = 4 * 1024**2  # after the cause of an exit, each open request logs a traceback
_LOG_TAIL_LINES = 20
_LOG_LINE_CHARS = 300
_KEEP_LOGS_S = 7 * 24 * 3_600
_TOKEN_COUNTERS = re.compile(r"^vllm:(?:prompt|generation)_tokens_total.*", re.MULTILINE)
_CHAT_PROBE = {"messages": [{"role": "user", "content": "Hello."}], "max_tokens": 1}


class ServerState(NamedTuple):
    """The state of a server. It is starting if `engine` and `fault` are both empty.

    Attributes:
        engine: The description of a server that is ready.
        fault: The reason why the latest start failed, until a start succeeds.
        pid: The id of the server's process and process group, or 0.
        restarts: The number of times that the server has ended or failed to start.
        ended: The exit of the previous server, if it had been ready.
    """

    engine: str = ""
    fault: VerifierFault | None = None
    pid: int = 0
    restarts: int = 0
    ended: ServerExit | None = None


class _ServerError(AgentRaftError):
    """The server has exited, hangs, or fails a test request."""


class _TransientError(_ServerError):
    """A start has failed for a reason outside the model and its settings."""


class _UnexplainedError(_ServerError):
    """A start has failed for an unknown reason, which may be its support for adapters."""


def probe_inputs(settings: EngineSettings) -> list[Input]:
    """Return the inputs of a health check, which every working model can score."""
    if settings.mode in ENCODER_MODES:
        return [[2, 4, 3, 4, 3]]  # Every vocabulary has these ids.
    return [settings.probe or "request: Numbers: 3 and 8. Larger: answer: 8"]


async def probe(engines: Engines, settings: EngineSettings) -> VerifierFault | None:
    """Send a request that a working generator or judge can answer, and return its fault."""
    if settings.is_generator:
        result: object = await engines.chat(settings, _CHAT_PROBE)
    else:
        result = await engines.score(settings, probe_inputs(settings))
    return result if isinstance(result, VerifierFault) else None


class SupervisedServer:
    """A vLLM server that starts immediately and is restarted until `close` is called.

    It can be used from any thread and event loop.

    Args:
        settings: The server to run.
        logs: The folder for the server's log. Defaults to a private temporary folder.

    Attributes:
        log: The file with the output of all starts.
        isolation: The requests that are suspected of ending the server.
    """

    def __init__(self, settings: EngineSettings, logs: Path | None = None) -> None:
        self.settings = settings.server
        self.log = (logs or _log_folder()) / f"vllm-{settings.key}-{os.getpid()}.log"
        self.state = ServerState()
        self.isolation = Isolation()
        self._folder = _runtime_folder() / secrets.token_hex(8)
        self._socket = str(self._folder / "socket")
        self._unanswered_since = math.inf
        self._ready_at: float | None = None
        self._lora_problem = lora_problem(settings)  # If set, only the base model is served.
        self._has_started = False
        self._devices: list[str] = []
        self._loop = asyncio.new_event_loop()
        # Health checks must not be charged to the step that happens to start the server.
        with suspend_metering(), assigned(request_counter, None):
            self._task = self._loop.create_task(self._supervise())
        self._thread = threading.Thread(
            target=self._run_loop, name=f"vllm {settings.key}", daemon=True
        )
        self._thread.start()

    async def ready(self) -> VerifierFault | None:
        """Wait until the server is ready, or return the reason why it cannot start."""
        while not (state := self.state).engine and state.fault is None:  # noqa: ASYNC110 - another thread sets the state
            await asyncio.sleep(_POLL_S)
        return state.fault

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs, after waiting for startup and loading the adapter if needed."""
        return await self._ask(
            settings,
            inputs,
            lambda client, name: client.score(name, settings, inputs, self.state.engine),
        )

    async def chat(
        self, settings: EngineSettings, body: Mapping[str, Any]
    ) -> Mapping[str, Any] | VerifierFault:
        """Like `score`, for a Chat Completions request."""
        return await self._ask(settings, body, lambda client, name: client.chat(name, body))

    async def _ask[T](
        self,
        settings: EngineSettings,
        content: object,
        send: Callable[[ServerClient, str], Awaitable[T | VerifierFault]],
    ) -> T | VerifierFault:
        request = ServerRequest((settings.adapter_digest, content))
        if (fault := await self._enter(request)) is not None:
            return fault
        try:
            result = await self._send(settings, send)
        except BaseException:
            self.isolation.leave(request, is_answered=False)
            raise
        if isinstance(result, VerifierFault) and _may_precede_exit(result):
            return await self._explain(request, result)
        self.isolation.leave(request, is_answered=True)
        return result

    async def _enter(self, request: ServerRequest) -> VerifierFault | None:
        """Wait for the server and for the request's turn, or return the reason not to send it."""
        for _ in range(math.ceil(_HOLD_S / _POLL_S)):
            fault = self.isolation.blame(request, time.time()) or await self.ready()
            if fault is not None or self.isolation.enter(request, time.time()):
                return fault
            await asyncio.sleep(_POLL_S)
        return HELD

    async def _explain(self, request: ServerRequest, fault: VerifierFault) -> VerifierFault:
        """Return the fault of a failed request, once it is known whether the server exits."""
        self.isolation.linger(request, time.time(), _DYING_S)
        while not request.is_lost:
            if time.time() > request.open_until_s or not self._thread.is_alive():
                return fault
            await asyncio.sleep(_POLL_S)
        return self.isolation.blame(request, time.time()) or _LOST

    async def _send[T](
        self,
        settings: EngineSettings,
        send: Callable[[ServerClient, str], Awaitable[T | VerifierFault]],
    ) -> T | VerifierFault:
        if settings.adapter and self._lora_problem:
            message = f"vLLM cannot load the adapter {settings.adapter}: {self._lora_problem}"
            return VerifierFault(FaultKind.UNAVAILABLE, message, _SOURCE)
        client = await self._client()
        name = settings.adapter_digest or BASE_MODEL
        self._unanswered_since = min(self._unanswered_since, time.monotonic())
        result = await send(client, name)
        if settings.adapter and isinstance(result, VerifierFault) and result.status == 404:
            # Loading also fails if a concurrent request has already loaded the adapter.
            problem = await _load_adapter(client, settings)
            result = await send(client, name)
            if problem and isinstance(result, VerifierFault) and result.status == 404:
                return problem
        if not isinstance(result, VerifierFault):
            self._unanswered_since = math.inf
        return result

    async def metrics(self) -> str:
        """Return the server's Prometheus metrics, or "" if it is not ready."""
        return await (await self._client()).metrics() if self.state.engine else ""

    async def _client(self) -> ServerClient:
        client = await loop_connections().client(
            (_SOURCE, self._socket), lambda: ServerClient.open(self._socket, _SOURCE)
        )
        assert isinstance(client, ServerClient)
        return client

    def close(self) -> None:
        """Kill the server and wait for it to exit. Open requests fail."""
        with contextlib.suppress(RuntimeError):  # The event loop may already be closed.
            self._loop.call_soon_threadsafe(self._task.cancel)
        self._thread.join(2 * _EXIT_TIMEOUT_S)

    def _run_loop(self) -> None:
        with contextlib.closing(self._loop), contextlib.suppress(asyncio.CancelledError):
            try:
                with claim_devices(self.settings) as self._devices:
                    self._loop.run_until_complete(self._task)
            finally:
                self.state = ServerState(
                    fault=VerifierFault(
                        FaultKind.CONNECTION, "the vLLM server was stopped", _SOURCE
                    )
                )

    async def _supervise(self) -> None:
        backoff_s = 0.0
        kind = FaultKind.UNAVAILABLE
        while True:
            self._ready_at = None
            try:
                await retry(
                    self._run_once,
                    retry_on=_TransientError,
                    delays_s=[_MIN_BACKOFF_S],
                    timeout_s=self.settings.startup_timeout_s,
                    on_retry=lambda error: _log.warning("vLLM will start again: %s", error),
                )
            except (AgentRaftError, OSError) as error:
                message = f"vLLM cannot serve {self.settings.model}: {error}"
                _log.warning("%s", message)
                reason = str(error).partition("\n")[0]
            restarts = self.state.restarts + 1
            if self._ready_at is None:
                self.state = ServerState(
                    fault=VerifierFault(kind, message, _SOURCE), restarts=restarts
                )
                await asyncio.sleep(max(backoff_s, _MIN_BACKOFF_S))
            else:
                # The configuration has worked, so runs should wait for a restart.
                kind = FaultKind.SERVER_ERROR
                self.state = ServerState(restarts=self.state.restarts)  # Admit no further request.
                ended = self.isolation.record_exit(reason, time.time())
                self.state = ServerState(restarts=restarts, ended=ended)
                # Isolation removes a request that causes exits, so a delay would not help.
                if ended.requests or time.monotonic() - self._ready_at > _STABLE_S:
                    backoff_s = 0.0
                await asyncio.sleep(backoff_s)
            backoff_s = min(_MAX_BACKOFF_S, max(_MIN_BACKOFF_S, 2 * backoff_s))

    async def _run_once(self) -> None:
        """Start the server, and monitor it until it fails with an exception."""
        if not self.settings.command:
            require_extra("The machine that runs the model", "vllm")
        path = await _download(servable_path, self.settings)
        _log.info("Starting vLLM for %s. Its log is %s.", self.settings.model, self.log)
        try:
            await self._serve(path, self._lora_problem)
        except _UnexplainedError:
            if self._has_started or self._lora_problem or not self.settings.max_lora_rank:
                raise
            # Releases word this failure differently, so an experiment decides: a model does not
            # support adapters if it fails twice with them, and then starts without them.
            try:
                await self._serve(path, "")
            except _UnexplainedError as error:
                reason = str(error).partition("\n")[0]
                _log.info("vLLM will start again without adapters: %s", reason)
                await self._serve(path, f"the model starts only without adapters: {reason}")

    async def _serve(self, path: str, adapter_problem: str) -> None:
        """Run one server process, which accepts no adapters if there is an `adapter_problem`."""
        settings = replace(self.settings, max_lora_rank=0) if adapter_problem else self.settings
        async with contextlib.AsyncExitStack() as stack:
            client = await ServerClient.open(self._socket, _SOURCE)
            stack.push_async_callback(client.close)
            async with _startup_lock(self.settings, self._devices):
                process = stack.enter_context(
                    _spawn(settings, path, self._devices, self._folder, self._socket, self.log)
                )
                self.state = self.state._replace(pid=process.pid)
                version = await self._wait_for_start(process, client)
            self._has_started = True
            self._lora_problem = adapter_problem
            self._ready_at = time.monotonic()
            self._unanswered_since = math.inf
            self.state = self.state._replace(
                engine=describe(self.settings, path, version), fault=None
            )
            await self._watch(process, client)

    async def _wait_for_start(self, process: _Process, client: ServerClient) -> str:
        try:
            async with asyncio.timeout(self.settings.startup_timeout_s):
                while isinstance(version := await client.version(), VerifierFault):
                    process.check()
                    await asyncio.sleep(_POLL_S)
                await self._probe(process, client)
        except TimeoutError:
            raise _ServerError(
                f"the server did not start within {self.settings.startup_timeout_s:g} s. "
                f"{process.describe_error()}"
            ) from None
        except _ServerError as error:
            cause = root_error(process.tail())
            if is_disturbed(cause):
                raise _TransientError(str(error)) from None
            if advice_for(cause):
                raise
            raise _UnexplainedError(str(error)) from None
        return version

    async def _watch(self, process: _Process, client: ServerClient) -> None:
        # /health stays positive while the engine hangs, so only a real request can detect that.
        while True:
            await asyncio.sleep(_POLL_S)
            process.check()
            if time.monotonic() - self._unanswered_since > _PROBE_AFTER_S:
                before = await _token_counters(client)
                try:
                    async with asyncio.timeout(_PROBE_TIMEOUT_S):
                        await self._probe(process, client)
                except TimeoutError:
                    if await _token_counters(client) not in ([], before):
                        continue  # The probe is queued behind long replies.
                    raise _ServerError(
                        f"the server did not respond within {_PROBE_TIMEOUT_S:g} s"
                    ) from None
                self._unanswered_since = math.inf

    async def _probe(self, process: _Process, client: ServerClient) -> None:
        if self.settings.is_generator:
            result: object = await client.chat(BASE_MODEL, _CHAT_PROBE)
        else:
            result = await client.score(BASE_MODEL, self.settings, probe_inputs(self.settings), "")
        if isinstance(result, VerifierFault):
            raise _ServerError(
                f"a test request failed: {result.message}. {process.describe_error()}"
            )
        rows = result.probabilities if isinstance(result, Scores) else []
        if not all(row and all(map(math.isfinite, row)) for row in rows):
            raise InvalidConfig(
                "the model returns invalid probabilities. Check that its head was trained."
            )


def _may_precede_exit(fault: VerifierFault) -> bool:
    return fault.kind is FaultKind.CONNECTION or fault.status >= 500


async def _token_counters(client: ServerClient) -> list[str]:
    """Return the metrics that grow while the engine works, or [] if they cannot be read."""
    with contextlib.suppress(TimeoutError):
        async with asyncio.timeout(_METRICS_TIMEOUT_S):
            return _TOKEN_COUNTERS.findall(await client.metrics())
    return []


async def _download(find: Callable[[EngineSettings], str], settings: EngineSettings) -> str:
    """Return ``find(settings)``, or raise `_TransientError` if the model's store is down."""
    try:
        return await runtime_threads.run(find, settings)
    except InvalidConfig as error:
        if (outage := outage_of(error)) is None or outage.needs_operator:
            raise
        raise _TransientError(str(error)) from error


async def _load_adapter(client: ServerClient, settings: EngineSettings) -> VerifierFault | None:
    try:
        path = await _download(adapter_path, settings)
    except _TransientError as error:
        return not_ready(str(error))
    except InvalidConfig as error:
        return VerifierFault(FaultKind.UNAVAILABLE, str(error), _SOURCE)
    fault = await client.load_adapter(settings.adapter_digest, path)
    if fault is None or not fault.status:
        return fault
    return VerifierFault(
        FaultKind.UNAVAILABLE,
        f"vLLM cannot load the adapter {settings.adapter}: {fault.message}",
        _SOURCE,
    )


class _Process:
    """A child process and its output, which begins at offset `start` of a file."""

    def __init__(self, child: subprocess.Popen[bytes], output: IO[bytes], start: int) -> None:
        self.pid = child.pid
        self._child = child
        self._output = output
        self._start = start

    def check(self) -> None:
        """Raise an error if the process has exited."""
        if (code := self._child.poll()) is not None:
            raise _ServerError(
                f"the server exited with code {code}. {self.describe_error()}".strip()
            )

    def tail(self) -> str:
        """Return the end of the output."""
        descriptor = self._output.fileno()
        start = max(self._start, os.fstat(descriptor).st_size - _LOG_TAIL_BYTES)
        return os.pread(descriptor, _LOG_TAIL_BYTES, start).decode(errors="replace")

    def describe_error(self) -> str:
        """Return the root error in the output, advice for a known error, and the last lines."""
        tail = self.tail()
        lines = [line[:_LOG_LINE_CHARS] for line in tail.strip().splitlines()[-_LOG_TAIL_LINES:]]
        error = root_error(tail) or "".join(lines[-1:])
        heading = f"The end of {self._output.name} on {os.uname().nodename}:"
        return "\n".join([f"{error[:500]} {advice_for(error)}".strip(), heading, *lines])


@contextlib.contextmanager
def _spawn(
    settings: EngineSettings,
    path: str,
    devices: Sequence[str],
    folder: Path,
    socket: str,
    log: Path,
) -> Iterator[_Process]:
    """Run the server under the watchdog, and kill its process group at the end."""
    command = [
        sys.executable,
        "-I",
        watchdog.__file__,
        str(folder),
        *serve_command(settings, path),
    ]
    with contextlib.ExitStack() as stack:
        stack.callback(shutil.rmtree, private_folder(folder), ignore_errors=True)
        output = stack.enter_context(open_private(log, "a+b"))
        start = output.tell()
        child = subprocess.Popen(  # noqa: S603
            [*command, "--uds", socket],
            env=serve_environment(settings, folder, devices),
            stdin=subprocess.PIPE,
            stdout=output,
            stderr=output,
            start_new_session=True,
        )
        stack.callback(_kill_group, child)
        yield _Process(child, output, start)


def _kill_group(child: subprocess.Popen[bytes]) -> None:
    with contextlib.suppress(ProcessLookupError, PermissionError):
        os.killpg(child.pid, signal.SIGKILL)
    with contextlib.suppress(subprocess.TimeoutExpired):
        child.communicate(timeout=_EXIT_TIMEOUT_S)


@contextlib.asynccontextmanager
async def _startup_lock(settings: EngineSettings, devices: Sequence[str]) -> AsyncIterator[None]:
    """Start the servers on a shared GPU one at a time.

    vLLM measures free memory during startup, and would otherwise count another server's
    allocations.
    """
    if not 0 < settings.gpus < 1:
        yield
        return
    device = re.sub(r"[^\w-]", "_", devices[0] if devices else "0")
    with (_runtime_folder() / f"gpu-{device}.lock").open("w") as file:

        async def lock() -> None:
            fcntl.flock(file, fcntl.LOCK_EX | fcntl.LOCK_NB)

        # The holder's startup timeout bounds the wait.
        await retry(lock, retry_on=BlockingIOError, delays_s=[_POLL_S])
        yield


def _runtime_folder() -> Path:
    parent = tempfile.gettempdir()
    if len(parent) > 50:  # the path of a Unix socket has at most 103 bytes
        parent = "/tmp"  # noqa: S108 - only the owner can enter the folder
    return private_folder(Path(parent, f"agentraft-vllm-{os.geteuid()}"), alone=True)


def _log_folder() -> Path:
    """Return the folder for the logs of servers outside Ray, after deleting old logs."""
    folder = private_folder(_runtime_folder() / "logs")
    for log in folder.iterdir():
        with contextlib.suppress(FileNotFoundError):
            if time.time() - log.stat().st_mtime > _KEEP_LOGS_S:
                log.unlink()
    return folder


class LocalEngines:
    """The vLLM servers that this process runs, as an implementation of `Engines`."""

    def __init__(self) -> None:
        self._lock = threading.Lock()
        self._servers: dict[str, SupervisedServer] = {}

    async def score(
        self, settings: EngineSettings, inputs: Sequence[Input]
    ) -> Scores | VerifierFault:
        """Score the inputs on the server for `settings`, starting it if necessary."""
        server = self.server(settings)
        if server.state.fault is None and (outage := self.outage(settings)) is not None:
            warn_once("Verdicts are waiting, because %s", outage.message)
        return await server.score(settings, inputs)

    async def chat(
        self, settings: EngineSettings, body: Mapping[str, Any]
    ) -> Mapping[str, Any] | VerifierFault:
        """Like `score`, for a Chat Completions request."""
        return await self.server(settings).chat(settings, body)

    async def ready(self, settings: EngineSettings) -> VerifierFault | None:
        """Wait until a model has a server, or return the reason why it cannot start."""
        return await self.server(settings).ready()

    def outage(self, settings: EngineSettings) -> VerifierFault | None:
        """Return the reason why requests for a model are waiting, if its server is not ready."""
        server = self._servers.get(settings.key)
        if server is None or server.state.engine:
            return None
        return not_ready(f"the server of {settings.model} is starting. Its log is {server.log}.")

    def server(self, settings: EngineSettings) -> SupervisedServer:
        """Return the server for these settings, and start it if necessary."""
        with self._lock:
            if (key := settings.key) not in self._servers:
                self._servers[key] = SupervisedServer(settings)
            return self._servers[key]

    def close(self, settings: EngineSettings | None = None) -> None:
        """Stop the server for these settings, or all servers."""
        with self._lock:
            servers = [
                self._servers.pop(key)
                for key in list(self._servers)
                if settings is None or key == settings.key
            ]
        for server in servers:
            server.close()


_engines = LocalEngines()
atexit.register(_engines.close)


def local_engines() -> LocalEngines:
    """Return the servers of this process."""
    return _engines


def current_engines() -> Engines:
    """Return the fleet of this process's cluster or, without a cluster, its own servers."""
    engines: Engines = current_verdict_scope().connections.engines or _engines
    return engines


async def ask_engines[T](
    settings: EngineSettings, send: Callable[[Engines], Awaitable[T]], timeout_s: float
) -> T | VerifierFault:
    """Return the result of ``send(current_engines())``, or an outage that explains its delay.

    A server that is not ready gets half of the time, so that the request itself has enough left.
    """
    engines = current_engines()
    message = f"the vLLM server did not respond within {timeout_s:.3g} s"
    fault = VerifierFault(FaultKind.TIMEOUT, message, _SOURCE)

    def stop_unless_ready() -> None:
        nonlocal fault
        if not timer.expired() and (outage := engines.outage(settings)) is not None:
            fault = outage
            timer.reschedule(0)

    check = asyncio.get_running_loop().call_later(timeout_s / 2, stop_unless_ready)
    try:
        async with asyncio.timeout(timeout_s) as timer:
            with around_model_waits.get()():
                return await send(engines)
    except TimeoutError:
        if not timer.expired():
            raise
        return engines.outage(settings) or fault
    finally:
        check.cancel()
