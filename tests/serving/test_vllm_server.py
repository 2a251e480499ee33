"""Tests for the supervision of a vLLM server process: startup, restarts and cleanup."""

import asyncio
import os
import signal
import subprocess
import sys
from collections.abc import Iterator
from pathlib import Path
from typing import Any
from unittest import mock

import pytest

from agentraft_ray import Limits, RulesVerifier, Step, Task, wrap
from agentraft_ray._serving.settings import EngineSettings
from agentraft_ray._serving.vllm import command as _command
from agentraft_ray._serving.vllm import server as _server
from agentraft_ray._serving.vllm.log_errors import root_error
from agentraft_ray._serving.vllm.server import SupervisedServer, local_engines
from agentraft_ray.errors import InvalidConfig
from agentraft_ray.taxonomy import FaultKind, VerdictKind
from agentraft_ray.verifier import VLLMVerifier
from tests.actors.hosted import until
from tests.serving.test_served_models import adapter, model, weights
from tests.support.fake_vllm import COMMAND, alive, events
from tests.verifier.vllm.steps import echo, guarded_step, step_with_a_verified_call
from tests.verifier.vllm.test_vllm import request


@pytest.fixture(autouse=True)
def _short_waits(monkeypatch: pytest.MonkeyPatch) -> Iterator[None]:
    monkeypatch.setattr(_server, "_POLL_S", 0.01)
    monkeypatch.setattr(_server, "_MIN_BACKOFF_S", 0.05)
    yield
    local_engines().close()


@pytest.fixture
def path(tmp_path: Path) -> Path:
    return model(tmp_path / "apple")


def served(path: Path, **options: Any) -> tuple[VLLMVerifier, SupervisedServer]:
    verifier = VLLMVerifier(path, command=COMMAND, **options)
    return verifier, local_engines().server(verifier.engines()[0])


async def test_killed_server_restarts_without_leftovers(path: Path) -> None:
    verifier, server = served(path)
    assert (await verifier.verify(request("an apple"))).kind is VerdictKind.REJECT
    first = server.state.pid
    assert len(alive(first)) == 3  # These are the server, its child and the watchdog.
    os.kill(first, signal.SIGKILL)
    await until(lambda: server.state.restarts == 1 and not alive(first), "the end of the group")
    assert (await verifier.verify(request("a pear"))).passed
    second = server.state.pid
    verifier.close()
    await until(lambda: not alive(second), "the end of the second group")


async def test_startup_error_names_root_cause_and_is_retried(path: Path) -> None:
    (path / "crash").write_text("ValueError: 2 GiB KV cache is needed.")
    verifier, server = served(path)
    with pytest.raises(
        InvalidConfig,
        match=r"exited with code 1\. ValueError: 2 GiB KV cache is needed\. Raise kv_bytes",
    ):
        await verifier.start()
    assert (await verifier.verify(request())).failure.kind is FaultKind.UNAVAILABLE
    (path / "crash").unlink()
    await until(lambda: server.state.engine, "the next start")
    assert (await verifier.verify(request())).passed


async def test_failed_server_restart_is_reported_as_server_error(path: Path) -> None:
    verifier, server = served(path)
    await verifier.start()
    (path / "crash").write_text("OSError: out of memory")
    os.kill(server.state.pid, signal.SIGKILL)
    await until(lambda: server.state.fault, "the failed restart")
    assert (await verifier.verify(request())).failure.kind is FaultKind.SERVER_ERROR


async def test_slow_server_startup_times_out(path: Path) -> None:
    (path / "loading").touch()
    with pytest.raises(InvalidConfig, match=r"did not start within 0\.1 s"):
        await served(path, startup_timeout_s=0.1)[0].start()


