"""An engine's process starts, fails and ends as it should, with a package called vllm that is none: it only loads, for ever."""

from __future__ import annotations

import asyncio
import itertools
import os
import signal
import socket
import subprocess
import sys
import time
from collections.abc import Callable
from pathlib import Path
from types import SimpleNamespace

import pytest

from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm import _process as engine_process
from agentraft_ray.verifier.vllm._process import EngineChannel, EngineProcess, LocalEngines, Start
from agentraft_ray.verifier.vllm._settings import EngineSettings

ROOT = Path(__file__).resolve().parents[2]
WAIT_S = 30.0
# Starts a process of its own, as vLLM does for several GPUs, says so, and loads.
LOADING = """
import os, subprocess, time
child = subprocess.Popen(["sleep", "3600"])
with open(os.environ["TOLD"] + ".new", "w") as told:
    told.write(f"{os.getpid()} {child.pid}")
os.rename(os.environ["TOLD"] + ".new", os.environ["TOLD"])
time.sleep(3600)
"""
BROKEN = "raise RuntimeError('no such kernel')"
SETTINGS = EngineSettings(model="/models/judge")
# The engine's process with an engine that loads and then does what stands in STEP, while a thread of its own would continue for ever.
BREAKING = """
import os, sys, threading, time, types

class VLLMEngine:
    description, labels_count, is_busy = "test", 7, True
    def __init__(self, settings): threading.Thread(target=time.sleep, args=(3600,)).start()
    def take(self, message): pass
    def step(self): exec(os.environ["STEP"])

sys.modules["agentraft_ray.verifier.vllm._engine"] = types.SimpleNamespace(VLLMEngine=VLLMEngine)
from agentraft_ray.verifier.vllm import _host as host
host._ORPHAN_LOOK_S, host._STEP_S_MAX = 0.05, 0.2
host.main(int(sys.argv[1]))
"""


