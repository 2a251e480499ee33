"""The program of an engine: ``python -m agentraft_ray.verifier.vllm._host FD``, started only by `process`.

One thread receives, the main thread is the engine's. When the parent ends, for any reason, this process and all its children end at once.
"""

from __future__ import annotations

import math
import os
import queue
import signal
import socket
import sys
import threading
import time
import traceback
from typing import NoReturn

from agentraft_ray._tracebacks import brief
from agentraft_ray.errors import AgentRaftError, InvalidConfig, VerifierUnavailable
from agentraft_ray.taxonomy import FaultKind, VerifierFault
from agentraft_ray.verifier.vllm._process import Close, EngineChannel, EngineReady, FromParent, RequestFailed, Start
from agentraft_ray.verifier.vllm._settings import EngineSettings

__all__ = []

_SOURCE = "vllm"
_ORPHAN_LOOK_S = 2.0
_STEP_S_MAX = 600.0  # the caller has long timed out; a collective of several GPUs that has lost one waits forever


class _Step:
    """The start of the current step; never, if there is none."""

    began_at = math.inf


def main(descriptor: int) -> NoReturn:
    """Serve one engine until the parent closes it or is gone, or it breaks."""
    parent = os.getppid()
    channel = EngineChannel(socket.socket(fileno=descriptor))
    first = channel.from_parent()
    if not first or not isinstance(first[0], Start):
        sys.exit(2)
    inbox: queue.SimpleQueue[list[FromParent]] = queue.SimpleQueue()
    inbox.put(first[1:])
    threading.Thread(target=_receive, args=(channel, inbox), name="receive", daemon=True).start()
    step = _Step()
    threading.Thread(target=_watch, args=(parent, step), name="watch", daemon=True).start()
    try:
        _serve(first[0].settings, channel, inbox, step)
    except Exception:  # noqa: BLE001 - also an OSError, if the parent ended in the middle of an answer
        traceback.print_exc()
    _end()  # Python would wait for vLLM's threads, and the parent for us


def _serve(settings: EngineSettings, channel: EngineChannel, inbox: queue.SimpleQueue[list[FromParent]], step: _Step) -> NoReturn:
    started = time.monotonic()
    try:
        from agentraft_ray.verifier.vllm._engine import VLLMEngine  # noqa: PLC0415 - seconds, in which we already listen

        engine = VLLMEngine(settings)
    except Exception as problem:  # noqa: BLE001 - vLLM raises anything; the parent gets the error
        channel.send([RequestFailed(0, _refusal(settings, problem))])
        traceback.print_exc()
        os._exit(1)  # torch's threads would take their seconds
    channel.send([EngineReady(engine.description, engine.labels_count, time.monotonic() - started)])
    while True:
        batch = [] if engine.is_busy else inbox.get()
        while not inbox.empty():
            batch = batch + inbox.get()
        for message in batch:
            if isinstance(message, Close):
                engine.close()
                os._exit(0)  # no clean-up is worth the seconds
            engine.take(message)
        step.began_at = time.monotonic()
        replies = engine.step()
        step.began_at = math.inf
        if replies:
            channel.send(replies)


def _refusal(settings: EngineSettings, problem: Exception) -> VerifierFault:
    if isinstance(problem, (InvalidConfig, VerifierUnavailable)):
        kind = FaultKind.UNAVAILABLE
    elif isinstance(problem, AgentRaftError):  # something is taken that may be free later
        kind = FaultKind.OVERLOADED
    elif isinstance(problem, ImportError):
        return VerifierFault(FaultKind.UNAVAILABLE, f"vLLM cannot be imported here ({problem}); see docs/vllm.md", _SOURCE)
    else:
        kind = FaultKind.UNAVAILABLE
    return VerifierFault(kind, f"vLLM cannot serve {settings.model}: {brief(problem)}", _SOURCE)


def _receive(channel: EngineChannel, inbox: queue.SimpleQueue[list[FromParent]]) -> None:
    while (messages := channel.from_parent()) is not None:
        inbox.put(messages)
    _end()


def _watch(parent: int, step: _Step) -> None:
    """A parent that has forked leaves its end of the socket to its child: then only this shows that it has ended. It also ends a step that
    hangs."""
    while os.getppid() == parent:
        if time.monotonic() - step.began_at > _STEP_S_MAX:
            print(f"Error: a batch takes longer than {_STEP_S_MAX:g} s; the engine hangs", file=sys.stderr, flush=True)
            break
        time.sleep(_ORPHAN_LOOK_S)
    _end()


def _end() -> NoReturn:
    """End at once, with all that was started here."""
    if os.getpgid(0) == os.getpid():
        os.killpg(0, signal.SIGKILL)
    os._exit(1)


if __name__ == "__main__":
    main(int(sys.argv[1]))