@pytest.mark.parametrize("place", ["step", "call", "guard"])
async def test_run_waits_for_a_start_that_exceeds_its_timeouts(
    path: Path, place: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("agentraft_ray._serving.settings._RETRY_AFTER_S", 0.01)
    (path / "loading").touch()
    verifier, _ = served(path)
    step = {
        "step": Step("echo", echo, verifier=verifier),
        "call": step_with_a_verified_call(verifier, timeout_s=2),
        "guard": guarded_step(verifier, timeout_s=2),
    }[place]
    limits = Limits(verifier_timeout_s=3, _max_verifier_faults=1)
    with mock.patch.object(_server, "not_ready", wraps=_server.not_ready) as outages:
        async with wrap(
            step, verifier=RulesVerifier(), max_retries=0, limits=limits, store="memory"
        ) as coordinator:
            run = asyncio.ensure_future(coordinator.run(Task("pear")))
            await until(lambda: outages.call_count >= 4 or run.done(), "two outages")
            (path / "loading").unlink()
            assert (await run).success


async def test_start_that_a_neighbour_disturbs_is_repeated(path: Path) -> None:
    (path / "crash").write_text("AssertionError: Error in memory profiling.")
    started = asyncio.create_task(served(path)[0].start())
    await until(lambda: len(events(path)) > 1, "the second start")
    (path / "crash").unlink()
    await started


@pytest.mark.parametrize(
    "error", ["AssertionError: Error in memory profiling.", "OSError: a passing problem"]
)
async def test_one_failed_start_keeps_the_adapters(path: Path, error: str) -> None:
    harmless = "INFO 01-05 03:59:34 [direct.py:116] Direct reload does not support LoRA: slow."
    (path / "crash-once").write_text(f"{harmless}\n{error}")
    verifier, _ = served(adapter(path.parent / "pear", path))
    await verifier.start()
    assert (await verifier.verify(request("a pear"))).kind is VerdictKind.REJECT


async def test_failure_without_adapters_too_does_not_turn_them_off(path: Path) -> None:
    (path / "crash").write_text("OSError: the disk is gone")
    verifier, server = served(adapter(path.parent / "pear", path))
    with pytest.raises(InvalidConfig, match="the disk is gone"):
        await verifier.start()
    assert len(events(path)) >= 3
    server.close()
    assert not server._lora_problem


_ENGINE = "(EngineCore pid=7) ERROR 01-05 04:06:05 [core.py:1813] "
_CAUSE = "torch.OutOfMemoryError: CUDA out of memory."


@pytest.mark.parametrize(
    "later_line",
    [
        "RuntimeError: Engine core initialization failed. See root cause above.",
        (
            "EngineDeadError: See stack trace (above) for the root "
            "cause.\nRuntimeError: Event loop is closed"
        ),
        (
            "Exception: WorkerProc initialization failed due to an exception in a background "
            "process. See stack trace for root cause."
        ),
        "(APIServer pid=5) INFO 01-05 04:06:05 [utils.py:1] Ignored ImportError: no triton",
        "WARNING 01-05 04:06:05 [utils.py:1] Ignored ImportError: no triton",
    ],
)
def test_root_error_skips_consequences_and_information(later_line: str) -> None:
    log = f"{_ENGINE}ValueError: an earlier request\n{_ENGINE}{_CAUSE}\n{later_line}\n"
    assert root_error(log) == "OutOfMemoryError: CUDA out of memory."


async def test_root_error_is_found_before_the_tracebacks_of_many_requests(path: Path) -> None:
    lost = "EngineDeadError: See stack trace (above) for the root cause.\n" + "  File\n" * 500
    (path / "crash").write_text(f"{_CAUSE}\n{lost * 256}")
    with pytest.raises(InvalidConfig, match=r"code 1\. OutOfMemoryError"):
        await served(path)[0].start()


@pytest.mark.parametrize(
    ("visible", "shares", "expected"),
    [
        ("4,6", [1, 1], ["4", "6"]),
        ("4,6", [0.25, 0.5, 0.5, 0.25], ["4", "4", "6", "4"]),
        ("4,6", [1, 0.5, 1], ["4", "6", "6"]),  # vLLM will report the lack of memory.
        (None, [1, 2, 1, 4], ["0", "1,2", "3", "4,5,6,7"]),
        (None, [0, 1], ["", "0"]),
    ],
)
async def test_local_servers_get_free_devices(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    visible: str | None,
    shares: list[float],
    expected: list[str],
) -> None:
    lines = "".join(f"GPU {number}: NVIDIA H100 (UUID: GPU-{number})\n" for number in range(8))
    (tmp_path / "nvidia-smi").write_text(f"#!/bin/sh\nprintf '{lines}'")
    (tmp_path / "nvidia-smi").chmod(0o700)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    monkeypatch.delenv("CUDA_VISIBLE_DEVICES", raising=False)
    if visible:
        monkeypatch.setenv("CUDA_VISIBLE_DEVICES", visible)
    folders = [model(tmp_path / f"model-{number}") for number in range(len(shares))]
    for folder, gpus in zip(folders, shares, strict=True):
        await served(folder, gpus=gpus)[0].start()
    assert [(folder / "devices").read_text() for folder in folders] == expected
    assert os.environ.get("CUDA_VISIBLE_DEVICES") == visible


async def test_closed_server_frees_its_device(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    first, _ = served(path)
    await first.start()
    first.close()
    await served(second := model(path.parent / "pear"))[0].start()
    assert (second / "devices").read_text() == "4"


async def test_server_with_its_own_parallelism_sees_all_devices(
    path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "4,6")
    await served(path, server_args=["--pipeline-parallel-size=2"])[0].start()
    assert (path / "devices").read_text() == "4,6"


async def test_download_waits_for_its_store(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    error = InvalidConfig("s3://models cannot be read")
    error.__cause__ = ConnectionRefusedError()
    monkeypatch.setattr(_server, "servable_path", mock.Mock(side_effect=[error, str(path)]))
    await served(path)[0].start()


def test_gpu_settings(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    def command(**options: Any) -> list[str]:
        return _command.serve_command(*VLLMVerifier(path, **options).engines(), str(path))

    monkeypatch.setattr(_command, "is_cpu_build", lambda: False)
    assert ["--enforce-eager" in command(gpus=gpus) for gpus in (0, 0.5, 1)] == [True, True, False]
    judge = VLLMVerifier(adapter(path.parent / "lora", path), dtype="float32", command=COMMAND)
    with pytest.raises(InvalidConfig, match="dtype must be float16 or bfloat16"):
        asyncio.run(judge.start())


@pytest.mark.smoke
async def test_cancellation_aborts_the_request(path: Path) -> None:
    verifier, _ = served(path)
    await verifier.start()
    (path / "hold").touch()
    verdict = asyncio.create_task(verifier.verify(request()))
    await until(lambda: "held" in events(path), "the request")
    verdict.cancel()
    await until(lambda: "aborted" in events(path), "the abort")


async def test_hung_server_is_replaced(path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    verifier, server = served(path)
    await verifier.start()
    first = server.state.pid
    os.kill(first, signal.SIGSTOP)
    with monkeypatch.context() as patch:
        patch.setattr(_server, "_PROBE_AFTER_S", 0.0)
        patch.setattr(_server, "_PROBE_TIMEOUT_S", 0.05)
        assert (await verifier.verify(request())).kind is VerdictKind.FAULT
    await until(lambda: server.state.restarts and not alive(first), "the kill")
    assert (await verifier.verify(request())).passed


async def test_server_ends_when_its_owner_is_killed(path: Path) -> None:
    program = f"""
import os, time
from agentraft_ray._serving.vllm.server import SupervisedServer, EngineSettings
server = SupervisedServer(EngineSettings(model={str(path)!r}, command={COMMAND!r}))
while not server.state.engine:
    time.sleep(0.01)
if os.fork():  # the forked child keeps the watchdog's pipe open
    print(server.state.pid, server._folder, flush=True)
os.read(0, 1)
os._exit(0)
"""
    with subprocess.Popen(
        [sys.executable, "-c", program], stdin=subprocess.PIPE, stdout=subprocess.PIPE, text=True
    ) as owner:
        group, folder = owner.stdout.readline().split()
        assert Path(folder).stat().st_mode & 0o077 == 0
        assert alive(int(group))
        owner.kill()
        owner.wait()
        await until(lambda: not alive(int(group)), "the end of the group")
    assert not Path(folder).exists()


def test_blocking_program_closes_its_client(path: Path) -> None:
    program = f"""
from agentraft_ray import Step, Task, wrap
from agentraft_ray.verifier import VLLMVerifier

judge = VLLMVerifier({str(path)!r}, command={COMMAND!r})
with wrap(Step("name", lambda ctx: "a pear", verifier=judge), store="memory") as coordinator:
    assert coordinator.run_sync(Task("Name a fruit")).success
"""
    ended = subprocess.run([sys.executable, "-c", program], capture_output=True, check=True)
    assert "Unclosed" not in ended.stderr.decode()


async def test_servers_on_one_gpu_start_one_at_a_time(
    path: Path, tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("CUDA_VISIBLE_DEVICES", "test")
    (path / "loading").touch()
    served(path, gpus=0.5)
    await until(lambda: events(path), "the first start")
    second, waiting = served(model(tmp_path / "pear"), gpus=0.5)
    # A server with a GPU of its own does not wait.
    await served(model(tmp_path / "plum"))[0].start()
    assert waiting.state.pid == 0
    (path / "loading").unlink()
    await second.start()


async def test_adapters_share_a_server_and_are_reloaded_after_a_restart(
    path: Path, tmp_path: Path
) -> None:
    (pear, server), (plum, same) = (
        served(adapter(tmp_path / name, path)) for name in ("pear", "plum")
    )
    assert server is same
    assert [(await item.verify(request("a pear"))).passed for item in (pear, plum, pear)] == [
        False,
        True,
        False,
    ]
    assert events(path) == ["started", "loaded", "loaded"]
    os.kill(server.state.pid, signal.SIGKILL)
    await until(lambda: server.state.restarts, "the restart")
    assert (await pear.verify(request("a pear"))).kind is VerdictKind.REJECT
    (tmp_path / "plum" / "adapter_model.safetensors").write_bytes(weights(3))
    with pytest.raises(InvalidConfig, match="plum must have the same files"):
        await plum.start()


@pytest.mark.parametrize(
    ("gpus", "expected"),
    [
        (0.25, "--gpu-memory-utilization 0.225 --runner"),
        (2, "--gpu-memory-utilization 0.9 --runner pooling --convert classify --tensor-"),
    ],
)
def test_gpu_share_sets_memory_utilization(
    path: Path, monkeypatch: pytest.MonkeyPatch, gpus: float, expected: str
) -> None:
    monkeypatch.setattr(_command, "is_cpu_build", lambda: False)
    assert expected in " ".join(
        _command.serve_command(EngineSettings(model="m", gpus=gpus), str(path))
    )


@pytest.mark.parametrize(
    ("flags", "dtype"),
    [("flags : sse amx_bf16", "bfloat16"), ("Features : bf16", "bfloat16"), ("", "float32")],
)
def test_fastest_cpu_dtype_is_selected(tmp_path: Path, flags: str, dtype: str) -> None:
    (tmp_path / "cpuinfo").write_text(flags)
    assert _command.fastest_cpu_dtype(tmp_path / "cpuinfo") == dtype


def test_server_receives_no_secrets(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    secrets = (
        "AGENTRAFT_ENCRYPTION_KEY AGENTRAFT_SERVE_TOKENS AGENTRAFT_STORE ANTHROPIC_AUTH_TOKEN "
        "AWS_SECRET_ACCESS_KEY HF_TOKEN OPENAI_API_KEY RAY_AUTH_TOKEN REDIS_URL VLLM_API_KEY"
    ).split()
    settings = ["CUDA_VISIBLE_DEVICES", "TOKENIZERS_PARALLELISM", "VLLM_MAX_TOKENS_PER_EXPERT"]
    for name in secrets + settings:
        monkeypatch.setenv(name, "marker")
    monkeypatch.setenv("DATABASE", "postgres://ann:marker@localhost/shop")
    environment = _command.serve_environment(EngineSettings(model="m"), tmp_path)
    assert sorted(name for name, value in environment.items() if "marker" in value) == settings