@pytest.fixture
def vllm(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> Callable[[str], Path]:
    """Puts a program in the place of vLLM; returns the file to which it writes its processes."""

    def says(program: str) -> Path:
        package = tmp_path / "packages" / "vllm"
        package.mkdir(parents=True)
        (package / "__init__.py").write_text(program)
        monkeypatch.setenv("PYTHONPATH", str(package.parent))
        monkeypatch.setenv("TOLD", str(tmp_path / "told"))
        return tmp_path / "told"

    return says


def until(condition: Callable[[], object], what: str) -> None:
    ends_at = time.monotonic() + WAIT_S
    while not condition():
        assert time.monotonic() < ends_at, what
        time.sleep(0.02)


def processes(told: Path) -> list[int]:
    """The engine's process and the one that it has started, once there are both."""
    until(told.exists, "it loads")
    return [int(word) for word in told.read_text().split()]


def is_gone(pid: int) -> bool:
    try:
        return Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[0] == "Z"
    except OSError:
        return True


async def scored(engine: EngineProcess) -> VerifierFault:
    found = await engine.score(["a text"])
    assert isinstance(found, VerifierFault)
    return found


def test_a_vllm_that_does_not_load_is_a_fault_that_says_why(vllm: Callable[[str], Path]) -> None:
    vllm(BROKEN)
    deaths: list[str] = []
    engine = EngineProcess(SETTINGS, deaths.append)
    fault = asyncio.run(scored(engine))
    assert fault.kind is FaultKind.UNAVAILABLE
    assert "vLLM cannot serve /models/judge" in fault.message
    assert "no such kernel" in fault.message
    until(lambda: is_gone(engine.pid), "its process ends")
    engine.close()
    assert deaths == []  # it never ran, and would not the next time


def test_an_engine_that_is_killed_leaves_nothing_and_its_requests_are_notified(vllm: Callable[[str], Path]) -> None:
    told = vllm(LOADING)
    deaths: list[int] = []
    engine = EngineProcess(SETTINGS, lambda _: deaths.append(engine.open))

    async def go() -> VerifierFault:
        asking = asyncio.create_task(scored(engine))
        first, _ = await asyncio.to_thread(processes, told)
        os.kill(first, signal.SIGKILL)
        return await asking

    fault = asyncio.run(go())
    assert fault.kind is FaultKind.SERVER_ERROR
    assert "exit code -9" in fault.message
    until(lambda: all(map(is_gone, processes(told))), "it leaves nothing")
    assert deaths == [1], "its owner is told first: an actor ends then, and its requests go elsewhere"


@pytest.mark.parametrize(
    ("step", "said"), [("raise RuntimeError('device lost')", "device lost"), ("time.sleep(3600)", "takes longer than")]
)
def test_an_engine_that_breaks_or_hangs_ends_whatever_its_threads_do(step: str, said: str) -> None:
    ours, theirs = socket.socketpair()
    command = [sys.executable, "-c", BREAKING, str(theirs.fileno())]
    with theirs:
        running = subprocess.Popen(
            command, cwd=ROOT, env={**os.environ, "STEP": step}, pass_fds=[theirs.fileno()], stderr=subprocess.PIPE, text=True
        )
    channel = EngineChannel(ours)
    channel.send([Start(SETTINGS)])
    _, told = running.communicate(timeout=WAIT_S)
    channel.close()
    assert said in told


def test_an_engine_that_does_not_start_in_time_is_ended(vllm: Callable[[str], Path]) -> None:
    told = vllm(LOADING)
    engine = EngineProcess(EngineSettings(model="/models/judge", startup_timeout_s=0.01))
    fault = asyncio.run(scored(engine))
    assert "did not start within 0.01 s" in fault.message
    until(lambda: is_gone(engine.pid), "it is ended")
    if told.exists():
        until(lambda: all(map(is_gone, processes(told))), "it leaves nothing")


def test_an_engine_ends_with_its_program_however_that_ends(vllm: Callable[[str], Path]) -> None:
    told = vllm(LOADING)
    program = (
        "import time\n"
        "from agentraft_ray.verifier.vllm._process import EngineProcess\n"
        "from agentraft_ray.verifier.vllm._settings import EngineSettings\n"
        "engine = EngineProcess(EngineSettings(model='/models/judge'))\n"
        "time.sleep(3600)\n"
    )
    with subprocess.Popen([sys.executable, "-c", program], cwd=ROOT) as running:
        found = processes(told)
        running.kill()
    until(lambda: all(map(is_gone, found)), "they end with it")


def test_closing_ends_what_loads_and_what_it_started(vllm: Callable[[str], Path]) -> None:
    told = vllm(LOADING)
    engine = EngineProcess(SETTINGS)
    found = processes(told)
    engine.close(timeout_s=0.1)
    until(lambda: all(map(is_gone, found)), "it leaves nothing")
    assert "it was closed" in asyncio.run(scored(engine)).message


def test_an_engine_that_ends_over_and_over_has_a_rest(vllm: Callable[[str], Path], monkeypatch: pytest.MonkeyPatch) -> None:
    told = vllm(LOADING)
    engines = LocalEngines()
    skipped_s, readings = 0.0, itertools.count()  # the clock moves a millisecond at each reading, however long the starts take
    monkeypatch.setattr(engine_process, "time", SimpleNamespace(monotonic=lambda: skipped_s + next(readings) / 1000))

    async def go() -> list[str]:
        said = []
        for _ in range(5):
            asking = asyncio.create_task(engines.score(SETTINGS, ["a text"]))
            await asyncio.sleep(0)
            running = engines.running(SETTINGS)
            if running is not None and running.fault is None:
                await asyncio.to_thread(processes, told)
                told.unlink()
                os.kill(running.pid, signal.SIGKILL)
            found = await asking
            assert isinstance(found, VerifierFault)
            said.append(found.message)
        return said

    said = asyncio.run(go())
    assert all("exit code -9" in one for one in said[:4])
    assert said[4].startswith("it is in a crash loop")
    for _ in range(4):
        assert asyncio.run(engines.score(SETTINGS, ["a text"])) == VerifierFault(FaultKind.OVERLOADED, said[4], "vllm", 30.0)
    skipped_s = 120.0
    assert not isinstance(engines._of(SETTINGS), VerifierFault), "asking does not make its rest longer"
    engines.close()
